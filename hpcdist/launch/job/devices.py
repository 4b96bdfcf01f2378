"""Give a rank its GPU and its NICs before MPI starts.

The ranks of a node must agree on their GPUs without MPI. So a survey step, with the job's launcher and binding, first
notes each rank's cores in a file per host. Every rank then derives the same assignment from that file.
"""

from __future__ import annotations

import os
import socket
from typing import TYPE_CHECKING

from hpcdist.launch.job import state as notes
from hpcdist.launch.job.state import State
from hpcdist.launch.job.steps import log
from hpcdist.util import locality
from hpcdist.util.launcher_variables import local_rank, world_rank

if TYPE_CHECKING:
    from hpcdist.util.locality import PciDevice

NEAREST = "nearest"  # the GPU and the NICs next to the rank's cores
BY_RANK = "by-rank"  # the GPU, and the entry of NICS, with the rank's local number
FIRST = "first"  # as BY_RANK, and that GPU is moved to the front of CUDA_VISIBLE_DEVICES
UNCHANGED = "unchanged"
MAPPINGS = (NEAREST, BY_RANK, FIRST, UNCHANGED)


def survey(state: State) -> None:
    """Note this rank's cores. Rank 0 also probes whether MPI is CUDA-aware."""
    cores = ",".join(map(str, os.sched_getaffinity(0)))
    state.write(_cores_note(), f"{local_rank(os.environ)} {cores}", append=True)
    if world_rank(os.environ) == 0 and (verdict := probe_cuda_aware()):
        state.write(notes.CUDA_AWARE, verdict)


def _cores_note() -> str:
    return f"cores-{socket.gethostname()}"


def probe_cuda_aware() -> str:
    """Run the doctor's probe, log its result, and return the value for HPCDIST_CUDA_AWARE, or "" if it is unknown."""
    if given := os.environ.get("HPCDIST_CUDA_AWARE"):
        log(f"CUDA-aware MPI: not probed, because of HPCDIST_CUDA_AWARE={given}")
        return given
    from hpcdist.device import cuda_aware

    awareness = cuda_aware.probe()
    log(f"CUDA-aware MPI: {awareness.source} (override: HPCDIST_CUDA_AWARE=0 or 1)")
    return "" if awareness.aware is None else str(int(awareness.aware))


def variables_for(mapping: str, state: State) -> dict[str, str]:
    """Return the variables that select this rank's devices. Raise RuntimeError if it must have a GPU and has none."""
    rank = local_rank(os.environ)
    variables = {}
    if verdict := state.read(notes.CUDA_AWARE):
        variables["HPCDIST_CUDA_AWARE"] = verdict
    if mapping == NEAREST:
        variables |= _nearest(rank, state)
    if mapping in (BY_RANK, FIRST):
        variables |= _listed_nic(rank)
    if mapping == FIRST:
        variables |= {"CUDA_VISIBLE_DEVICES": ",".join(_rotated_gpus(rank)), "HPCDIST_GPU": "0"}
    return variables


def _listed_nic(number: int) -> dict[str, str]:
    nics = os.environ.get("NICS", "").split()
    return {"UCX_NET_DEVICES": nics[number % len(nics)]} if nics else {}


def _visible_gpus() -> list[PciDevice]:
    from hpcdist.device import driver  # loads NumPy, which the parent of a rank on CPUs does not need

    return [locality.gpu_at(bus_id) for bus_id in driver.devices().bus_ids] if driver.gpus_present() else []


def _rotated_gpus(rank: int) -> list[str]:
    listed = os.environ.get("CUDA_VISIBLE_DEVICES")
    gpus = listed.split(",") if listed else [str(number) for number in range(len(_visible_gpus()))]
    if not gpus:
        raise RuntimeError("no GPU is visible")
    if 1 < len(gpus) <= rank:  # with one visible GPU, the launcher has assigned it
        raise RuntimeError(f"no GPU for local rank {rank}: only {len(gpus)} are visible; lower --ntasks-per-node")
    return gpus[rank:] + gpus[:rank]


def _nearest(rank: int, state: State) -> dict[str, str]:
    """Choose the nearest devices, except where the user has chosen. The ranks of the first node log their choice."""
    cores = os.sched_getaffinity(0)
    surveyed = state.read(_cores_note())
    gpus = _visible_gpus() if surveyed and "HPCDIST_GPU" not in os.environ else []
    variables = {}
    choices = []
    gpu = None
    number = rank
    if surveyed and gpus:
        index = _assigned_gpu(rank, surveyed, gpus)
        gpu = gpus[index]
        number = index if len(gpus) > 1 else rank
        variables["HPCDIST_GPU"] = str(index)
        distance = ", far from its cores" if gpu.is_far_from(cores) else ""
        choices.append(f"GPU {index} of {len(gpus)} at {gpu.name}{distance} (override: HPCDIST_GPU)")
    variables |= _listed_nic(number) or _nearest_nics(cores, gpu)
    if "UCX_NET_DEVICES" in variables:
        choices.append(f"NIC {variables['UCX_NET_DEVICES']} (override: NICS, or UCX_NET_DEVICES=all)")
    if choices and world_rank(os.environ) == rank:
        log(f"rank {rank}: {'; '.join(choices)}")
    return variables


def _assigned_gpu(rank: int, surveyed: str, gpus: list[PciDevice]) -> int:
    lines = (line.split() for line in surveyed.splitlines())
    cores = {int(number): set(map(int, listed.split(","))) for number, listed in lines}
    count = max(len(gpus), max(cores) + 1)  # a slow survey may have missed ranks; they get the remaining GPUs
    assigned = locality.assign_gpus([cores.get(number, set()) for number in range(count)], gpus)
    return assigned[rank % count]


def _nearest_nics(cores: set[int], gpu: PciDevice | None) -> dict[str, str]:
    ports = locality.fastest_ports()
    nearest = locality.nearest_ports(ports, cores, gpu)
    if nearest == ports or "UCX_NET_DEVICES" in os.environ:
        return {}
    return {"UCX_NET_DEVICES": ",".join(port.name for port in nearest)}
