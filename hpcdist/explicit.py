"""Ring, halving-doubling and binary-blocks all-reduce, written directly with mpi4py's point-to-point calls.

An all-reduce has two phases. The scatter-reduce leaves each rank with the sum of one part of the buffer, and the
all-gather copies these parts to all ranks. Every function here works in place, on any number of ranks, and on NumPy
arrays or, under a CUDA-aware MPI, on CuPy arrays. All ranks must pass the same count and dtype.

`hpcdist.allreduce` runs the same algorithms faster, from schedules. This module uses none, and gives the same bits.

R. Thakur, R. Rabenseifner and W. Gropp, "Optimization of Collective Communication Operations in MPICH", IJHPCA 2005.
R. Rabenseifner, "Optimization of Collective Reduction Operations", ICCS 2004.

Example, with flat arrays:
    part = explicit.ring_scatter_reduce(comm, gradient)
    weights[part] -= learning_rate * gradient[part]
    explicit.ring_all_gather(comm, weights)
"""

from __future__ import annotations

import sys
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.device.transfers import on_gpu_of
from hpcdist.errors import ArgumentError
from hpcdist.mpi.library import problem_with_device_memory
from hpcdist.mpi.partners import watched
from hpcdist.mpi.world import guard

__all__ = [
    "ALGORITHMS",
    "allreduce",
    "binary_blocks_all_gather",
    "binary_blocks_scatter_reduce",
    "halving_doubling_all_gather",
    "halving_doubling_scatter_reduce",
    "ring_all_gather",
    "ring_scatter_reduce",
]

Array = Any  # a NumPy or CuPy array
TAG = 32767  # of all messages; the largest tag that every MPI library accepts
NOTHING = slice(0, 0)


# --- ring: p - 1 steps per phase, each with 1/p of the buffer ---


def ring_scatter_reduce(comm: MPI.Intracomm, buffer: Array) -> slice:
    """Pass chunks around the ring of ranks, each rank adding its own values. Collective over `comm`.

    Args:
        comm: The ranks.
        buffer: A C-contiguous array.

    Returns:
        The part of the flattened buffer that now holds sums. The rest is undefined.
    """
    flat = _flat(comm, buffer)
    rank, size = comm.rank, comm.size
    parts = [_elements(flat, range(number, number + 1), size) for number in range(size)]
    for step in range(size - 1):
        outgoing = parts[(rank - step) % size]
        incoming = parts[(rank - step - 1) % size]
        _send_and_add(comm, flat[outgoing], (rank + 1) % size, flat[incoming], (rank - 1) % size)
    return parts[(rank + 1) % size]


def ring_all_gather(comm: MPI.Intracomm, buffer: Array) -> None:
    """Pass the part that `ring_scatter_reduce` gave each rank around the ring. Collective over `comm`."""
    flat = _flat(comm, buffer)
    rank, size = comm.rank, comm.size
    parts = [_elements(flat, range(number, number + 1), size) for number in range(size)]
    for step in range(size - 1):
        outgoing = parts[(rank + 1 - step) % size]
        incoming = parts[(rank - step) % size]
        _send_and_receive(comm, flat[outgoing], (rank + 1) % size, flat[incoming], (rank - 1) % size)


# --- halving-doubling: log2(p) steps per phase, with 1/2, 1/4, ... of the buffer ---


def halving_doubling_scatter_reduce(comm: MPI.Intracomm, buffer: Array) -> slice:
    """Reduce by recursive halving. Collective over `comm`.

    Halving needs a power of two of ranks. Each surplus rank first hands its whole buffer to a neighbour, and then
    gets an empty part. The arguments and the result are those of `ring_scatter_reduce`.
    """
    flat = _flat(comm, buffer)
    group = _power_of_two_group(comm.size)
    if comm.rank not in group:
        _send_and_add(comm, flat, comm.rank + 1, flat[NOTHING], MPI.PROC_NULL)
        return NOTHING
    if comm.rank < 2 * (comm.size - len(group)):
        _send_and_add(comm, flat[NOTHING], MPI.PROC_NULL, flat, comm.rank - 1)
    return _halve(comm, flat, group, len(group))


def halving_doubling_all_gather(comm: MPI.Intracomm, buffer: Array) -> None:
    """Gather the parts of `halving_doubling_scatter_reduce` by recursive doubling. Collective over `comm`."""
    flat = _flat(comm, buffer)
    group = _power_of_two_group(comm.size)
    if comm.rank not in group:
        _send_and_receive(comm, flat[NOTHING], MPI.PROC_NULL, flat, comm.rank + 1)
        return
    _double(comm, flat, group, len(group))
    if comm.rank < 2 * (comm.size - len(group)):
        _send_and_receive(comm, flat, comm.rank - 1, flat[NOTHING], MPI.PROC_NULL)


