"""HDF5 checks: version, parallel support, file locking, and whether h5py loads a second MPI library."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from hpcdist.mpi.collective_errors import format_ranks
from hpcdist.mpi.library import libraries
from hpcdist.tools.doctor.finding import FAIL, OK, WARN, Finding, listing
from hpcdist.tools.doctor.job import Job

LOCKING = "HDF5_USE_FILE_LOCKING"
VALID_LOCKING_VALUES = ("TRUE", "1", "FALSE", "0", "BEST_EFFORT")


def check(job: Job) -> list[Finding]:
    """Check the h5py installation and HDF5 locking setting on every rank. Collective over `job.comm`."""
    answers = job.ask("import h5py", _local_info)
    return [judge_version(answers), judge_locking([answer["locking"] for answer in answers])]


def _local_info() -> dict[str, Any]:
    import h5py  # imported here because the check inspects the libraries that this import loads

    return {
        "version": f"HDF5 {h5py.version.hdf5_version}, h5py {h5py.__version__}",
        "parallel": bool(h5py.get_config().mpi),
        "locking": os.environ.get(LOCKING),
        "libraries": libraries(),
    }


def judge_version(answers: Sequence[dict[str, Any]]) -> Finding:
    """Check that all ranks use the same HDF5 build and that h5py does not load a second MPI library."""
    versions = list(dict.fromkeys((answer["version"], answer["parallel"]) for answer in answers))
    two = [rank for rank, answer in enumerate(answers) if len(answer["libraries"]) > 1]
    if two:
        return Finding(
            FAIL,
            "HDF5",
            f"{format_ranks(two)}: more than one MPI library is loaded with h5py: "
            f"{listing(answers[two[0]]['libraries'])}",
            "h5py was built against a different MPI than mpi4py loads, so parallel HDF5 I/O will crash or hang",
            "build h5py with the MPI in use (HDF5_MPI=ON CC=mpicc pip install --force-reinstall --no-deps "
            "--no-cache-dir --no-binary=h5py h5py), and import mpi4py.MPI before h5py",
        )
    if len(versions) > 1:
        texts = [f"{text}, {'parallel' if parallel else 'serial'}" for text, parallel in versions]
        return Finding(
            FAIL,
            "HDF5",
            f"ranks use different HDF5 builds: {listing(texts)}",
            "an older HDF5 may not open files written by a newer one, and serial builds cannot join parallel writes",
            "start all ranks from the same Python environment",
        )
    text, parallel = versions[0]
    kind = "parallel: --checkpoint-layout collective works" if parallel else "serial: each file has one writer"
    return Finding(OK, "HDF5", f"{text}, {kind}")


def judge_locking(values: Sequence[str | None]) -> Finding:
    """Check that HDF5_USE_FILE_LOCKING is unset on all ranks or has the same valid value on all ranks."""
    different = set(values)
    if len(different) > 1 or not different <= {None, *VALID_LOCKING_VALUES}:
        return Finding(
            WARN,
            "HDF5 locking",
            f"{LOCKING} is " + listing("not set" if value is None else repr(value) for value in values),
            f"HDF5 recognizes only {', '.join(VALID_LOCKING_VALUES)}, and file locks give no protection "
            "unless all ranks use them",
            f"unset the variable, or give it the same value on all ranks, for example: export {LOCKING}=FALSE",
        )
    value = values[0]
    text = "not set: files are locked if the file system supports it" if value is None else f"{value} on all ranks"
    return Finding(OK, "HDF5 locking", f"{LOCKING} is {text}")
