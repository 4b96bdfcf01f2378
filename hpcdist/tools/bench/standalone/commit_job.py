"""Rank program that benchmarks the all-reduce of one git commit of hpcdist: `commit_job.py FOLDER TASK`.

FOLDER contains that commit's package, of which only `hpcdist.plan` is used. TASK is a JSON file that lists the buffer
sizes and algorithms. `allreduce.cases` is the equivalent program for the current code.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
from harness import Case, InputData, InterleavedCases, MpiRanks, float32s, task_of, write
from ml_dtypes import bfloat16
from mpi4py import MPI

comm = MPI.COMM_WORLD
BFLOAT16_BITS = 8  # bfloat16 represents integers of up to 8 bits exactly


def measure(plan: Callable[..., Any], nbytes: int, task: Any) -> dict[str, Any]:
    """Verify and time each case in `task.cases` at one buffer size. Collective over `COMM_WORLD`.

    A case is the name of an algorithm, or "bfloat16" for the default algorithm on as many elements of that type.
    """
    turns, numbers = InterleavedCases(MpiRanks(comm), nbytes, task), float32s(comm.rank, comm.size)
    buffer = np.empty(nbytes // 4, np.float32)
    for name in task.cases:
        if name == "bfloat16":
            own, total, small, calls = float32s(comm.rank, comm.size, BFLOAT16_BITS)
            halves = InputData(own.astype(bfloat16), total.astype(bfloat16), small.astype(bfloat16), calls)
            array = np.empty(buffer.size, bfloat16)
            turns.cases.append(Case(name, plan(comm, array), halves, array, array))
        else:
            turns.cases.append(Case(name, plan(comm, buffer, algorithm=name), numbers, buffer, buffer))
    plans: list[Any] = [case.call for case in turns.cases]
    turns.check()
    found = turns.found(turns.measure(), chosen=plans[0].algorithm)
    for each in plans:
        each.close()
    return found


def main(folder: str, path: str) -> None:
    """Import hpcdist from `folder` and measure every size in the task file `path`."""
    sys.path.insert(0, folder)
    import hpcdist

    assert Path(hpcdist.__file__).is_relative_to(folder)
    task = task_of(path)
    once = SimpleNamespace(**{**vars(task), "most": 1, "least": 1})
    measure(hpcdist.plan, 8, once)  # keep one-time set-up out of the timings
    write(task, comm.rank, (measure(hpcdist.plan, nbytes, task) for nbytes in task.sizes))


if __name__ == "__main__":
    main(*sys.argv[1:])