def _power_of_two_group(size: int) -> list[int]:
    """Return all ranks but the surplus ones, which are 0, 2, 4, ..."""
    surplus = size - (1 << (size.bit_length() - 1))
    return [*range(1, 2 * surplus, 2), *range(2 * surplus, size)]


def _halve(comm: MPI.Intracomm, flat: Array, group: list[int], chunks: int) -> slice:
    """Swap halves with the partners at distance 1, 2, 4, ... in `group`, adding up the half that this rank keeps."""
    index = group.index(comm.rank)
    for step in range(len(group).bit_length() - 1):
        partner = index ^ (1 << step)
        outgoing = _kept(flat, partner, step + 1, chunks)
        incoming = _kept(flat, index, step + 1, chunks)
        _send_and_add(comm, flat[outgoing], group[partner], flat[incoming], group[partner])
    return _kept(flat, index, len(group).bit_length() - 1, chunks)


def _double(comm: MPI.Intracomm, flat: Array, group: list[int], chunks: int) -> None:
    """Undo `_halve`: swap finished parts with the same partners in reverse order."""
    index = group.index(comm.rank)
    for step in reversed(range(len(group).bit_length() - 1)):
        partner = index ^ (1 << step)
        outgoing = _kept(flat, index, step + 1, chunks)
        incoming = _kept(flat, partner, step + 1, chunks)
        _send_and_receive(comm, flat[outgoing], group[partner], flat[incoming], group[partner])


def _kept(flat: Array, index: int, halvings: int, chunks: int) -> slice:
    """Return what a rank keeps after some halvings. Bit k of its `index` selects the upper half in step k."""
    kept = range(chunks)
    for step in range(halvings):
        middle = len(kept) // 2
        kept = kept[middle:] if index >> step & 1 else kept[:middle]
    return _elements(flat, kept, chunks)


# --- binary blocks: halving-doubling without surplus ranks; 13 ranks form blocks of 8, 4 and 1 ---


def binary_blocks_scatter_reduce(comm: MPI.Intracomm, buffer: Array) -> slice:
    """Halve within each block, then add the sums of each block to the next larger one. Collective over `comm`.

    Only the ranks of the largest block get a part. The arguments and the result are those of `ring_scatter_reduce`.
    """
    flat = _flat(comm, buffer)
    smaller, block, larger = _blocks(comm)
    chunks = 1 << (comm.size.bit_length() - 1)  # one for each rank of the largest block
    index = block.index(comm.rank)
    part = _halve(comm, flat, block, chunks)
    if smaller:
        _send_and_add(comm, flat[NOTHING], MPI.PROC_NULL, flat[part], smaller[index % len(smaller)])
    for partner in range(index, len(larger), len(block)):  # their parts make up this rank's
        outgoing = _kept(flat, partner, len(larger).bit_length() - 1, chunks)
        _send_and_add(comm, flat[outgoing], larger[partner], flat[NOTHING], MPI.PROC_NULL)
    return NOTHING if larger else part


def binary_blocks_all_gather(comm: MPI.Intracomm, buffer: Array) -> None:
    """Hand the parts of `binary_blocks_scatter_reduce` down to smaller blocks, then double. Collective over `comm`."""
    flat = _flat(comm, buffer)
    smaller, block, larger = _blocks(comm)
    chunks = 1 << (comm.size.bit_length() - 1)  # one for each rank of the largest block
    index = block.index(comm.rank)
    for partner in range(index, len(larger), len(block)):
        incoming = _kept(flat, partner, len(larger).bit_length() - 1, chunks)
        _send_and_receive(comm, flat[NOTHING], MPI.PROC_NULL, flat[incoming], larger[partner])
    if smaller:
        part = _kept(flat, index, len(block).bit_length() - 1, chunks)
        _send_and_receive(comm, flat[part], smaller[index % len(smaller)], flat[NOTHING], MPI.PROC_NULL)
    _double(comm, flat, block, chunks)


def _blocks(comm: MPI.Intracomm) -> tuple[list[int], list[int], list[int]]:
    """Return the ranks of the next smaller block, of this rank's block and of the next larger one, if there are any."""
    blocks: list[list[int]] = [[]]
    remaining = list(range(comm.size))
    while remaining:
        length = 1 << (len(remaining).bit_length() - 1)
        blocks.append(remaining[:length])
        remaining = remaining[length:]
    blocks.append([])
    own = next(number for number, block in enumerate(blocks) if comm.rank in block)
    return blocks[own + 1], blocks[own], blocks[own - 1]


# --- both phases ---

