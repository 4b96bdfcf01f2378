"""Reusable buffers for token dispatch: private to a rank, or shared by the ranks of a node."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from hpcdist.errors import AgreedError
from hpcdist.transport.barrier import MessageBarrier
from hpcdist.transport.mpi import MpiTransport
from hpcdist.transport.shared_memory import pool_of, views
from hpcdist.util import watchdog
from hpcdist.util.backoff import wait_until


class RowBuffer:
    """A growable buffer of token rows, private to one rank. Reusing it avoids the page faults of fresh memory."""

    def __init__(self, width: int, dtype: np.dtype) -> None:
        self._rows = np.empty((0, width), dtype)

    def first(self, count: int) -> NDArray:
        """Return the first `count` rows, growing the buffer if necessary. The contents are undefined."""
        if len(self._rows) < count:
            self._rows = np.empty((count + count // 4, self._rows.shape[1]), self._rows.dtype)
        return self._rows[:count]


class Workspace:
    """A growable shared-memory buffer for token dispatch, with one equally sized region per rank of a node.

    Attributes:
        node: The transport of the node's ranks.
        me: This rank's node-local index.
        parts: Each rank's region, as a byte array.
    """

    def __init__(self, node: MpiTransport) -> None:
        """Create an empty workspace. Collective over `node`, which must span all ranks of the node."""
        self.node, self.me, self._own = node, node.rank, np.empty(0, np.uint8)
        self.parts = [self._own] * node.size
        self._barrier = MessageBarrier(node, range(node.size), node.take_tag(), "processed its tokens")

    def reserve(self, nbytes: int) -> str | None:
        """Ensure that each rank's region of the shared workspace has at least `nbytes` bytes. Collective over the node.

        Growing the workspace discards its contents.

        Returns:
            None on success. Otherwise an error message, which is the same on all ranks of the node.
        """
        if nbytes <= self._own.nbytes:
            return None
        nbytes += nbytes // 4  # the next micro-batch may need a little more
        self._own = np.empty(0, np.uint8)  # drop the references, so that the old memory can be freed
        self.parts = [self._own] * self.node.size
        if self.node.size == 1:
            self._own = np.empty(nbytes, np.uint8)
            self.parts = [self._own]
            return None
        try:
            self._own = pool_of(self.node).allocate(nbytes, "the token dispatch workspace")
        except AgreedError as error:
            return str(error)
        self.parts = views(self.node, self._own, range(self.node.size))
        return None

    def begins(self, array: object) -> bool:
        """Return whether `array` is a view that starts at the beginning of this rank's region of the workspace."""
        return isinstance(array, np.ndarray) and array.ctypes.data == self._own.ctypes.data

    def meet(self) -> None:
        """Run a barrier over the node, after which the writes of all ranks to the workspace are visible."""
        self._barrier.start()
        with watchdog.waiting(f"rank {self.node.rank} of its node waits for {self._barrier.waits_for()}"):
            wait_until(self._barrier.test)

    def free(self) -> None:
        """Release the workspace and its barrier. Collective over the node."""
        self._barrier.free()
        self._own, self.parts = np.empty(0, np.uint8), []
