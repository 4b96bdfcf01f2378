"""Confine the failure of a user's all-reduce function to that function, as long as no rank is left waiting.

A sweep or a study then skips that case, measures the rest, and fails at the end. If other ranks wait for 5 s, it ends
with the function's error, and keeps the earlier results.
"""

from __future__ import annotations

import re
import shlex
import traceback
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from pathlib import Path
from time import monotonic
from types import FrameType
from typing import Any, TypeVar

from mpi4py import MPI

from hpcdist.errors import ArgumentError, FunctionError
from hpcdist.functions.call_sites import before_mpi_calls
from hpcdist.functions.places import is_users_file, place_in
from hpcdist.mpi.collective_errors import format_ranks, waiting_for_all
from hpcdist.mpi.comm_cache import ranks_in
from hpcdist.util.backoff import wait_until
from hpcdist.util.paths import PACKAGE
from hpcdist.util.user_code import describe_error

T = TypeVar("T")

PATIENCE = 5.0  # seconds that a rank waits for the others after a failure, in addition to the time of its own work
LOCAL_CALLS = re.compile(r"Get_|Set_|Is_|Compare|Abort|Create_group|[Ii]probe|py2f|toint")
# A study sets this. In a program of its own, the other groups of ranks may well join a call on COMM_WORLD.
OTHERS_ARE_IDLE = ContextVar("the other ranks of the job are idle", default=False)
REFUSED_TYPE = re.compile(r"dtype|data ?type|format|DLPack|MPI_ERR_OP|MPI_Op")  # in an error of mpi4py or MPI

REACHING_OUT: set[str] = set()  # the functions that have communicated with ranks outside of their communicator
UNRETURNED: set[str] = set()  # the function that `together` is calling, and those that have left ranks waiting


class WrongFunctionError(ArgumentError):
    """A user's function has raised an exception, or has failed the check against a known sum."""


class WrongSumsError(WrongFunctionError):
    """A user's function has returned on all ranks, with `wrong` sums on one of them."""

    wrong = 1


class NeedsAllRanksError(ArgumentError):
    """A user's function would communicate with ranks that are not in its communicator."""


class _ForeignCall(BaseException):
    """Stops such a function, whatever exceptions it handles."""


def how_to_verify(name: str, ranks: int, dtype: object) -> str:
    """Return the end of each report about the function `name` on a buffer of `dtype`."""
    command = f"hpcdist verify {shlex.quote(name)} -n {ranks}"
    return f"check it with: {command}" if str(dtype) == "float32" else f"check whether float32 works with: {command}"


def cause_of(error: BaseException, buffer: Any) -> str:
    """Describe in one line what a function has raised for `buffer`, and at which of the user's lines."""
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    own = [Path(file) for file in files if is_users_file(file) and not file.startswith(PACKAGE)]
    cause = " ".join(describe_error(error, *own).split())
    if buffer.dtype.name.endswith("float16") and "mpi4py" in files[-1] and REFUSED_TYPE.search(str(error)):
        cause += f"; MPI has no type for {buffer.dtype}, so send and receive array.view(numpy.uint16)"
    return cause


def only_within(comm: MPI.Intracomm, name: str) -> AbstractContextManager[None]:
    """Return a context for `together`'s work, which stops the function before it communicates with idle ranks."""

    def observe(frame: FrameType, call: str, operands: list[Any]) -> None:
        used = [each for each in operands if isinstance(each, MPI.Comm) and each and not LOCAL_CALLS.match(call)]
        if any(MPI.UNDEFINED in ranks_in(comm, each) for each in used):
            if not OTHERS_ARE_IDLE.get():
                REACHING_OUT.add(name)
                return
            raise _ForeignCall(
                f"{name} communicates on MPI.COMM_WORLD at {place_in(frame)}, so it cannot run on {comm.size} of the "
                f"job's {MPI.COMM_WORLD.size} ranks; use only the communicator that it is given"
            )

    return before_mpi_calls(observe) if comm.size < MPI.COMM_WORLD.size else nullcontext()


def together(comm: MPI.Intracomm, name: str, work: Callable[[], T]) -> T:
    """Return the result of `work`, which calls the function `name`. Collective over `comm`, which `work` must not use.

    Raises:
        WrongFunctionError: On all ranks, if the function has raised an exception on any.
        NeedsAllRanksError: On all ranks, if `only_within` has stopped it.
        FunctionError: On the ranks where either has happened, if others are left waiting. The job must then end.
    """
    began = monotonic()
    failure = None
    UNRETURNED.add(name)
    try:
        result = work()
    except (FunctionError, _ForeignCall) as error:
        failure = error
    is_fine = bytearray([failure is None])
    all_returned = comm.Iallreduce(MPI.IN_PLACE, [is_fine, MPI.UNSIGNED_CHAR], MPI.MIN)
    with waiting_for_all(comm, f"return from {name}"):
        if failure:
            deadline = monotonic() + PATIENCE + (monotonic() - began)
            wait_until(lambda: all_returned.Test() or monotonic() > deadline)
            if not all_returned.Test():
                raise FunctionError(f"rank {comm.rank} leaves other ranks waiting: {failure}") from failure
        all_returned.Wait()  # without sleeping, because a slower rank's timed call may need this one's progress
    UNRETURNED.discard(name)
    if is_fine[0]:
        return result
    failures = comm.allgather(failure and (isinstance(failure, _ForeignCall), str(failure)))
    ranks = [rank for rank, each in enumerate(failures) if each]
    is_foreign, text = failures[ranks[0]]
    if is_foreign:
        raise NeedsAllRanksError(text)
    raise WrongFunctionError(text if len(ranks) == comm.size else f"on {format_ranks(ranks)}, {text}")
