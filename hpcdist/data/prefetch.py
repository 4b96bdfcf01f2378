"""Hide the time of reading samples: prefetch the next batch, or cache a small training set."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np

from hpcdist.data.dataset import Dataset, Samples

SMALL = 64 << 20  # a training set of up to this many bytes stays in the page cache and needs no prefetching


class Prefetcher:
    """Reads training samples, one batch ahead in a background thread if the training set is large.

    Attributes:
        listens: Whether prefetching is on.
    """

    def __init__(self, data: Dataset) -> None:
        self._data = data
        self._thread = ThreadPoolExecutor(1, "hpcdist reads ahead") if (data.nbytes or 0) > SMALL else None
        self.listens = self._thread is not None
        self._next: tuple[bytes, Future[Samples]] | None = None

    def read(self, indices: np.ndarray, draw: int = 0) -> Samples:
        """Return `Dataset.read` of these training samples, using the prefetched batch if it matches."""
        waiting, self._next = self._next, None
        if waiting:
            found = waiting[1].result()  # wait even for the wrong batch: the file allows one reader at a time
            if waiting[0] == indices.tobytes():
                return found
        return self._data.read("train", indices, draw)

    def announce(self, indices: np.ndarray) -> None:
        """Start prefetching the samples `indices`."""
        if self._thread:
            self._next = indices.tobytes(), self._thread.submit(self._data.read, "train", indices)

    def close(self) -> None:
        """Stop the background thread."""
        if self._thread:
            self._thread.shutdown(cancel_futures=True)


class SampleCache:
    """Random access to training samples. A small training set is kept in memory, which is much faster than HDF5.

    Args:
        data: An open data set that no other thread reads.
    """

    def __init__(self, data: Dataset) -> None:
        self._data = data
        small = data.nbytes is not None and data.nbytes <= SMALL
        self._all = data.read("train", np.arange(data.sizes["train"])) if small else None

    def read(self, indices: np.ndarray, draw: int = 0) -> Samples:
        """Return `Dataset.read` of these training samples."""
        if self._all is None:
            return self._data.read("train", indices, draw)
        x, y = self._all
        return x[indices], y[indices]
