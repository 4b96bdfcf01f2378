"""`hpcdist bench checkpoints`: saving and restoring, compared with plain files and torch.distributed.checkpoint."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from hpcdist.sweep.timing import paired, sample
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.jobs import THIS_PYTHON, measure_on
from hpcdist.tools.bench.harness.peers import require_gloo
from hpcdist.tools.bench.harness.processes import temporary_folder
from hpcdist.tools.bench.harness.report import ABOUT, PAIRED, Report, Row, benchmark, milliseconds, percent
from hpcdist.tools.bench.harness.sleeping import SleepingRanks
from hpcdist.util.atomic_files import opened
from hpcdist.util.host.mounts import mount_of
from hpcdist.util.sizes import format_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.checkpoint import Store

METHOD = f"""{PAIRED}

- The state has the 148 arrays of GPT-2, scaled to its size and filled with random bits. Each rank has all of it, and it
  changes before each save. Before the timing, each kind of checkpoint is restored and compared bit for bit.
- **hpcdist** is a sharded `Store` with its defaults. It compares the ranks' arrays by a hash, computes checksums and
  commits by renaming. **DCP** is `torch.distributed.checkpoint` on Gloo, with its defaults, which include fsync.
- **One-stager DCP** passes the same `DefaultStager` and tensors to every `async_save`, which then reuses its copies.
  In **split DCP**, each rank also passes only its share of the arrays, such as half of the bytes on two ranks.
- **Plain files** are as many as hpcdist's shards, and are written concurrently with `write` and `fsync`. **Throughput**
  is a percentage of theirs.
