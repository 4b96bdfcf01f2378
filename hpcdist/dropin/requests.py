"""Translate mpi4py's buffer collectives into hpcdist's blocking calls.

Each function takes this rank's position and the arguments of the mpi4py method of the same name, for which the router
has chosen hpcdist. It returns a `Request`, or None if this rank's buffers rule hpcdist out, which the others do not
know. It raises one of `specifications.INVALID` only for arguments that mpi4py rejects too. Data that is only moved is
passed as bytes, so the ranks' datatypes may differ.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.agree.arguments import Arguments
from hpcdist.dropin.datatypes import OPERATORS
from hpcdist.dropin.messages import Bytes, Message, Vector, message, numbers, vector
from hpcdist.dropin.specifications import is_in_place


class Position(NamedTuple):
    """This rank and the size of its communicator."""

    rank: int
    size: int


class Request(NamedTuple):
    """The arguments of hpcdist's call, and a function that completes the output after it has run."""

    arguments: Arguments
    finish: Callable[[], object] = tuple


def _usable(*buffers: Message | Vector | None) -> bool:
    return all(buffer is None or buffer.memory is not None for buffer in buffers)


def _memory(buffer: Message | None) -> Bytes | None:
    return buffer and buffer.memory


def _is_root(at: Position, root: Any) -> bool:
    if not 0 <= root < at.size:
        raise ValueError(f"root must be a rank in 0..{at.size - 1}, got {root}")
    return bool(root == at.rank)


def barrier(_at: Position) -> Request:
    """Translate `Barrier`."""
    return Request(Arguments("barrier", np.empty(0, np.uint8), None))


# --- reductions ---


def _operands(sendbuf: Any, recvbuf: Any, blocks: int = 1) -> tuple[Any, Any] | None:
    """Return the input and the output as numbers, or None if hpcdist cannot use them. In place, there is no output."""
    source = message(recvbuf if is_in_place(sendbuf) else sendbuf, blocks)
    target = None if is_in_place(sendbuf) or recvbuf is None else message(recvbuf)
    if source.memory is None or not _usable(target) or (target and target.datatype != source.datatype):
        return None
    code, out = source.datatype.typechar, _memory(target)
    return source.memory.view(code), None if out is None else out.view(code)


def _reduction(collective: str, operands: tuple[Any, Any] | None, op: MPI.Op, root: int = 0) -> Request | None:
    return operands and Request(Arguments(collective, *operands, OPERATORS[op.handle].name, root=root))


def allreduce(_at: Position, sendbuf: Any, recvbuf: Any, op: MPI.Op) -> Request | None:
    """Translate `Allreduce`."""
    return _reduction("allreduce", _operands(sendbuf, _required(recvbuf)), op)


def reduce(at: Position, sendbuf: Any, recvbuf: Any, op: MPI.Op, root: int) -> Request | None:
    """Translate `Reduce`."""
    return _reduction("reduce", _operands(sendbuf, _required(recvbuf) if _is_root(at, root) else None), op, root)


def _required(recvbuf: Any) -> Any:
    if is_in_place(recvbuf):
        raise TypeError("recvbuf must be a buffer")
    return recvbuf


