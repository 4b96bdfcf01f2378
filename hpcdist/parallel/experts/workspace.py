"""Memory that tokens use again and again: a rank's own, and that in which all ranks of a node work."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from hpcdist.errors import AgreedError
from hpcdist.transport.barrier import MessageBarrier
from hpcdist.transport.mpi import MpiTransport
from hpcdist.transport.shared_memory import home_of, memory_of, views
from hpcdist.util import watchdog
from hpcdist.util.backoff import wait_until


class Rows:
    """Rows of this rank's own; as memory is expensive when it is new."""

    def __init__(self, width: int, dtype: np.dtype) -> None:
        self._rows = np.empty((0, width), dtype)

    def first(self, count: int) -> NDArray:
        """So many, with anything in them."""
        if len(self._rows) < count:
            self._rows = np.empty((count + count // 4, self._rows.shape[1]), self._rows.dtype)
        return self._rows[:count]


class Workspace:
    """As much memory for each rank of a node, which grows with what is asked for.

    Attributes:
        node: How these ranks talk.
        me: This rank's place on the node.
        parts: The bytes of each.
    """

    def __init__(self, node: MpiTransport) -> None:
        """Collective on the node, of which `node` has all ranks."""
        self.node, self.me, self._own = node, node.rank, np.empty(0, np.uint8)
        self.parts = [self._own] * node.size
        self._barrier = MessageBarrier(node, range(node.size), node.take_tag(), [self._sync], "worked on its tokens")

    def reserve(self, nbytes: int) -> str | None:
        """Collective on the node: have at least so many bytes for each rank, in place of what was there.

        Returns:
            What is lacking, the same on all ranks of the node; None if there is enough.
        """
        if nbytes <= self._own.nbytes:
            return None
        nbytes += nbytes // 4  # the next micro-batch may need a little more
        self._own = np.empty(0, np.uint8)  # so that it can be given back
        self.parts = [self._own] * self.node.size
        if self.node.size == 1:
            self._own = np.empty(nbytes, np.uint8)
            self.parts = [self._own]
            return None
        try:
            self._own = home_of(self.node).allocate(nbytes, "what travels between experts")
        except AgreedError as error:
            return str(error)
        self.parts = views(self.node, self._own, range(self.node.size))
        return None

    def begins(self, array: object) -> bool:
        """Whether an array begins where this rank's memory does."""
        return isinstance(array, np.ndarray) and array.ctypes.data == self._own.ctypes.data

    def meet(self) -> None:
        """Collective on the node: wait until all are here, and see what they have written."""
        self._barrier.start()
        with watchdog.waiting(f"rank {self.node.rank} of its node waits for {self._barrier.waits_for()}"):
            wait_until(self._barrier.test)

    def _sync(self) -> None:
        if memory := memory_of(self._own):
            memory.window.sync()

    def free(self) -> None:
        """Collective on the node."""
        self._barrier.free()
        self._own, self.parts = np.empty(0, np.uint8), []
