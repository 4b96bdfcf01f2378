"""Find packages that are too old, or that hide a computing centre's build. None of them is imported."""

from __future__ import annotations

import re
import site
import sys
from collections.abc import Iterator, Sequence
from glob import escape, glob
from pathlib import Path

from hpcdist._version import OLDEST, release_of
from hpcdist.tools.doctor.finding import WARN, Finding


def findings() -> list[Finding]:
    """Check the packages that this process would import."""
    base = site.getsitepackages([sys.base_prefix])  # an isolated venv hides these
    is_sites_python = sys.base_prefix != "/usr" and any(_installed("mpi4py", base))
    own = [*site.getsitepackages([sys.prefix]), site.getusersitepackages()]
    return [*judge([*sys.path, *base] if is_sites_python else sys.path, sys.path, own)]


def judge(folders: Sequence[str], importable: Sequence[str], own: Sequence[str]) -> Iterator[Finding]:
    """Warn of each `importable` package that is too old, or is the user's `own` and hides one in `folders`."""
    for name, oldest in OLDEST.items():
        if not (used := next(_installed(name, importable), None)):
            continue
        package, version, metadata = used
        found = f"{name} {version} in {metadata.parent}"
        if release_of(version) < release_of(oldest):
            yield Finding(WARN, name, found, f"hpcdist needs {oldest} or later", "load or install a newer one")
        elif used in _installed(name, own) and not _is_built_with_local_mpi(name, metadata):
            for _, other, hidden in _installed(name, folders):
                if hidden.parent != metadata.parent and release_of(other) >= release_of(oldest):
                    risk = "the site's build may be the only one that suits its MPI, parallel HDF5, BLAS or GPUs"
                    remedy = f"run `pip uninstall {package}`, and install hpcdist as docs/clusters.md shows"
                    yield Finding(WARN, name, f"{found} hides {other} in {hidden.parent}", risk, remedy)
                    break


def _installed(name: str, folders: Sequence[str]) -> Iterator[tuple[str, str, Path]]:
    """Yield pip's name, the version and the metadata of each installation of a package, in the order of `folders`."""
    for path in (path for folder in folders for path in glob(f"{escape(folder or '.')}/{name}*-info")):
        if match := re.match(rf"({name}(?:_cuda\w+)?)-(\d+\.\d+[^-]*)", Path(path).stem):
            yield match[1], match[2], Path(path).parent.resolve() / Path(path).name


def _is_built_with_local_mpi(name: str, metadata: Path) -> bool:
    wheel = metadata / "WHEEL"  # published wheels have a manylinux tag
    return name in ("mpi4py", "h5py") and wheel.exists() and "-linux_" in wheel.read_text()
