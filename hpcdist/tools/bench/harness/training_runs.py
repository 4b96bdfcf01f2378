"""What the benchmarks of accuracy share: the folder of a training run, and the comparison with a baseline."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from hpcdist.tools.bench.harness.processes import temporary_folder
from hpcdist.tools.bench.harness.report import Row
from hpcdist.util.sampling import margin

if TYPE_CHECKING:
    from mpi4py import MPI

ACCURACY = """The **accuracy** is the mean test accuracy. The **change** is its difference from the baseline, paired by
seed, in percentage points. Its **lower bound** holds with 95 % confidence (Student's t)."""


def accuracy_columns(accuracies: Sequence[float], baseline: Sequence[float]) -> Row:
    """Return the columns that `ACCURACY` explains, from the accuracies of the same seeds."""
    changes = 100 * np.subtract(accuracies, baseline)
    return {
        "accuracy [%]": round(100 * np.mean(accuracies), 2),
        "change": round(changes.mean(), 2),
        "lower bound": round(changes.mean() - margin(changes), 2) if len(changes) > 1 else "-",
    }


@contextmanager
def run_folder(comm: MPI.Intracomm, parent: Path) -> Iterator[Path]:
    """Yield a temporary folder for the output of a run. All nodes must see `parent`. Collective."""
    from hpcdist.mpi.collective_errors import on_root

    with ExitStack() as stack:

        def create() -> Path:
            parent.mkdir(parents=True, exist_ok=True)
            return stack.enter_context(temporary_folder(parent))

        yield on_root(comm, create)
