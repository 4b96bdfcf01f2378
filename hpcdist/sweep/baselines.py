"""The calls of the MPI library and of NCCL with which a sweep compares hpcdist's algorithms."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from mpi4py import MPI

from hpcdist.collectives.run.library.nccl import group_of
from hpcdist.device import Accelerator
from hpcdist.mpi import cvars
from hpcdist.mpi.collective_errors import on_all
from hpcdist.sweep.collectives import COLLECTIVES, IN_PLACE
from hpcdist.sweep.contents import ReferenceData
from hpcdist.sweep.validation import bits
from hpcdist.transport.mpi import transport_of

MPI_OPS = {"sum": MPI.SUM, "max": MPI.MAX, "min": MPI.MIN, "prod": MPI.PROD}
Call = Callable[[], object]


def result_of(contents: ReferenceData, rank: int) -> slice:
    """Return where `mpi_call` leaves the result. That of a reduce-scatter is at the start, as with MPI_IN_PLACE."""
    return contents.result(0 if contents.point.collective == "reduce_scatter" else rank)


def mpi_call(comm: MPI.Intracomm, contents: ReferenceData, source: Any, target: Any) -> Call:
    """Return the MPI library's own collective. It works in place if `source` is `target`."""
    in_place = source is target
    op = MPI_OPS.get(contents.point.op, MPI.OP_NULL)
    own = contents.part(comm.rank)
    match contents.point.collective:
        case "allreduce":
            return partial(comm.Allreduce, MPI.IN_PLACE if in_place else source, target, op)
        case "reduce_scatter":
            given, taken = (MPI.IN_PLACE, target) if in_place else (source, target[contents.part(0)])
            return partial(comm.Reduce_scatter_block, given, taken, op)
        case "allgather":
            return partial(comm.Allgather, MPI.IN_PLACE if in_place else bits(source[own]), bits(target))
        case "bcast":
            return partial(comm.Bcast, bits(target))
        case "reduce" if comm.rank:
            return partial(comm.Reduce, source, None, op)
        case "reduce":
            return partial(comm.Reduce, MPI.IN_PLACE if in_place else source, target, op)
        case "gather":
            return partial(comm.Gather, bits(source[own]), bits(target))
        case "scatter":
            return partial(comm.Scatter, bits(source), bits(target[own]))
        case _:
            return partial(comm.Alltoall, bits(source), bits(target))


def aware_call(device: Accelerator, call: Call) -> Call:
    """Return `call` after a wait for the current stream, because MPI knows nothing of the work on its input."""

    def after_input() -> None:
        device.current().record().wait()
        call()

    return after_input


def staged_call(comm: MPI.Intracomm, contents: ReferenceData, device: Accelerator, source: Any, target: Any) -> Call:
    """Return `mpi_call` through pinned host memory, as a program without CUDA-aware MPI would write it. Collective.

    Raises:
        AgreedError: On all ranks, if any rank cannot allocate the pinned memory.
    """
    point = contents.point
    count = 1 if IN_PLACE in COLLECTIVES[point.collective].placements else 2
    pinned = on_all(comm, lambda: [device.pinned(point.count, point.dtype) for _ in range(count)])
    call = mpi_call(comm, contents, pinned[0], pinned[-1])
    given = contents.given(comm.rank)
    result = slice(0) if point.collective == "bcast" and comm.rank == 0 else result_of(contents, comm.rank)
    download = copier(device, pinned[0][given], source[given])
    upload = copier(device, target[result], pinned[-1][result])

    def through_host() -> None:
        download()
        call()
        upload()

    return through_host


def copier(device: Accelerator, target: Any, source: Any) -> Call:
    """Return a function that copies `source` to `target` on the current stream, and waits for that."""
    stream = device.current()

    def copy() -> None:
        if source.size:
            stream.copy(target, source)
            stream.record().wait()

    return copy


def copies_through_host(collective: str) -> bool | None:
    """Return True if the MPI library stages the device memory of `collective` itself, or None if that is unknown.

    Up to version 5, Open MPI has no reductions on GPUs, unless it hands them to UCC or HCOLL.
    """
    vendor, version = MPI.get_vendor()
    if not (COLLECTIVES[collective].reduces and vendor == "Open MPI" and version[0] <= 5):
        return None
    return None if any(cvars.value_of(f"coll_{name}_enable") for name in ("ucc", "hcoll")) else True


def nccl_call(comm: MPI.Intracomm, contents: ReferenceData, device: Accelerator, source: Any, target: Any) -> Call:
    """Return the function that enqueues NCCL's collective on the current stream. Collective."""
    point = contents.point
    arrays = source[contents.given(comm.rank)], target[contents.result(comm.rank)]
    return partial(group_of(transport_of(comm), device).enqueue, point.op, *arrays, device.current(), point.collective)
