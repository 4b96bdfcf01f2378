"""The link of a process group whose members are MPI ranks.

Leaving a group never waits for other ranks, so `finally: destroy_process_group()` cannot hide an exception behind a
hang. Its communicator is freed once all notices of departure have arrived: when all members create another group, or
at exit.
"""

from __future__ import annotations

import atexit
import math
import os
import secrets
import sys
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import cache, wraps
from time import sleep
from typing import Any, NoReturn

import numpy as np
import torch
from mpi4py import MPI
from mpi4py.run import set_abort_status

from hpcdist.adapters.backend.link import ANY_RANK, POLL_NS, Owner, Repeatable
from hpcdist.adapters.backend.messages import Message, Messages
from hpcdist.adapters.backend.tensors import BYTE, numpy_dtype, view
from hpcdist.adapters.backend.waiting import BACKGROUND, BACKGROUND_BETWEEN_NODES, FOREGROUND, LONGEST_NAP, Wait
from hpcdist.collectives.agree.arguments import Arguments
from hpcdist.collectives.call.blocking import calls_of
from hpcdist.collectives.choose.auto import Table
from hpcdist.device.cuda_tensors import on_torch_stream
from hpcdist.mpi.collective_errors import format_ranks
from hpcdist.transport.mpi import transport_of

_LINKS: dict[int, MpiLink] = {}  # all that have not been freed, by token
_FAILED_EXITS: dict[int, Any] = {}  # the status of `sys.exit` after a group has failed, unless it was 0


class MpiLink:
    """A `Link` on a communicator, of which it takes ownership. The constructor is collective over `comm`.

    Args:
        comm: The ranks.
        selection: A selection table or its path. If None, HPCDIST_SELECTION names the table.

    Raises:
        ArgumentError: On all ranks, if the table is invalid.
    """

    def __init__(self, comm: MPI.Intracomm, selection: Table = None) -> None:
        self.comm, self.rank, self.size = comm, comm.rank, comm.size
        blocking, transport = calls_of(comm), transport_of(comm)
        self.run: Callable[[Arguments], None] = blocking.run
        self.may_use_rdma = len(set(transport.topology)) > 1
        self._calls = blocking
        self._executor = blocking.executor
        self._token = _free_closed_links(transport.exchange)
        blocking.read_table(selection)
        self._departures = Departures(transport.comm, transport.take_tag())
        self._messages = Messages(comm, self._has_left, self.may_use_rdma)
        self._signals = Messages(transport.comm, self._has_left)
        self._signal_tag = transport.take_tag()
        self._is_closed = False

    def attach(self, owner: Owner) -> None:
        """See `Link.attach`."""
        self._owner = owner
        self._executor.wait_with(owner.rest, POLL_NS)
        _LINKS[self._token] = self
        _close_at_exit()

    def pace_waits(self, is_background: bool, nap: float) -> None:
        """See `Link.pace_waits`."""
        if self._executor.track:
            self._executor.track.follow_thread()
        if is_background and not self._calls.is_one_node:
            self._executor.sleep_after(BACKGROUND_BETWEEN_NODES, nap)
        else:
            self._executor.sleep_after(BACKGROUND if is_background else FOREGROUND)

    def obstacle_to_cupy(self, has_cupy: bool, is_unwanted: bool) -> str | None:
        """See `Link.obstacle_to_cupy`."""
        have, unwanted = zip(*self._calls.transport.exchange((has_cupy, is_unwanted), "look for CuPy"), strict=True)
        if any(unwanted):
            return ""
        return None if all(have) else "CuPy is not installed"

    def repeat_on_gpu(self, call: Repeatable, stream: int | None = None) -> bool:
        """See `Link.repeat_on_gpu`."""
        collective, source, target, op, algorithm = call
        as_bytes = collective == "allgather"
        enter = self._calls.enter_on_device
        ran = enter and enter(collective, source, target, op, algorithm, stream, as_bytes)
        if ran is False:  # the ranks make different calls
            dtype = BYTE if as_bytes else numpy_dtype(source)
            out = None if target is None else view(target, dtype)
            with on_torch_stream(source.get_device()):
                self._calls.resolve(Arguments(collective, view(source, dtype), out, op, algorithm))
        return ran is not None

    def describe(self) -> str:
        """See `Link.describe`."""
        return self._calls.describe()

    def obstacle(self) -> str | None:
        """See `Link.obstacle`."""
        return self._departures.reason(self._executor.runs)

    def _has_left(self, peer: int) -> str | None:
        if self._owner.failure:
            return f"the process group has failed: {self._owner.failure!r}"
        return self._departures.reason() if peer == self._departures.previous else None

    def start_message(self, tensor: torch.Tensor, peer: int, tag: int, *, sends: bool) -> Message:
        """See `Link.start_message`."""
        peer = MPI.ANY_SOURCE if peer == ANY_RANK else peer
        return self._messages.start(tensor, peer, tag, self._owner.timeout, sends=sends)

    def pending_messages(self) -> list[Any]:
        """See `Link.pending_messages`."""
        return [*self._messages.pending.copy()]

    def monitored_barrier(self, seconds: float, names_all: bool) -> None:
        """See `Link.monitored_barrier`. Its error always names all missing ranks."""
        self._signal(seconds, sends=self.rank > 0)
        self._signal(2 * seconds, sends=self.rank == 0)  # so that rank 0, which knows more, reports first

    def _signal(self, seconds: float, sends: bool) -> None:
        nothing, peers = torch.empty(0, device="cpu"), range(1, self.size) if self.rank == 0 else [0]
        pending = {peer: self._signals.start(nothing, peer, self._signal_tag, seconds, sends=sends) for peer in peers}

        def missing() -> list[int]:
            return [peer for peer, message in pending.items() if not message.is_completed()]

        def describe() -> str:
            return f"monitored_barrier waits for {format_ranks(missing())}"

        wait = Wait(seconds, FOREGROUND, describe, lambda: self._has_left(MPI.PROC_NULL))
        while missing():
            wait.rest()

    def set_timeout(self, seconds: float) -> None:
        """Do nothing, because each message takes the owner's timeout."""

    def fail(self) -> None:
        """See `Link.fail`."""
        abort_on_failed_exit()

    def leave(self) -> None:
        """See `Link.leave`."""
        self._messages.cancel_receives()
        self._signals.cancel_receives()
        self._departures.announce(self._executor.runs)
        self._is_closed = True

    @property
    def _can_be_freed(self) -> bool:
        return self._is_closed and not (self._owner.failure or self._messages.pending or self._signals.pending)

    def free(self) -> None:
        """See `Link.free`."""
        if _LINKS.pop(self._token, None):
            self._departures.finish()
            self.comm.Free()


