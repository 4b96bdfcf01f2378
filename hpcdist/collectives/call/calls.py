"""Public collective API: all-reduce and related collectives on an MPI communicator, as plans or blocking calls.

All ranks of the communicator must make the same calls in the same order. The count, dtype, op, algorithm, memory kind
and data path are compared across ranks before any data moves, and a mismatch raises the same error on every rank.
Buffers are host arrays or device arrays.
"""

from __future__ import annotations

import gc
import math
import operator
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, overload

import numpy as np
from mpi4py import MPI
from numpy.typing import DTypeLike, NDArray

from hpcdist.algorithms.custom import is_explicit
from hpcdist.collectives.agree.arguments import COLLECTIONS, NOTHING, PART, SCALARS, WHOLE, Arguments
from hpcdist.collectives.agree.signature import Signature, agree_on, operator_name
from hpcdist.collectives.call.blocking import calls_of, existing_calls_of
from hpcdist.collectives.call.numbers import reduce_number
from hpcdist.collectives.call.shortcut import with_shortcut
from hpcdist.collectives.choose.auto import Table
from hpcdist.device.accelerator import trim
from hpcdist.device.cuda_tensors import cupy_view, is_cuda_tensor
from hpcdist.device.foreign import as_array
from hpcdist.device.paths import AUTO
from hpcdist.kernels.reduce import HOST_DTYPES
from hpcdist.schedule.ir import Schedule
from hpcdist.transport.mpi import transport_of
from hpcdist.transport.shared_memory import pool_of
from hpcdist.util.sizes import format_bytes

if TYPE_CHECKING:
    from hpcdist.collectives.plan.plan import Plan

Buffer = TypeVar("Buffer")

Counts = Sequence[int] | None

# --- plans ---


