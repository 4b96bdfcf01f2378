"""Code that runs under `--survive` uses only collectives that a revocation interrupts."""

import re
from pathlib import Path

import hpcdist

MEASUREMENTS = ("tools/bench/", "sweep/", "sgd/reduction/trial.py")  # these never run under `--survive`


def test_training_and_checkpoints_make_no_reductions_of_objects():
    """mpi4py runs them on a private duplicate of the communicator, which `Revoke` does not reach."""
    root = Path(hpcdist.__file__).parent
    files = [file for file in root.rglob("*.py") if not str(file.relative_to(root)).startswith(MEASUREMENTS)]
    assert files
    assert not [file for file in files if re.search(r"comm\.(allreduce|reduce|scan|exscan)\(", file.read_text())]
