"""Look up and cache whether the MPI library is CUDA-aware.

A rank cannot test this itself, because an MPI without CUDA support crashes on a device pointer. So the doctor's probe
runs in a child process, and stores the result in a per-user cache file, keyed by the MPI library, the driver, CuPy
and the transport settings. This module reads and writes that file. Messages and each collective have their own result.

The probe takes some seconds, and does not cross the network. Cray MPICH with MPICH_GPU_SUPPORT_ENABLED=1 needs none.
HPCDIST_CUDA_AWARE overrides the result, but not the check of `ucx_cache`. For a library that can send device memory but
crashes in its own collectives, set it to `messages`, followed by any collectives that work, as in `messages,allgather`.
"""

from __future__ import annotations

import fcntl
import importlib.util
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from hpcdist.util.caches import is_trusted, protect, user_cache
from hpcdist.util.storage import patiently

ENVIRONMENT = "HPCDIST_CUDA_AWARE"
MESSAGES = "messages"
COLLECTIVES = ("allreduce", "reduce_scatter", "reduce", "allgather", "bcast", "gather", "scatter", "alltoall")
VERSION = Path("/proc/driver/nvidia/version")

# Prefixes of variables that affect how MPI moves device memory. A probe result is valid only for the same settings.
# No prefix may match a variable that differs by job or rank, such as FI_CXI_* with a secret, or UCX_NET_DEVICES.
TRANSPORTS = (
    "MPICH_GPU", "MPIR_CVAR_ENABLE_GPU", "MPIR_CVAR_CH4_IPC_GPU", "MPIR_CVAR_CH4_OFI_ENABLE_HMEM", "I_MPI_OFFLOAD",
    "PSM2_CUDA", "PSP_CUDA", "MV2_USE_CUDA", "FI_PROVIDER", "FI_HMEM", "FI_EFA_USE_DEVICE_RDMA",
    "FI_MR_CUDA", "UCX_TLS", "UCX_CUDA", "UCX_MEMTYPE", "UCX_MODULE", "UCX_RNDV", "UCX_IB_GPU_DIRECT_RDMA",
    "OMPI_MCA_pml", "OMPI_MCA_btl", "OMPI_MCA_mtl", "OMPI_MCA_opal_cuda", "OMPI_MCA_accelerator", "OMPI_MCA_smsc",
    "OMPI_MCA_coll", "MVP_ENABLE_GPU", "MVP_USE_CUDA", "MVP_GPU", "MVP_CUDA", "LD_PRELOAD",
    "MPI4PY_RC_THREAD",  # a UCX without threads is used only below MPI_THREAD_MULTIPLE
)  # fmt: skip
OF_HPCDIST_RUN = re.compile(r"\w+_backing_directory=.*|OMPI_MCA_btl=\^ofi")  # these say nothing about GPUs
NETWORK_LIBRARIES = ("libucp.so.0", "libfabric.so.1")  # LD_LIBRARY_PATH may select other builds of these
CUPY = "cupy="  # precedes the CuPy installation in a key


@dataclass(frozen=True)
class Awareness:
    """Whether the MPI library is CUDA-aware.

    Attributes:
        aware: Whether MPI accepts device pointers, or None if that is unknown.
        source: Where the information came from, for use in messages.
        setting: After a conclusive `probe`, the value of HPCDIST_CUDA_AWARE that stands for all its results.
    """

    aware: bool | None
    source: str
    setting: str = ""


UNKNOWN = Awareness(None, "not probed yet; run `hpcdist doctor`")
_OF_THIS_JOB: dict[tuple[str, str], Awareness] = {}  # results of `probe`, which may be missing in the cache file


def known(library: str, environment: Mapping[str, str], call: str = MESSAGES) -> Awareness:
    """Return whether MPI is CUDA-aware, from HPCDIST_CUDA_AWARE or, if that is unset, from the cached probe result.

    Args:
        library: Path of the MPI library.
        environment: Environment variables of this process.
        call: `MESSAGES`, or one of `COLLECTIVES`. HPCDIST_CUDA_AWARE=1 allows those that the probe has not seen fail.

    Raises:
        ValueError: If HPCDIST_CUDA_AWARE is invalid.
    """
    setting = environment.get(ENVIRONMENT, "")
    allowed = setting.split(",")
    if setting not in ("", "0", "1") and not {MESSAGES} <= set(allowed) <= {MESSAGES, *COLLECTIVES}:
        raise ValueError(f"{ENVIRONMENT} must be 0 or 1, not {setting!r}; or {MESSAGES}, and the collectives that work")
    if setting and not (setting == "1" and call != MESSAGES and verdict(library, environment, call) is False):
        return Awareness(setting == "1" or call in allowed, f"{ENVIRONMENT}={setting}")
    awareness = verdict(library, environment, call)
    if awareness is not None:
        return Awareness(awareness, "probed; see `hpcdist doctor`")
    if is_guaranteed(environment):
        return Awareness(True, "Cray MPICH with MPICH_GPU_SUPPORT_ENABLED=1")
    probed = _probed_by_job(library, environment, call) or UNKNOWN
    is_covered = probed.setting in ("0", "1") or call in probed.setting.split(",")
    return probed if is_covered else Awareness(None, probed.source)


def is_guaranteed(environment: Mapping[str, str]) -> bool:
    """Return whether the library is Cray MPICH with GPU support, whose MPI_Init fails if that cannot work."""
    mpi = sys.modules.get("mpi4py.MPI")
    is_enabled = environment.get("MPICH_GPU_SUPPORT_ENABLED") == "1"
    return is_enabled and mpi is not None and "CRAY MPICH" in mpi.Get_library_version().upper()


