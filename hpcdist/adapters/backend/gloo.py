"""A Gloo group for hpcdist's own use, whose collectives can be abandoned, and its point-to-point messages."""

from __future__ import annotations

import ctypes
import math
import os
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from hpcdist.adapters import tagged_json
from hpcdist.adapters.backend.link import ANY_RANK
from hpcdist.adapters.backend.tensors import readable, write
from hpcdist.adapters.backend.waiting import diagnosis
from hpcdist.adapters.backend.work import Work, recorded_as_wait
from hpcdist.util import watchdog
from hpcdist.util.host.interfaces import LOOPBACK

SET_UP_TAG = (1 << 31) - 1
POLL = timedelta(seconds=0.1)
FOREVER = 365 * 86400  # seconds


def limit_of(seconds: float) -> timedelta:
    """Return a timeout, which may be infinite, as Gloo takes it."""
    return timedelta(seconds=min(seconds, FOREVER))


class Gloo:
    """A connected Gloo group. The constructor is collective over its members.

    Attributes:
        group: PyTorch's `ProcessGroupGloo`.
        timeout: That of messages.
        on_poll: Called while a collective waits. It may raise an exception to abandon the collective.
    """

    def __init__(self, store: Any, rank: int, size: int, timeout: timedelta, on_one_host: bool = False) -> None:
        self.rank, self.size, self.timeout = rank, size, timeout
        gloo: Any = dist.ProcessGroupGloo
        if on_one_host and not os.environ.get("GLOO_SOCKET_IFNAME"):
            options = gloo._Options()
            options._devices = [gloo.create_device(hostname=LOOPBACK)]
            options._timeout = timeout
            self.group = gloo(store, rank, size, options)
        else:
            self.group = gloo(store, rank, size, timeout)
        self.on_poll: Callable[[], object] = tuple
        self._is_abandoned = False

    def wait(self, work: Any) -> None:
        """Wait for a collective, and raise its error if it fails."""
        try:
            while not work.is_completed():
                try:
                    work.wait(POLL)
                except RuntimeError:  # the wait has timed out, or the collective has failed
                    self.on_poll()
        except BaseException:
            self._is_abandoned = True
            raise
        try:
            work.wait()
        finally:
            del work  # in an error's traceback, it would keep the connections open after the group is destroyed

    def allgather(self, item: Any, ranks: Sequence[int]) -> list[Any]:
        """Return the `item` of each of `ranks`, which include this one; see `tagged_json`. Collective over them."""
        first, *others = ranks
        if self.rank != first:
            self._send(item, first)
            return list(self._receive(first))
        items = [item, *map(self._receive, others)]
        for other in others:
            self._send(items, other)
        return items

    def _send(self, item: Any, peer: int) -> None:
        data = torch.frombuffer(bytearray(tagged_json.dumps(item)), dtype=torch.uint8)
        for part in (torch.tensor([len(data)], device="cpu"), data):
            self.group.send([part], peer, SET_UP_TAG).wait(self.timeout)

    def _receive(self, peer: int) -> Any:
        length = torch.zeros(1, dtype=torch.int64, device="cpu")
        self.group.recv([length], peer, SET_UP_TAG).wait(self.timeout)
        data = bytearray(int(length))
        self.group.recv([torch.frombuffer(data, dtype=torch.uint8)], peer, SET_UP_TAG).wait(self.timeout)
        return tagged_json.loads(data)

    def close(self) -> None:
        """Close the connections, unless a collective was abandoned: Gloo's destructor would wait for that one."""
        if self._is_abandoned:
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self.group))
        self.group = None


class GlooMessage(Work):
    """One nonblocking send or receive. As in Gloo itself, it completes only in `wait`."""

    def __init__(self, gloo: Gloo, tensor: torch.Tensor, peer: int, tag: int, sends: bool) -> None:
        super().__init__([tensor])
        self._data, self._sends, self._limit, group = readable(tensor), sends, gloo.timeout, gloo.group
        if peer == ANY_RANK:
            self._work = group.recv_anysource([self._data], tag)
        else:
            self._work = (group.send if sends else group.recv)([self._data], peer, tag)
        action = f"send {tensor.nbytes} bytes to" if sends else f"receive {tensor.nbytes} bytes from"
        other = "any rank" if peer == ANY_RANK else f"rank {peer}"
        self._description = f"rank {gloo.rank} of {gloo.size} waits to {action} {other} (tag {tag})"

    @recorded_as_wait
    def block(self, timeout: float) -> None:
        """Wait for the message. A timeout closes the group's connections."""
        try:
            with watchdog.waiting(self._description):
                self._work.wait(limit_of(timeout) if timeout < math.inf else self._limit)
        except RuntimeError as error:
            self._work = None  # as in `Gloo.wait`
            self.complete(dist.DistBackendError(f"hpcdist: {self._description}, but {error}{diagnosis()}"))
            return
        if not self._sends:
            write(self._tensors[0], self._data)
        self.complete()

    def get_future(self) -> NoReturn:
        """Raise RuntimeError, because nothing would complete the future."""
        raise RuntimeError("without an MPI launcher, a message has no future, as with Gloo; call wait()")

    def source_rank(self) -> int:
        """Return the rank that sent the received message."""
        return int(self._work._source_rank())

    _source_rank = source_rank
