"""Public collective API: all-reduce and related collectives on an MPI communicator, as plans or blocking calls.

All ranks of the communicator must make the same calls in the same order. The count, dtype, op, algorithm, memory kind
and data path are compared across ranks before any data moves, and a mismatch raises the same error on every rank.
Buffers are NumPy arrays or device arrays. In device arrays, uint16 is interpreted as bfloat16.
"""

from __future__ import annotations

import gc
import math
import operator
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import DTypeLike, NDArray

from hpcdist.algorithms import settled
from hpcdist.collectives.decide import decide
from hpcdist.collectives.facts import Table, gather
from hpcdist.collectives.plan import Collective, Plan, own_bounce_buffer
from hpcdist.collectives.plan_cache import forget_shared, run
from hpcdist.collectives.signature import Signature, agree_on, problem_of, signature_of
from hpcdist.device import accelerator_of
from hpcdist.device.paths import AUTO, asked_for
from hpcdist.executor.intranode.in_place import compiled_on_all
from hpcdist.kernels.reduce import DTYPES
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.layout import part
from hpcdist.transport.mpi import transport_of
from hpcdist.transport.shared_memory import pool_of
from hpcdist.util.sizes import format_bytes

# --- plans ---


def plan(
    comm: MPI.Intracomm,
    buffer: NDArray,
    out: NDArray | None = None,
    *,
    algorithm: str | Schedule = "auto",
    op: str = "sum",
    segment_nbytes: int | None = None,
    topology: Sequence[int] | None = None,
    selection: Table = None,
    path: str = AUTO,
    collective: str = "allreduce",
    codec: str = "",
) -> Plan:
    """Create a persistent all-reduce (or other collective) that is bound to its buffers and can run many times.

    Collective over `comm`.

    Args:
        comm: An mpi4py intracommunicator. hpcdist communicates on a duplicate, so your own messages are unaffected.
        buffer: C-contiguous array of float64, float32, float16, bfloat16, int32 or int64. All ranks must pass the same
            count and dtype, and either all in host memory or all in device memory.
        out: Array for the result, with the shape, dtype and memory kind of `buffer`, which is then left unchanged.
            If None, the collective runs in place.
        algorithm: "auto", a name from `hpcdist.algorithms.ALLREDUCE`, "hierarchical:INNER+OUTER", "shared" or
            "shared:OUTER". "shared" accepts any host array if all ranks are on one node; otherwise the shared
            algorithms need arrays from `empty`, or device memory on the "peer" path. A custom algorithm is a
            registered name, "FILE.py:FUNCTION", or a `Schedule` for this number of ranks, and is verified before use.
        op: "sum", "max", "min", "prod" or "avg". "avg" is correct even if the sum would overflow the dtype. Integer
            averages are rounded toward zero; float16 and bfloat16 averages are summed in float32 and rounded once.
        segment_nbytes: Pipelining segment size in bytes, applied to inter-node messages if there are several nodes.
            0 sends whole messages. None uses the selection table or the default, which between nodes is Open MPI's
            TCP eager limit for buffers of up to 16 MiB.
        topology: Node number of each rank. Detected through MPI if None.
        selection: Selection table for algorithm="auto", or its path. If None, HPCDIST_SELECTION names the table; if
            that is unset, the cost model chooses.
        path: Data path for device buffers: "staged" (through host memory), "aware" (CUDA-aware MPI), "peer" (direct
            access to peer memory on one node) or "auto". "auto" uses HPCDIST_PATH if set, and otherwise the first of
            peer, aware and staged that is known to work.
        collective: "allreduce", "reduce_scatter", "allgather", "bcast", "reduce" or "alltoall". All except
            "allreduce" need an explicit `algorithm`. The root is rank 0.
        codec: Compression to apply at every hop, from `hpcdist.codecs.CODECS`, such as "blockwise8" or "topk:0.001".
            Only for float32 sums in host memory. Error feedback carries the compression error into the next run.

    Returns:
        The plan. Call it to run the collective, and call `Plan.close` on all ranks to free it.

    Raises:
        ArgumentError: On all ranks, if any rank's arguments are invalid or the ranks' arguments differ.
        AgreedError: On all ranks, if any rank cannot bind its buffers, for example because it is out of memory or
            because HPCDIST_COMPILED=1 is set and Numba is unavailable.
    """
    transport = transport_of(comm)
    nodes, no_topology = _node_numbers(topology)
    device = accelerator_of(buffer)
    signature = signature_of(
        collective,
        buffer,
        op,
        settled(algorithm, transport.size, nodes or transport.topology)
        if collective == "allreduce"
        else str(algorithm),
        segment_nbytes=segment_nbytes,
        topology=nodes,
        path=str(asked_for(path) if device else path),
        codec=str(codec),
    )
    problem = no_topology or problem_of(signature, transport, buffer, out)
    wanted = {} if problem or codec else own_bounce_buffer(transport, signature, buffer, out)
    facts, table, _ = gather(transport, signature, problem, buffer, out, selection, wanted)
    return Collective(transport, decide(facts, table)).bind_together(buffer, out)


