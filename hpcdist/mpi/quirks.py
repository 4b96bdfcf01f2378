"""Detect settings of specific MPI libraries and work around their quirks."""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import cache

from mpi4py import MPI

from hpcdist.mpi.cvars import text_of, value_of
from hpcdist.util.host.interfaces import matching
from hpcdist.util.watchdog import no_garbage_collection

# --- oversubscription ---

YIELD = ("mpi_yield_when_idle", "MPIR_CVAR_POLLS_BEFORE_YIELD")  # cvars of Open MPI and MPICH; 1 means yield
YIELD_VARIABLES = ("I_MPI_WAIT_MODE", "I_MPI_THREAD_YIELD")  # environment variables of Intel MPI


@cache
def yields_when_idle() -> bool:
    """Return whether the MPI library is configured to yield the CPU while waiting (for oversubscribed cores).

    The setting applies to blocking MPI calls. MPI_Test, which hpcdist's compiled loops poll, yields only in Open MPI.
    """
    return 1 in map(value_of, YIELD) or any(os.environ.get(name, "0") != "0" for name in YIELD_VARIABLES)


# --- the eager limit ---

HEADER = 1 << 12  # bytes reserved for the message header; one page, so that payloads are whole pages
MIN_PAYLOAD = 1 << 14  # smallest useful payload in bytes; below this, per-message overhead outweighs the gain

SENDS_BY_TCP = ("pml_ob1_unexpected_limit", "btl_tcp_eager_limit")  # cvars that exist only if ob1 and tcp are in use
SENDS_OTHERWISE = tuple(f"btl_{name}_eager_limit" for name in ("openib", "usnic", "ugni", "portals4"))


def eager_limit(limits: Iterable[int]) -> int | None:
    """Return the largest payload in bytes that all ranks send eagerly over Open MPI's TCP transport.

    Larger messages use the rendezvous protocol, whose acknowledgements queue behind data on the same connection. Two
    hosts that exchange large messages therefore take turns, and reach 15 MB/s per direction on a 25 MB/s link. Eager
    messages reach the full rate.

    Args:
        limits: Each rank's TCP eager limit in bytes, from `own_limit`.

    Returns:
        The payload size, or None if a rank uses another transport or the limit is too small to be useful.
    """
    least = min(limits) - HEADER
    return least if least >= MIN_PAYLOAD else None


@cache
def own_limit() -> int:
    """Return this rank's TCP eager limit in bytes, including the header, or 0 if it does not use Open MPI's TCP."""
    by_tcp, otherwise = ([value_of(name) for name in names] for names in (SENDS_BY_TCP, SENDS_OTHERWISE))
    only_by_tcp = None not in by_tcp and set(otherwise) == {None}
    return (by_tcp[-1] or 0) if only_by_tcp else 0


@cache
def own_link_rate() -> float | None:
    """Return the rate in bytes/s of the fastest interface through which MPI may send by TCP, if it is known."""
    from hpcdist.util.host.link_rate import interface_rates  # loads psutil

    if included := text_of("btl_tcp_if_include"):
        names = matching(included.split(","))
    else:
        names = matching(["0.0.0.0/0"]) - matching((text_of("btl_tcp_if_exclude") or "").split(","))
    return max((rate for name, rate in interface_rates().items() if name in names), default=None)


def create_pickle_locks(comm: MPI.Intracomm) -> None:
    """Create mpi4py's locks for `comm.allgather` and `comm.bcast` while no garbage collection can start.

    mpi4py allocates them under a global lock, which `Free` takes too. On Python 3.11 an allocation can start a
    collection, so a `__del__` that frees a communicator would deadlock.
    """
    with no_garbage_collection():
        for key in ("allgather", "bcast") if "_comm_lock" in vars(MPI) else ():  # the function is private
            vars(MPI)["_comm_lock"](comm, key)
