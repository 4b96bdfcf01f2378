"""Rank program of `hpcdist bench checkpoints`: time every save and restore method at each state size."""

from __future__ import annotations

import os
import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from time import monotonic

import numpy as np
from mpi4py import MPI

from hpcdist.checkpoint.fence import LOCK, OWNER
from hpcdist.checkpoint.reader import committed, inspect
from hpcdist.checkpoint.restoring import restore
from hpcdist.mpi.collective_errors import on_root
from hpcdist.tools.bench.checkpoints import files
from hpcdist.tools.bench.checkpoints.report import LEAST, RAW, SHARDS, TORCH, UNIT, Load, Part, Save
from hpcdist.tools.bench.checkpoints.state import COPIES, RESTORED, State, too_large, why_state_does_not_fit
from hpcdist.tools.bench.checkpoints.ways import SaveMethod, Times, Torch, ways, writers
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import rounds, slowest, until
from hpcdist.util.host.mounts import mount_of
from hpcdist.util.sampling import Spread

KEPT = (SHARDS, TORCH, RAW)  # methods whose last checkpoint is kept for the restore measurements


class Saves:
    """Times each way of saving a checkpoint, in directories under `scratch`. All calls are collective over `comm`."""

    def __init__(self, comm: MPI.Intracomm, state: State, ways: dict[str, SaveMethod], scratch: Path) -> None:
        self.comm, self.state, self.ways, self.scratch = comm, state, ways, scratch
        self.times: dict[str, list[Times]] = {}
        self.sizes: dict[str, tuple[int, int]] = {}

    def sample(self, most: int, seconds: float) -> None:
        """Time every save method once per round, for up to `most` rounds or about `seconds`.

        An untimed warm-up round comes first, so that the methods have already allocated their memory.
        """
        calls = {name: partial(self._once, name) for name in self.ways}
        rounds(calls, [0])
        self.times = rounds(calls, until(self.comm, LEAST, most, seconds))

    def _once(self, name: str) -> Times:
        folder = self._folder(name)
        self.state.change()
        self._prepare(name)
        self.state.on_each_node(lambda: files.prefault_page_cache(self.scratch, self.state.nbytes))
        times = self.ways[name](folder)
        times = Times(*slowest(self.comm, times.blocking, times.total))
        self.sizes[name] = on_root(self.comm, lambda: files.size(folder))
        # Delete at once, so that all methods start alike: recently freed memory and disk blocks are faster to reuse.
        on_root(self.comm, lambda: _empty(folder))
        return times

    def keep(self) -> None:
        """Write the checkpoints that the restore measurements will read: sharded hpcdist, PyTorch and raw files."""
        for name in self.ways:
            if name in KEPT:
                self._prepare(name)
                self.ways[name](self._folder(name))

    def _prepare(self, name: str) -> None:
        on_root(self.comm, lambda: _empty(self._folder(name)))

    def _folder(self, name: str) -> Path:
        return self.scratch / name.replace(" ", "-")

    def records(self) -> list[Save]:
        """Return one result row per save method."""
        count = writers(self.comm, self.state)
        limit = [times.total for times in self.times[RAW]]
        return [
            Save(
                ranks=self.comm.size,
                nbytes=self.state.nbytes,
                writers=count,
                way=name,
                rounds=len(times),
                blocking=Spread.of([each.blocking for each in times]),
                total=Spread.of([each.total for each in times]),
                share=Spread.paired(limit, [each.total for each in times]),
                writing=Spread.paired(limit, [each.total - each.blocking for each in times])
                if _is_asynchronous(times)
                else None,
                files=self.sizes[name][0],
                written=self.sizes[name][1],
            )
            for name, times in self.times.items()
        ]


def _is_asynchronous(times: list[Times]) -> bool:
    """Return whether the timings show that a method writes in the background."""
    return all(each.blocking < 0.9 * each.total for each in times)


def _empty(folder: Path) -> None:
    """Create or empty the checkpoint directory `folder`, and flush pending disk writes.

    The owner and lock files are kept, because an open hpcdist checkpoint store still uses them.
    """
    folder.mkdir(exist_ok=True)
    for path in folder.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        elif path.name not in (OWNER, LOCK):
            path.unlink()
    os.sync()


