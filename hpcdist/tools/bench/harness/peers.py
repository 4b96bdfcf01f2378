"""Locate the libraries to compare against ("peers"), each installed in its own Python environment."""

from __future__ import annotations

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path

import click

from hpcdist.launch.launcher import maker
from hpcdist.tools.bench.harness.processes import output_tail

OPEN_MPI, MPICH, INTEL, GLOO = "Open MPI", "MPICH", "Intel MPI", "Gloo"
FOLDERS = {OPEN_MPI: "openmpi", MPICH: "mpich", INTEL: "impi"}  # subdirectories of --environments

ASK_MPI = """
import importlib.metadata, json, hpcdist, mpi4py
mpi4py.rc.initialize = False
from mpi4py import MPI
versions = {name: importlib.metadata.version(name) for name in ("mpi4py", "numpy")}
versions["hpcdist"] = hpcdist.__version__  # the metadata of an editable installation can be out of date
library = " ".join(MPI.Get_library_version().replace("\\0", "").splitlines()[0].split(",")[0].split())
print(json.dumps({"library": library, **versions}))
"""
ASK_TORCH = """
import json, torch, torch.distributed
assert torch.distributed.is_gloo_available(), "this PyTorch build has no Gloo backend"
print(json.dumps({"library": "torch " + torch.__version__}))
"""


class PeerUnavailable(OSError):
    """Raised when a peer library is not installed or not usable; the message gives the reason."""


@dataclass(frozen=True)
class Peer:
    """A library to benchmark, and the Python environment that provides it.

    Attributes:
        name: Name of the library.
        python: Interpreter of the environment.
        versions: Version information for the report.
    """

    name: str
    python: Path
    versions: str


def peer_of(name: str, python: Path) -> Peer:
    """Check that the interpreter `python` can use the library `name`, and collect version information.

    Raises:
        PeerUnavailable: If the interpreter does not exist, cannot load the library, or loads a different one.
    """
    if not python.exists():
        raise PeerUnavailable(f"{python} does not exist; {_install_hint(python)}")
    done = subprocess.run(
        [python, "-c", ASK_TORCH if name == GLOO else ASK_MPI], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise PeerUnavailable(f"{python} cannot load the library: {output_tail(done.stderr)}")
    found = json.loads(done.stdout.splitlines()[-1])
    if name != GLOO and maker(found["library"]) != name:
        raise PeerUnavailable(f"{python} loads {found['library']} instead")
    library = found.pop("library")
    versions = ", ".join([library, *(f"{other} {number}" for other, number in found.items())])
    return Peer(name, python.absolute(), versions)


def require_gloo(torch: Path) -> Peer:
    """Return Gloo in the interpreter given by `--torch`, or end the command with an error."""
    try:
        return peer_of(GLOO, torch)
    except PeerUnavailable as why:
        raise click.ClickException(f"PyTorch is not available (see --torch): {why}") from why


def _install_hint(python: Path) -> str:
    """Return advice about a missing interpreter `python`: the end of its installation log, or how to install it."""
    environment = python.parent.parent
    log = environment.with_name(f"{environment.name}.log")
    if log.exists() and log.stat().st_size:
        return f"the installation log ends with: {output_tail(log.read_text())}"
    return "run `make bench-peers` to create it"