def _scattered(at: Position, operands: tuple[Any, Any] | None, op: MPI.Op, counts: list[int] | None) -> Request | None:
    if operands is None:
        return None
    buffer, out = operands
    given = Arguments("reduce_scatter", buffer, out, OPERATORS[op.handle].name, counts=counts)
    if out is not None:
        return Request(given)
    front = buffer[: counts[at.rank] if counts else buffer.size // at.size]  # where MPI leaves an in-place result
    part = np.empty_like(front)
    return Request(given._replace(out=part), partial(np.copyto, front, part))


def reduce_scatter_block(at: Position, sendbuf: Any, recvbuf: Any, op: MPI.Op) -> Request | None:
    """Translate `Reduce_scatter_block`."""
    return _scattered(at, _operands(sendbuf, _required(recvbuf), at.size), op, None)


def reduce_scatter(at: Position, sendbuf: Any, recvbuf: Any, recvcounts: Any, op: MPI.Op) -> Request | None:
    """Translate `Reduce_scatter`."""
    return _scattered(at, _operands(sendbuf, _required(recvbuf)), op, numbers(recvcounts, at.size))


# --- equal blocks ---


def bcast(at: Position, buf: Any, root: int) -> Request | None:
    """Translate `Bcast`."""
    _is_root(at, root)
    data = message(buf)
    return Request(Arguments("bcast", data.memory, None, root=root)) if _usable(data) else None


def _whole_and_part(at: Position, whole: Any, part: Any, has_whole: bool) -> tuple[Bytes | None, Bytes | None] | None:
    """Return the memory of all blocks and of this rank's, or None if hpcdist cannot use them."""
    blocks = message(whole, at.size) if has_whole else None
    if blocks and is_in_place(part):
        memory = blocks.memory
        return None if memory is None else (memory, memory[at.rank * blocks.nbytes :][: blocks.nbytes])
    own = message(part)
    return (_memory(blocks), own.memory) if _usable(blocks, own) else None


def allgather(at: Position, sendbuf: Any, recvbuf: Any) -> Request | None:
    """Translate `Allgather`."""
    memory = _whole_and_part(at, recvbuf, sendbuf, True)
    return memory and Request(Arguments("allgather", memory[1], memory[0]))


def gather(at: Position, sendbuf: Any, recvbuf: Any, root: int) -> Request | None:
    """Translate `Gather`."""
    memory = _whole_and_part(at, recvbuf, sendbuf, _is_root(at, root))
    return memory and Request(Arguments("gather", memory[1], memory[0], root=root))


def scatter(at: Position, sendbuf: Any, recvbuf: Any, root: int) -> Request | None:
    """Translate `Scatter`."""
    memory = _whole_and_part(at, sendbuf, recvbuf, _is_root(at, root))
    return memory and Request(Arguments("scatter", memory[0], None if is_in_place(recvbuf) else memory[1], root=root))


def alltoall(at: Position, sendbuf: Any, recvbuf: Any) -> Request | None:
    """Translate `Alltoall`."""
    target = message(recvbuf, at.size)
    source = None if is_in_place(sendbuf) else message(sendbuf, at.size)
    if target.memory is None or not _usable(source):
        return None
    return Request(Arguments("alltoall", source.memory if source else target.memory.copy(), target.memory))


# --- unequal blocks ---


def _output(target: Vector) -> tuple[Bytes, Callable[[], object]]:
    """Return an array for the blocks of `target` without gaps, and a function that then fills the blocks from it."""
    if (packed := target.packed()) is not None:
        return packed, tuple
    packed = np.empty(sum(target.sizes), np.uint8)
    return packed, partial(target.scatter, packed)


def allgatherv(at: Position, sendbuf: Any, recvbuf: Any) -> Request | None:
    """Translate `Allgatherv`."""
    target, source = vector(recvbuf, at.size), None if is_in_place(sendbuf) else message(sendbuf)
    if not _usable(source, target):
        return None
    out, finish = _output(target)
    part = source.memory if source else target.block(at.rank)
    return Request(Arguments("allgather", part, out, counts=target.sizes), finish)


def _exchange(source: Vector, target: Vector) -> Request | None:
    """Send each rank its block of `source`. A rank needs to know only its own counts."""
    if not _usable(source, target):
        return None
    out, finish = _output(target)
    buffer = None if source is target else source.packed()
    buffer = source.gathered() if buffer is None else buffer
    return Request(Arguments("alltoall", buffer, out, counts=source.sizes, out_counts=target.sizes), finish)


def alltoallv(at: Position, sendbuf: Any, recvbuf: Any) -> Request | None:
    """Translate `Alltoallv`."""
    target = vector(recvbuf, at.size)
    return _exchange(target if is_in_place(sendbuf) else vector(sendbuf, at.size), target)


def _root_and_own(at: Position, whole: Any, part: Any, root: int) -> tuple[Vector, Vector]:
    """Return the blocks that this rank has as the root, and its own block as a vector with one entry for the root."""
    is_root, nothing = _is_root(at, root), Vector([0] * at.size, [0] * at.size, np.empty(0, np.uint8))
    blocks = vector(whole, at.size) if is_root else nothing
    if is_root and is_in_place(part):
        return blocks._replace(sizes=[size * (rank != root) for rank, size in enumerate(blocks.sizes)]), nothing
    own = message(part)
    return blocks, Vector([own.nbytes * (rank == root) for rank in range(at.size)], nothing.offsets, own.memory)


def gatherv(at: Position, sendbuf: Any, recvbuf: Any, root: int) -> Request | None:
    """Translate `Gatherv` into an all-to-all, because only the root knows all counts."""
    blocks, own = _root_and_own(at, recvbuf, sendbuf, root)
    return _exchange(own, blocks)


def scatterv(at: Position, sendbuf: Any, recvbuf: Any, root: int) -> Request | None:
    """Translate `Scatterv` into an all-to-all, because only the root knows all counts."""
    return _exchange(*_root_and_own(at, sendbuf, recvbuf, root))