def plan(
    comm: MPI.Comm,
    buffer: Any,
    out: Any = None,
    *,
    algorithm: str | Schedule = "auto",
    op: str | MPI.Op = "sum",
    segment_nbytes: int | None = None,
    topology: Sequence[int] | None = None,
    selection: Table = None,
    path: str = AUTO,
    collective: str = "allreduce",
    codec: str = "",
    root: int = 0,
    counts: Counts = None,
    out_counts: Counts = None,
) -> Plan:
    """Create a persistent all-reduce (or other collective) that is bound to its buffers and can run many times.

    Collective over `comm`.

    Within a node, host arrays pass through bounce buffers in shared memory, of up to 772 KiB per rank for each plan and
    communicator. The size of /dev/shm does not matter. If a process would need more than 64 MiB for them, or the node
    is short of memory, the ranks send messages instead, and `Plan.why` reports this. A fault-tolerant job never reduces
    in shared memory, where a rank could wait forever for a failed peer.

    On a GPU, a run follows the current stream of PyTorch for tensors, and of CuPy for all other arrays. bfloat16 needs
    CuPy 14. CUDA IPC cannot share managed memory or that of `cudaMallocAsync`, so such CuPy arrays take the path
    "staged". A tensor from PyTorch's `expandable_segments:True` or `backend:cudaMallocAsync` is copied through a GPU
    buffer of the same size. Arrays from CuPy's `malloc_system` work only in blocking calls and checkpoints.

    Args:
        comm: An mpi4py intracommunicator. hpcdist communicates on a duplicate, so your own messages are unaffected.
        buffer: C-contiguous array of float64, float32, float16, bfloat16, bool, or any integer or complex type. All
            ranks must pass the same count and dtype, and either all in host memory or all in device memory. See
            `allreduce` for the kinds of arrays.
        out: Array for the result, with the shape, dtype and memory kind of `buffer`, which is then left unchanged.
            If None, the collective runs in place.
        algorithm: "auto", a name from `hpcdist.algorithms.ALLREDUCE`, "hierarchical:INNER+OUTER", "shared" or
            "shared:OUTER". "shared" accepts any host array, and device memory on the "peer" path. A custom algorithm
            is a registered name, "FILE.py:FUNCTION", or a `Schedule` for this number of ranks, and is verified first.
            "compiled:FILE.py:FUNCTION" runs the steps of an mpi4py function of (comm, buffer), with its bits.
            With "reproducible", the bits of an element depend only on the ranks' values. "one_kernel" is for the GPUs
            of one node, and only enqueues its kernel on the current stream. "mpi" and "nccl" are those libraries' own
            all-reduces; where they cannot run, "auto" chooses, and `Plan.why` has the reason.
        op: "sum", "max", "min", "prod" or "avg". "avg" is correct even if the sum would overflow the dtype. Integer
            averages are rounded toward zero; float16 and bfloat16 averages are summed in float32 and rounded once.
            Integers and bools also have "band", "bor", "bxor", "land", "lor" and "lxor". mpi4py's operators of these
            names work too.
        segment_nbytes: Pipelining segment size in bytes, applied to inter-node messages if there are several nodes.
            0 sends whole messages. None uses the selection table or the default, which is 4 MiB in host memory. Over
            Open MPI's TCP, it is the eager limit for small buffers, and for all on links below 10 Gbit/s. Between
            nodes on RDMA or the path "aware", a reduction sends about half a chunk: 64 to 512 KiB from the host, and at
            least 1 MiB from a GPU.
        topology: Node number of each rank. Detected through MPI if None.
        selection: Selection table for algorithm="auto", or its path. If None, HPCDIST_SELECTION names the table; if
            that is unset, the cost model chooses.
        path: Data path for device buffers: "staged" (through host memory), "aware" (CUDA-aware MPI), "peer" (direct
            access to peer memory on one node) or "auto". "auto" uses HPCDIST_PATH if set, and otherwise the first of
            peer, aware and staged that is known to work. A forced path that is unusable is an error. If you name the
            algorithm "shared", it uses peer memory within each node whatever the path.
        collective: The name of any blocking call except `barrier`. `buffer`, `out` and `algorithm` are as in that call,
            but "allgather" and "reduce_scatter" also take two whole arrays. On a device, all arrays must be whole, and
            there is no "gather" or "scatter".
        codec: Compression to apply at every hop, from `hpcdist.codecs.CODECS`, such as "blockwise8" or "topk:0.001".
            Only for float32 sums. Error feedback carries the compression error into the next run. "float16" and
            "bfloat16" instead sum in that type, after a division by the number of ranks, rounded up to a power of two.
        root: The root rank, if the collective has one.
        counts: Unequal counts, as in the blocking call.
        out_counts: For an all-to-all with `counts`, the number of elements that this rank receives from each rank.

    Returns:
        The plan. Call it to run the collective, and free it on all ranks with `Plan.close` or a `with` statement.

    Raises:
        ArgumentError: On all ranks, if any rank's arguments are invalid or the ranks' arguments differ.
        AgreedError: On all ranks, if any rank cannot bind its buffers, for example because it is out of memory or
            because HPCDIST_COMPILED=1 is set and the C extension is missing.
    """
    from hpcdist.collectives.plan.planning import PlanOptions, make_plan  # blocking calls start faster without it

    arguments = Arguments(collective, buffer, out, operator_name(op), algorithm, root, counts, out_counts)
    made = make_plan(transport_of(comm), arguments, PlanOptions(segment_nbytes, topology, selection, path, codec))
    made._follow_tensors(buffer, out)
    return made


def plan_bucket(comm: MPI.Comm, buffer: Any, collective: str, algorithm: Any = AUTO, **options: Any) -> Plan:
    """Create an in-place plan that sums or gathers. Unlike `plan`, it takes explicit code, and all `PlanOptions`."""
    from hpcdist.collectives.plan.planning import PlanOptions, make_plan

    transport = transport_of(comm)
    if is_explicit(algorithm) and collective == "allreduce" and not options.get("codec"):
        from hpcdist.collectives.plan.plan import Collective
        from hpcdist.collectives.run.explicit.function import decision_for

        return Collective(transport, decision_for(transport, algorithm, buffer)).bind_together(buffer, None)
    arguments = Arguments(collective, buffer, None, "sum", algorithm, 0)
    return make_plan(transport, arguments, PlanOptions(**options))


# --- arrays in shared memory ---