class Loads:
    """Times restoring the benchmark's checkpoints under `scratch`, using only the first `count` ranks.

    All methods are collective over the whole of `comm`.

    Attributes:
        wrong: Methods whose restored data differed from the saved data.
    """

    def __init__(self, comm: MPI.Intracomm, count: int, state: State, torch: Torch | None, scratch: Path) -> None:
        self.comm, self.count, self.state, self.torch, self.scratch = comm, count, state, torch, scratch
        self.seconds: dict[str, list[float]] = {}
        self.cached: dict[str, float] = defaultdict(float)
        self.wrong: set[str] = set()
        together = range(count) if comm.rank < count else range(count, comm.size)
        self._readers = comm.Create_group(comm.group.Incl(together))

    def sample(self, most: int, seconds: float) -> None:
        """Time up to `most` rounds of all restore methods in about `seconds`."""
        ways: dict[str, Callable[[Path], float]] = {SHARDS: self._hpcdist, RAW: self._raw}
        if self.torch:
            ways[TORCH] = self._torch
        calls = {name: partial(self._once, name, way) for name, way in ways.items()}
        self.seconds = rounds(calls, until(self.comm, LEAST, most, seconds))
        self.wrong.update(*self.comm.allgather(self.wrong))

    def _once(self, name: str, way: Callable[[Path], float]) -> float:
        folder = self.scratch / name.replace(" ", "-")
        files.drop(folder)  # must happen on every node; repeating it on each rank is harmless
        self.comm.Barrier()
        self.cached[name] = max(self.cached[name], self.comm.allreduce(files.cached(folder), MPI.MAX))
        (seconds,) = slowest(self.comm, way(folder))
        return seconds

    def _start(self) -> None:
        """Let the readers start together, with free pages for the cache, which their destinations may have taken."""
        self._readers.Barrier()
        files.prefault_page_cache(self.scratch, self.state.nbytes // self.count)
        self._readers.Barrier()

    def _hpcdist(self, folder: Path) -> float:
        if self.comm.rank >= self.count:
            return 0.0
        checkpoint = inspect(committed(folder)[-1])
        into = {name: np.ones_like(values, subok=False) for name, values in self.state.arrays.items()}
        self._start()
        began = time.perf_counter()
        restore(self._readers, checkpoint, into)
        seconds = time.perf_counter() - began
        if not all(np.array_equal(into[name], values) for name, values in self.state.arrays.items()):
            self.wrong.add(SHARDS)
        return seconds

    def _torch(self, folder: Path) -> float:
        assert self.torch
        answer = self.torch.ask({"do": "load", "path": str(folder), "ranks": self.count})
        if not answer["equal"]:
            self.wrong.add(TORCH)
        return answer["seconds"]

    def _raw(self, folder: Path) -> float:
        if self.comm.rank >= self.count:
            return 0.0
        buffer = memoryview(bytearray(files.BLOCK))
        own = sorted(folder.iterdir())[self.comm.rank :: self.count]
        self._start()
        began = time.perf_counter()
        for path in own:
            files.read(path, buffer)
        return time.perf_counter() - began

    def records(self) -> list[Load]:
        """Return one result row per restore method."""
        return [
            Load(
                ranks=self.count,
                savers=self.comm.size,
                nbytes=self.state.nbytes,
                way=name,
                rounds=len(seconds),
                seconds=Spread.of(seconds),
                share=Spread.paired(self.seconds[RAW], seconds),
                cached=self.cached[name],
                wrong=name in self.wrong,
            )
            for name, seconds in self.seconds.items()
        ]

    def close(self) -> None:
        """Free the sub-communicator that was created for the restoring ranks."""
        self._readers.Free()


WARM_UP = 1 << 20  # bytes
SAVING = 0.7  # fraction of the time budget for saves; the rest is for restores


def work(
    found: ResultCollector[Part], sizes: Sequence[int], rounds: int, seconds: float, scratch: str, torch: str | None
) -> None:
    """Time checkpoint saves and restores for each state size in `sizes`, in bytes. Collective over all ranks.

    A small checkpoint is measured first as a warm-up, and its results are discarded.
    """
    comm = found.comm
    size = Size(found, rounds, Path(comm.bcast(scratch)), Path(torch) if torch else None)
    found.part.machine["file_system"] = mount_of(size.scratch).kind
    for _ in size.measure(WARM_UP // UNIT * UNIT, 0):
        pass
    end = monotonic() + seconds
    found.sizes(sizes, lambda nbytes, left: size.measure(nbytes, comm.bcast(max(0.0, end - monotonic())) / left))


class Size:
    """Times checkpoint saves and restores, for one checkpoint size at a time. All methods are collective.

    Args:
        found: Results of this job; skipped measurements are recorded there.
        rounds: Maximum number of rounds.
        scratch: Directory for the checkpoint files.
        python: Python interpreter with torch installed, or None to skip the PyTorch methods.
    """

    def __init__(self, found: ResultCollector[Part], rounds: int, scratch: Path, python: Path | None) -> None:
        self.found, self.comm = found, found.comm
        self.rounds, self.scratch, self.python = rounds, scratch, python

    def measure(self, nbytes: int, seconds: float) -> Iterator[Save | Load]:
        """Yield the save and restore timings for a checkpoint of `nbytes` bytes, measuring for about `seconds`.

        A size that does not fit in memory or on disk is recorded as skipped.
        """
        if why := why_state_does_not_fit(self.comm, nbytes, self.scratch):
            self.found.miss(nbytes, f"left out: {why}")
            return
        with State(self.comm, nbytes) as state, self._torch(state) as torch:
            state.forget_names()
            if torch:
                self.found.part.machine["versions"]["torch"] = torch.version
            with ways(self.comm, state, torch) as found:
                saves = Saves(self.comm, state, self._fitting(nbytes, found), self.scratch)
                saves.sample(self.rounds, SAVING * seconds)
                saves.keep()
                yield from saves.records()
            for count in sorted({self.comm.size, max(1, self.comm.size // 2)}, reverse=True):
                yield from self._load(count, state, torch, (1 - SAVING) * seconds / 2)
        on_root(self.comm, self._clear)

    def _clear(self) -> None:
        for path in self.scratch.iterdir():
            if path.is_dir():
                shutil.rmtree(path)

    def _torch(self, state: State) -> Torch | nullcontext[None]:
        return Torch(self.comm, self.python, state.folder) if self.python else nullcontext()

    def _fitting(self, nbytes: int, found: dict[str, SaveMethod]) -> dict[str, SaveMethod]:
        why = {name: too_large(self.comm, nbytes, COPIES.get(name, (0, 0))) for name in found}
        for name in filter(why.__getitem__, why):
            self.found.miss(nbytes, f"{name} left out: it {why[name]}")
        return {name: way for name, way in found.items() if not why[name]}

    def _load(self, count: int, state: State, torch: Torch | None, seconds: float) -> list[Load]:
        if why := too_large(self.comm, state.nbytes, RESTORED):
            self.found.miss(state.nbytes, f"restoring on {count} ranks left out: it {why}")
            return []
        loads = Loads(self.comm, count, state, torch, self.scratch)
        loads.sample(self.rounds, seconds)
        loads.close()
        return loads.records()


if __name__ == "__main__":
    rank_results.main(work, Part)
