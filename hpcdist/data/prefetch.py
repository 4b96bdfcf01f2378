"""Hide the time of reading samples: prefetch the next batch, or cache a small training set."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple

import numpy as np

from hpcdist.data.dataset import DataError, Dataset, Samples
from hpcdist.data.workers import Worker

SMALL = 64 << 20  # a training set of up to this many bytes stays in the page cache and needs no prefetching


class Request(NamedTuple):
    """The arguments of `Dataset.read`."""

    split: str
    indices: np.ndarray
    draw: int = 0

    @property
    def key(self) -> tuple[str, bytes, int]:
        """A value that is equal for equal requests."""
        return self.split, self.indices.tobytes(), self.draw


class _Thread:
    """Reads from a file in the background, like a `Worker`."""

    def __init__(self, data: Dataset) -> None:
        self._data = data
        self._pool = ThreadPoolExecutor(1, "hpcdist reads ahead")

    def submit(self, *request: Any) -> None:
        self._future: Future[Samples] = self._pool.submit(self._data.read, *request)

    def result(self, is_wanted: bool = True) -> Samples:
        return self._future.result()

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)


class Prefetcher:
    """Reads batches ahead of their use: in worker processes, or for a large file in a thread. The results are the same.

    Args:
        data: The open data set.
        workers: The number of worker processes.

    Attributes:
        depth: The number of batches that can be read ahead.
    """

    def __init__(self, data: Dataset, workers: int = 0) -> None:
        self._data = data
        self._readers: list[Worker | _Thread] = [Worker(data) for _ in range(workers)]
        if not workers and (data.nbytes or 0) > SMALL:
            self._readers.append(_Thread(data))
        self.depth = len(self._readers)
        self._idle = deque(self._readers)
        self._pending: deque[tuple[tuple[str, bytes, int], Worker | _Thread]] = deque()

    def fetch(self, request: Request, upcoming: Iterable[Request] = ()) -> Samples:
        """Return `Dataset.read` of `request`, and start on the first of the `upcoming` ones, which may be guesses."""
        if not (self.depth and len(request.indices)):
            return self._data.read(*request)
        while self._pending and self._pending[0][0] != request.key:
            with suppress(DataError):
                self._take(is_wanted=False)
        following = [*islice(upcoming, self.depth)]
        self._start([request, *following])
        try:
            return self._take(is_wanted=True)
        finally:
            self._start(following)

    def _start(self, requests: Iterable[Request]) -> None:
        for request in requests:
            if self._idle and len(request.indices) and all(key != request.key for key, _ in self._pending):
                reader = self._idle.popleft()
                reader.submit(*request)
                self._pending.append((request.key, reader))

    def _take(self, is_wanted: bool) -> Samples:
        _, reader = self._pending.popleft()
        self._idle.append(reader)
        return reader.result(is_wanted)

    def read(self, indices: np.ndarray, draw: int = 0) -> Samples:
        """Return `Dataset.read` of these training samples."""
        return self.fetch(Request("train", indices, draw))

    def announce(self, indices: np.ndarray) -> None:
        """Start reading these training samples."""
        self._start([Request("train", indices)])

    def close(self) -> None:
        """Stop the workers or the thread."""
        for reader in self._readers:
            reader.close()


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