def empty(shape: int | Sequence[int], dtype: DTypeLike, comm: MPI.Comm) -> NDArray:
    """Allocate an uninitialized array, like `numpy.empty`, in memory shared by the ranks of each node.

    Collective over `comm`. If all ranks pass such an array (or the same slice of it) to an all-reduce, ranks on the
    same node access each other's arrays directly instead of sending messages (algorithm "shared").

    The array stays valid while it is referenced. Once no rank on the node references it, its memory is freed by the
    next `empty` or `release` on `comm`, or as soon as `comm` has been freed too.

    Args:
        shape: Shape of the array. Must be the same on all ranks.
        dtype: One of the dtypes that `plan` supports.
        comm: An mpi4py intracommunicator.

    Returns:
        This rank's array. Every rank gets its own elements.

    Raises:
        ArgumentError: On all ranks, if an argument is invalid or differs between ranks.
        AgreedError: On all ranks, if a node has too little shared memory. The message gives the size needed.
    """
    transport = transport_of(comm)
    sizes, element, problem = _shape_and_dtype(shape, dtype)
    agree_on(transport, Signature("empty", math.prod(sizes), element.name, "", ""), problem)
    if calls := existing_calls_of(comm):
        calls.clear_plans()  # they would keep arrays alive that the caller has dropped
    nbytes = math.prod(sizes) * element.itemsize
    memory = pool_of(transport).allocate(nbytes, f"an array of {format_bytes(nbytes)}")
    return memory.view(element).reshape(sizes)


def release(comm: MPI.Comm) -> int:
    """Free the shared memory of unreferenced `hpcdist.empty` arrays and the bounce buffers of closed plans.

    Collective over `comm`. Delete all references to the arrays first (`del x`). A plan references its arrays until it
    is closed. The scratch memory and the device workspace of blocking calls are freed too, and their next all-reduce
    reads the selection table again. So is the device memory that closed plans have left for reuse.

    hpcdist keeps that device memory once a process has used the path "aware", because a CUDA-aware MPI keeps a peer's
    buffer mapped after its owner has freed it. CUDA reuses the address, and then refuses to map the new memory, with
    `cudaErrorAlreadyMapped`. That can happen after `release`, `comm.Free()`, restoring a checkpoint, an allocation for
    which hpcdist had to return the memory, or your own `free_all_blocks()` or `torch.cuda.empty_cache()`. The plan or
    call then takes the next path and rank 0 warns of the cause; if you have requested "peer" or "shared", it raises an
    error.

    Args:
        comm: The communicator on which the arrays and plans were created.

    Returns:
        The number of bytes of shared memory freed on this rank.
    """
    transport = transport_of(comm)
    if calls := existing_calls_of(comm):
        calls.release()
    gc.collect()  # an array or a plan in a reference cycle would still count as referenced
    dropped_tags = transport.exchange(frozenset(transport.dropped), "release arrays")
    transport.take_back(dropped_tags)
    for device in transport.devices.values():
        trim(device)
    pool = pool_of(transport)
    pool.forget_bounce_buffers(transport.free_tags)
    return pool.collect()


def _shape_and_dtype(shape: Any, dtype: Any) -> tuple[tuple[int, ...], np.dtype, str | None]:
    """Validate the arguments of `hpcdist.empty` and return (shape, dtype, an error message or None)."""
    try:
        dimensions = shape if isinstance(shape, Iterable) else [shape]
        sizes = tuple(map(operator.index, dimensions))
        element = np.dtype(dtype)
    except (TypeError, ValueError, SyntaxError) as error:  # NumPy parses a dtype string that has commas
        problem = f"shape {shape!r:.60} and dtype {dtype!r:.60} do not describe a valid array: {error}"
        return (0,), np.dtype(np.uint8), problem
    if any(size < 0 for size in sizes):
        return sizes, element, f"the shape {sizes} has a negative size"
    if element not in HOST_DTYPES.values():
        return sizes, element, f"dtype {element} is not supported; choose from {', '.join(HOST_DTYPES)}"
    return sizes, element, None


# --- blocking calls ---


@overload
def allreduce(
    comm: MPI.Comm, buffer: Buffer, op: str | MPI.Op = ..., algorithm: str | Schedule = ..., *, out: None = ...
) -> Buffer: ...
@overload
def allreduce(
    comm: MPI.Comm, buffer: Any, op: str | MPI.Op = ..., algorithm: str | Schedule = ..., *, out: Buffer
) -> Buffer: ...


