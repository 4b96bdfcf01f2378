"""Samples of which reading takes no time: those of the next step, or all of a small set."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np

from hpcdist.data.dataset import Dataset, Samples

SMALL = 64 << 20  # bytes of a training set that the system keeps in memory, from which reading takes no time


class Prefetcher:
    """Reads samples of the training set, in a thread of its own where that is worth it.

    Attributes:
        listens: Whether it is.
    """

    def __init__(self, data: Dataset) -> None:
        self._data = data
        self._thread = ThreadPoolExecutor(1, "hpcdist reads ahead") if data.nbytes > SMALL else None
        self.listens = self._thread is not None
        self._next: tuple[bytes, Future[Samples]] | None = None

    def read(self, indices: np.ndarray) -> Samples:
        """These samples; at once, if they were announced."""
        waiting, self._next = self._next, None
        if waiting:
            found = waiting[1].result()  # also if it is no use: the file has one reader at a time
            if waiting[0] == indices.tobytes():
                return found
        return self._data.read("train", indices)

    def announce(self, indices: np.ndarray) -> None:
        """These samples will be read next."""
        if self._thread:
            self._next = indices.tobytes(), self._thread.submit(self._data.read, "train", indices)

    def close(self) -> None:
        """Read nothing more."""
        if self._thread:
            self._thread.shutdown(cancel_futures=True)


class SampleCache:
    """Samples of the training set, in any order; a small one is kept in memory, where they are read ten times as fast.

    Args:
        data: Open, and of use to nobody else meanwhile.
    """

    def __init__(self, data: Dataset) -> None:
        self._data = data
        small = data.nbytes <= SMALL
        self._all = data.read("train", np.arange(data.sizes["train"])) if small else None

    def read(self, indices: np.ndarray) -> Samples:
        """These samples."""
        if self._all is None:
            return self._data.read("train", indices)
        x, y = self._all
        return x[indices], y[indices]
