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
from functools import cache, lru_cache
from typing import Any

import numpy as np
from mpi4py import MPI
from xxhash import xxh3_128_digest

from hpcdist.errors import ArgumentError
from hpcdist.mpi.library import problem_with_device_memory
from hpcdist.mpi.partners import RecordedPhase, partners_of
from hpcdist.util.recorder import RECORDER, Phase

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
EVERYTHING = slice(None)
SCATTER_REDUCE, ALL_GATHER = Phase.SCATTER_REDUCE, Phase.ALL_GATHER
_MISMATCH = np.zeros(4, np.uint32)
_NO_BUFFER = np.empty(0)
_USUAL_DTYPES = frozenset(map(np.dtype, "fdiq"))


# --- ring: p - 1 steps per phase, each with 1/p of the buffer ---


def ring_scatter_reduce(comm: MPI.Intracomm, buffer: Array) -> slice:
    """Pass chunks around the ring of ranks, each rank adding its own values. Collective over `comm`.

    Args:
        comm: The ranks.
        buffer: A C-contiguous array.

    Returns:
        The part of the flattened buffer that now holds sums. The rest is undefined.
    """
    phase = _begin(comm, buffer, "ring", SCATTER_REDUCE)
    rank, size = comm.rank, comm.size
    parts = _parts(phase.count, size)
    for step in range(size - 1):
        outgoing = parts[(rank - step) % size]
        incoming = parts[(rank - step - 1) % size]
        phase.send_and_add(outgoing, (rank + 1) % size, incoming, (rank - 1) % size)
    return parts[(rank + 1) % size]


def ring_all_gather(comm: MPI.Intracomm, buffer: Array) -> None:
    """Pass the part that `ring_scatter_reduce` gave each rank around the ring. Collective over `comm`."""
    phase = _begin(comm, buffer, "ring", ALL_GATHER)
    rank, size = comm.rank, comm.size
    parts = _parts(phase.count, size)
    for step in range(size - 1):
        outgoing = parts[(rank + 1 - step) % size]
        incoming = parts[(rank - step) % size]
        phase.send_and_receive(outgoing, (rank + 1) % size, incoming, (rank - 1) % size)


@lru_cache(256)
def _parts(count: int, size: int) -> list[slice]:
    return [_elements(count, range(number, number + 1), size) for number in range(size)]


# --- halving-doubling: log2(p) steps per phase, with 1/2, 1/4, ... of the buffer ---


def halving_doubling_scatter_reduce(comm: MPI.Intracomm, buffer: Array) -> slice:
    """Reduce by recursive halving. Collective over `comm`.

    Halving needs a power of two of ranks. Each surplus rank first hands its whole buffer to a neighbour, and then
    gets an empty part. The arguments and the result are those of `ring_scatter_reduce`.
    """
    phase = _begin(comm, buffer, "halving_doubling", SCATTER_REDUCE)
    group = _power_of_two_group(comm.size)
    if comm.rank not in group:
        phase.send_and_add(EVERYTHING, comm.rank + 1, NOTHING, MPI.PROC_NULL)
        return NOTHING
    if comm.rank < 2 * (comm.size - len(group)):
        phase.send_and_add(NOTHING, MPI.PROC_NULL, EVERYTHING, comm.rank - 1)
    return _halve(phase, comm.rank, group, len(group))


def halving_doubling_all_gather(comm: MPI.Intracomm, buffer: Array) -> None:
    """Gather the parts of `halving_doubling_scatter_reduce` by recursive doubling. Collective over `comm`."""
    phase = _begin(comm, buffer, "halving_doubling", ALL_GATHER)
    group = _power_of_two_group(comm.size)
    if comm.rank not in group:
        phase.send_and_receive(NOTHING, MPI.PROC_NULL, EVERYTHING, comm.rank + 1)
        return
    _double(phase, comm.rank, group, len(group))
    if comm.rank < 2 * (comm.size - len(group)):
        phase.send_and_receive(EVERYTHING, comm.rank - 1, NOTHING, MPI.PROC_NULL)


@cache
def _power_of_two_group(size: int) -> list[int]:
    """Return all ranks but the surplus ones, which are 0, 2, 4, ..."""
    surplus = size - (1 << (size.bit_length() - 1))
    return [*range(1, 2 * surplus, 2), *range(2 * surplus, size)]


def _halve(phase: _Phase, rank: int, group: list[int], chunks: int) -> slice:
    """Swap halves with the partners at distance 1, 2, 4, ... in `group`, adding up the half that this rank keeps."""
    index = group.index(rank)
    for step in range(len(group).bit_length() - 1):
        partner = index ^ (1 << step)
        outgoing = _kept(phase.count, partner, step + 1, chunks)
        incoming = _kept(phase.count, index, step + 1, chunks)
        phase.send_and_add(outgoing, group[partner], incoming, group[partner])
    return _kept(phase.count, index, len(group).bit_length() - 1, chunks)


