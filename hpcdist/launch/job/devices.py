"""Give a rank its GPU and its NICs before MPI starts, and log what it has got."""

from __future__ import annotations

import os
import socket
import time
from itertools import takewhile

from hpcdist.launch import ucx
from hpcdist.launch.checks import check_timeout
from hpcdist.launch.job import state as notes
from hpcdist.launch.job.state import State
from hpcdist.launch.job.steps import log
from hpcdist.util import hostlist
from hpcdist.util.caches import cupy_cache
from hpcdist.util.host import locality
from hpcdist.util.host.locality import PciDevice
from hpcdist.util.launcher_variables import from_launcher, local_rank, local_size, world_rank

NEAREST = "nearest"  # the GPU and the NICs next to the rank's cores
BY_RANK = "by-rank"  # the GPU, and the entry of NICS, with the rank's local number
UNCHANGED = "unchanged"
MAPPINGS = (NEAREST, BY_RANK, UNCHANGED)
LOGGED_RANKS = 32
CLOSED = "closed"


def probe_cuda_aware(state: State) -> None:
    """Run the doctor's probe, log its result, and note it for the ranks."""
    from hpcdist.device import cuda_aware

    awareness = cuda_aware.probe()
    log(f"CUDA-aware MPI: {awareness.source} (override: HPCDIST_CUDA_AWARE=0 or 1)")
    if awareness.setting:
        state.write(notes.CUDA_AWARE, awareness.setting)


def variables_for(mapping: str, gpu_notes: State | None, step: str, planned_cores: int) -> dict[str, str]:
    """Return the variables that select this rank's devices.

    `gpu_notes` are the job's notes if it has GPUs, in which `step` names this step. 0 `planned_cores` logs nothing.
    """
    rank = local_rank(os.environ)
    cores = os.sched_getaffinity(0)
    variables = cupy_cache(os.environ) if gpu_notes else {}
    gpu = None
    usable_gpus: list[PciDevice] = []  # a script takes HPCDIST_GPU or LOCAL_RANK, and needs the NIC next to either
    nic_numbers = [rank]
    if gpu_notes and (verdict := gpu_notes.read(notes.CUDA_AWARE)):
        variables["HPCDIST_CUDA_AWARE"] = verdict
    if mapping == NEAREST and gpu_notes and "HPCDIST_GPU" not in os.environ:
        affinities = _cores_of_local_ranks(gpu_notes, f"cores-{step}-{socket.gethostname()}")
        if gpus := _visible_gpus():
            index = locality.assign_gpus(affinities, gpus)[rank]
            gpu = gpus[index]
            usable_gpus = [gpu, gpus[rank % len(gpus)]]
            if len(gpus) > 1:
                nic_numbers = [index, rank % len(gpus)]
            variables["HPCDIST_GPU"] = str(index)
    if mapping == NEAREST:
        variables |= from_launcher(os.environ)
        variables |= _nearest_nics(cores, usable_gpus)
    if mapping != UNCHANGED:
        variables |= _listed_nics(nic_numbers)
    if planned_cores:
        _log_devices(os.environ | variables, cores, gpu, planned_cores)
    return variables


def _cores_of_local_ranks(state: State, name: str) -> list[set[int]]:
    """Exchange the cores of this host's ranks through a note, so that all derive the same assignment without MPI."""
    size = local_size(os.environ)
    state.try_write(name, " ".join(map(str, [local_rank(os.environ), *os.sched_getaffinity(0)])), append=True)
    began = time.monotonic()
    while len(lines := (state.read(name) or CLOSED).splitlines()) < size and CLOSED not in lines:
        time.sleep(0.05 + (time.monotonic() - began) / 10)
        if time.monotonic() > began + check_timeout() and not state.try_write(name, CLOSED, append=True):
            break
    rows = ([*map(int, line.split())] for line in takewhile(CLOSED.__ne__, lines[:size]))  # later ranks get the rest
    cores = {rank: set(listed) for rank, *listed in rows}
    return [cores.get(rank, set()) for rank in range(size or local_rank(os.environ) + 1)]


def _log_devices(variables: dict[str, str], cores: set[int], gpu: PciDevice | None, planned_cores: int) -> None:
    rank = f"rank {world_rank(variables)} on {socket.gethostname()}"
    parts = [f"cores {hostlist.compress(f'_{core}' for core in cores).strip('_[]')}"]
    if visible := variables.get("CUDA_VISIBLE_DEVICES"):
        parts.append(f"visible GPUs {visible}")
    if "HPCDIST_GPU" in variables:
        where = f" at {gpu.name}{', far from its cores' if gpu.is_far_from(cores) else ''}" if gpu else ""
        parts.append(f"GPU {variables['HPCDIST_GPU']}{where} (override: HPCDIST_GPU)")
    if "UCX_NET_DEVICES" in variables:
        parts.append(f"NIC {variables['UCX_NET_DEVICES']} (override: NICS, or UCX_NET_DEVICES=all)")
    if world_rank(variables) < LOGGED_RANKS:
        log(f"{rank}: {'; '.join(parts)}")
    if len(cores) < planned_cores and local_rank(variables) == 0:
        log(f"warning: {rank} has {len(cores)} of its {planned_cores} cores, and the rest are idle; check its binding")


def _listed_nics(numbers: list[int]) -> dict[str, str]:
    nics = os.environ.get("NICS", "").split()
    if not nics:
        return {}
    return {"UCX_NET_DEVICES": ",".join(dict.fromkeys(nics[number % len(nics)] for number in numbers))}


def _visible_gpus() -> list[PciDevice]:
    from hpcdist.device import driver  # loads NumPy, which the parent of a rank on CPUs does not need

    return [locality.gpu_at(bus_id) for bus_id in driver.devices().bus_ids] if driver.gpus_present() else []


def _nearest_nics(cores: set[int], gpus: list[PciDevice]) -> dict[str, str]:
    ports = locality.fastest_ports()
    nearest = [port for gpu in gpus for port in locality.nearest_ports(ports, cores, gpu)]
    names = dict.fromkeys(port.name for port in nearest or locality.nearest_ports(ports, cores, None))
    if len(names) == len(ports) or "UCX_NET_DEVICES" in os.environ:
        return {}
    if ucx.is_selected(os.environ):  # the wheel has no RDMA transport, and would be left without any network
        return {}
    return {"UCX_NET_DEVICES": ",".join(names)}
