"""The state that is saved: arrays of random bits, equal on all ranks, once in the memory of each node; and what fits.

What does not fit into the memory of each node, or on the disk, is left out, and said so.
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

from hpcdist.bench.checkpoints.report import ARRAYS, BACKGROUND, TORCH_ASYNC, UNIT
from hpcdist.checkpoint.incremental import HEAD
from hpcdist.util.cgroups import available_memory
from hpcdist.util.sizes import format_bytes

MEMORY = Path("/dev/shm")  # where files are memory
PAGE = mmap.PAGESIZE // 8  # elements


class State:
    """Arrays of int64, named 00 to 15, shared by the ranks of a node, and with other programs by `folder`. Collective.

    Nothing compresses random bits, and integers that differ in any bit are unequal.

    Args:
        comm: The ranks.
        nbytes: Size of all arrays together, a multiple of UNIT.
    """

    def __init__(self, comm: MPI.Intracomm, nbytes: int) -> None:
        self.nbytes = nbytes
        self._node = comm.Split_type(MPI.COMM_TYPE_SHARED)
        self.folder = Path(self._node.bcast(_fill(nbytes) if self._node.rank == 0 else None))
        self.arrays: dict[str, NDArray] = {
            path.name: np.asarray(np.memmap(path, np.int64, "r+")) for path in sorted(self.folder.iterdir())
        }
        for values in self.arrays.values():
            values[::PAGE].sum()  # or whoever comes first would pay for finding the memory

    def change(self) -> None:
        """Change each array all over, as a step of training does, so that nothing is found unchanged. Collective."""
        self.on_each_node(self._change)

    def _change(self) -> None:
        for values in self.arrays.values():
            values[:: HEAD // values.itemsize] += 1

    def on_each_node(self, do: Callable[[], object]) -> None:
        """Let one rank of each node do something, while the others wait. Collective."""
        self._node.Barrier()
        if self._node.rank == 0:
            do()
        self._node.Barrier()

    def forget_names(self) -> None:
        """Remove the folder; the memory lasts as long as processes that have it. Collective."""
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
        if error is None:  # it is collective, and an exception may be this rank's alone
            self._node.Free()


def _fill(nbytes: int) -> str:
    """Write the arrays; returns their folder."""
    folder = Path(tempfile.mkdtemp(prefix="hpcdist-state-", dir=MEMORY))
    generator = np.random.default_rng(0)
    for number in range(ARRAYS):
        values = generator.integers(-(2**63), 2**63 - 1, nbytes // UNIT, dtype=np.int64)
        values.tofile(folder / f"{number:02d}")
    return str(folder)


RESERVE = 1 << 30  # bytes of each kind for whatever else there is
KEPT = 4  # states on the disk at a time: one being written, three to be restored

# States in the memory of a node beside the one that is saved: (always, for each rank). Ours stays for the next save.
COPIES: Mapping[str, tuple[int, int]] = {BACKGROUND: (1, 0), TORCH_ASYNC: (1, 1)}
CACHED = 1  # states in the page cache while one is written
RESTORED = (1, 1)  # what ranks restore into, and what is on its way


def lacking(comm: MPI.Intracomm, nbytes: int, scratch: Path) -> str:
    """Why nothing of this size can be measured, the same on all ranks; empty if it can. Collective."""
    return next(filter(None, comm.allgather(_lacking(nbytes, scratch))), "")


def _lacking(nbytes: int, scratch: Path) -> str:
    rooms = {
        f"on {scratch}": (KEPT * nbytes, shutil.disk_usage(scratch).free),
        f"on {MEMORY}": (nbytes, shutil.disk_usage(MEMORY).free),
        "in memory": ((1 + CACHED) * nbytes, available_memory()),
    }
    wrong = [
        f"{format_bytes(need)} are needed {where} and {format_bytes(free)} are free"
        for where, (need, free) in rooms.items()
        if need + RESERVE > free
    ]
    return "; ".join(wrong)


def too_large(comm: MPI.Intracomm, nbytes: int, copies: tuple[int, int]) -> str:
    """Why so many copies of a state cannot be held beside it, the same on all ranks; empty if they can. Collective."""
    node = comm.Split_type(MPI.COMM_TYPE_SHARED)
    need = (copies[0] + copies[1] * node.size) * nbytes
    node.Free()
    free = comm.allreduce(available_memory(), MPI.MIN)
    need = comm.allreduce(need, MPI.MAX)
    if need + RESERVE <= free:
        return ""
    return f"takes {format_bytes(need)} of a node's memory beside the state, and {format_bytes(free)} are free"
