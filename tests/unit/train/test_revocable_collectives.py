"""Code that runs under `--survive` uses only collectives that a revocation interrupts."""

import re
from pathlib import Path

import hpcdist


def test_training_and_checkpoints_make_no_reductions_of_objects():
    """mpi4py runs them on a private duplicate of the communicator, which `Revoke` does not reach."""
    root = Path(hpcdist.__file__).parent
    files = [file for package in ("train", "checkpoint", "adapters") for file in (root / package).rglob("*.py")]
    assert files
    assert not [file for file in files if re.search(r"comm\.(allreduce|reduce|scan|exscan)\(", file.read_text())]
