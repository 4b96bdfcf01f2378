"""Example of custom all-reduce algorithms: all ranks send to a central rank, which reduces and broadcasts the sum.

hpcdist verify jobscripts/own_algorithm.py:star -n 1-16
hpcdist show jobscripts/own_algorithm.py:star -n 4
hpcdist run -n 4 -- python jobscripts/own_algorithm.py
"""

from __future__ import annotations

import numpy as np

from hpcdist import Rows, Schedule, Step


def star(size: int) -> Schedule:
    """Build an all-reduce in which rank 0 reduces and broadcasts the whole buffer as one chunk."""
    others = np.arange(1, size)
    gather = Rows.of(src=others, dst=0, chunk=0, reduce=True)
    scatter = Rows.of(src=0, dst=others, chunk=0, reduce=False)
    return Schedule("star", size, chunks=1, steps=[Step.of(gather), Step.of(scatter)])


def stars(size: int) -> Schedule:
    """Build an all-reduce in which rank c is the centre for chunk c, which spreads the traffic over all links."""
    src, dst = np.divmod(np.arange(size * size), size)
    apart = src != dst
    src, dst = src[apart], dst[apart]
    gather = Rows.of(src, dst, chunk=dst, reduce=True)
    scatter = Rows.of(src, dst, chunk=src, reduce=False)
    return Schedule("stars", size, chunks=size, steps=[Step.of(gather), Step.of(scatter)])


def forgetful(size: int) -> Schedule:
    """Build a deliberately incorrect star that never sends the sum to the last rank. Verification rejects it."""
    whole = star(size)
    incomplete = whole.steps[1].rows().select(slice(0, -1))
    return Schedule("forgetful", size, chunks=1, steps=[whole.steps[0], Step.of(incomplete)])


def main() -> None:
    """Run `star` and `stars`, and show that `forgetful` is rejected."""
    from mpi4py import MPI

    import hpcdist

    comm = MPI.COMM_WORLD
    for schedule in (star(comm.size), stars(comm.size)):
        x = np.full(1000, float(comm.rank))
        plan = hpcdist.plan(comm, x, algorithm=schedule)
        plan()
        assert (x == comm.size * (comm.size - 1) / 2).all()
        plan.close()
        if comm.rank == 0:
            print(f"{schedule.name}: {comm.size} ranks, {len(schedule.steps)} steps, result correct")
    if comm.size > 1:
        try:
            hpcdist.plan(comm, np.zeros(1000), algorithm=forgetful(comm.size))
        except hpcdist.ArgumentError as error:
            if comm.rank == 0:
                print(f"refused: {error}")


if __name__ == "__main__":
    main()
