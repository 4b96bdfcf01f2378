"""The state that the checkpoint benchmark saves, and checks that it fits in memory and on disk.

The state has the arrays of GPT-2, scaled to the requested size and filled with random bits. It is identical on all
ranks and stored once per node in shared memory.
"""

from __future__ import annotations

import mmap
import shutil
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from types import TracebackType

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.checkpoint.incremental import HEAD
from hpcdist.tools.bench.checkpoints.report import BACKGROUND, TORCH_ASYNC
from hpcdist.util.host.cgroups import available_memory
from hpcdist.util.sizes import format_bytes

MEMORY = Path("/dev/shm")  # memory-backed file system
PAGE = mmap.PAGESIZE // 8  # int64 elements per page
# The sizes of GPT-2's 148 arrays in order, in units of its width: the embeddings, 12 blocks and the last norm.
GPT2 = (50257, 1024, *(1, 1, 2304, 3, 768, 1, 1, 1, 3072, 4, 3072, 1) * 12, 1, 1)


class State:
    """The data that the checkpoint benchmark saves: random int64 arrays in memory shared by the ranks of a node.

    Construction is collective over `comm`.

    Other processes can map the arrays from the files in `folder`. Random bits cannot be compressed, and integers
    (unlike floats) compare equal only if all their bits match.

    Args:
        comm: Communicator of the benchmark ranks.
        nbytes: Total size of the arrays in bytes, a multiple of `UNIT`.
    """

    def __init__(self, comm: MPI.Intracomm, nbytes: int) -> None:
        self.nbytes = nbytes
        self._node = comm.Split_type(MPI.COMM_TYPE_SHARED)
        self.folder = Path(self._node.bcast(_fill(nbytes) if self._node.rank == 0 else None))
        self.arrays: dict[str, NDArray] = {
            path.name: np.asarray(np.memmap(path, np.int64, "r+")) for path in sorted(self.folder.iterdir())
        }
        for values in self.arrays.values():
            values[::PAGE].sum()  # fault the pages in, so that the first method does not pay for it

    def change(self) -> None:
        """Modify every block of every array, so that incremental checkpoints cannot skip any data. Collective."""
        self.on_each_node(self._change)

    def _change(self) -> None:
        for values in self.arrays.values():
            values[:: HEAD // values.itemsize] += 1

    def on_each_node(self, do: Callable[[], object]) -> None:
        """Call `do` on one rank per node while the other ranks wait. Collective."""
        self._node.Barrier()
        if self._node.rank == 0:
            do()
        self._node.Barrier()

    def forget_names(self) -> None:
        """Delete the shared-memory files behind the arrays, so that a crash cannot leave them behind. Collective.

        The memory stays valid in processes that have already mapped it.
        """
        self._node.Barrier()
        if self._node.rank == 0:
            shutil.rmtree(self.folder, ignore_errors=True)

    def __enter__(self) -> State:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
        self.arrays = {}
        if error is None:  # Free is collective, and the exception may have occurred on this rank only
            self._node.Free()


def _fill(nbytes: int) -> str:
    """Write files of random int64 values, `nbytes` bytes in total, to a new directory in /dev/shm; return its path."""
    folder = Path(tempfile.mkdtemp(prefix="hpcdist-state-", dir=MEMORY))
    generator = np.random.default_rng(0)
    counts = [count for share in GPT2 if (count := nbytes // 8 * share // sum(GPT2))]
    counts[0] += nbytes // 8 - sum(counts)
    for number, count in enumerate(counts):
        generator.integers(-(2**63), 2**63 - 1, count, dtype=np.int64).tofile(folder / f"{number:03d}")
    return str(folder)


RESERVE = 1 << 30  # bytes of memory and of disk space to leave free
KEPT = 4  # states on disk at once: one being written and three kept for restores

# Extra in-memory copies of the state: (per node, per rank). hpcdist keeps its copy for the next save.
COPIES: Mapping[str, tuple[int, int]] = {BACKGROUND: (1, 0), TORCH_ASYNC: (1, 1)}
CACHED = 1  # states in the page cache while one is written
RESTORED = (1, 1)  # copies during a restore: the data in transit, and each rank's destination


def why_state_does_not_fit(comm: MPI.Intracomm, nbytes: int, scratch: Path) -> str:
    """Return why there is too little memory or disk space to benchmark checkpoints of `nbytes`, or "" if not.

    Collective over `comm`.
    """
    return next(filter(None, comm.allgather(_lacking(nbytes, scratch))), "")


def _lacking(nbytes: int, scratch: Path) -> str:
    space = {
        f"on {scratch}": (KEPT * nbytes, shutil.disk_usage(scratch).free),
        f"on {MEMORY}": (nbytes, shutil.disk_usage(MEMORY).free),
        "in memory": ((1 + CACHED) * nbytes, available_memory()),
    }
    wrong = [
        f"{format_bytes(need)} are needed {where} and {format_bytes(free)} are free"
        for where, (need, free) in space.items()
        if need + RESERVE > free
    ]
    return "; ".join(wrong)


def too_large(comm: MPI.Intracomm, nbytes: int, copies: tuple[int, int]) -> str:
    """Return why a node lacks the memory for extra copies of `nbytes` of checkpoint data, or "" if they fit.

    `copies` is (copies per node, copies per rank). Collective over `comm`; all ranks get the same answer.
    """
    node = comm.Split_type(MPI.COMM_TYPE_SHARED)
    need = (copies[0] + copies[1] * node.size) * nbytes
    node.Free()
    free = comm.allreduce(available_memory(), MPI.MIN)
    need = comm.allreduce(need, MPI.MAX)
    if need + RESERVE <= free:
        return ""
    return f"needs {format_bytes(need)} of extra memory per node, but only {format_bytes(free)} are free"