def _node_numbers(topology: Any) -> tuple[tuple[int, ...] | None, str | None]:
    """Convert the user's `topology` (each rank's node number) to a tuple. Return (tuple or None, error or None)."""
    try:
        return None if topology is None else tuple(topology), None
    except TypeError as error:
        return None, f"the topology must be node numbers, one per rank, not {topology!r:.60}: {error}"


# --- arrays in shared memory ---


def empty(shape: int | Sequence[int], dtype: DTypeLike, comm: MPI.Intracomm) -> NDArray:
    """Allocate an uninitialized array, like `numpy.empty`, in memory shared by the ranks of each node.

    Collective over `comm`. If all ranks pass such an array (or the same slice of it) to an all-reduce, ranks on the
    same node access each other's arrays directly instead of sending messages (algorithm "shared").

    The array stays valid while it is referenced. Once no rank on the node references it, its memory is freed by the
    next `empty` or `release` on `comm`, or when `comm` is freed.

    Args:
        shape: Shape of the array. Must be the same on all ranks.
        dtype: float64, float32, float16, bfloat16, int32 or int64.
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
    forget_shared(transport)
    compiled_on_all(transport)
    nbytes = math.prod(sizes) * element.itemsize
    memory = pool_of(transport).allocate(nbytes, f"an array of {format_bytes(nbytes)}")
    return memory.view(element).reshape(sizes)


def release(comm: MPI.Intracomm) -> int:
    """Free the shared memory of unreferenced `hpcdist.empty` arrays and the bounce buffers of closed plans.

    Collective over `comm`. Delete all references to the arrays first (`del x`). A plan references its arrays until it
    is closed.

    Args:
        comm: The communicator on which the arrays and plans were created.

    Returns:
        The number of bytes freed on this rank.
    """
    transport = transport_of(comm)
    forget_shared(transport)
    gc.collect()
    transport.take_back(transport.exchange(frozenset(transport.dropped), "release arrays"))
    home = pool_of(transport)
    home.forget_bounce_buffers(transport.free_tags)
    return home.collect()


def _shape_and_dtype(shape: Any, dtype: Any) -> tuple[tuple[int, ...], np.dtype, str | None]:
    """Validate the arguments of `hpcdist.empty` and return (shape, dtype, an error message or None)."""
    try:
        sizes = tuple(map(operator.index, shape)) if isinstance(shape, Iterable) else (operator.index(shape),)
        element = np.dtype(dtype)
    except TypeError as error:
        return (
            (0,),
            np.dtype(np.uint8),
            f"shape {shape!r:.60} and dtype {dtype!r:.60} do not describe a valid array: {error}",
        )
    if any(size < 0 for size in sizes):
        return sizes, element, f"the shape {sizes} has a negative size"
    if element not in DTYPES.values():
        return sizes, element, f"dtype {element} is not supported; choose from {', '.join(DTYPES)}"
    return sizes, element, None


# --- blocking calls ---


def allreduce(
    comm: MPI.Intracomm,
    buffer: NDArray,
    op: str = "sum",
    algorithm: str | Schedule = "auto",
    *,
    out: NDArray | None = None,
) -> NDArray:
    """Reduce `buffer` across all ranks and give every rank the bitwise-identical result.

    Blocking and collective over `comm`. The set-up is cached on the communicator: for each combination of
    arguments, the four most recently used arrays are kept alive and are fast to reuse. Any other array or count needs
    a new set-up, which for small arrays costs far more than the all-reduce itself. Each call also checks that all
    ranks make the same call; a `plan` makes this check only once.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: C-contiguous input array, with the same count and dtype on all ranks. See `plan` for the dtypes.
        op: "sum", "max", "min", "prod" or "avg".
        algorithm: "auto", an algorithm name or a `Schedule`; see `plan`.
        out: Array for the result, with the shape and dtype of `buffer`. If None, `buffer` is overwritten.

    Returns:
        `out` if given, otherwise `buffer`.

    Raises:
        ArgumentError: On all ranks, if any rank's arguments are invalid or the ranks' arguments differ.
        AgreedError: On all ranks, if any rank cannot bind its buffers.
    """
    run(comm, "allreduce", buffer, out, op, algorithm)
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
    return buffer.reshape(-1)[part(buffer.size, rank, size)]


def reduce_scatter(comm: MPI.Intracomm, buffer: NDArray, op: str = "sum", algorithm: str = "ring") -> NDArray:
    """Reduce `buffer` across all ranks in place, leaving the r-th of `comm.size` slices of the result on rank r.

    Blocking and collective over `comm`. The other slices of `buffer` have undefined contents afterwards.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: C-contiguous full-size array, with the same count and dtype on all ranks.
        op: "sum", "max", "min", "prod" or "avg".
        algorithm: "ring", "direct", or "halving_doubling" if the number of ranks is a power of two.

    Returns:
        This rank's slice of `buffer`, as a flat view; see `own_part`.

    Raises:
        AgreedError: On all ranks, in the same cases as `plan`.
    """
    run(comm, "reduce_scatter", buffer, None, op, algorithm)
    return own_part(buffer, comm.rank, comm.size)


def allgather(comm: MPI.Intracomm, buffer: NDArray, algorithm: str = "ring") -> NDArray:
    """Gather in place: rank r contributes the r-th of `comm.size` slices of `buffer`, and receives all the others.

    Blocking and collective over `comm`.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: C-contiguous full-size array in which this rank has filled its own slice; see `own_part`.
        algorithm: "ring", "direct", or "halving_doubling" if the number of ranks is a power of two.

    Returns:
        `buffer`.

    Raises:
        AgreedError: On all ranks, in the same cases as `plan`.
    """
    run(comm, "allgather", buffer, None, algorithm=algorithm)
    return buffer


def bcast(comm: MPI.Intracomm, buffer: NDArray, root: int = 0) -> NDArray:
    """Broadcast `buffer` from `root` to all ranks, in place.

    Blocking and collective over `comm`.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: C-contiguous array, with the same count and dtype on all ranks.
        root: Rank that sends the data.

    Returns:
        `buffer`.

    Raises:
        AgreedError: On all ranks, in the same cases as `plan`.
    """
    run(comm, "bcast", buffer, None, root=root)
    return buffer


def reduce(comm: MPI.Intracomm, buffer: NDArray, op: str = "sum", root: int = 0) -> NDArray:
    """Reduce `buffer` across all ranks into the `buffer` of `root`.

    Blocking and collective over `comm`. On the other ranks, `buffer` has undefined contents afterwards.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: C-contiguous array, with the same count and dtype on all ranks.
        op: "sum", "max", "min", "prod" or "avg".
        root: Rank that receives the result.

    Returns:
        `buffer`.

    Raises:
        AgreedError: On all ranks, in the same cases as `plan`.
    """
    run(comm, "reduce", buffer, None, op, root=root)
    return buffer


def alltoall(comm: MPI.Intracomm, buffer: NDArray, out: NDArray) -> NDArray:
    """Exchange equal parts between all ranks: part d of rank s's `buffer` becomes part s of rank d's `out`.

    Blocking and collective over `comm`.

    Args:
        comm: An mpi4py intracommunicator.
        buffer: C-contiguous input array. Its count must be the same on all ranks and a multiple of `comm.size`.
        out: Output array with the shape and dtype of `buffer`. It must not overlap `buffer`.

    Returns:
        `out`.

    Raises:
        AgreedError: On all ranks, in the same cases as `plan`.
    """
    run(comm, "alltoall", buffer, out)
    return out