def _double(phase: _Phase, rank: int, group: list[int], chunks: int) -> None:
    """Undo `_halve`: swap finished parts with the same partners in reverse order."""
    index = group.index(rank)
    for step in reversed(range(len(group).bit_length() - 1)):
        partner = index ^ (1 << step)
        outgoing = _kept(phase.count, index, step + 1, chunks)
        incoming = _kept(phase.count, partner, step + 1, chunks)
        phase.send_and_receive(outgoing, group[partner], incoming, group[partner])


@lru_cache(4096)
def _kept(count: int, index: int, halvings: int, chunks: int) -> slice:
    """Return what a rank keeps after some halvings. Bit k of its `index` selects the upper half in step k."""
    kept = range(chunks)
    for step in range(halvings):
        middle = len(kept) // 2
        kept = kept[middle:] if index >> step & 1 else kept[:middle]
    return _elements(count, kept, chunks)


# --- binary blocks: halving-doubling without surplus ranks; 13 ranks form blocks of 8, 4 and 1 ---


def binary_blocks_scatter_reduce(comm: MPI.Intracomm, buffer: Array) -> slice:
    """Halve within each block, then add the sums of each block to the next larger one. Collective over `comm`.

    Only the ranks of the largest block get a part. The arguments and the result are those of `ring_scatter_reduce`.
    """
    phase = _begin(comm, buffer, "binary_blocks", SCATTER_REDUCE)
    smaller, block, larger = _blocks(comm.rank, comm.size)
    chunks = 1 << (comm.size.bit_length() - 1)  # one for each rank of the largest block
    index = block.index(comm.rank)
    part = _halve(phase, comm.rank, block, chunks)
    if smaller:
        phase.send_and_add(NOTHING, MPI.PROC_NULL, part, smaller[index % len(smaller)])
    for partner in range(index, len(larger), len(block)):  # their parts make up this rank's
        outgoing = _kept(phase.count, partner, len(larger).bit_length() - 1, chunks)
        phase.send_and_add(outgoing, larger[partner], NOTHING, MPI.PROC_NULL)
    return NOTHING if larger else part


def binary_blocks_all_gather(comm: MPI.Intracomm, buffer: Array) -> None:
    """Hand the parts of `binary_blocks_scatter_reduce` down to smaller blocks, then double. Collective over `comm`."""
    phase = _begin(comm, buffer, "binary_blocks", ALL_GATHER)
    smaller, block, larger = _blocks(comm.rank, comm.size)
    chunks = 1 << (comm.size.bit_length() - 1)  # one for each rank of the largest block
    index = block.index(comm.rank)
    for partner in range(index, len(larger), len(block)):
        incoming = _kept(phase.count, partner, len(larger).bit_length() - 1, chunks)
        phase.send_and_receive(NOTHING, MPI.PROC_NULL, incoming, larger[partner])
    if smaller:
        part = _kept(phase.count, index, len(block).bit_length() - 1, chunks)
        phase.send_and_receive(part, smaller[index % len(smaller)], NOTHING, MPI.PROC_NULL)
    _double(phase, comm.rank, block, chunks)


@cache
def _blocks(rank: int, size: int) -> tuple[list[int], list[int], list[int]]:
    """Return the ranks of the next smaller block, of this rank's block and of the next larger one, if there are any."""
    blocks: list[list[int]] = [[]]
    remaining = list(range(size))
    while remaining:
        length = 1 << (len(remaining).bit_length() - 1)
        blocks.append(remaining[:length])
        remaining = remaining[length:]
    blocks.append([])
    own = next(number for number, block in enumerate(blocks) if rank in block)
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
    problem = _problem(comm, buffer)
    if not isinstance(algorithm, str) or algorithm not in ALGORITHMS:
        problem = f"the algorithm must be one of {', '.join(ALGORITHMS)}, got {algorithm!r:.40}"
    _require_same_call(comm, problem or _call(algorithm, buffer.size, buffer.dtype), is_valid=not problem)
    scatter_reduce, all_gather = ALGORITHMS[algorithm]
    scatter_reduce(comm, buffer)
    all_gather(comm, buffer)
    return buffer


@lru_cache(256)  # NumPy takes longer to name a dtype than MPI to send a message
def _call(algorithm: str, count: int, dtype: np.dtype) -> str:
    return f"{algorithm} on {count} elements of {dtype}"


@lru_cache(256)
def _digest(call: str) -> np.ndarray:
    return np.frombuffer(xxh3_128_digest(call.encode()), np.uint32)


