"""Fault-tolerant all-reduce for MPI libraries without ULFM, provided that the launcher keeps the other ranks alive.

Without ULFM, MPI does not report a dead rank, and a wait for it never returns. Ranks therefore send heartbeats to the
quorum servers and poll for an abort notice while they wait. After each all-reduce, a quorum tells them the current
membership and whether the operation completed on all ranks.

The all-reduces need no new communicator, whose creation would hang on a further failure. The surviving ranks keep using
the old one, with fresh tags.
"""

from __future__ import annotations

import atexit
import logging
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives.agree.call_info import FAULT_TOLERANT_JOB, CallInfo
from hpcdist.collectives.agree.signature import problem_of, signature_of
from hpcdist.collectives.choose.auto import load_selection
from hpcdist.collectives.choose.decide import decide, warn_if_replaced
from hpcdist.collectives.choose.table_checks import agree_on_custom_algorithms, log_unused
from hpcdist.collectives.plan.plan import Collective, Plan
from hpcdist.collectives.run.host.executor import engine_here
from hpcdist.errors import ArgumentError
from hpcdist.faults.membership import join
from hpcdist.faults.quorum import Quorum, Rules
from hpcdist.faults.retry import FaultTolerantGroup
from hpcdist.launch import supervisor
from hpcdist.mpi.collective_errors import on_root
from hpcdist.mpi.failures import survives
from hpcdist.transport.mpi import MpiTransport, transport_of
from hpcdist.util import watchdog
from hpcdist.util.host.placement import numbered
from hpcdist.util.recorder import Track

logger = logging.getLogger(__name__)

RULES = Rules(join=float("inf"), closed=True)
MAX_PLANS_PER_EPOCH = 4096  # maximum number of plans bound between two failures
POLL_INTERVAL = 0.01  # polling interval in seconds


class RoundAbortedError(Exception):
    """Raised while waiting for a message if another rank has died or has aborted the current all-reduce."""


