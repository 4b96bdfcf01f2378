"""Whether this MPI lets a job outlive a rank, which of its errors say that one is lost, and how all hear of it."""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable
from functools import cache
from typing import Any

from mpi4py import MPI

from hpcdist.mpi.cvars import value_of

NOTICED = 1.0  # seconds after which MPI knows that a process of its own is gone


def can_revoke() -> bool:
    """Whether the library itself can revoke a communicator: mpi4py's other ULFM calls have fallbacks that succeed.

    Tried on a duplicate of MPI_COMM_SELF, so that no other rank hears of it.
    """
    own = MPI.COMM_SELF.Dup()
    try:
        own.Revoke()
    except NotImplementedError:
        return False
    finally:
        own.Free()
    return True


@cache
def survives() -> bool:
    """Whether the job can outlive a rank, as far as the library can tell."""
    return can_revoke() and value_of("mpi_ft_enable") != 0


def unless_lost(call: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
    """What a call of MPI returns; None if the other end is lost. A request says so once, and is complete after that."""
    try:
        return call(*arguments, **named)
    except MPI.Exception as error:
        if not is_failure(error):
            raise
        return None


def has_ended(request: MPI.Request) -> bool:
    """Whether a message is complete, or never will be, as the other rank is lost."""
    return unless_lost(request.Test) is not False


def is_failure(error: Exception) -> bool:
    """Whether an error says that a rank is lost, or that others have heard so."""
    classes = MPI.ERR_PROC_FAILED, MPI.ERR_PROC_FAILED_PENDING, MPI.ERR_REVOKED
    return isinstance(error, MPI.Exception) and error.Get_error_class() in classes


def has_lost(comm: MPI.Intracomm) -> bool:
    """Whether a rank of a communicator is lost, or others have heard so; one just lost is noticed within moments."""
    deadline = time.monotonic() + NOTICED
    while time.monotonic() < deadline:
        failed = comm.Get_failed()
        lost = failed.size > 0 or comm.Is_revoked()
        failed.Free()
        if lost:
            return True
        time.sleep(NOTICED / 100)
    return False


def acknowledged(comm: MPI.Intracomm) -> frozenset[int]:
    """Ranks of a communicator that are lost; the library, which now hears that this is known, complains no more."""
    failed, here = comm.Get_failed(), comm.Get_group()
    ranks = MPI.Group.Translate_ranks(failed, range(failed.size), here)
    comm.Ack_failed()
    failed.Free()
    here.Free()
    return frozenset(ranks)


_MADE_FROM = MPI.Comm.Create_keyval()  # of a communicator: weak references to those that were made from it


def follow(made: MPI.Intracomm, comm: MPI.Intracomm) -> MPI.Intracomm:
    """Let a communicator, which is returned, be revoked with the one that it was made from."""
    if survives():
        comm.Set_attr(_MADE_FROM, [weakref.ref(each) for each in [*_made_from(comm), made]])
    return made


def revoke(comm: MPI.Intracomm) -> None:
    """Let all that is under way on a communicator fail, on all its ranks, and on those that were made from it."""
    for made in _made_from(comm):
        revoke(made)
    comm.Revoke()


def _made_from(comm: MPI.Intracomm) -> list[MPI.Intracomm]:
    """Those that still are."""
    found: Any = comm.Get_attr(_MADE_FROM) or []
    return [made for each in found if (made := each()) is not None and made != MPI.COMM_NULL]
