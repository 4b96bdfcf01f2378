"""Run `hpcdist`, count its accesses to the current folder's file system by phase, and pause before one of them.

    python paused_training.py SIGNALS PAUSE train ...

PAUSE is RANK:PHASE:NUMBER, or "never". The paused thread writes its call stack to SIGNALS/paused, and continues once
SIGNALS/continue exists. At the end, each rank writes its counts to SIGNALS/accesses-RANK.json.
"""

import builtins
import fcntl
import functools
import io
import json
import os
import sys
import threading
import time
import traceback
from collections import Counter
from pathlib import Path

import h5py

from hpcdist.cli.main import main as hpcdist
from hpcdist.data import prefetch
from hpcdist.data.chunks import ScatteredRows
from hpcdist.train.step import accuracy
from hpcdist.util.atomic_files import write_text
from hpcdist.util.watchdog import current_frames

# The innermost of these functions on the call stack gives the phase.
PHASE_OF = {
    "open_data": "loading",
    "Launch.start": "starting",
    "Synchronous.restore": "restoring",
    "Trainer.step": "training",
    "_InThread._prepared": "training",
    "Reporter.log": "training",
    "Reporter._evaluate": "evaluating",
    "Saver.save": "saving",
    "BestCheckpoint.consider": "saving",
    "BackgroundSave._run": "saving",
    "BackgroundSave._others": None,  # the number of polls depends on timing
    "prune": "pruning",
    "Results.finish": "finishing",
}
ACCESSES = {
    builtins: "open",
    io: "open",
    os: "open close pread preadv write pwrite fsync stat listdir scandir mkdir rmdir link unlink rename replace utime",
    fcntl: "fcntl",
    ScatteredRows: "take",  # its reads are in C
    h5py.File: "close",
    h5py.Group: "__getitem__ create_dataset",
    h5py.Dataset: "__getitem__ __setitem__ read_direct write_direct",
}


def product_frames(innermost):
    frames = (frame for frame, _ in traceback.walk_stack(innermost))
    return [frame for frame in frames if frame.f_globals.get("__name__", "").startswith("hpcdist.")]


def call_stack():
    """Return the names of hpcdist's functions that led to this call, innermost first."""
    frames = product_frames(sys._getframe())
    is_prefetching = frames and frames[-1].f_code.co_qualname == "_InThread._prepared"
    if is_prefetching and any(frame.f_locals.get("split") == "test" for frame in frames):
        # The main thread is waiting for this batch, either to check it or to evaluate it.
        frames[-1:] = product_frames(current_frames()[threading.main_thread().ident])
    return [frame.f_code.co_qualname for frame in frames]


class Accesses:
    """One rank's accesses to the files below the current folder."""

    def __init__(self, signals, pause):
        self._signals = signals
        self._pause = pause
        self._rank = os.environ["OMPI_COMM_WORLD_RANK"]
        self._folder = os.getcwd()
        self._counts = Counter()
        self._lock = threading.Lock()

    def counted(self, function):
        """Wrap a function whose first argument is a path, a file descriptor or an HDF5 object."""

        @functools.wraps(function)
        def wrapper(*arguments, **options):
            if arguments and self._is_shared(arguments[0]):
                self._count(function.__name__)
            return function(*arguments, **options)

        return wrapper

    def _is_shared(self, target):
        if isinstance(target, h5py.HLObject | ScatteredRows):
            return True
        if isinstance(target, int):
            target = os.readlink(f"/proc/self/fd/{target}")
        return os.path.join(self._folder, os.fsdecode(target)).startswith(self._folder)

    def _count(self, call):
        stack = call_stack()
        phase = next((PHASE_OF[name] for name in stack if name in PHASE_OF), None)
        if phase is None:
            return
        with self._lock:
            number = self._counts[phase]
            self._counts[phase] += 1
        if f"{self._rank}:{phase}:{number}" == self._pause:
            write_text(self._signals / "paused", json.dumps([call, *stack]))
            while not (self._signals / "continue").exists():
                time.sleep(0.05)

    def write_counts(self):
        write_text(self._signals / f"accesses-{self._rank}.json", json.dumps(self._counts))


def main():
    signals, pause, *arguments = sys.argv[1:]
    prefetch.SMALL = accuracy.KEPT_BYTES = 0  # as if the data were too large to be kept in memory
    accesses = Accesses(Path(signals), pause)
    for owner, names in ACCESSES.items():
        for name in names.split():
            setattr(owner, name, accesses.counted(getattr(owner, name)))
    try:
        hpcdist(arguments, prog_name="hpcdist")
    finally:
        accesses.write_counts()


if __name__ == "__main__":
    main()
