"""A character-level language modelling task, built from the documentation that ships with Python.

A sample holds the codes of 16 consecutive characters, and its label is the code of the next character.
"""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from hpcdist.data.dataset import store
from hpcdist.data.sample_source import Samples
from hpcdist.util.caches import in_cache

CONTEXT = 16  # characters per sample
BLOCK = 4096  # consecutive characters that go to the same part, training or test
JUDGED = 10  # every tenth block goes to the test set
VERSION = 1


def cached() -> Path:
    """Return the path of the text data set (10 MB) in the user's cache directory, creating it on first use.

    The text is Python's built-in documentation, so it differs between Python versions.
    """
    name = f"text-v{VERSION}-python{sys.version_info.major}.{sys.version_info.minor}.h5"
    return in_cache(name, _make_from_documentation)


def _make_from_documentation(path: Path) -> None:
    from pydoc_data.topics import topics

    make(path, "\n".join(topics[name] for name in sorted(topics)))


def make(path: Path, text: str) -> None:
    """Build a next-character prediction data set from `text`, and write it to the HDF5 file `path`.

    Each sample x holds the codes of 16 characters, and its label y is the code of the next one. The codes number the
    distinct characters in sorted order.
    """
    letters = sorted(set(text))
    codes = np.searchsorted(letters, [*text]).astype(np.min_scalar_type(len(letters)))

    def part(judged: bool) -> Samples:
        starts = range(0, len(codes) - CONTEXT, BLOCK)
        blocks = [codes[start : start + BLOCK] for start in starts if (start // BLOCK % JUDGED == 0) == judged]
        rows = [sliding_window_view(block, CONTEXT + 1) for block in blocks if len(block) > CONTEXT]
        windows = np.concatenate(rows)
        return windows[:, :-1], windows[:, -1].astype(np.int64)

    store(path, train=part(False), test=part(True), classes=len(letters), characters="".join(letters))
