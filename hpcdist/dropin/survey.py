"""The one library call in which the ranks of a communicator agree on how the drop-in routes its calls."""

from __future__ import annotations

import os
import sys
from array import array
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple
from zlib import crc32

from mpi4py import MPI

from hpcdist.kernels.extension import ENGINE, load

if TYPE_CHECKING:
    from hpcdist.dropin.engine import Engine

MAX_DISCARDED = 64  # engines, after which a program is known to create communicators of ever different ranks


class Survey(NamedTuple):
    """Properties that are equal on all ranks of a communicator.

    Attributes:
        is_one_host: Whether all ranks have the same processor name.
        is_compiled: Whether all ranks have the C extension.
        has_table: Whether rank 0 has a selection table.
        is_wasteful: Whether some rank has set up and discarded many engines.
        engine: An idle engine that all ranks have claimed, if any.
    """

    is_one_host: bool
    is_compiled: bool
    has_table: bool
    is_wasteful: bool
    engine: Engine | None


class IdleEngines:
    """The engines of freed communicators, kept for others of the same ranks because a set-up takes milliseconds.

    Garbage collection may free a communicator at any moment, so this class uses no lock.
    """

    capacity = 8

    def __init__(self) -> None:
        self._engines: list[Engine] = []
        self.discarded = 0

    def claim(self, ranks: Sequence[int]) -> Engine | None:
        """Take an engine for these ranks of the world. Processes that have the same engines take the same one."""
        for engine in sorted(self._engines, key=lambda engine: engine.identity):
            if engine.ranks == ranks and self._take(engine):
                return engine
        return None

    def _take(self, engine: Engine) -> bool:
        try:
            self._engines.remove(engine)
        except ValueError:
            return False
        return True

    def add(self, engine: Engine) -> None:
        """Keep an engine that is no longer used, and discard the oldest beyond the limit."""
        self._engines.append(engine)
        for oldest in self._engines[: -self.capacity]:
            if self._take(oldest):
                self.discard(oldest)

    def discard(self, engine: Engine) -> None:
        """Free an engine that has been taken."""
        self.discarded += 1
        engine.free()


IDLE = IdleEngines()


def largest_of(comm: MPI.Intracomm, *numbers: int) -> list[int]:
    """Return the maximum of each number over all ranks. Collective.

    The call is nonblocking so that it cannot match the program's own call on a rank that runs without the drop-in.
    """
    values = array("q", numbers)
    MPI.Comm.Iallreduce(comm, MPI.IN_PLACE, values, MPI.MAX).Wait()
    return values.tolist()


def survey(comm: MPI.Intracomm, ranks: Sequence[int]) -> Survey:
    """Compare hosts and settings, and claim an idle engine for the world's `ranks` if all have it. Collective."""
    host, engine = crc32(MPI.Get_processor_name().encode()), IDLE.claim(ranks)
    identity = engine.identity if engine else 0
    is_plain = sys.is_finalizing() or load(ENGINE).module is None
    has_table = comm.rank == 0 and bool(os.environ.get("HPCDIST_SELECTION"))
    flags = is_plain, has_table, IDLE.discarded >= MAX_DISCARDED
    high, low, newest, oldest, *any_rank = largest_of(comm, host, -host, identity, -identity, *flags)
    if engine and newest != -oldest:
        IDLE.discard(engine)
        engine = None
    return Survey(high == -low, not any_rank[0], bool(any_rank[1]), bool(any_rank[2]), engine)