def verdict(library: str, environment: Mapping[str, str], call: str = MESSAGES) -> bool | None:
    """Return whether `hpcdist doctor` found this MPI library CUDA-aware in this environment, or None if untested."""
    try:
        return read(cache_file(environment)).get(key(library, environment, call))
    except OSError:  # for example, the user has no home directory
        return None


def probe(*calls: str) -> Awareness:
    """Run the doctor's probe of `calls`, or else of all, in a child process, which also caches a conclusive result."""
    command = [sys.executable, "-m", "hpcdist.tools.doctor.aware", *calls]
    without_init = os.environ | {"MPI4PY_RC_INITIALIZE": "0"}
    done = subprocess.run(command, env=without_init, capture_output=True, text=True, errors="replace", check=False)
    answer = (done.stdout.strip() or done.stderr.strip()).rpartition("\n")[2]
    setting = "".join(re.findall(rf"^{ENVIRONMENT}=(\S+)$", done.stdout, re.MULTILINE))
    return Awareness(setting != "0" if setting else None, answer, setting)


def probe_once(library: str, call: str = MESSAGES) -> Awareness:
    """Run `probe` to find out about `call`, unless this job has done so, or another process is doing so."""
    if probed := _probed_by_job(library, os.environ, call):
        return probed
    with ExitStack() as stack:
        with suppress(OSError):  # without a cache or without locks, each caller probes
            path = cache_file(os.environ).with_suffix(".lock")
            path.parent.mkdir(parents=True, exist_ok=True)
            lock = stack.enter_context(path.open("a+"))
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                fcntl.flock(lock, fcntl.LOCK_SH)
        awareness = known(library, os.environ, call)
        return adopt(library, probe(call), call) if awareness.aware is None else awareness


def adopt(library: str, probed: Awareness, call: str = MESSAGES) -> Awareness:
    """Let `known` answer from a result of `probe(call)`, which another rank may have run. Return that result."""
    _OF_THIS_JOB[_job_key(library, os.environ, call)] = probed
    _OF_THIS_JOB.setdefault(_job_key(library, os.environ, MESSAGES), probed)  # each probe begins with them
    return probed


def _probed_by_job(library: str, environment: Mapping[str, str], call: str) -> Awareness | None:
    """Return this job's result for `call`. Unless messages have worked, theirs holds for the collectives too."""
    if not _OF_THIS_JOB:
        return None
    messages = _OF_THIS_JOB.get(_job_key(library, environment, MESSAGES))
    return messages if messages and not messages.aware else _OF_THIS_JOB.get(_job_key(library, environment, call))


def _job_key(library: str, environment: Mapping[str, str], call: str) -> tuple[str, str]:
    return key(library, environment, call), environment.get("XDG_CACHE_HOME", "")


def least(known_by: Iterable[Awareness]) -> Awareness:
    """Combine the ranks' answers to whether MPI is CUDA-aware. Any "no" wins; otherwise any "unknown" wins."""
    return min(known_by, key=lambda evidence: (False, None, True).index(evidence.aware))


def key(library: str, environment: Mapping[str, str], call: str = MESSAGES) -> str:
    """Return the key under which the result of the CUDA-awareness test is cached.

    It consists of the paths and modification times of the MPI library and CuPy, the NVIDIA driver version, and the
    settings of MPI's transports. It is the same under every launcher.
    """
    variables = {**parameter_files(library, environment), **environment}
    settings = [f"{name}={variables[name]}" for name in sorted(variables) if name.startswith(TRANSPORTS)]
    settings = [setting for setting in settings if not OF_HPCDIST_RUN.fullmatch(setting)]
    folders = [os.path.realpath(folder) for folder in environment.get("LD_LIBRARY_PATH", "").split(":") if folder]
    folders = [folder for folder in folders if folder != os.path.dirname(os.path.realpath(library))]  # mpirun adds it
    for name in NETWORK_LIBRARIES:
        settings += [_stamped(f"{folder}/{name}") for folder in folders if os.path.exists(f"{folder}/{name}")][:1]
    cupy = getattr(importlib.util.find_spec("cupy"), "origin", None) or ""
    return " ".join([_stamped(library), driver_version(), CUPY + _stamped(cupy), *settings, *{call} - {MESSAGES}])


def parameter_files(library: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the settings in Open MPI's parameter files of the installation and of the user, as variables."""
    prefix = Path(library).parent.parent
    text = ""
    for file in (
        prefix / "etc/openmpi-mca-params.conf",
        Path(environment.get("HOME", "/"), ".openmpi/mca-params.conf"),
    ):
        with suppress(OSError):
            text += file.read_text(errors="replace") + "\n"
    return {f"OMPI_MCA_{name}": value for name, value in re.findall(r"^ *(\w+) *= *(\S*)", text, re.MULTILINE)}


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


def remember(library: str, environment: Mapping[str, str], aware: bool, call: str = MESSAGES) -> None:
    """Record in the user's cache file whether this MPI library is CUDA-aware in this environment."""
    from hpcdist.util import atomic_files, typed_json  # ranks only read the file, and should not load msgspec

    cache = cache_file(environment)
    current = {name: entry for name, entry in read(cache).items() if CUPY in name}  # other keys may contain a secret
    atomic_files.write_text(cache, typed_json.text({**current, key(library, environment, call): aware}))
    protect(cache)
