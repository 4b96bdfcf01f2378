"""The operations with which `hpcdist bench calls` times the collectives other than all-reduce."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.call import calls
from hpcdist.tools.bench.allreduce.task import LIBRARY, PLAN
from hpcdist.tools.bench.standalone.harness import Case, InputData

# Element i of rank r is verified as i % PERIOD + PERIOD * (r % RANK_PERIOD). Both periods are prime, so that a
# misplaced chunk is noticed, and the sum over 1,024 ranks is exact in float32.
PERIOD, RANK_PERIOD = 251, 61


class OtherCollectives:
    """Builds the cases of the collectives other than all-reduce. All cases share their float32 arrays.

    `count` is rounded to a positive multiple of the number of ranks.
    """

    def __init__(self, comm: MPI.Intracomm, count: int, numbers: InputData) -> None:
        self._comm, self._numbers = comm, numbers
        shape = comm.size, max(1, count // comm.size)
        self._x, self._y = (np.ones(shape, np.float32).ravel() for _ in range(2))
        self._index = np.resize(np.arange(PERIOD, dtype=np.float32), shape)

    def case(self, name: str, side: str, collective: str) -> Case:
        """Return the case that runs `collective` as the library's call, or as hpcdist's blocking call or plan.

        Collective over the communicator if `side` is `PLAN`.
        """
        comm, x, y, in_place = self._comm, self._x, self._y, MPI.IN_PLACE
        part = self._index.shape[1]
        gathered, scattered = (x[:part], None if comm.rank else y), (None if comm.rank else x, y[:part])
        choices: dict[str, tuple[Any, tuple[Any, ...], tuple[Any, ...]]] = {  # mpi4py's call, its arrays, hpcdist's
            "bcast": (comm.Bcast, (x,), (x,)),
            "reduce": (comm.Reduce, (x, None) if comm.rank else (in_place, x), (x,)),
            "allgather": (comm.Allgather, (in_place, x), (x,)),
            "reduce_scatter": (comm.Reduce_scatter_block, (in_place, x), (x,)),
            "alltoall": (comm.Alltoall, (x, y), (x, y)),
            "gather": (comm.Gather, gathered, gathered),
            "scatter": (comm.Scatter, scattered, scattered),
        }
        method, library_arrays, arrays = choices[collective]
        if side == LIBRARY:
            case = Case(name, method, self._numbers, x, arguments=library_arrays)
        elif side == PLAN:
            plan = calls.plan(comm, *arrays, collective=collective)
            case = Case(name, plan, self._numbers, x, plan=plan)
        else:
            case = Case(name, getattr(calls, collective), self._numbers, x, arguments=(comm, *arrays))
        case.verify = partial(self._verify, case, side, collective)
        return case

    def _verify(self, case: Case, side: str, collective: str) -> int:
        """Run `case` on known values, and return the number of incorrect elements on this rank."""
        rank, size, index = self._comm.rank, self._comm.size, self._index
        x, y = self._x.reshape(index.shape), self._y.reshape(index.shape)  # row r is the part of rank r
        offsets = PERIOD * (np.arange(size, dtype=np.float32)[:, None] % RANK_PERIOD)
        x[:], y[:] = index + offsets[rank], -1
        case.call(*case.arguments)
        match collective:
            case "bcast":
                wrong = x != index
            case "reduce":
                wrong = x != (index + offsets[rank] if rank else size * index + offsets.sum())
            case "allgather":
                wrong = x != index + offsets
            case "reduce_scatter":
                wrong = x[0 if side == LIBRARY else rank] != size * index[rank] + offsets.sum()
            case "alltoall":
                wrong = y != index[rank] + offsets
            case "gather":
                wrong = y != (-1 if rank else index[0] + offsets)
            case _:
                wrong = y[0] != index[rank]
        return int(np.count_nonzero(wrong))