- A **save** lasts until the checkpoint is durable. A **background save** (DCP's `async_save`) includes the copy of the
  state, and its **blocking time** lasts until the slowest rank may modify its arrays again.
- A **restore** loads the whole state on each rank. Each plain file is read by only one rank, which discards the data.
  The files are first evicted with `posix_fadvise`, which does not reach the cache of a server or of a virtual disk.
- Before each save, the previous files are deleted and the disks are flushed. Before each sample, page cache for the
  files is filled and freed: a virtual machine may take longer to get idle memory back from its host than to write."""

PLAIN, OURS, DCP = "plain files", "hpcdist", "DCP"
ONE_STAGER, SPLIT = "one-stager DCP", "split DCP"
SAVE, BACKGROUND = "save", "background save"
# The sizes of GPT-2's arrays in order, in units of its width: the embeddings, 12 blocks and the last norm.
GPT2 = (50257, 1024, *(1, 1, 2304, 3, 768, 1, 1, 1, 3072, 4, 3072, 1) * 12, 1, 1)
BLOCK = 64 << 20  # bytes for each read
STEP = "step-0"  # the peers' checkpoint, named like those of a `Store`

State = Mapping[str, NDArray[np.int64]]
Times = Mapping[str, NDArray[np.float64]]


class Checkpointer(Protocol):
    """One way to save and restore the state. All methods are collective."""

    def save(self, state: State) -> None:
        """Return once the arrays may be modified again."""

    def wait(self) -> None:
        """Return once the checkpoint is durable."""

    def restore(self, into: State) -> None:
        """Read the checkpoint."""


class _Hpcdist:
    def __init__(self, comm: MPI.Intracomm, store: Store) -> None:
        self.comm = comm
        self.store = store
        self.steps = count(1)

    def save(self, state: State) -> None:
        self.store.save(next(self.steps), state)

    def wait(self) -> None:
        self.store.wait()

    def restore(self, into: State) -> None:
        from hpcdist.checkpoint import committed, inspect, restore

        restore(self.comm, inspect(committed(self.store.directory)[-1]), into)


class _Dcp:
    def __init__(self, folder: Path, background: bool) -> None:
        import torch
        from torch.distributed import checkpoint

        self.path = folder / STEP
        self.background = background
        self.dcp = checkpoint
        self.as_tensor = torch.from_numpy
        self.pending: Any = None

    def save(self, state: State) -> None:
        save = self.dcp.async_save if self.background else self.dcp.save
        self.pending = save(self._tensors(state), storage_writer=self.dcp.FileSystemWriter(self.path))

    def wait(self) -> None:
        if self.background:
            self.pending.result()

    def restore(self, into: State) -> None:
        self.dcp.load(self._tensors(into), storage_reader=self.dcp.FileSystemReader(self.path))

    def _tensors(self, state: State) -> dict[str, Any]:
        return {name: self.as_tensor(values) for name, values in state.items()}


class _StagedDcp(_Dcp):
    """Background saves that share a stager. A rank passes only the arrays of share number `share` out of `shares`."""

    def __init__(self, folder: Path, state: State, share: int = 0, shares: int = 1) -> None:
        from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

        super().__init__(folder, background=True)
        self.stager = DefaultStager(
            StagingOptions(
                use_pinned_memory=False, use_shared_memory=False, use_async_staging=False, use_non_blocking_copy=False
            )
        )
        self.tensors = {}  # the stager reuses a copy only for the same tensor
        loads = [0] * shares
        for name in sorted(state, key=lambda name: -state[name].nbytes):
            lightest = loads.index(min(loads))
            loads[lightest] += state[name].nbytes
            if lightest == share:
                self.tensors[name] = self.as_tensor(state[name])

    def save(self, state: State) -> None:
        writer = self.dcp.FileSystemWriter(self.path)
        self.pending = self.dcp.async_save(self.tensors, storage_writer=writer, async_stager=self.stager)


class _PlainFiles:
    def __init__(self, comm: MPI.Intracomm, folder: Path, state: State) -> None:
        from hpcdist.checkpoint.partition import PER_NODE, spread, writers_of
        from hpcdist.mpi.world import topology_of

        self.rank = comm.rank
        self.writers = [writer.rank for writer in writers_of(state, spread(topology_of(comm), PER_NODE), 0)]
        self.path = folder / STEP / str(comm.rank)
        self.buffer = bytearray(BLOCK)

    def save(self, state: State) -> None:
        if self.rank in self.writers:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            with self.path.open("xb") as file:
                for values in state.values():
                    file.write(np.array_split(values, len(self.writers))[self.writers.index(self.rank)].data)
                file.flush()
                os.fsync(file.fileno())

    def wait(self) -> None:
        pass

    def restore(self, into: State) -> None:
        if self.rank in self.writers:
            with self.path.open("rb", buffering=0) as file:
                while file.readinto(self.buffer):
                    pass


def rows(comm: MPI.Intracomm, sizes: Sequence[int], rounds: int, scratch: Path, with_dcp: bool) -> Iterator[Row]:
    """Yield the rows of each size, for checkpoints in rank 0's empty folder `scratch`."""
    from hpcdist.checkpoint import Store

    scratch = comm.bcast(scratch)
    yield {ABOUT: mount_of(scratch).kind}
    with ExitStack() as stack:
        methods: dict[str, Checkpointer] = {}
        for kind, background in ((SAVE, False), (BACKGROUND, True)):
            store = stack.enter_context(Store(comm, scratch / f"{OURS} {kind}", background=background))
            methods[f"{OURS} {kind}"] = _Hpcdist(comm, store)
            if with_dcp:
                methods[f"{DCP} {kind}"] = _Dcp(scratch / f"{DCP} {kind}", background)
        if with_dcp:
            import torch

            torch.set_num_threads(1)
            torch.distributed.init_process_group("gloo", init_method="mpi://")
            stack.callback(torch.distributed.destroy_process_group)
            yield {ABOUT: f"torch {torch.__version__}"}
        for nbytes in sizes:
            state = state_of(nbytes)
            methods[PLAIN] = _PlainFiles(comm, scratch / PLAIN, state)
            if with_dcp:
                for library, share in ((ONE_STAGER, ()), (SPLIT, (comm.rank, comm.size))):
                    methods[f"{library} {BACKGROUND}"] = _StagedDcp(scratch / library, state, *share)
            for row in _measure(comm, methods, state, scratch, rounds):
                yield {"state": format_bytes(nbytes), **row}


def state_of(nbytes: int) -> State:
    """Return GPT-2's arrays, scaled to `nbytes` in all, with the same random bits on each rank."""
    generator = np.random.default_rng(0)
    elements = max(1, nbytes // 8)
    lengths = [elements * share // sum(GPT2) for share in GPT2]
    lengths[0] += elements - sum(lengths)
    return {
        f"{number:03d}": generator.integers(-(2**63), 2**63 - 1, length, dtype=np.int64)
        for number, length in enumerate(filter(None, lengths))
    }


def _measure(
    comm: MPI.Intracomm, methods: Mapping[str, Checkpointer], state: State, scratch: Path, rounds: int
) -> Iterator[Row]:
    from mpi4py import MPI

    from hpcdist.checkpoint.incremental import HEAD
    from hpcdist.mpi.collective_errors import agree, on_root

    into = {name: np.empty_like(values) for name, values in state.items()}
    share = sum(values.nbytes for values in state.values()) // comm.size
    blocking: dict[str, list[float]] = {name: [] for name in methods}

    def before_save(_: str) -> None:
        for values in state.values():
            values[:: HEAD // values.itemsize] += 1  # an incremental save would skip unchanged data
        on_root(comm, partial(_delete_checkpoints, scratch))
        _prefault_page_cache(scratch, share)

    def save(name: str) -> None:
        blocking[name].append(sample(MPI.COMM_SELF, partial(methods[name].save, state), 1))
        methods[name].wait()

    def before_restore(name: str) -> None:
        _evict(scratch / name)
        comm.Barrier()
        _prefault_page_cache(scratch, share)

    for name, method in methods.items():  # this is also the warm-up
        before_save(name)
        save(name)
        for values in into.values():
            values.fill(1)
        comm.Barrier()
        method.restore(into)
        is_right = name == PLAIN or all(np.array_equal(into[key], state[key]) for key in state)
        agree(comm, is_right, f"the restored state differs from that of the {name}")

    ranks = SleepingRanks(comm)
    times = paired(ranks, {name: partial(save, name) for name in methods}, rounds, fill=0, before=before_save)
    yield _row(SAVE, times[PLAIN], _of_kind(times, SAVE))
    yield _row(BACKGROUND, times[PLAIN], _of_kind(times, BACKGROUND))

    before_save("")
    restores = {name: partial(method.restore, into) for name, method in methods.items() if BACKGROUND not in name}
    for name in restores:
        methods[name].save(state)
    comm.Barrier()
    times = paired(ranks, restores, rounds, fill=0, before=before_restore)
    yield _row("restore", times[PLAIN], _of_kind(times, SAVE))

    slowest = {name: np.max(comm.allgather(seconds[-rounds:]), axis=0) for name, seconds in blocking.items()}
    columns = {library: milliseconds(each) for library, each in _of_kind(slowest, BACKGROUND).items()}
    yield {"operation": "blocking time of a background save", **columns}


def _of_kind(times: Times, kind: str) -> Times:
    libraries = OURS, DCP, ONE_STAGER, SPLIT
    return {library: times[f"{library} {kind}"] for library in libraries if f"{library} {kind}" in times}


def _row(operation: str, plain: NDArray[np.float64], times: Times) -> Row:
    return {
        "operation": operation,
        **{library: milliseconds(each) for library, each in {PLAIN: plain, **times}.items()},
        **{f"{library}'s throughput": percent(plain / each) for library, each in times.items()},
    }


def _delete_checkpoints(scratch: Path) -> None:
    for path in [*scratch.glob("*/step-*")]:  # a store's other files mark it as the folder's owner
        shutil.rmtree(path)
    os.sync()


def _prefault_page_cache(folder: Path, nbytes: int) -> None:
    """Read and delete a sparse file. Freed process memory would not do: the page cache does not reuse it first."""
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        file.truncate(nbytes)
        while file.read(1 << 20):
            pass


def _evict(folder: Path) -> None:
    for path in filter(Path.is_file, folder.glob("step-*/*")):
        with opened(path) as descriptor:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


@benchmark("checkpoints", "checkpoints", "Saving and restoring checkpoints", METHOD)
@options.sizes("64MiB,512MiB", description="Comma-separated state sizes. A rank needs up to six times that memory.")
@options.numbers("--ranks", "2", "Comma-separated rank counts to run on this machine.", least=1)
@options.rounds(5, "Number of samples of each operation.")
@options.scratch()
@options.path("--torch", None, "Python interpreter that has hpcdist and PyTorch. Without it, DCP is left out.")
def command(
    report: Report, sizes: Sequence[int], ranks: Sequence[int], rounds: int, scratch: Path, torch: Path | None
) -> None:
    """Compare saving and restoring a checkpoint with plain files and with torch.distributed.checkpoint (DCP)."""
    peer = require_gloo(torch) if torch else THIS_PYTHON
    for number in ranks:
        with temporary_folder(scratch) as folder:
            measure = partial(rows, sizes=sizes, rounds=rounds, scratch=folder, with_dcp=bool(torch))
            measure_on(report, measure, [number], peer=peer)
