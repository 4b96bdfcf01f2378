"""An in-process transport with one thread per rank, for running the executor without MPI in tests and examples."""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.transport import TransferError


class ThreadWorld:
    """A group of `size` ranks that run as threads.

    Messages of at most `eager` bytes are buffered, as in MPI's eager protocol. A larger send completes only when it is
    received, so a schedule that relies on buffering deadlocks here too. A wait times out after `patience` seconds.
    """

    def __init__(self, size: int, eager: int = 0, patience: float = 20.0) -> None:
        self.size, self.eager, self.patience = size, eager, patience
        self.changed = threading.Condition()
        self.sent: dict[tuple[int, int, int], deque[tuple[_Send, list[NDArray]]]] = defaultdict(deque)
        self.wanted: dict[tuple[int, int, int], deque[_Receive]] = defaultdict(deque)

    def run(self, rank_main: Callable[[ThreadTransport], Any]) -> list[Any]:
        """Run `rank_main` on all ranks concurrently. Return the results by rank, or raise the lowest rank's error."""
        with ThreadPoolExecutor(self.size) as pool:
            return list(pool.map(rank_main, [ThreadTransport(self, rank) for rank in range(self.size)]))

    def poll(self) -> None:
        """Do nothing. Waiting ranks call this hook, and a subclass can raise from it to abort the wait."""

    def match(self, key: tuple[int, int, int]) -> None:
        """Pair up the pending sends and receives for `key`, a (source, destination, tag) triple, and copy their data.

        The caller must hold the lock of the condition variable `changed`.
        """
        while self.sent[key] and self.wanted[key]:
            self.wanted[key].popleft().take(*self.sent[key].popleft())
        self.changed.notify_all()


class ThreadTransport:
    """The transport of one rank in a `ThreadWorld`."""

    def __init__(self, world: ThreadWorld, rank: int) -> None:
        self.world, self.rank, self.size = world, rank, world.size

    def send(self, memory: NDArray, peer: int, tag: int) -> _Send:
        """Create a persistent send of `memory` to rank `peer`."""
        return _Send(self.world, (self.rank, peer, tag), memory.reshape(-1).view(np.uint8))

    def receive(self, memory: NDArray, peer: int, tag: int) -> _Receive:
        """Create a persistent receive into `memory` from rank `peer`."""
        return _Receive(self.world, (peer, self.rank, tag), memory.reshape(-1).view(np.uint8))

    def send_keyed(self, key: NDArray, memory: NDArray, peer: int, tag: int) -> _Send:
        """Create a persistent send of the identifying header `key` and the payload `memory`, as one message."""
        return _Send(self.world, (self.rank, peer, tag), memory.reshape(-1).view(np.uint8), key.view(np.uint8))

    def receive_keyed(self, key: NDArray, memory: NDArray, peer: int, tag: int) -> _Receive:
        """Create a persistent receive of an identifying header into `key` and of the payload into `memory`."""
        return _Receive(self.world, (peer, self.rank, tag), memory.reshape(-1).view(np.uint8), key.view(np.uint8))


NO_KEY = np.empty(0, np.uint8)


class _Message:
    def __init__(self, world: ThreadWorld, pair: tuple[int, int, int], memory: NDArray, key: NDArray = NO_KEY) -> None:
        self.world, self.pair, self.memory, self.key = world, pair, memory, key
        self.complete = True

    def test(self) -> bool:
        return self.complete

    def wait(self) -> None:
        with self.world.changed:
            if not self.world.changed.wait_for(self._seen, self.world.patience):
                raise TimeoutError(
                    f"timed out: no message from rank {self.pair[0]} to rank {self.pair[1]} (tag {self.pair[2]})"
                )

    def _seen(self) -> bool:
        if not self.complete:
            self.world.poll()
        return self.complete

    def free(self) -> None:
        """Do nothing: the request holds no resources."""


class _Send(_Message):
    def start(self) -> None:
        with self.world.changed:
            self.complete = self.memory.nbytes <= self.world.eager
            payload = [array.copy() if self.complete else array for array in (self.key, self.memory)]
            self.world.sent[self.pair].append((self, payload))
            self.world.match(self.pair)


class _Receive(_Message):
    got: int

    def start(self) -> None:
        with self.world.changed:
            self.complete = False
            self.world.wanted[self.pair].append(self)
            self.world.match(self.pair)

    def take(self, send: _Send, payload: list[NDArray]) -> None:
        key, memory = payload
        self.got = memory.nbytes
        count = min(self.got, self.memory.nbytes)
        self.key[:], self.memory[:count] = key, memory[:count]
        self.complete = send.complete = True

    def wait(self) -> None:
        super().wait()
        self._check()

    def test(self) -> bool:
        if not self.complete:
            return False
        self._check()
        return True

    def _check(self) -> None:
        if self.got != self.memory.nbytes:
            raise TransferError.of(self.got, self.memory.nbytes, self.pair[0])


class ThreadMessengers:
    """The shared message queues of ranks that run as threads. Add a rank to `lost` to simulate its failure."""

    def __init__(self, size: int) -> None:
        self.mail: list[deque[tuple[int, Any]]] = [deque() for _ in range(size)]
        self.lost: set[int] = set()

    def of(self, rank: int) -> ThreadMessenger:
        """Return the messenger of `rank`."""
        return ThreadMessenger(self, rank)


class ThreadMessenger:
    """Sends and receives Python objects for one rank of a group whose ranks run as threads."""

    def __init__(self, all_of_them: ThreadMessengers, rank: int) -> None:
        self.rank, self._all = rank, all_of_them
        self.lost: frozenset[int] = frozenset()

    def send(self, rank: int, message: Any) -> None:
        """Append a message to the queue of `rank`."""
        self._all.mail[rank].append((self.rank, message))

    def receive(self) -> list[tuple[int, Any]]:
        """Return the queued (sender, message) pairs, and update the set of dead ranks, `lost`.

        By the time a rank appears in `lost`, all its messages have been returned.
        """
        self.lost = frozenset(self._all.lost)
        mail = self._all.mail[self.rank]
        return [mail.popleft() for _ in range(len(mail))]