@with_shortcut(WHOLE)
def allreduce(
    comm: MPI.Comm, buffer: Any, op: str | MPI.Op = "sum", algorithm: str | Schedule = "auto", *, out: Any = None
) -> Any:
    """Reduce `buffer` across all ranks and give every rank the bitwise-identical result.

    Blocking and collective over `comm`. New arrays and new counts cost no more than repeated ones, and no reference to
    them is kept. There are two exceptions. Plans are cached for large arrays from `empty`, and keep them alive. Device
    arrays have a plan for each recent size, and on the path "peer" they are copied through a workspace.

    The first call in a size class builds a program that later calls reuse. A class ends at a power of two, at a limit
    of the check across ranks, or at a boundary of the selection table. Scratch memory and the device workspace grow
    with the largest call, and stay until `release` or `comm.Free()`. `allreduce`, `reduce` and `bcast` use the
    workspace in pieces of up to 256 MiB; the other collectives need space for the whole array.

    Arrays that are not in C order are copied. So is read-only input on an RDMA network, because UCX cannot send it. A
    torch tensor does not record that it is read-only: pass the NumPy array behind it, or a clone.

    The arrays of a list or dict may share memory, as tied weights do: each element gets its sum once, at the cost of a
    copy and of sending it once for each view. Results that share memory must be equal, or one replaces the other. Each
    number in a list or dict costs a call of its own, and numbers are slower if the ranks mix ints and floats.

    A 16-bit sum is rounded after each addition, or once per level with "shared". 16-bit and integer averages can send
    more bytes than a sum. Logical operators give 0 or 1. Results do not depend on the compiler, its flags or the
    thread's floating-point mode: reductions and codecs keep subnormals and round to nearest, even after
    `torch.set_flush_denormal(True)`. That mode does apply to MPI's reductions, models, optimizers and low-rank
    compression, so set the same mode on all ranks.

    A wait releases the GIL, advances the program's other MPI messages, and runs signal handlers every 200 ms. The first
    call on a communicator duplicates it, which Ctrl-C cannot interrupt. On Open MPI, that can hang while an `Idup` of
    the same communicator is pending.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: Input array, with the same count and dtype on all ranks: a NumPy or CuPy array of any memory
            layout, a torch tensor, or any object with the buffer protocol, DLPack or the CUDA array interface. See
            `plan` for the dtypes. Elements are matched in C order. A list, tuple or dict of such arrays is fused: those
            below 1 MiB are packed by dtype and reduced together. A scalar is also accepted, even as a value in a list
            or dict without `out`, where the result replaces it. A Python number gets Python's arithmetic: ints do not
            overflow, their average is a float, bools add up to an int, and the ranks' types may differ. A NumPy scalar
            gets its dtype's arithmetic, and so does any scalar with `out`.
        op: "sum", "max", "min", "prod", "avg", or for integers and bools "band", "bor", "bxor", "land", "lor", "lxor".
            mpi4py's operators of these names, such as `MPI.SUM`, work too.
        algorithm: "auto", "reproducible", an algorithm name or a `Schedule`; see `plan`.
        out: Array for the result, with the shape and dtype of `buffer`, or a list or dict of them. If None, `buffer` is
            overwritten.

    Returns:
        `out` if given, otherwise `buffer`. For a scalar without `out`, the result as a new scalar.

    Raises:
        ArgumentError: On all ranks, if any rank's arguments are invalid or the ranks' arguments differ.
        AgreedError: On all ranks, if any rank cannot set the call up, for example because it is out of memory.
    """
    calls = calls_of(comm)
    if out is None and isinstance(buffer, SCALARS):
        return reduce_number(calls, "allreduce", buffer, operator_name(op), algorithm)
    if not calls.repeat_on_device("allreduce", buffer, out, op, algorithm):
        arguments = Arguments("allreduce", buffer, out, operator_name(op), algorithm)
        if isinstance(buffer, COLLECTIONS):
            from hpcdist.collectives.call.fusion import allreduce_fused

            allreduce_fused(calls, buffer, out, op, algorithm)
        elif isinstance(buffer, SCALARS):
            calls.run(arguments._replace(buffer=np.array(buffer)))
        else:
            calls.run(arguments)
    return buffer if out is None else out


