"""Deterministic shuffling: the samples of each training step.

The order of an epoch is a function of (seed, epoch), and each step takes the next samples in that order. The position
in the data is therefore just the number of samples seen, and does not depend on the number of ranks.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import xxhash


@lru_cache(maxsize=4)
def permutation(count: int, seed: int, epoch: int, *window: int) -> np.ndarray:
    """Return a read-only random permutation of `count` items, determined by the seed and the epoch.

    If an epoch is shuffled in separate windows (groups of samples), `window` is the window's index.
    """
    order = np.random.default_rng([seed, epoch, *window]).permutation(count)
    order.flags.writeable = False
    return order


@dataclass(frozen=True)
class Sampler:
    """The shuffled order of a training set. A batch never spans two epochs.

    Attributes:
        count: Samples per epoch.
        seed: Seed of the shuffle.
        block: Number of adjacent samples that are stored in one compressed HDF5 chunk; 1 for a full shuffle.
        window: Number of such chunks whose samples are shuffled together. A group of these chunks is called a window.
        dropped: Number of further samples in the training set. An epoch leaves out that many at the end of its order.
    """

    count: int
    seed: int
    block: int = 1
    window: int = 1
    dropped: int = 0

    @property
    def size(self) -> int:
        """The number of samples in the training set."""
        return self.count + self.dropped

    def position(self, seen: int) -> tuple[int, int]:
        """Return the epoch and the position within it after `seen` samples. Both count from 0."""
        return divmod(seen, self.count)

    def indices(self, seen: int, batch: int) -> np.ndarray:
        """Return the sample indices of the next batch, after `seen` samples have been processed.

        The result has `batch` indices, or fewer at the end of an epoch.
        """
        epoch, place = self.position(seen)
        stop = min(place + batch, self.count)
        if self.block == 1:
            return permutation(self.size, self.seed, epoch)[place:stop]
        found, ends = [], self._ends(epoch)
        while place < stop:
            number = int(np.searchsorted(ends, place, "right"))
            begin = int(ends[number - 1]) if number else 0
            found.append(self._mixed(epoch, number)[place - begin : stop - begin])
            place += len(found[-1])
        return np.concatenate(found)

    def _ends(self, epoch: int) -> np.ndarray:
        """Return the position in the epoch at which each window (a group of chunks that are shuffled together) ends."""
        blocks = permutation(-(-self.size // self.block), self.seed, epoch)
        sizes = np.minimum(self.block, self.size - blocks * self.block)
        return np.cumsum(np.add.reduceat(sizes, np.arange(0, len(blocks), self.window)))

    def _mixed(self, epoch: int, number: int) -> np.ndarray:
        """Return the shuffled sample indices of window `number`, a group of HDF5 chunks that are shuffled together."""
        blocks = permutation(-(-self.size // self.block), self.seed, epoch)
        mine = blocks[number * self.window : (number + 1) * self.window, np.newaxis]
        samples = (mine * self.block + np.arange(self.block)).reshape(-1)
        samples = samples[samples < self.size]
        return samples[permutation(len(samples), self.seed, epoch, number)]

    def random_state(self, seen: int) -> dict[str, int | str]:
        """Return the seed, the epoch and a digest of the epoch's order after `seen` samples.

        Checkpoints store this digest. A resumed training run compares it, to detect that another NumPy release shuffles
        differently.
        """
        epoch, _ = self.position(seen)
        order = permutation(-(-self.size // self.block), self.seed, epoch)
        return {"seed": self.seed, "epoch": epoch, "permutation": xxhash.xxh64_hexdigest(order.data)}