class Departures:
    """Tells the next rank of a group when this rank leaves it, and after how many collectives.

    MPI does not notice a rank that exits normally, so its peers would otherwise wait for the whole timeout. One notice
    is enough, because the next rank either ends the job with its error or leaves as well.

    Attributes:
        previous: The rank whose departure this rank hears of.
    """

    def __init__(self, comm: MPI.Intracomm, tag: int) -> None:
        self._comm, self._tag, self.previous = comm, tag, (comm.rank - 1) % comm.size
        self._own, self._heard = np.zeros(1, np.int64), np.zeros(1, np.int64)
        self._requests = [comm.Irecv(self._heard, self.previous, tag)]

    def announce(self, collectives: int) -> None:
        """Send the notice that this rank has left after `collectives` calls."""
        self._own[0] = collectives
        self._requests.append(self._comm.Isend(self._own, (self._comm.rank + 1) % self._comm.size, self._tag))

    def reason(self, collective: float = math.inf) -> str | None:
        """Return a message if the previous rank left before the collective with the given number, or at all."""
        if self._requests[0].Test() and self._heard[0] < collective:
            return f"rank {self.previous} has closed the group: it has exited, or called destroy_process_group()"
        return None

    def finish(self) -> None:
        """Wait until both notices have arrived, because MPI must have no pending messages when it is finalized."""
        while not MPI.Request.Testall(self._requests):
            sleep(LONGEST_NAP)


def _free_closed_links(exchange: Callable[[Any, str], list[Any]]) -> int:
    """Free the links that all their members have left, and return a token for a new one. Collective."""
    closed = [token for token, link in _LINKS.items() if link._can_be_freed]
    answers = exchange((secrets.randbits(62), closed), "create a process group")
    votes = Counter(token for _, tokens in answers for token in tokens)
    for token in sorted(closed):
        if votes[token] == _LINKS[token].size:
            _LINKS[token].free()
    return int(answers[0][0])


class _PendingExit:
    """Records the status of a SystemExit that holds it, until the program catches and drops that exception."""

    def __init__(self, status: object) -> None:
        _FAILED_EXITS.clear()
        if status:
            _FAILED_EXITS[id(self)] = status

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        # An uncaught exception is dropped when none of the program's code runs any more.
        if not is_finalizing() and sys._getframe().f_back and threading.main_thread().is_alive():
            _FAILED_EXITS.pop(id(self), None)


@cache
def abort_on_failed_exit() -> None:
    """Make a later `sys.exit` with an error end the job, because MPI_Finalize would wait for ranks that are stuck.

    Exit handlers cannot learn the status in any other way.
    """
    original = sys.exit

    @wraps(original)
    def exit_process(status: Any = None, /) -> NoReturn:
        try:
            original(status)
        except SystemExit as request:
            request.__dict__["_hpcdist_exit"] = _PendingExit(status)
            raise

    sys.exit = exit_process
    atexit.register(lambda: set_abort_status(next(iter(_FAILED_EXITS.values()), None)))


@cache
def _close_at_exit() -> None:
    """Arrange that all groups are closed when Python exits, or earlier if the program finalizes MPI itself."""
    process = os.getpid()

    def close_all(*_: object) -> None:
        if os.getpid() != process or MPI.Is_finalized():  # a forked child has neither the threads nor MPI
            return
        links = list(_LINKS.values())
        with suppress(MPI.Exception):  # a rank has died, in a job that tolerates that
            for link in links:
                link._owner.close()
            for link in [] if _FAILED_EXITS else links:  # MPI_Finalize's own order can differ between ranks
                link.free()

    atexit.register(close_all)
    MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=close_all), None)  # MPI_Finalize deletes this first
