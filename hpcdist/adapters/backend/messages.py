"""Point-to-point messages between the ranks of a process group. A CUDA tensor is copied through host memory."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from threading import Lock

import torch
import torch.distributed as dist
from mpi4py import MPI

from hpcdist.adapters.backend.tensors import check_supported, has_read_only_pages, readable, view, write
from hpcdist.adapters.backend.waiting import FOREGROUND, Wait
from hpcdist.adapters.backend.work import Work, recorded_as_wait
from hpcdist.collectives.run.progress_thread import PROGRESS, PendingRun
from hpcdist.mpi.large_messages import LARGEST_COUNT, as_bytes
from hpcdist.util import watchdog


class Messages:
    """Starts sends and receives. The progress thread advances them while the program does something else.

    Args:
        comm: A communicator that carries no other messages with the same tags.
        obstacle: Given a peer, returns the reason why it will never communicate again, or None.
        may_use_rdma: See `Link`.

    Attributes:
        pending: The unfinished messages. The references keep their tensors alive if the program drops the handles.
        failed_send: The error of a send that MPI could not make, or None. It ends all waits, which may be for a reply.
    """

    def __init__(self, comm: MPI.Intracomm, obstacle: Callable[[int], str | None], may_use_rdma: bool = False) -> None:
        self.comm, self.obstacle = comm, obstacle
        self.may_use_rdma = may_use_rdma
        self.failed_send: str | None = None
        self.pending: set[Message] = set()
        self._largest_tag = int(MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) or 32767)
        self._lock, self._is_polled = Lock(), False

    def start(self, tensor: torch.Tensor, peer: int, tag: int, timeout: float, *, sends: bool) -> Message:
        """Start sending `tensor` to `peer`, or receiving it from `peer`, which may then be MPI.ANY_SOURCE."""
        check_supported([tensor])
        if not 0 <= tag <= self._largest_tag:
            raise ValueError(f"the tag must be between 0 and {self._largest_tag} with this MPI library, got {tag}")
        message = Message(self, tensor, peer, tag, timeout, sends)
        if not message.is_completed():
            with self._lock:
                self.pending.add(message)
                if not self._is_polled:
                    self._is_polled = True
                    PROGRESS.begin()
                    PROGRESS.take(PendingRun(self._poll, position=self._position))
        return message

    def _poll(self) -> bool:
        for message in self.pending.copy():
            message.is_completed()
        with self._lock:
            self._is_polled = bool(self.pending)
            return not self._is_polled

    def _position(self) -> frozenset[int]:
        return frozenset(map(id, self.pending.copy()))

    def obstacle_to_wait(self, peer: int) -> str | None:
        """Test all pending messages, and return the reason why a wait for `peer` must end, or None."""
        for message in self.pending.copy():
            message.is_completed()
        return self.failed_send or self.obstacle(peer)

    def cancel_receives(self) -> None:
        """Fail the receives that no message has matched yet, because the group is closing."""
        for message in self.pending.copy():
            message.cancel(dist.DistBackendError("hpcdist: the process group was destroyed before the message arrived"))


class Message(Work):
    """One nonblocking send or receive. A receive accepts a message that is shorter than its tensor, as in Gloo."""

    def __init__(self, owner: Messages, tensor: torch.Tensor, peer: int, tag: int, timeout: float, sends: bool) -> None:
        super().__init__([tensor])
        self._owner, self._peer, self._tag, self._timeout, self._sends = owner, peer, tag, timeout, sends
        self._data, self._status, self._lock = readable(tensor), MPI.Status(), Lock()
        if sends and owner.may_use_rdma and has_read_only_pages(self._data):
            self._data = self._data.detach().clone()
        self._cancelled: Exception | None = None
        self._request: MPI.Request | None = _post(
            owner.comm.Isend if sends else owner.comm.Irecv, self._data, peer, tag
        )

    def is_completed(self) -> bool:
        """Advance the message, and return whether it has ended."""
        if self._request is not None and self._lock.acquire(blocking=False):
            try:
                ended, error = self._test()
            finally:
                self._lock.release()
            if ended:
                self.complete(error)
        if self.done:
            self._owner.pending.discard(self)
        return self.done

    def _test(self) -> tuple[bool, Exception | None]:
        """Return whether this call ended the request, and with which error."""
        error = None
        try:
            if self._request is None or not self._request.Test(self._status):
                return False, None
            if self._status.Is_cancelled():
                error = self._cancelled
            elif not self._sends:
                write(self._tensors[0], self._data)
        except RuntimeError as failure:
            is_long = isinstance(failure, MPI.Exception) and failure.Get_error_class() == MPI.ERR_TRUNCATE
            reason = "the message is larger than the tensor" if is_long else failure
            error = dist.DistBackendError(f"hpcdist: {self._describe()}, but {reason}")
            if self._sends:
                self._owner.failed_send = f"a send to rank {self._peer} has failed: {reason}"
        self._request = None
        return True, error

    @recorded_as_wait
    def block(self, timeout: float) -> None:
        """Poll until the message has ended. A receive that exceeds the group's timeout is cancelled."""
        if self.is_completed():
            return
        limit = timeout if timeout < math.inf else self._timeout
        wait = Wait(limit, FOREGROUND, self._describe, partial(self._owner.obstacle_to_wait, self._peer))
        try:
            with watchdog.waiting(self._describe):
                while not self.is_completed():
                    wait.rest()
        except dist.DistBackendError as error:
            if timeout == math.inf:
                self.cancel(error)
            raise

    def cancel(self, error: Exception) -> None:
        """Withdraw a receive, so that it cannot swallow a later message, and fail it with `error`."""
        with self._lock, suppress(MPI.Exception):
            if self._request is not None and not self._sends:
                self._cancelled = error
                self._request.Cancel()
        self.is_completed()

    def _describe(self) -> str:
        peer = "any rank" if self._peer == MPI.ANY_SOURCE else f"rank {self._peer}"
        action = f"send {self._data.nbytes} bytes to" if self._sends else f"receive {self._data.nbytes} bytes from"
        return f"rank {self._owner.comm.rank} of {self._owner.comm.size} waits to {action} {peer} (tag {self._tag})"

    def source_rank(self) -> int:
        """Return the rank that sent the received message."""
        return self._status.source

    _source_rank = source_rank


def _post(start: Callable[..., MPI.Request], tensor: torch.Tensor, peer: int, tag: int) -> MPI.Request:
    """Call MPI_Isend or MPI_Irecv on the bytes of a viewable tensor of any size."""
    if tensor.nbytes <= LARGEST_COUNT:  # saves the microsecond that a `with` block costs
        return start([view(tensor), MPI.BYTE], peer, tag)
    with as_bytes(view(tensor)) as content:
        return start(content, peer, tag)
