"""Select each rank's GPU from its local rank, and detect ranks that share a GPU.

The GPU is selected before MPI is initialized, using the launcher's environment variables. Some MPI libraries allocate
memory on the current GPU during initialization, so selecting later would leave memory from every rank on GPU 0.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass
from typing import Any

from hpcdist.device.cuda import CudaAccelerator, accelerator
from hpcdist.kernels.device import cupy_with_gpu, is_amd
from hpcdist.util.launcher_variables import local_rank

VISIBLE = "CUDA_VISIBLE_DEVICES"
CHOSEN = "HPCDIST_GPU"  # index among the visible GPUs, for scripts that assign GPUs themselves


def choose(environment: MutableMapping[str, str] = os.environ) -> CudaAccelerator:
    """Select this rank's GPU, make it CuPy's current device in this thread, and return it.

    The index is the local rank modulo the number of visible GPUs, or 0 without a launcher. HPCDIST_GPU overrides it.

    Raises:
        RuntimeError: If CuPy or a GPU is missing, or CUDA_VISIBLE_DEVICES or HPCDIST_GPU names a nonexistent GPU.
    """
    rank = local_rank(environment)
    keep_own_instance(environment, rank)
    cupy = _cupy(environment)
    count = cupy.cuda.runtime.getDeviceCount()
    if not is_amd() and (problem := missing(environment, count)):  # AMD's own variables outrank CUDA's
        raise RuntimeError(problem)
    number = chosen(environment, rank, count)
    cupy.cuda.Device(number).use()
    return accelerator(number)


def select_gpu() -> int:
    """Make one GPU of the node current for this rank, and return its index among the visible GPUs.

    Call this before creating CuPy arrays, and if possible before importing `mpi4py.MPI`. Without it, all ranks use GPU
    0. The index is the rank's number on its node, modulo the number of visible GPUs. HPCDIST_GPU overrides it.

    If your home is read-only, call this before importing CuPy, so that hpcdist can move CuPy's cache of kernels.

    Every rank compiles the kernels that CUPY_CACHE_DIR lacks, so run a small job before a large one, or name a
    node-local folder.

    Raises:
        RuntimeError: If CuPy or a GPU is missing, or CUDA_VISIBLE_DEVICES or HPCDIST_GPU names a nonexistent GPU.
    """
    return choose().number


def chosen(environment: Mapping[str, str], rank: int, count: int) -> int:
    """Return the GPU index for local rank `rank`: HPCDIST_GPU if set, otherwise `rank` modulo `count`.

    Raises:
        RuntimeError: If HPCDIST_GPU is not an index below `count`, the number of visible GPUs.
    """
    text = environment.get(CHOSEN, str(rank % count))
    if not text.isdecimal() or int(text) >= count:
        raise RuntimeError(f"{CHOSEN} must be the index of a visible GPU, from 0 to {count - 1}, got {text!r}")
    return int(text)


def named(environment: Mapping[str, str]) -> list[str] | None:
    """Return the GPUs listed in CUDA_VISIBLE_DEVICES, or None if it is unset. An entry such as -1 ends the list."""
    if VISIBLE not in environment:
        return None
    names = [name.strip() for name in environment[VISIBLE].split(",")]
    end = next((place for place, name in enumerate(names) if name in ("", "-1", "NoDevFiles")), len(names))
    return names[:end]


def keep_own_instance(environment: MutableMapping[str, str], rank: int) -> None:
    """Narrow a list of MIG instances in CUDA_VISIBLE_DEVICES to the one for local rank `rank`.

    CUDA uses only the first MIG instance in the list, so all ranks would otherwise share it.
    """
    names = named(environment) or []
    if len(names) > 1 and all(name.startswith("MIG-") for name in names):
        environment[VISIBLE] = names[rank % len(names)]


def missing(environment: Mapping[str, str], count: int) -> str | None:
    """Return an error message if CUDA_VISIBLE_DEVICES lists more than the `count` GPUs that CUDA found, or None.

    CUDA silently ignores the first invalid entry and all entries after it.
    """
    names = named(environment)
    if names is None or count >= len(names):
        return None
    return (
        f"{VISIBLE}={environment[VISIBLE]} lists {len(names)} GPUs, but CUDA finds {count}: {names[count]!r} does not "
        "exist or is listed twice; `nvidia-smi -L` lists the available GPUs"
    )


def _cupy(environment: Mapping[str, str]) -> Any:
    try:
        return cupy_with_gpu()
    except RuntimeError as error:
        if named(environment) != []:
            raise
        raise RuntimeError(
            f"{VISIBLE} is {environment[VISIBLE]!r}, which hides all GPUs; unset it, or ask for GPUs (--gpus-per-node)"
        ) from error


# --- after MPI has started ---


@dataclass(frozen=True)
class GpuAssignment:
    """A rank's GPU assignment, which ranks exchange to detect sharing.

    Attributes:
        taken: Identity of the GPU that the rank selected.
        visible: Identities of all GPUs visible to the rank.
    """

    taken: str
    visible: tuple[str, ...]


def gpu_assignment(device: Any) -> GpuAssignment:
    """Return this rank's GPU assignment, given the `CudaAccelerator` that it selected."""
    return GpuAssignment(device.identity, device.visible)


