"""Describe the hardware and software of a job for result files, and detect ranks that share a GPU."""

from __future__ import annotations

import os
import platform
import re
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import mpi4py
import numpy as np
from mpi4py import MPI

from hpcdist._version import __version__
from hpcdist.device import Accelerator
from hpcdist.device.kinds import Device
from hpcdist.errors import AgreedError
from hpcdist.mpi import cvars
from hpcdist.mpi.collective_errors import on_all
from hpcdist.mpi.world import topology_of
from hpcdist.util.host.placement import read_attribute


def library_name() -> str:
    """Return the name and version of the MPI library, such as "Open MPI v5.0.11"."""
    return " ".join(MPI.Get_library_version().splitlines()[0].split(",")[0].split())


def describe(comm: MPI.Intracomm, topology: Sequence[int], accelerator: Accelerator | None = None) -> dict[str, Any]:
    """Return the job's hosts, CPU, rank placement, devices and software versions. Collective over `comm`.

    `topology` gives the node index of each rank. Environment variables are omitted because they may contain secrets.
    """
    gpus = {"devices": devices(comm, accelerator)} if accelerator else {}
    per_node = np.bincount(topology).tolist()
    usable: dict[str, set[int]] = {}  # union over a host's ranks, which may be bound to different cores
    for host, affinity in comm.allgather((MPI.Get_processor_name(), os.sched_getaffinity(0))):
        usable.setdefault(host, set()).update(affinity)
    cores = {host: len(numbers) for host, numbers in usable.items()}
    return {
        "hosts": list(cores),
        "cpu": cpu_model(),
        "cores_per_host": max(cores.values()),
        "ranks": comm.size,
        "ranks_per_node": per_node,
        "oversubscribed": max(per_node) > min(cores.values()),
        "mpi": library_name(),
        "mpi_is_tuned": cvars.is_tuned(),
        "versions": {
            "python": platform.python_version(),
            "numpy": np.__version__,
            "mpi4py": mpi4py.__version__,
            "hpcdist": __version__,
        },
        **gpus,
    }


def devices(comm: MPI.Intracomm, accelerator: Accelerator) -> dict[str, Any]:
    """Return the device models, the ranks per device, each rank's device and the versions. Collective."""
    every = comm.allgather((MPI.Get_processor_name(), accelerator.identity, accelerator.name))
    users, names = Counter(every), Counter(name for _, _, name in dict.fromkeys(every))
    return {
        "kind": accelerator.kind,
        "names": dict(names),
        "ranks_per_device": list(users.values()),
        "ranks": [{"host": host, "address": address, "name": name} for host, address, name in every],
        "versions": device_versions(),
    }


def device_versions() -> dict[str, str]:
    """Return the versions of the NVIDIA kernel driver, CUDA, CuPy and NCCL, omitting any that is not loaded."""
    from hpcdist.device.cuda_aware import driver_version

    match = re.search(r"\d+\.\d+(\.\d+)?", driver_version())
    versions = {"driver": match.group()} if match else {}
    if cupy := sys.modules.get("cupy"):  # already imported if the program uses CuPy arrays
        runtime = cupy.cuda.runtime
        for name, number in (("driver_api", runtime.driverGetVersion()), ("cuda", runtime.runtimeGetVersion())):
            versions[name] = f"{number // 1000}.{number % 1000 // 10}"
        versions["cupy"] = cupy.__version__
    if (nccl := sys.modules.get("cupy.cuda.nccl")) and nccl.available:
        number = nccl.get_version()
        versions["nccl"] = f"{number // 10000}.{number // 100 % 100}.{number % 100}"
    return versions


def cpu_model() -> str:
    """Return the CPU model name from /proc/cpuinfo, or the architecture name if it is not listed there."""
    lines = read_attribute(Path("/proc/cpuinfo")).splitlines()
    names = (line.split(":", 1)[1].strip() for line in lines if line.startswith("model name"))
    return next(names, platform.machine())


def check_gpu_sharing(comm: MPI.Intracomm, device: Device) -> list[str]:
    """Return warnings about ranks that share a GPU because their node has too few. Collective over `comm`.

    Raises:
        AgreedError: On all ranks, if ranks share a GPU although their node has one for each rank.
    """
    if device.kind != "cuda":
        return []
    from hpcdist.device.local import (
        double_booked,
        gpu_assignment,
        shared_gpu_warning,
    )  # imported late: only needed with CuPy

    bookings = comm.allgather(on_all(comm, lambda: gpu_assignment(device)))
    nodes = topology_of(comm)
    if problem := double_booked(nodes, bookings):
        raise AgreedError(problem)
    warning = shared_gpu_warning(nodes, bookings)
    return [warning] if warning else []
