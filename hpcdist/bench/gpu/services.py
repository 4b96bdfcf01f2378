"""NCCL baseline of the GPU benchmark, and detection of CUDA's Multi-Process Service (MPS)."""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
from mpi4py import MPI

from hpcdist.mpi.collective_errors import on_all

NAME = "NCCL"


class Nccl:
    """An NCCL communicator with one GPU per rank. Construction is collective over `comm`.

    Args:
        comm: MPI communicator of the ranks.
        nccl: The `cupy.cuda.nccl` module.

    Raises:
        AgreedError: On all ranks, if NCCL initialization fails on any rank.
    """

    def __init__(self, comm: MPI.Intracomm, nccl: Any) -> None:
        self.nccl = nccl
        token = comm.bcast(nccl.get_unique_id() if comm.rank == 0 else None)
        self.communicator = on_all(comm, lambda: nccl.NcclCommunicator(comm.size, token, comm.rank))

    def allreduce(self, array: Any) -> Callable[[], None]:
        """Return a function that sums the float32 device `array` in place across all ranks and waits for the result."""
        address, reduce, nccl = array.data.ptr, self.communicator.allReduce, self.nccl
        current = sys.modules["cupy"].cuda.get_current_stream

        def call() -> None:
            stream = current()
            reduce(address, address, array.size, nccl.NCCL_FLOAT32, nccl.NCCL_SUM, stream.ptr)
            stream.synchronize()

        return call


def find(comm: MPI.Intracomm, ranks_per_device: Sequence[int]) -> tuple[Nccl | None, str]:
    """Create an NCCL communicator if possible. Collective over `comm`.

    Args:
        comm: MPI communicator of the ranks.
        ranks_per_device: Number of ranks on each GPU in use. NCCL requires one rank per GPU.

    Returns:
        (communicator, "") on success, or (None, the reason that NCCL cannot be used).
    """
    module = _module()
    reasons = comm.allgather(_why_unavailable(comm.size, ranks_per_device, module))
    why = next(filter(None, reasons), "")
    return (None if why else Nccl(comm, module)), why


def _module() -> Any:
    """Return CuPy's NCCL bindings, or None if CuPy is not loaded or cannot find NCCL."""
    if "cupy" not in sys.modules:  # it is already imported if it allocated the device buffers
        return None
    with suppress(ImportError, AttributeError):
        with warnings.catch_warnings(action="ignore"):  # CuPy warns if NCCL is missing; the report says so
            found = __import__("cupy.cuda", fromlist=["nccl"]).nccl  # a module or an attribute, by CuPy version
        return found if getattr(found, "available", False) else None
    return None


def _why_unavailable(ranks: int, ranks_per_device: Sequence[int], module: Any) -> str:
    if ranks == 1:
        return "NCCL needs at least two ranks"
    if max(ranks_per_device) > 1:
        return f"NCCL needs one GPU per rank, but {ranks} ranks share {len(ranks_per_device)} GPU(s)"
    if module is None:
        return "CuPy cannot find NCCL; install it with `pip install nvidia-nccl-cu12`"
    return ""


DAEMON = "nvidia-cuda-mps-control"
FOLDER = "/tmp/nvidia-mps"  # default of CUDA_MPS_PIPE_DIRECTORY
VARIABLE = "CUDA_MPS_PIPE_DIRECTORY"


def mps_state(environment: Mapping[str, str] = os.environ) -> str:
    """Describe whether CUDA MPS is running, based on its control daemon and pipe."""
    processes = [each.info["pid"] for each in psutil.process_iter(["pid", "name"]) if each.info["name"] == DAEMON]
    control = Path(environment.get(VARIABLE) or FOLDER) / "control"
    if processes and control.exists():
        return f"runs: {DAEMON} is process {processes[0]}, its pipe is {control}"
    if processes:
        return (
            f"does not serve these ranks: {DAEMON} is process {processes[0]}, but there is no {control}; see {VARIABLE}"
        )
    if control.exists():
        return f"unknown: {control} exists, but no {DAEMON} process is visible; it may run outside this container"
    return "does not run: ranks that share a GPU take turns on it"