def _require_same_call(comm: MPI.Intracomm, call: str, is_valid: bool) -> None:
    """Compare a digest of `call`. In each step, a rank hears of twice as many others."""
    phase = _Phase(comm, _NO_BUFFER, "", Phase.CHECK)
    rank, size = comm.rank, comm.size
    digest = _digest(call) if is_valid else _MISMATCH
    other = digest.copy()
    for step in range((size - 1).bit_length()):
        distance = 1 << step
        phase.exchange(digest, (rank + distance) % size, other, (rank - distance) % size)
        if other.tobytes() != digest.tobytes():
            digest = _MISMATCH
    if digest is _MISMATCH:  # all ranks know by now
        calls = sorted({*comm.allgather(call)})
        raise ArgumentError(f"all ranks must make the same valid call, got: {'; '.join(calls)}")


# --- messages and buffers ---


class _Phase:
    """Sends and adds parts of one flattened buffer. MPI.PROC_NULL as a rank leaves out that half of an exchange."""

    _recorded: RecordedPhase | None = None

    def __init__(self, comm: MPI.Intracomm, buffer: Array, algorithm: str, kind: Phase) -> None:
        self._comm = comm
        self._partners = partners_of(comm)
        self._flat = buffer if buffer.ndim == 1 else buffer.reshape(-1)
        self.count = buffer.size
        if RECORDER.is_on and self._partners.track:
            self._recorded = RecordedPhase(comm, self._partners, algorithm, kind, buffer.nbytes)

    def send_and_add(self, outgoing: slice, destination: int, incoming: slice, source: int) -> None:
        """Send one part, and add what arrives to another."""
        total = self._flat[incoming]
        arrived = np.empty_like(total)  # a CuPy array if `total` is one
        self.exchange(self._flat[outgoing], destination, arrived, source)
        total += arrived
        if self._recorded:
            self._recorded.note_sum(total.nbytes)

    def send_and_receive(self, outgoing: slice, destination: int, incoming: slice, source: int) -> None:
        """Send one part, and overwrite another with what arrives."""
        self.exchange(self._flat[outgoing], destination, self._flat[incoming], source)

    def exchange(self, outgoing: Array, destination: int, incoming: Array, source: int) -> None:
        """Send one array while receiving another, and let the watchdog notice a partner that has left."""
        partners = self._partners
        partners.awaited = destination, source, self._flat.nbytes
        try:
            if destination not in partners.met or source not in partners.met:
                partners.meet(self._comm, {destination, source}, TAG)
            sendrecv = self._recorded.sendrecv if self._recorded else self._comm.Sendrecv
            sendrecv(outgoing, destination, TAG, incoming, source, TAG)
        finally:
            partners.awaited = None
            partners.completed += 1


class _BytePhase(_Phase):
    """For arrays for which mpi4py finds no datatype: float16, bfloat16 and unaligned ones."""

    def exchange(self, outgoing: Array, destination: int, incoming: Array, source: int) -> None:
        unit = np.uint16 if self._flat.flags.aligned else np.uint8
        super().exchange(outgoing.view(unit), destination, incoming.view(unit), source)


class _GpuPhase(_Phase):
    """For CuPy arrays, which need not be on the current GPU."""

    def send_and_add(self, outgoing: slice, destination: int, incoming: slice, source: int) -> None:
        with self._flat.device:
            super().send_and_add(outgoing, destination, incoming, source)

    def exchange(self, outgoing: Array, destination: int, incoming: Array, source: int) -> None:
        if outgoing.itemsize == 2:
            outgoing, incoming = outgoing.view(np.uint16), incoming.view(np.uint16)
        with self._flat.device:  # MPI knows nothing of CUDA streams, so the additions must finish first
            sys.modules["cupy"].cuda.get_current_stream().synchronize()
            super().exchange(outgoing, destination, incoming, source)


def _begin(comm: MPI.Intracomm, buffer: Array, algorithm: str, kind: Phase) -> _Phase:
    """Check `buffer`, and return a phase for its type of array. `algorithm` and `kind` name it in a timeline."""
    if type(buffer) is np.ndarray and buffer.dtype in _USUAL_DTYPES and buffer.flags.carray:
        return _Phase(comm, buffer, algorithm, kind)
    partners_of(comm)  # from here on, an exception on one rank ends the job
    if problem := _problem(comm, buffer):
        raise ArgumentError(problem)
    if not isinstance(buffer, np.ndarray):
        return _GpuPhase(comm, buffer, algorithm, kind)
    has_datatype = buffer.flags.aligned and buffer.itemsize != 2
    return (_Phase if has_datatype else _BytePhase)(comm, buffer, algorithm, kind)


def _elements(count: int, numbers: range, chunks: int) -> slice:
    """Return the elements of some of the `chunks` near-equal chunks. With few elements, chunks may be empty."""
    return slice(count * numbers.start // chunks, count * numbers.stop // chunks)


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
