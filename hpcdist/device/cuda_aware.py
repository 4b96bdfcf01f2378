"""Look up and cache whether the MPI library is CUDA-aware.

A rank cannot test this itself, because an MPI without CUDA support crashes on a device pointer. `hpcdist doctor` runs
the test in a child process and stores the result in a per-user cache file, keyed by the MPI library, the driver, CuPy
and the transport-related environment variables. This module reads and writes that file.
"""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from hpcdist.util.caches import is_trusted, protect, user_cache
from hpcdist.util.storage import patiently

ENVIRONMENT = "HPCDIST_CUDA_AWARE"
VERSION = Path("/proc/driver/nvidia/version")

# Prefixes of variables that affect how MPI moves device memory. A probe result is valid only for the same settings.
# No prefix may match a variable that differs by job or rank, such as FI_CXI_* with a secret, or UCX_NET_DEVICES.
TRANSPORTS = (
    "MPICH_GPU", "MPIR_CVAR_ENABLE_GPU", "MPIR_CVAR_CH4_IPC_GPU", "MPIR_CVAR_CH4_OFI_ENABLE_HMEM", "I_MPI_OFFLOAD",
    "PSM2_CUDA", "PSP_CUDA", "MV2_USE_CUDA", "FI_PROVIDER", "FI_HMEM", "FI_EFA_USE_DEVICE_RDMA",
    "FI_MR_CUDA", "UCX_TLS", "UCX_CUDA", "UCX_MEMTYPE", "UCX_MODULE", "UCX_RNDV", "UCX_IB_GPU_DIRECT_RDMA",
    "OMPI_MCA_pml", "OMPI_MCA_btl", "OMPI_MCA_mtl", "OMPI_MCA_opal_cuda", "OMPI_MCA_accelerator", "OMPI_MCA_smsc",
)  # fmt: skip
CUPY = "cupy="  # precedes the CuPy installation in a key


@dataclass(frozen=True)
class Awareness:
    """Whether the MPI library is CUDA-aware.

    Attributes:
        aware: Whether MPI accepts device pointers, or None if that is unknown.
        source: Where the information came from, for use in messages.
    """

    aware: bool | None
    source: str


UNKNOWN = Awareness(None, "not probed yet; run `hpcdist doctor`")


def known(library: str, environment: Mapping[str, str]) -> Awareness:
    """Return whether MPI is CUDA-aware, from HPCDIST_CUDA_AWARE or, if that is unset, from the cached probe result.

    Args:
        library: Path of the MPI library.
        environment: Environment variables of this process.

    Raises:
        ValueError: If HPCDIST_CUDA_AWARE is set to a value other than 0 or 1.
    """
    setting = environment.get(ENVIRONMENT)
    if setting:
        if setting not in ("0", "1"):
            raise ValueError(f"{ENVIRONMENT} must be 0 or 1, not {setting!r}")
        return Awareness(setting == "1", f"{ENVIRONMENT}={setting}")
    awareness = verdict(library, environment)
    return UNKNOWN if awareness is None else Awareness(awareness, "probed by `hpcdist doctor`")


def verdict(library: str, environment: Mapping[str, str]) -> bool | None:
    """Return whether `hpcdist doctor` found this MPI library CUDA-aware in this environment, or None if untested."""
    try:
        return read(cache_file(environment)).get(key(library, environment))
    except OSError:  # for example, the user has no home directory
        return None


def probe() -> Awareness:
    """Run the doctor's probe in a child process, which also caches a conclusive result."""
    command = [sys.executable, "-m", "hpcdist.tools.doctor.aware"]
    without_init = os.environ | {"MPI4PY_RC_INITIALIZE": "0"}
    done = subprocess.run(command, env=without_init, capture_output=True, text=True, errors="replace", check=False)
    answer = (done.stdout.strip() or done.stderr.strip()).rpartition("\n")[2]
    return Awareness({"yes": True, "no": False}.get(answer.partition(",")[0]), answer)


def least(known_by: Iterable[Awareness]) -> Awareness:
    """Combine the ranks' answers to whether MPI is CUDA-aware. Any "no" wins; otherwise any "unknown" wins."""
    return min(known_by, key=lambda evidence: (False, None, True).index(evidence.aware))


def key(library: str, environment: Mapping[str, str]) -> str:
    """Return the key under which the result of the CUDA-awareness test is cached.

    It consists of the paths and modification times of the MPI library and CuPy, the NVIDIA driver version, and the
    environment variables that configure MPI's transports.
    """
    settings = [f"{name}={environment[name]}" for name in sorted(environment) if name.startswith(TRANSPORTS)]
    cupy = getattr(importlib.util.find_spec("cupy"), "origin", None) or ""
    return " ".join([_stamped(library), driver_version(), CUPY + _stamped(cupy), *settings])


def _stamped(path: str) -> str:
    return f"{path} {os.stat(path).st_mtime_ns if path else 0}"


def driver_version() -> str:
    """Return the version line of the NVIDIA kernel driver, or "" if the driver is not loaded."""
    try:
        return VERSION.read_text().splitlines()[0].strip()
    except (OSError, IndexError):
        return ""


def cache_file(environment: Mapping[str, str]) -> Path:
    """Return the path of the per-user file that records which MPI libraries were found to be CUDA-aware."""
    return user_cache(environment) / "cuda-aware.json"


def read(cache: Path) -> dict[str, bool]:
    """Return the CUDA-awareness test results stored in the file `cache`, or {} if it cannot be used."""
    try:
        verdicts = json.loads(patiently(cache.read_bytes)) if is_trusted(patiently(cache.stat)) else {}
    except (OSError, ValueError):
        return {}
    if not isinstance(verdicts, dict):
        return {}
    return {key: aware for key, aware in verdicts.items() if isinstance(aware, bool)}


def remember(library: str, environment: Mapping[str, str], aware: bool) -> None:
    """Record in the user's cache file whether this MPI library is CUDA-aware in this environment."""
    from hpcdist.util import atomic_files, typed_json  # ranks only read the file, and should not load msgspec

    cache = cache_file(environment)
    current = {name: entry for name, entry in read(cache).items() if CUPY in name}  # other keys may contain a secret
    atomic_files.write_text(cache, typed_json.text({**current, key(library, environment): aware}))
    protect(cache)
