"""The link of a process group whose members are not MPI ranks, as under torchrun. It never imports MPI.

Collectives within a node run on hpcdist's engine in shared memory. Gloo carries the rest.

This link has only the algorithms `auto` and `reproducible`, and uses no selection table. It has no `uint64` reduction
or complex product across nodes. Point-to-point messages have Gloo's limits: they complete only in `wait()`, `abort()`
does not end them, and one that is too long ends the process.
"""

from __future__ import annotations

import atexit
import logging
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any
from weakref import WeakSet

import torch
import torch.distributed as dist

from hpcdist.adapters.backend.gloo import SET_UP_TAG, Gloo, GlooMessage, limit_of
from hpcdist.adapters.backend.gloo_calls import GlooCalls
from hpcdist.adapters.backend.lifeline import Lifeline
from hpcdist.adapters.backend.link import POLL_NS, Owner, Repeatable
from hpcdist.adapters.backend.meeting import meet
from hpcdist.adapters.backend.waiting import BACKGROUND, FOREGROUND, diagnosis, timed_out
from hpcdist.collectives.agree.arguments import Arguments
from hpcdist.collectives.call.blocking import BlockingCalls
from hpcdist.errors import AgreedError
from hpcdist.mpi.out_of_band import OUT_OF_BAND
from hpcdist.transport.members import NodeMembers
from hpcdist.util import watchdog
from hpcdist.util.recorder import RECORDER, CallSpans, Tracks

logger = logging.getLogger(__name__)

GRACE = timedelta(seconds=60)  # by which Gloo's timeout exceeds the group's, because it closes the connections

_OWNERS: dict[Owner, int] = {}  # of the open links, with the process that created each


