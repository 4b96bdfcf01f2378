"""Sums that go on without ranks that die, by any MPI whose launcher lets the others live.

Without ULFM the library tells nobody that a rank is dead: who waits for it waits for ever. So ranks say to those that
keep the quorum that they are alive, look while they wait whether there is any use in that, and are told after each sum
who is in the world and whether the sum has come to its end everywhere. No communicator is made anew, as that would
need all ranks that it had: messages go by the old one, under tags that nobody has used.
"""

from __future__ import annotations

import atexit
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives.decide import decide
from hpcdist.collectives.facts import OUTLIVED, Facts
from hpcdist.collectives.plan import Collective, Plan
from hpcdist.collectives.signature import problem_of, signature_of
from hpcdist.errors import ArgumentError
from hpcdist.faults.membership import join
from hpcdist.faults.quorum import Quorum, Rules
from hpcdist.faults.retry import Group
from hpcdist.mpi.collective_errors import on_root
from hpcdist.mpi.failures import survives
from hpcdist.mpi.world import numbered
from hpcdist.transport import Request
from hpcdist.transport.mpi import MpiTransport, transport_of
from hpcdist.tuning.auto import loaded
from hpcdist.util import watchdog
from hpcdist.util.backoff import wait_until

RULES = Rules(join=float("inf"), closed=True)
BOUND = 4096  # plans that are bound between two losses, at most
LOOK = 0.01  # seconds


class Lost(Exception):
    """A rank that this one has waited for is dead, or has given up."""


class QuorumGroup(Group):
    """Ranks of which some may die, see `Resilient`: as long as two are left, and of few one at once, or two of five.

    After a loss the program ends without MPI_Finalize, which would wait for the dead, and with 0 as its exit code.

    Args:
        comm: All ranks. Three keep the quorum, or five if there are so many, on different hosts if they can.
        rules: How soon a silent rank is taken for dead.
    """

    def __init__(self, comm: MPI.Intracomm, rules: Rules = RULES) -> None:
        self._comm, self._me, self.ranks = comm.Dup(), comm.rank, list(range(comm.size))
        self._all = transport_of(self._comm)
        self._table = on_root(self._comm, lambda: loaded(None))
        self._patience = 2 * rules.healthy
        self._membership = join(self._comm, rules, keepers=5 if comm.size >= 5 else 3)
        self._quorum = Quorum(ranks=tuple(self.ranks))
        self._losses = self._bound = self._code = 0
        atexit.register(self._leave)

    def agree(self, done: bool) -> bool:
        """Whether it is done everywhere, and nobody was lost."""
        with watchdog.waiting(f"rank {self._me} waits for ranks {self.ranks} to say whether a sum has come to its end"):
            before, self._quorum = self._quorum, self._membership.next(agrees=done)
        if self._me not in self._quorum.ranks:
            self._code = 1
            sys.exit(f"hpcdist: rank {self._me} was silent for so long that the others went on without it; it ends")
        return self._quorum.agreed and before.ranks == self._quorum.ranks

    def shrink(self) -> None:
        """Go on with those that are left."""
        self.ranks = [*self._quorum.ranks]
        self._losses, self._bound = self._losses + 1, 0

    def interrupt(self) -> None:
        """The others hear of it when this rank says that it is not done."""

    def is_loss(self, error: Exception) -> bool:
        """Whether an error came of the loss of a rank; one of MPI's own did, if there soon is no hope."""
        deadline = time.monotonic() + self._patience
        while isinstance(error, MPI.Exception) and not self._membership.hopeless and time.monotonic() < deadline:
            time.sleep(LOOK)
        return isinstance(error, Lost) or self._membership.hopeless

    def bind(self, buffer: NDArray, op: str, algorithm: str) -> _Apart:
        """An all-reduce in place, among those that are left; by this rank alone."""
        self._bound += 1
        transport = _Among(self._all, self.ranks, self._losses * BOUND + self._bound, self._look)
        memory = np.empty_like(buffer)
        signature = signature_of("allreduce", memory, op, algorithm)
        if problem := problem_of(signature, transport, memory, None):
            raise ArgumentError(problem)
        facts = Facts(signature, transport.topology, transport.topology, None, False, OUTLIVED, OUTLIVED)
        return _Apart(Plan(Collective(transport, decide(facts, self._table)), memory, None), memory, buffer)

    def _look(self) -> None:
        """Called while this rank waits."""
        if self._membership.hopeless:
            raise Lost

    def _leave(self) -> None:
        """At the end of the program, let all others come to theirs; without ULFM, MPI would wait for the dead, too."""
        with suppress(TimeoutError):
            self._membership.next(self._patience)
        self._membership.close()
        if len(self._quorum.ranks) < self._all.size and not survives():
            atexit.unregister(self._leave)
            atexit._run_exitfuncs()
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(self._code)


class _Apart:
    """A sum in memory of its own, to which messages of a run that was given up may come late."""

    def __init__(self, plan: Plan, memory: NDArray, buffer: NDArray) -> None:
        self.plan, self._memory, self._buffer = plan, memory, buffer

    def __call__(self) -> None:
        np.copyto(self._memory, self._buffer)
        self.plan()
        np.copyto(self._buffer, self._memory)

    def free(self) -> None:
        """Give up what it is bound to."""
        self.plan.free()


class _Among(MpiTransport):
    """Some of the ranks of a transport, for one plan, whose messages have a tag of their own."""

    def __init__(self, whole: MpiTransport, ranks: Sequence[int], tag: int, look: Callable[[], None]) -> None:
        vars(self).update(
            vars(whole)
        )  # what is known of all holds for some, and the dead can be asked for nothing more
        self.rank, self.size = ranks.index(whole.rank), len(ranks)
        self.topology = numbered([whole.topology[rank] for rank in ranks])
        self._ranks, self._tag, self._look = ranks, 1 + tag % (self._last_tag - 1), look

    def take_tag(self) -> int:
        """That of the plan."""
        return self._tag

    def send(self, memory: NDArray, peer: int, tag: int) -> _Watched:
        """Bind a send."""
        return _Watched(super().send(memory, self._ranks[peer], tag), self._look)

    def receive(self, memory: NDArray, peer: int, tag: int) -> _Watched:
        """Bind a receive."""
        return _Watched(super().receive(memory, self._ranks[peer], tag), self._look)


class _Watched:
    """A message; who waits for it looks whether there is any use in that."""

    native = None

    def __init__(self, request: Request, look: Callable[[], None]) -> None:
        self.start, self.test, self.free, self._look = request.start, request.test, request.free, look

    def wait(self) -> None:
        """Block until complete."""
        wait_until(lambda: self.test() or self._look())