class QuorumGroup(FaultTolerantGroup):
    """A group of ranks whose all-reduces survive rank failures on MPI libraries without ULFM, by using heartbeats.

    At least two ranks must survive. With five or more ranks, two may fail at the same time; with fewer, only one.

    After a failure, the program exits without MPI_Finalize, which would wait for the dead ranks. If too many fail,
    the all-reduce raises TimeoutError.

    Args:
        comm: All ranks. Five of them host quorum servers (three if there are fewer than five ranks), on different hosts
            where possible.
        rules: Quorum rules, including the heartbeat timeout after which a rank is considered dead.
    """

    def __init__(self, comm: MPI.Intracomm, rules: Rules = RULES) -> None:
        self._comm, self._me, self.ranks = comm.Dup(), comm.rank, list(range(comm.size))
        self._all = transport_of(self._comm)
        self._table = on_root(self._comm, lambda: load_selection(None))
        agree_on_custom_algorithms(self._all, self._table)  # here, because `bind` must not communicate
        self._timeout = 2 * rules.healthy
        self._membership = join(self._comm, rules, servers=5 if comm.size >= 5 else 3)
        self._quorum = Quorum(ranks=tuple(self.ranks))
        self._losses = self._bound = 0
        self._survivors = self._comm
        atexit.register(self._leave)

    @property
    def comm(self) -> MPI.Intracomm:
        """Communicator of the surviving ranks. The first access after a failure is collective over them."""
        if self._survivors.size != len(self.ranks):
            # ULFM derives no communicator from one with dead ranks.
            parent: Any = MPI.Intracomm(self._comm.Shrink()) if survives() else self._comm
            self._survivors = parent.Create_group(self._comm.group.Incl(self.ranks), len(self.ranks) % 32767)
        return self._survivors

    def agree(self, done: bool) -> bool:
        """Vote on whether an operation completed: return True if all ranks pass `done=True` and none has failed.

        If this rank was excluded from the job because its heartbeats timed out, the process exits instead.
        """
        with watchdog.waiting(f"rank {self._me} waits for ranks {self.ranks} to agree that an all-reduce completed"):
            before, self._quorum = self._quorum, self._membership.next(agrees=done)
        if self._me not in self._quorum.ranks:
            logger.error("hpcdist: rank %d exits: its heartbeats timed out and it was excluded from the job", self._me)
            sys.exit(1)
        return self._quorum.agreed and before.ranks == self._quorum.ranks

    def shrink(self) -> None:
        """Remove the failed ranks from the group, keeping those that the latest membership agreement found alive."""
        self.ranks = [*self._quorum.ranks]
        self._losses, self._bound = self._losses + 1, 0

    def interrupt(self) -> None:
        """Do nothing. Without ULFM there is no revoke; other ranks stop waiting once this rank calls `agree(False)`."""

    def is_loss(self, error: Exception) -> bool:
        """Return whether a rank failure caused `error`.

        An MPI error can precede the detection of the failure, so wait up to two heartbeat timeouts for confirmation.
        """
        deadline = time.monotonic() + self._timeout
        while isinstance(error, MPI.Exception) and not self._membership.hopeless and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL)
        return isinstance(error, RoundAbortedError) or self._membership.hopeless

    def bind(self, buffer: NDArray, op: str, algorithm: str) -> _IsolatedAllReduce:
        """Plan an in-place all-reduce over the surviving ranks. This call does not communicate."""
        self._bound += 1
        transport = _SubsetTransport(
            self._all, self.ranks, self._losses * MAX_PLANS_PER_EPOCH + self._bound, self._check_aborted
        )
        memory = np.empty_like(buffer)
        signature = signature_of("allreduce", memory, op, algorithm)
        if problem := problem_of(signature, transport, memory, None):
            raise ArgumentError(problem)
        nodes, (compiled, _) = transport.topology, engine_here(transport)  # both engines send the same messages
        info = CallInfo(
            signature, nodes, nodes, None, compiled, FAULT_TOLERANT_JOB, FAULT_TOLERANT_JOB, tolerates_failures=True
        )
        decision = decide(info, self._table)
        warn_if_replaced(transport.rank, signature, decision)
        if self._table and algorithm == "auto":
            log_unused(transport.rank, self._table, decision)
        return _IsolatedAllReduce(Plan(Collective(transport, decision), memory, None), memory, buffer)

    def _check_aborted(self) -> None:
        """Raise `RoundAbortedError` if a rank failure has aborted the current all-reduce. Polled during every wait."""
        if self._membership.hopeless:
            raise RoundAbortedError
        self._membership.check_servers()

    def _leave(self) -> None:
        """At exit, wait for the other ranks to finish, then skip MPI_Finalize if it would wait for dead ranks."""
        try:
            is_whole = len(self._membership.next(self._timeout).ranks) == self._all.size
        except TimeoutError:  # the other ranks are still at work, or the servers are gone
            is_whole = len(self._quorum.ranks) == self._all.size and self._membership.has_servers
        self._membership.close()
        if not is_whole:
            supervisor.skip_finalize()


class _IsolatedAllReduce:
    """An all-reduce on a private buffer, so that late messages of an aborted attempt cannot corrupt user data."""

    def __init__(self, plan: Plan, memory: NDArray, buffer: NDArray) -> None:
        self.plan, self._memory, self._buffer = plan, memory, buffer

    def __call__(self) -> None:
        np.copyto(self._memory, self._buffer)
        self.plan()
        np.copyto(self._buffer, self._memory)

    def free(self) -> None:
        """Release the plan."""
        self.plan.free()


class _SubsetTransport(MpiTransport):
    """A view of an MPI transport that covers only the surviving ranks and uses one fixed message tag."""

    def __init__(self, whole: MpiTransport, ranks: Sequence[int], tag: int, check_aborted: Callable[[], None]) -> None:
        # Copy the parent's state: the base constructor is collective and would wait for the dead ranks.
        vars(self).update(vars(whole))
        self._whole = whole
        self.rank, self.size = ranks.index(whole.rank), len(ranks)
        self.topology = numbered([whole.topology[rank] for rank in ranks])
        self.peers, self._tag, self.check_aborted = ranks, 1 + tag % (self._last_tag - 1), check_aborted

    def track(self, tag: int) -> Track | None:
        """See `Members.track`."""
        return self._whole.track(tag)

    def take_tag(self) -> int:
        """Return the MPI tag for this transport's messages. It is always the same, because one all-reduce owns it."""
        return self._tag