def node_name() -> str:
    """Return a name that is equal for processes that can hand each other shared memory over a Unix socket."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return f"{socket.gethostname()}/{boot}/{os.stat('/proc/self/ns/net').st_ino}".replace(" ", "_")


class GlooLink:
    """A `Link` of the members of PyTorch's `request`. The constructor is collective over them."""

    may_use_rdma = False

    def __init__(self, request: Any) -> None:
        self.rank, self.size = rank, size = request.group_rank, request.group_size
        if not request.global_ranks_in_group:
            RECORDER.set_rank(rank, size)
        store, names = meet(request, node_name())
        on_one_host = len(set(names)) == 1
        self._everyone = everyone = Gloo(dist.PrefixStore("everyone", store), rank, size, request.timeout, on_one_host)
        if not request.global_ranks_in_group:
            OUT_OF_BAND.on_one_host = on_one_host
        self._neighbors = [other for other in range(size) if names[other] == names[rank]]
        self._node, self._lifeline, unshared = self._share_memory()
        self._leaders: Gloo | None = None
        self._messages: WeakSet[GlooMessage] = WeakSet()
        self._current: tuple[Arguments, float] | None = None  # the running collective, and when it began
        world_rank = request.global_ranks_in_group[rank] if request.global_ranks_in_group else rank
        me = OUT_OF_BAND.peer(world_rank), self._neighbors[0] if self._node else rank, unshared
        peers, firsts, reasons = zip(*everyone.allgather(me, range(size)), strict=True)
        if not request.global_ranks_in_group:  # a restarted job may have other members
            OUT_OF_BAND.known = {}
        OUT_OF_BAND.meet(peers)
        if rank == 0 and (reason := next(filter(None, reasons), None)):
            logger.warning("hpcdist: collectives go through Gloo and not through shared memory, because %s", reason)
        if self._node and len(self._neighbors) == size:
            self.run: Callable[[Arguments], None] = self._node.run
            return
        self._track = Tracks(request.global_ranks_in_group or range(size))[0] if RECORDER.is_on else None
        leaders = sorted(set(firsts))
        if len(leaders) == size:
            self._leaders = everyone
        elif rank in leaders:
            self._leaders = Gloo(dist.PrefixStore("leaders", store), leaders.index(rank), len(leaders), request.timeout)
        on_node = self._node.run if self._node else None
        self.run = partial(self._run_across_nodes, GlooCalls(everyone, self._leaders, on_node, self._gloo_timeout))

    def _share_memory(self) -> tuple[BlockingCalls | None, Lifeline | None, str | None]:
        """Return the engine and the lifeline of this node, or the reason why it has none. Collective over the node."""
        ranks, index = self._neighbors, self._neighbors.index(self.rank)
        if len(ranks) == 1:
            return None, None, None
        allgather = partial(self._everyone.allgather, ranks=ranks)
        node = BlockingCalls(NodeMembers(index, len(ranks), allgather), zero_copy=False)
        return (None, None, node.not_bounced) if node.not_bounced else (node, Lifeline(ranks, index, allgather), None)

    def attach(self, owner: Owner) -> None:
        """See `Link.attach`."""
        self._owner = owner
        if self._node:
            self._node.executor.wait_with(owner.rest, POLL_NS)
        for gloo in filter(None, (self._everyone, self._leaders)):
            gloo.on_poll = self._poll
        _OWNERS[owner] = os.getpid()

    def pace_waits(self, is_background: bool, nap: float) -> None:
        """See `Link.pace_waits`."""
        if self._node:
            self._node.executor.sleep_after(BACKGROUND if is_background else FOREGROUND)
            if track := self._node.executor.track:
                track.follow_thread()

    def repeat_on_gpu(self, call: Repeatable, stream: int | None = None) -> bool:
        """See `Link.repeat_on_gpu`."""
        return False

    def obstacle_to_cupy(self, has_cupy: bool, is_unwanted: bool) -> str | None:
        """See `Link.obstacle_to_cupy`."""
        return "" if is_unwanted else "no MPI launcher has started the ranks"

    # --- collectives ---

    def _run_across_nodes(self, calls: GlooCalls, given: Arguments) -> None:
        self._current = given, monotonic()
        try:
            with watchdog.waiting(self.describe):
                if self._track:
                    spans = CallSpans(self._track, f"{given.collective} by gloo", getattr(given.buffer, "nbytes", 0))
                    spans.around(partial(calls.run, given))
                else:
                    calls.run(given)
        except (AgreedError, dist.DistBackendError):
            raise
        except RuntimeError as error:  # Gloo's
            raise dist.DistBackendError(f"hpcdist: {self.describe()}, but {error}{diagnosis()}") from error
        finally:
            self._current = None

    def _gloo_timeout(self) -> timedelta:
        return limit_of(self._owner.running_timeout) + GRACE

    def _poll(self) -> None:
        if failure := self._owner.failure:
            raise dist.DistBackendError(f"hpcdist: {self.describe()}, but the process group has failed: {failure!r}")
        if self._current and monotonic() - self._current[1] > self._owner.running_timeout:
            raise timed_out(self._owner.running_timeout, self.describe())

    def describe(self) -> str:
        """See `Link.describe`."""
        if current := self._current:
            return f"rank {self.rank} of {self.size} waits for the other ranks in {current[0].collective}"
        if self._node and len(self._neighbors) == self.size:
            return self._node.executor.describe()
        return f"rank {self.rank} of {self.size} is between two collectives"

    def obstacle(self) -> str | None:
        """See `Link.obstacle`."""
        return self._lifeline.reason(self._node.executor.runs) if self._lifeline and self._node else None

    # --- messages ---

    def start_message(self, tensor: torch.Tensor, peer: int, tag: int, *, sends: bool) -> Any:
        """See `Link.start_message`."""
        if not 0 <= tag < SET_UP_TAG:
            raise ValueError(f"the tag must be between 0 and {SET_UP_TAG - 1}, got {tag}")
        message = GlooMessage(self._everyone, tensor, peer, tag, sends)
        self._messages.add(message)
        return message

    def pending_messages(self) -> list[Any]:
        """See `Link.pending_messages`."""
        return [message for message in [*self._messages] if not message.done]

    def monitored_barrier(self, seconds: float, names_all: bool) -> None:
        """See `Link.monitored_barrier`."""
        self._everyone.group.monitored_barrier(limit_of(seconds), wait_all_ranks=names_all)

    def set_timeout(self, seconds: float) -> None:
        """See `Link.set_timeout`."""
        self._everyone.timeout = limit_of(seconds)

    # --- ending ---

    def fail(self) -> None:
        """See `Link.fail`."""
        if self._lifeline:
            self._lifeline.announce(-1)

    def leave(self) -> None:
        """See `Link.leave`."""
        _OWNERS.pop(self._owner, None)
        if self._lifeline and self._node:
            self._lifeline.announce(self._node.executor.runs)
            self._lifeline.close()
            self._node.transport.free()
        for gloo in filter(None, {self._everyone, self._leaders}):
            gloo.close()

    def free(self) -> None:
        """Do nothing, because `leave` has released everything."""


@atexit.register
def _close_all() -> None:
    for owner, process in [*_OWNERS.items()]:
        if process == os.getpid():  # a forked child does not have the threads
            with suppress(dist.DistError):
                owner.close()
