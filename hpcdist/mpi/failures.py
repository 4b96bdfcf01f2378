"""Helpers for MPI's User-Level Failure Mitigation (ULFM): detect support and failures, and revoke communicators."""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable
from functools import cache
from typing import Any

from mpi4py import MPI

from hpcdist.mpi import cvars

DETECTION_TIMEOUT = 1.0  # seconds to allow for MPI to detect a dead process

_LOCK = threading.Lock()


def can_revoke() -> bool:
    """Return whether the MPI library implements MPI_Comm_revoke.

    This is the reliable test for ULFM, because mpi4py emulates the other ULFM calls. It revokes a copy of
    MPI_COMM_SELF, so no other rank is affected.
    """
    with _LOCK:  # only one thread at a time may use a communicator for a collective
        own = MPI.COMM_SELF.Split()  # unlike Dup, this does not call the program's attribute callbacks
    try:
        own.Revoke()
    except NotImplementedError:
        return False
    finally:
        own.Free()
    return True


@cache
def survives() -> bool:
    """Return whether the MPI library supports ULFM and has it enabled, so that the job tolerates rank failures."""
    return can_revoke() and cvars.value_of("mpi_ft_enable") != 0


def unless_lost(call: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
    """Return the result of the MPI function `call`, or None if it reports a rank failure or a revocation.

    A request reports a failure only once, and is complete afterwards.
    """
    try:
        return call(*arguments, **named)
    except MPI.Exception as error:
        if not is_failure(error):
            raise
        return None


def has_ended(request: MPI.Request) -> bool:
    """Return whether `request` has completed, either normally or because the peer rank failed."""
    return unless_lost(request.Test) is not False


def is_failure(error: Exception) -> bool:
    """Return whether `error` is an MPI error for a failed process or a revoked communicator."""
    classes = MPI.ERR_PROC_FAILED, MPI.ERR_PROC_FAILED_PENDING, MPI.ERR_REVOKED
    return isinstance(error, MPI.Exception) and error.Get_error_class() in classes


def has_lost(comm: MPI.Intracomm) -> bool:
    """Return whether a rank of `comm` has failed or `comm` was revoked.

    Polls for up to one second, because MPI may not have detected a recent failure yet.
    """
    deadline = time.monotonic() + DETECTION_TIMEOUT
    while time.monotonic() < deadline:
        failed = comm.Get_failed()
        lost = failed.size > 0 or comm.Is_revoked()
        failed.Free()
        if lost:
            return True
        time.sleep(DETECTION_TIMEOUT / 100)
    return False


def raise_if_lost(comm: MPI.Intracomm) -> None:
    """Raise MPI's error for a failed process if the job tolerates failures and a rank of `comm` is known to be dead."""
    if survives():
        failed = comm.Get_failed()
        count = failed.size
        failed.Free()
        if count:
            raise MPI.Exception(MPI.ERR_PROC_FAILED)


def acknowledge_failures(comm: MPI.Intracomm) -> frozenset[int]:
    """Acknowledge the known failures in `comm` and return the failed ranks.

    After the acknowledgement, MPI no longer reports these failures to wildcard receives.
    """
    comm.Ack_failed()  # first, so that no failure is acknowledged without being returned
    failed, here = comm.Get_failed(), comm.Get_group()
    ranks = MPI.Group.Translate_ranks(failed, range(failed.size), here)
    failed.Free()
    here.Free()
    return frozenset(ranks)


_KEYVALS: list[int] = []


def _made_from_keyval() -> int:
    """Return the key of the attribute that holds weak references to a communicator's derived communicators."""
    if not _KEYVALS:  # not on import, which the drop-in does before MPI is initialized
        _KEYVALS.append(MPI.Comm.Create_keyval())
    return _KEYVALS[0]


def revoke_with_parent(made: MPI.Intracomm, comm: MPI.Intracomm) -> MPI.Intracomm:
    """Register `made` as derived from `comm`, so that `revoke(comm)` also revokes `made`. Return `made`."""
    if survives():
        comm.Set_attr(_made_from_keyval(), [weakref.ref(child) for child in [*_made_from(comm), made]])
    return made


def revoke(comm: MPI.Intracomm) -> None:
    """Revoke `comm` and its children (see `revoke_with_parent`), so their pending operations fail on all ranks."""
    for made in _made_from(comm):
        revoke(made)
    comm.Revoke()


def _made_from(comm: MPI.Intracomm) -> list[MPI.Intracomm]:
    """Return the communicators derived from `comm` that have not been freed."""
    references: Any = comm.Get_attr(_made_from_keyval()) or []
    return [made for reference in references if (made := reference()) is not None and made != MPI.COMM_NULL]
