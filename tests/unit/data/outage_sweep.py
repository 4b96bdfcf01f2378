"""Read a data set once for each of its storage calls, with an outage from that call on. Needs counted_outage.c."""

import ctypes
import itertools
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from hpcdist.data import importing
from hpcdist.data.dataset import Dataset
from hpcdist.data.files import needs_import
from hpcdist.data.foreign_hdf5 import is_foreign_hdf5
from hpcdist.data.from_code import CodeDataset
from hpcdist.data.validation import validate_all
from hpcdist.util import storage


def contents(path):
    if path.suffix == ".py":
        data = CodeDataset(f"{path}:data", 0, skips=True)
    else:
        is_foreign = needs_import(path) or is_foreign_hdf5(path)
        data = Dataset(importing.cached(path) if is_foreign else path)
        validate_all(data)
    with data:
        x, y = data.read("train", np.array([5, 1, 3]))
        return data.digest, data.notes, data.skipped, x.tolist(), y.tolist(), data.labels("test").tolist()


def sweep(path, caches):
    calls_left = ctypes.c_int.in_dll(ctypes.CDLL(None), "calls_left")
    pauses = []

    def pause(seconds):
        pauses.append(seconds)
        assert len(pauses) < 6, "a handle has stayed dead"
        if len(pauses) == 2:
            calls_left.value = -1

    storage.time = SimpleNamespace(sleep=pause, monotonic=lambda: 0.0)
    os.environ["XDG_CACHE_HOME"] = str(caches)
    expected = contents(path)
    for call in itertools.count():
        os.environ["XDG_CACHE_HOME"] = str(caches / str(call))
        pauses.clear()
        calls_left.value = call
        assert contents(path) == expected, call
        if calls_left.value > 0:
            break
    return call


if __name__ == "__main__":
    print(sweep(*map(Path, sys.argv[1:])))