def double_booked(node: Sequence[int], bookings: Sequence[GpuAssignment]) -> str | None:
    """Return an error message if ranks share a GPU although their host has enough GPUs for all, otherwise None.

    Args:
        node: Node index of each rank.
        bookings: GPU assignment of each rank.
    """
    texts = [text for _, ranks, gpus, text in _shared(node, bookings) if gpus >= ranks]
    if not texts:
        return None
    return (
        f"{'; '.join(texts)}. They would time-share that GPU. Use a launcher that sets the local rank, such as "
        f"srun with --gpus-per-node=N --ntasks-per-node=N --gpu-bind=none; {VISIBLE} must list all GPUs of the node, "
        "or a different GPU for each rank"
    )


def first_shared_gpu(node: Sequence[int], taken: Sequence[str]) -> str | None:
    """Return a message that names two ranks on one GPU, given each rank's node and GPU, or None if there are none."""
    first: dict[tuple[int, str], int] = {}
    pairs = ((first.setdefault(gpu, rank), rank) for rank, gpu in enumerate(zip(node, taken, strict=True)))
    return next((f"ranks {one} and {other} use the same GPU" for one, other in pairs if one != other), None)


def needlessly_shared(node: Sequence[int], bookings: Sequence[GpuAssignment]) -> str | None:
    """Return a warning if ranks share a GPU while another on their host is idle."""
    taken = {(host, booking.taken) for host, booking in zip(node, bookings, strict=True)}
    wasteful = {
        host
        for host, booking in zip(node, bookings, strict=True)
        for gpu in booking.visible
        if (host, gpu) not in taken
    }
    texts = [text for host, _, _, text in _shared(node, bookings) if host in wasteful]
    return f"{texts[0]} while others are idle; call hpcdist.select_gpu() before creating arrays" if texts else None


def shared_gpu_warning(node: Sequence[int], bookings: Sequence[GpuAssignment]) -> str | None:
    """Return a warning if ranks share a GPU because their host has fewer GPUs than ranks, otherwise None.

    Such sharing is valid but slow. `node` and `bookings` give each rank's host index and GPU assignment.
    """
    return "; ".join(text for _, ranks, gpus, text in _shared(node, bookings) if gpus < ranks) or None


def _shared(node: Sequence[int], bookings: Sequence[GpuAssignment]) -> Iterator[tuple[int, int, int, str]]:
    """Find the GPUs that several ranks selected, given each rank's host index (`node`) and GPU assignment.

    Yields (host, ranks on that host, GPUs visible on that host, message) for each shared GPU.
    """
    for place in sorted(set(node)):
        ranks = [rank for rank in range(len(node)) if node[rank] == place]
        gpus = {gpu for rank in ranks for gpu in bookings[rank].visible}
        for gpu in sorted({bookings[rank].taken for rank in ranks}):
            users = [rank for rank in ranks if bookings[rank].taken == gpu]
            if len(users) > 1:
                ranks_text = ", ".join(map(str, users))
                text = f"ranks {ranks_text} share GPU {gpu} ({len(gpus)} visible for {len(ranks)} ranks)"
                yield place, len(ranks), len(gpus), text
