"""Rank program that benchmarks torch.distributed's Gloo all-reduce without importing hpcdist: `gloo.py TASK`.

The variables RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT must be set. `allreduce.cases` is the MPI equivalent.
"""

from __future__ import annotations

import sys
from datetime import timedelta
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from harness import CallPatterns, Case, InterleavedCases, float32s, task_of, write

TIMEOUT = timedelta(minutes=10)


class Gloo:
    """Provides the barrier, all-gather and ring exchange that the timing code needs, using torch.distributed."""

    barrier = staticmethod(dist.barrier)

    @staticmethod
    def gather(values: Any) -> list[Any]:
        """All-gather a Python object and return the values in rank order."""
        found: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(found, values)
        return found

    @staticmethod
    def exchange(nbytes: int) -> None:
        """Send `nbytes` bytes to the next rank in the ring while receiving as many from the previous rank."""
        rank, size = dist.get_rank(), dist.get_world_size()
        out, into = torch.ones(nbytes, dtype=torch.uint8), torch.empty(nbytes, dtype=torch.uint8)
        for pending in (dist.isend(out, (rank + 1) % size), dist.irecv(into, (rank - 1) % size)):
            if pending:
                pending.wait()


def measure(nbytes: int, task: Any) -> dict[str, Any]:
    """Verify and time Gloo's all-reduce and a memcpy baseline, if `task` lists them, at one buffer size.

    Collective over the default process group.
    """
    turns = InterleavedCases(Gloo(), nbytes, task)
    numbers = float32s(dist.get_rank(), dist.get_world_size())
    buffer = np.ones(max(1, nbytes // 4), np.float32)
    target = np.ones_like(buffer)
    of_buffer, of_target = torch.from_numpy(buffer), torch.from_numpy(target)
    cases = {
        "library": Case("library", partial(dist.all_reduce, of_buffer), numbers, buffer, buffer),
        "memcpy": Case("memcpy", partial(of_target.copy_, of_buffer), numbers, buffer, target, copies=True),
    }
    if named := [name for name in task.cases if name.startswith("library, ")]:
        patterns = CallPatterns(buffer.size, numbers)
        for name in named:
            cases[name] = patterns.case(name, name.partition(", ")[2], lambda x: dist.all_reduce(torch.from_numpy(x)))
    turns.cases = [cases[name] for name in task.cases if name in cases]
    turns.check()
    return turns.found(turns.measure())


def main(path: str) -> None:
    """Initialize Gloo and measure every size in the task file `path`."""
    task = task_of(path)
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=TIMEOUT)
    write(task, dist.get_rank(), (measure(nbytes, task) for nbytes in task.sizes))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1])
