"""What the ranks do: sums in turn, with and without what is to cost little."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import cycle

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

import hpcdist
from hpcdist.bench.faults.report import EVEN, RING, SEEN, SHADOW, SLOW, SPARING, WITH, WITHOUT, Found, Part
from hpcdist.bench.harness import rank_results
from hpcdist.bench.harness.rank_results import Findings
from hpcdist.bench.harness.sampling import rounds, together
from hpcdist.executor.bind import BoundProgram
from hpcdist.executor.python import PythonRunner

COMPUTE = 0.05  # s of a step beside a shadow
MANY = 50  # runners of a kind
Calls = Mapping[str, Callable[[], object]]


def shadow(comm: MPI.Intracomm, buffer: NDArray) -> Calls:
    """Steps that compute and add up gradients; to every other one the last rank listens."""
    works = comm.rank < comm.size - 1
    workers = MPI.Intracomm(comm.Split(works, comm.rank))

    def step(add: Callable[[], object]) -> None:
        time.sleep(COMPUTE)
        add()

    return {
        WITH: partial(step, hpcdist.plan(comm, buffer, algorithm="shadowed:ring")),
        WITHOUT: partial(step, hpcdist.plan(workers, buffer, algorithm=RING)) if works else bool,
    }


def slow(comm: MPI.Intracomm, buffer: NDArray) -> Calls:
    """Sums with a slow host, the last; and one of the others, with as many bytes for each as if all were alike."""
    size, last = comm.size, comm.size - 1
    others = MPI.Intracomm(comm.Split(comm.rank == last, comm.rank))
    as_many = np.zeros(round(buffer.size * (size - 1) / size * (size - 1) / (size - 2)), buffer.dtype)
    return {
        EVEN: hpcdist.plan(others, as_many, algorithm=RING) if comm.rank < last else bool,
        RING: hpcdist.plan(comm, buffer, algorithm=RING),
        SPARING: hpcdist.plan(comm, buffer, algorithm=f"{SPARING}:{last}"),
    }


class _Blind(PythonRunner):
    """Nobody can see how far it is."""

    def _run_rest(self) -> None:
        for function in self._functions:
            function()


def seen(comm: MPI.Intracomm, buffer: NDArray) -> Calls:
    """Sums by the same calls, by runners that tell how far they are, and by others that do not.

    There are many of each, taken in turn, since it matters by a percent or two where in memory one lies.
    """
    plan = hpcdist.plan(comm, buffer, algorithm=RING)
    bound = plan.bound
    assert isinstance(bound, BoundProgram)

    def add(runners: Iterator[PythonRunner]) -> None:
        bound._runner = next(runners)
        plan()

    kinds = {WITHOUT: _Blind, WITH: PythonRunner}
    return {name: partial(add, cycle([kind(bound._calls) for _ in range(MANY)])) for name, kind in kinds.items()}


MAKE = {SHADOW: shadow, SLOW: slow, SEEN: seen}


def work(found: Findings[Part], what: str, nbytes: int, sums: int, turns: int) -> None:
    """All turns, of so many sums each."""
    comm = found.comm

    def together_all(call: Callable[[], object]) -> float:
        return together(comm, lambda: [call() for _ in range(sums)]) / sums

    calls = {name: partial(together_all, call) for name, call in MAKE[what](comm, np.zeros(nbytes // 4, "f4")).items()}
    for name, times in rounds(calls, range(turns)).items():
        found.part.rows += [Found(name, seconds) for seconds in times]
    found.write()


if __name__ == "__main__":
    rank_results.main(work, Part)