ALGORITHMS = {
    "ring": (ring_scatter_reduce, ring_all_gather),
    "halving_doubling": (halving_doubling_scatter_reduce, halving_doubling_all_gather),
    "binary_blocks": (binary_blocks_scatter_reduce, binary_blocks_all_gather),
}


def allreduce(comm: MPI.Intracomm, buffer: Array, algorithm: str = "ring") -> Array:
    """Replace `buffer` by its sum over all ranks, and return it. Collective over `comm`.

    Args:
        comm: The ranks.
        buffer: A writable, C-contiguous array.
        algorithm: A key of `ALGORITHMS`.

    Raises:
        ArgumentError: On all ranks, if an argument is invalid or differs between them. The phases themselves do not
            compare their arguments.
    """
    guard(comm)
    problem = _problem(comm, buffer)
    if not isinstance(algorithm, str) or algorithm not in ALGORITHMS:
        problem = f"the algorithm must be one of {', '.join(ALGORITHMS)}, got {algorithm!r:.40}"
    calls = {problem or f"{algorithm} on {buffer.size} elements of {buffer.dtype}"}
    for step in range((comm.size - 1).bit_length()):  # each rank hears of twice as many calls in each step
        following, preceding = (comm.rank + (1 << step)) % comm.size, (comm.rank - (1 << step)) % comm.size
        with watched(comm, following, preceding, TAG, 0):
            calls |= comm.sendrecv(calls, following, TAG, None, preceding, TAG)
    if problem or len(calls) > 1:
        raise ArgumentError(f"all ranks must make the same valid call, got: {'; '.join(sorted(calls))}")
    scatter_reduce, all_gather = ALGORITHMS[algorithm]
    scatter_reduce(comm, buffer)
    all_gather(comm, buffer)
    return buffer


# --- messages and buffers ---


def _send_and_add(comm: MPI.Intracomm, outgoing: Array, destination: int, total: Array, source: int) -> None:
    with on_gpu_of(total):
        incoming = np.empty_like(total)  # a CuPy array if `total` is one
        _send_and_receive(comm, outgoing, destination, incoming, source)
        total += incoming


def _send_and_receive(comm: MPI.Intracomm, outgoing: Array, destination: int, incoming: Array, source: int) -> None:
    """Send one array while receiving another. MPI.PROC_NULL as a rank leaves out that half."""
    if outgoing.itemsize == 2:  # MPI has no datatype for float16 or bfloat16
        outgoing, incoming = outgoing.view(np.uint16), incoming.view(np.uint16)
    if isinstance(outgoing, np.ndarray) and not (outgoing.flags.aligned and incoming.flags.aligned):
        outgoing, incoming = outgoing.view(np.uint8), incoming.view(np.uint8)  # mpi4py finds no datatype for these
    with on_gpu_of(outgoing):
        if not isinstance(outgoing, np.ndarray):  # MPI knows nothing of CUDA streams, so the additions must finish
            sys.modules["cupy"].cuda.get_current_stream().synchronize()
        with watched(comm, destination, source, TAG, outgoing.nbytes + incoming.nbytes):  # notices a rank that has left
            comm.Sendrecv(outgoing, destination, TAG, incoming, source, TAG)


def _elements(flat: Array, numbers: range, chunks: int) -> slice:
    """Return the elements of some of the `chunks` near-equal chunks. With few elements, chunks may be empty."""
    return slice(flat.size * numbers.start // chunks, flat.size * numbers.stop // chunks)


def _flat(comm: MPI.Intracomm, buffer: Array) -> Array:
    guard(comm)  # an exception on one rank then ends the job
    if problem := _problem(comm, buffer):
        raise ArgumentError(problem)
    return buffer.reshape(-1)


def _problem(comm: MPI.Intracomm, buffer: Array) -> str:
    """Return why the algorithms cannot work on `buffer`, or ""."""
    is_on_gpu = "cupy" in sys.modules and isinstance(buffer, sys.modules["cupy"].ndarray)
    if not (is_on_gpu or isinstance(buffer, np.ndarray)):
        return f"the buffer must be a NumPy or CuPy array, got {type(buffer).__name__}"
    if not (buffer.flags.c_contiguous and (is_on_gpu or buffer.flags.writeable)):
        return "the buffer must be C-contiguous and writable; pass a copy"
    if not (buffer.dtype.isnative and (buffer.dtype.kind in "iufc" or buffer.dtype.name == "bfloat16")):
        return f"the buffer must hold numbers in this machine's byte order, got {buffer.dtype}"
    if not (is_on_gpu and buffer.size and comm.size > 1):
        return ""
    runtime = sys.modules["cupy"].cuda.runtime
    is_host_readable = runtime.pointerGetAttributes(buffer.data.ptr).type != runtime.memoryTypeDevice
    return "" if is_host_readable else problem_with_device_memory()
