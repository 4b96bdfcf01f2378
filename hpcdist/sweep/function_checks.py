"""Give the check of a user's function what a sweep's sizes lack: a remainder, unbuffered sends and a busy GPU.

These calls may hang, so they follow the saved results.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from operator import attrgetter

import numpy as np
from mpi4py import MPI

from hpcdist.algorithms.custom import is_own_function
from hpcdist.collectives.run.explicit.function import ExplicitRun, trial
from hpcdist.device import Accelerator
from hpcdist.functions.checking import CheckedComm
from hpcdist.functions.deadlocks import FUNCTION_WATCH
from hpcdist.functions.failures import NeedsAllRanksError, WrongFunctionError, how_to_verify
from hpcdist.functions.known_sums import check_busy_stream, check_call, check_sums
from hpcdist.kernels.reduce import DTYPES
from hpcdist.sweep.buffers import Buffers, DeviceBuffers
from hpcdist.sweep.record import Record, grouped
from hpcdist.sweep.tune import correct_records
from hpcdist.transport.mpi import transport_of

LARGEST = 4 << 20  # bytes; the checks take the largest measured size up to this, because small ones may be special
STALL = 4.0  # seconds for which a send is unbuffered, in addition to `SLOWER` times the function's measured time
SLOWER = 10


def rows_to_check(records: Sequence[Record]) -> list[Record]:
    """Return one result for each dtype of the users' functions that `records` has found correct on several ranks."""
    own = [row for row in correct_records(records) if is_own_function(row.algorithm) and row.ranks > 1]
    chosen = []
    for rows in grouped(own, attrgetter("algorithm", "dtype")).values():
        by_size = sorted(rows, key=attrgetter("nbytes"))
        chosen.append(next((row for row in reversed(by_size) if row.nbytes <= LARGEST), by_size[0]))
    return chosen


def problem_of(comm: MPI.Intracomm, row: Record, accelerator: Accelerator | None) -> str:
    """Return what is wrong with the function that `row` has timed, or "". Collective."""
    name = row.algorithm
    buffers = DeviceBuffers(accelerator) if accelerator else Buffers()
    margin = SLOWER * 1e-6 * row.time_us_max
    multiple = 2 * comm.size  # the length is also odd, because an algorithm may halve it on any ranks
    remainder = max(1, row.count // multiple) * multiple - 1
    for length, stall in ((remainder, 0.0), (row.count, STALL + margin)):
        values = buffers.empty(length, np.dtype(DTYPES[row.dtype]))
        checked = CheckedComm.of(comm.Dup(), stall)  # never freed, so that no later one gets its stray messages
        call = partial(trial, transport_of(comm), ExplicitRun(name, checked, values))
        problem = ""
        try:
            with FUNCTION_WATCH.expecting(STALL + 2 * margin, is_bounded=True):
                if stall:
                    check_call(comm, name, values, call, " after a call of another length")
                else:
                    check_sums(comm, name, values, values.copy(), call, " at a length that the ranks do not divide")
        except (WrongFunctionError, NeedsAllRanksError) as error:
            problem = str(error)
        if unsafe := next(filter(None, comm.allgather(checked.problem(comm.rank))), ""):
            where = f"{length} elements of {row.dtype} on {comm.size} ranks"
            problem = f"{name} is unsafe ({where}): {unsafe}; {how_to_verify(name, comm.size, row.dtype)}"
        if problem:
            return problem
    try:
        check_busy_stream(comm, name, values, partial(trial, transport_of(comm), ExplicitRun(name, comm.Dup(), values)))
    except WrongFunctionError as error:
        return str(error)
    return ""
