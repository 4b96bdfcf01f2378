"""The operations with which `hpcdist bench calls` times the collectives other than all-reduce."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.bench.allreduce.task import LIBRARY
from hpcdist.bench.standalone.harness import Case, InputData
from hpcdist.collectives import calls

PERIOD = 251  # of the verification values; prime, so that a misplaced chunk is noticed


def case_of(
    name: str, side: str, collective: str, comm: MPI.Intracomm, x: NDArray, y: NDArray, numbers: InputData
) -> Case:
    """Return the case in which hpcdist or the library, as `side` says, runs `collective` on the float32 array `x`.

    Only all-to-all has a separate output, `y`. The arrays' length must be a multiple of the number of ranks.
    """
    rank, size, in_place = comm.rank, comm.size, MPI.IN_PLACE
    both: dict[str, tuple[Callable[[], object], Callable[[], object]]] = {
        "bcast": (partial(comm.Bcast, x), partial(calls.bcast, comm, x)),
        "reduce": (partial(comm.Reduce, *((x, None) if rank else (in_place, x))), partial(calls.reduce, comm, x)),
        "allgather": (partial(comm.Allgather, in_place, x), partial(calls.allgather, comm, x)),
        "reduce_scatter": (partial(comm.Reduce_scatter_block, in_place, x), partial(calls.reduce_scatter, comm, x)),
        "alltoall": (partial(comm.Alltoall, x, y), partial(calls.alltoall, comm, x, y)),
    }
    call = both[collective][side != LIBRARY]

    def verify() -> int:
        index, each = np.arange(x.size) % PERIOD, x.size // size
        owner, own = np.arange(x.size) // each, slice(rank * each, (rank + 1) * each)
        total = size * index + PERIOD * sum(range(size))
        x[:] = index + PERIOD * rank
        call()
        found, wanted = {
            "bcast": (x, index),
            "reduce": (x, x if rank else total),
            "allgather": (x, index + PERIOD * owner),
            "reduce_scatter": (x[:each] if side == LIBRARY else x[own], total[own]),
            "alltoall": (y, np.tile(index[own], size) + PERIOD * owner),
        }[collective]
        return int(np.count_nonzero(found != wanted))

    return Case(name, call, numbers, x, verify=verify)