def own_part(buffer: NDArray, rank: int, size: int) -> NDArray:
    """Return the slice of `buffer` that `rank` receives in `reduce_scatter` and contributes to `allgather`.

    Args:
        buffer: C-contiguous array of `count` elements.
        rank: Rank whose slice to return.
        size: Number of ranks.

    Returns:
        A flat view of the elements `count * rank // size` up to, but excluding, `count * (rank + 1) // size`.
    """
    count = buffer.size
    flat = buffer if buffer.ndim == 1 else buffer.reshape(-1)
    return flat[count * rank // size : count * (rank + 1) // size]


@with_shortcut(PART)
def reduce_scatter(
    comm: MPI.Comm,
    buffer: Any,
    op: str | MPI.Op = "sum",
    algorithm: str = "auto",
    *,
    out: Any = None,
    counts: Counts = None,
) -> Any:
    """Reduce `buffer` across all ranks, and give rank r the r-th of `comm.size` parts of the result.

    Blocking and collective over `comm`. Errors are raised as in `allreduce`.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: The whole array, with the same count and dtype on all ranks.
        op: The operator; see `allreduce`.
        algorithm: "auto", "shared", "ring", "halving_doubling", "binary_blocks", "circulant", "direct", "racks",
            "by_rack" or "reproducible".
        out: Array for this rank's part. If None, the part is written to `buffer`, whose other parts become undefined.
        counts: Number of elements in each rank's part; the same on all ranks. Default: the parts of `own_part`.

    Returns:
        `out` if given, otherwise this rank's part of `buffer` as a flat array.
    """
    calls = calls_of(comm)
    if counts is not None or not calls.repeat_on_device("reduce_scatter", buffer, out, op, algorithm):
        calls.run(Arguments("reduce_scatter", buffer, out, operator_name(op), algorithm, counts=counts))
    elif out is None and is_cuda_tensor(buffer):
        buffer = cupy_view(buffer.detach())
    if out is not None:
        return out
    if counts is None:
        return own_part(as_array(buffer), comm.rank, comm.size)
    sizes = [operator.index(count) for count in counts]  # a sum of NumPy's narrow integers would wrap around
    start = sum(sizes[: comm.rank])
    return as_array(buffer).reshape(-1)[start : start + sizes[comm.rank]]


@with_shortcut(WHOLE)
def allgather(comm: MPI.Comm, buffer: Any, algorithm: str = "auto", *, out: Any = None, counts: Counts = None) -> Any:
    """Concatenate one part from each rank, in rank order, on all ranks.

    Blocking and collective over `comm`. Errors are raised as in `allreduce`.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: This rank's part if `out` is given. Otherwise the whole array, in which this rank has filled its part.
        algorithm: As for `reduce_scatter`, except "reproducible".
        out: Array for the parts of all ranks.
        counts: Number of elements in each rank's part; the same on all ranks. Default: the parts of `own_part`.

    Returns:
        `out` if given, otherwise `buffer`.
    """
    calls = calls_of(comm)
    if counts is not None or not calls.repeat_on_device("allgather", buffer, out, "sum", algorithm):
        calls.run(Arguments("allgather", buffer, out, algorithm=algorithm, counts=counts))
    return buffer if out is None else out


@with_shortcut(WHOLE)
def bcast(comm: MPI.Comm, buffer: Any, root: int = 0, *, out: Any = None, algorithm: str = "auto") -> Any:
    """Broadcast `buffer` from `root` to all ranks.

    Blocking and collective over `comm`. Errors are raised as in `allreduce`.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: The data, on the root. On other ranks it receives the data, or is ignored if `out` is given.
        root: Rank that sends the data.
        out: Array for the result. The count and dtype must be the same on all ranks.
        algorithm: "auto", "shared", "tree", "ring", "circulant" or "direct".

    Returns:
        `out` if given, otherwise `buffer`.
    """
    calls_of(comm).run(Arguments("bcast", buffer, out, "sum", algorithm, root))
    return buffer if out is None else out


@with_shortcut(WHOLE)
def reduce(
    comm: MPI.Comm,
    buffer: Any,
    op: str | MPI.Op = "sum",
    root: int = 0,
    *,
    out: Any = None,
    algorithm: str = "auto",
) -> Any:
    """Reduce `buffer` across all ranks, and give the result to `root`.

    Blocking and collective over `comm`. Errors are raised as in `allreduce`. The other ranks' arrays are left
    unchanged.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: Input array, with the same count and dtype on all ranks. Without `out`, it may be a scalar.
        op: The operator; see `allreduce`.
        root: Rank that receives the result.
        out: Array for the result; used only on the root. If None, the root's `buffer` is overwritten.
        algorithm: "auto", "shared", "tree", "ring", "circulant", "direct" or "reproducible".

    Returns:
        `out` if given, otherwise `buffer`. For a scalar, the root gets the result as a new one.
    """
    if out is None and isinstance(buffer, SCALARS):
        result = reduce_number(calls_of(comm), "reduce", buffer, operator_name(op), algorithm, root)
        return result if comm.rank == root else buffer
    calls_of(comm).run(Arguments("reduce", buffer, out, operator_name(op), algorithm, root))
    return buffer if out is None else out


@with_shortcut(NOTHING)
def gather(
    comm: MPI.Comm, buffer: Any, out: Any, root: int = 0, *, counts: Counts = None, algorithm: str = "auto"
) -> Any:
    """Concatenate the `buffer` of all ranks, in rank order, in the `out` of `root`.

    Blocking and collective over `comm`. Errors are raised as in `allreduce`.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: This rank's part.
        out: On the root, the array for the parts of all ranks. Other ranks may pass None.
        root: Rank that receives the parts.
        counts: Number of elements in each rank's part; the same on all ranks. Default: equal parts.
        algorithm: "auto", "shared" or "direct".

    Returns:
        `out`.
    """
    calls_of(comm).run(Arguments("gather", buffer, out, "sum", algorithm, root, counts))
    return out


@with_shortcut(NOTHING)
def scatter(
    comm: MPI.Comm, buffer: Any, out: Any, root: int = 0, *, counts: Counts = None, algorithm: str = "auto"
) -> Any:
    """Send the r-th of `comm.size` parts of the `buffer` of `root` to the `out` of rank r.

    Blocking and collective over `comm`. Errors are raised as in `allreduce`.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: On the root, the whole array. Other ranks may pass None.
        out: Array for this rank's part. The root may pass None if it needs no copy of its own part.
        root: Rank that sends the parts.
        counts: Number of elements in each rank's part; the same on all ranks. Default: equal parts.
        algorithm: "auto", "shared" or "direct".

    Returns:
        `out`.
    """
    calls_of(comm).run(Arguments("scatter", buffer, out, "sum", algorithm, root, counts))
    return out


@with_shortcut(NOTHING)
def alltoall(
    comm: MPI.Comm,
    buffer: Any,
    out: Any,
    *,
    counts: Counts = None,
    out_counts: Counts = None,
    algorithm: str = "auto",
) -> Any:
    """Exchange parts between all ranks: part d of rank s's `buffer` becomes part s of rank d's `out`.

    Blocking and collective over `comm`. Errors are raised as in `allreduce`.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: Input array. Without `counts`, its count must be the same on all ranks and a multiple of `comm.size`.
        out: Output array, which must not overlap `buffer`. Without `counts`, it must have the shape of `buffer`.
        counts: Number of elements that this rank sends to each rank. Default: equal parts.
        out_counts: Number of elements that this rank receives from each rank. Required with `counts`.
        algorithm: "auto", "shared", "pairwise" or "direct".

    Returns:
        `out`.
    """
    calls_of(comm).run(Arguments("alltoall", buffer, out, "sum", algorithm, 0, counts, out_counts))
    return out


@with_shortcut(NOTHING)
def barrier(comm: MPI.Comm) -> None:
    """Block until all ranks of `comm` have called `barrier`.

    Raises:
        ArgumentError: On all ranks, if some ranks are in another blocking call of hpcdist.
    """
    calls_of(comm).run(Arguments("barrier", None, None))
