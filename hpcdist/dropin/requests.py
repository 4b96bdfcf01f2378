"""Translate mpi4py's buffer collectives into hpcdist's blocking calls.

Each function takes this rank's position and the arguments of the mpi4py method of the same name. It returns a
`Request`, or None if no rank can use hpcdist. It raises one of `messages.INVALID` only for arguments that mpi4py
rejects too. Data that is only moved is passed as bytes, so the ranks' datatypes may differ.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.arguments import Arguments
from hpcdist.dropin.messages import Bytes, Message, Vector, is_in_place, message, numbers, vector
from hpcdist.kernels.reduce import BITWISE, LOGICAL

OPS = {getattr(MPI, name.upper()).handle: name for name in ("sum", "prod", "max", "min", *BITWISE, *LOGICAL)}

# The datatypes that hpcdist reduces, with the operators that the MPI standard defines for them.
_C_INTEGERS = ("SIGNED_CHAR", "SHORT", "INT", "LONG", "LONG_LONG", "INT8_T", "INT16_T", "INT32_T", "INT64_T")
_C_UNSIGNED = ("UNSIGNED_CHAR", "UNSIGNED_SHORT", "UNSIGNED", "UNSIGNED_LONG", "UNSIGNED_LONG_LONG")
_DEFINED = {
    (*_C_INTEGERS, *_C_UNSIGNED, "UINT8_T", "UINT16_T", "UINT32_T", "UINT64_T"): tuple(OPS.values()),
    ("FLOAT", "DOUBLE"): ("sum", "prod", "max", "min"),
    ("C_FLOAT_COMPLEX", "C_DOUBLE_COMPLEX"): ("sum", "prod"),
    ("C_BOOL",): tuple(LOGICAL),
    ("BYTE",): BITWISE,
}
_DATATYPES = [(getattr(MPI, name), ops) for names, ops in _DEFINED.items() for name in names]
DTYPES = {datatype.handle: np.dtype(datatype.typechar) for datatype, _ in _DATATYPES}
_COVERED = {(datatype.handle, op) for datatype, ops in _DATATYPES for op in ops}


class Position(NamedTuple):
    """This rank and the size of its communicator."""

    rank: int
    size: int


class Request(NamedTuple):
    """A collective that hpcdist could run.

    Attributes:
        nbytes: The size by which the call is routed. The MPI standard makes it equal on all ranks. It is the whole
            array for reductions and broadcasts, the largest block otherwise, and 0 if the ranks share no size.
        prepare: Returns the arguments for hpcdist, and a function to call after it has run. None if this rank's
            buffers rule hpcdist out, which the other ranks do not know.
        op: The reduction operator, if any.
    """

    nbytes: int
    prepare: Callable[[], tuple[Arguments, Callable[[], object]]] | None
    op: str = ""


def _usable(*buffers: Message | Vector | None) -> bool:
    return all(each is None or each.memory is not None for each in buffers)


def _simple(nbytes: int, usable: bool, arguments: Arguments, op: str = "") -> Request:
    return Request(nbytes, (lambda: (arguments, tuple)) if usable else None, op)


def _memory(buffer: Message | None) -> Bytes | None:
    return buffer and buffer.memory


def _is_root(at: Position, root: Any) -> bool:
    if not 0 <= root < at.size:
        raise ValueError(f"root must be a rank in 0..{at.size - 1}, got {root}")
    return bool(root == at.rank)


def barrier(_at: Position) -> Request:
    """Translate `Barrier`."""
    return _simple(0, True, Arguments("barrier", np.empty(0, np.uint8), None))


# --- reductions ---


def _typed(op: str, *buffers: Message | None) -> list[Any] | None:
    """View the buffers as numbers. Return None unless they have one datatype, for which hpcdist covers `op`."""
    handles = {each.datatype.handle for each in buffers if each}
    if not _usable(*buffers) or len(handles) != 1 or (handle := handles.pop(), op) not in _COVERED:
        return None
    return [each and each.memory.view(DTYPES[handle]) for each in buffers]  # type: ignore[union-attr]


def _reduction(
    collective: str, op: str, source: Message, target: Message | None, nbytes: int, root: int = 0
) -> Request:
    buffer, out = typed = _typed(op, source, target) or (None, None)
    return _simple(nbytes, typed[0] is not None, Arguments(collective, buffer, out, op, root=root), op)


def allreduce(_at: Position, sendbuf: Any, recvbuf: Any, op: MPI.Op) -> Request | None:
    """Translate `Allreduce`."""
    if op.handle not in OPS:
        return None
    source, target = (message(recvbuf), None) if is_in_place(sendbuf) else (message(sendbuf), message(recvbuf))
    return _reduction("allreduce", OPS[op.handle], source, target, source.nbytes)


def reduce(at: Position, sendbuf: Any, recvbuf: Any, op: MPI.Op, root: int) -> Request | None:
    """Translate `Reduce`."""
    if op.handle not in OPS:
        return None
    if not _is_root(at, root):
        source, target = message(sendbuf), None
    else:
        source, target = (message(recvbuf), None) if is_in_place(sendbuf) else (message(sendbuf), message(recvbuf))
    return _reduction("reduce", OPS[op.handle], source, target, source.nbytes, root)


def _scattered(at: Position, op: str, source: Message, target: Message | None, nbytes: int, counts: Any) -> Request:
    typed = _typed(op, source, target)
    if typed is None:
        return Request(nbytes, None, op)
    buffer, out = typed

    def prepare() -> tuple[Arguments, Callable[[], object]]:
        if out is not None:
            return Arguments("reduce_scatter", buffer, out, op, counts=counts), tuple
        front = buffer[
            : counts[at.rank] if counts else source.entries
        ]  # where MPI leaves the result of an in-place call
        part = np.empty_like(front)
        return Arguments("reduce_scatter", buffer, part, op, counts=counts), partial(np.copyto, front, part)

    return Request(nbytes, prepare, op)


def reduce_scatter_block(at: Position, sendbuf: Any, recvbuf: Any, op: MPI.Op) -> Request | None:
    """Translate `Reduce_scatter_block`."""
    if op.handle not in OPS:
        return None
    source = message(recvbuf if is_in_place(sendbuf) else sendbuf, at.size)
    target = None if is_in_place(sendbuf) else message(recvbuf)
    return _scattered(at, OPS[op.handle], source, target, source.nbytes * at.size, None)


def reduce_scatter(at: Position, sendbuf: Any, recvbuf: Any, recvcounts: Any, op: MPI.Op) -> Request | None:
    """Translate `Reduce_scatter`. Without `recvcounts`, mpi4py first has to gather them, so the call stays with it."""
    if op.handle not in OPS or recvcounts is None:
        return None
    source, target = (message(recvbuf), None) if is_in_place(sendbuf) else (message(sendbuf), message(recvbuf))
    return _scattered(at, OPS[op.handle], source, target, source.nbytes, numbers(recvcounts, at.size))


# --- equal blocks ---


def bcast(at: Position, buf: Any, root: int) -> Request:
    """Translate `Bcast`."""
    _is_root(at, root)
    data = message(buf)
    return _simple(data.nbytes, _usable(data), Arguments("bcast", data.memory, None, root=root))


def _whole_and_part(at: Position, whole: Any, part: Any, has_whole: bool) -> tuple[int, bool, Any, Any]:
    """Return the bytes per block, whether the buffers are usable, and the memory of all blocks and of this rank's."""
    blocks = message(whole, at.size) if has_whole else None
    own = None if has_whole and is_in_place(part) else message(part)
    nbytes = (blocks or own).nbytes  # type: ignore[union-attr]
    if not _usable(blocks, own):
        return nbytes, False, None, None
    return nbytes, True, _memory(blocks), own.memory if own else blocks.memory[at.rank * nbytes :][:nbytes]  # type: ignore[index, union-attr]


def allgather(at: Position, sendbuf: Any, recvbuf: Any) -> Request:
    """Translate `Allgather`."""
    nbytes, usable, whole, part = _whole_and_part(at, recvbuf, sendbuf, True)
    return _simple(nbytes, usable, Arguments("allgather", part, whole))


def gather(at: Position, sendbuf: Any, recvbuf: Any, root: int) -> Request:
    """Translate `Gather`."""
    nbytes, usable, whole, part = _whole_and_part(at, recvbuf, sendbuf, _is_root(at, root))
    return _simple(nbytes, usable, Arguments("gather", part, whole, root=root))


def scatter(at: Position, sendbuf: Any, recvbuf: Any, root: int) -> Request:
    """Translate `Scatter`."""
    is_root = _is_root(at, root)
    nbytes, usable, whole, part = _whole_and_part(at, sendbuf, recvbuf, is_root)
    out = None if is_root and is_in_place(recvbuf) else part
    return _simple(nbytes, usable, Arguments("scatter", whole, out, root=root))


def alltoall(at: Position, sendbuf: Any, recvbuf: Any) -> Request:
    """Translate `Alltoall`."""
    target = message(recvbuf, at.size)
    source = None if is_in_place(sendbuf) else message(sendbuf, at.size)

    def prepare() -> tuple[Arguments, Callable[[], object]]:
        return Arguments("alltoall", source.memory if source else np.copy(target.memory), target.memory), tuple  # type: ignore[arg-type]

    return Request(target.nbytes, prepare if _usable(source, target) else None)


# --- unequal blocks ---


def _output(target: Vector) -> tuple[Bytes, Callable[[], object]]:
    """Return an array for the blocks of `target` without gaps, and a function that then fills the blocks from it."""
    if (packed := target.packed()) is not None:
        return packed, tuple
    packed = np.empty(sum(target.sizes), np.uint8)
    return packed, partial(target.scatter, packed)


def allgatherv(at: Position, sendbuf: Any, recvbuf: Any) -> Request:
    """Translate `Allgatherv`."""
    target, source = vector(recvbuf, at.size), None if is_in_place(sendbuf) else message(sendbuf)

    def prepare() -> tuple[Arguments, Callable[[], object]]:
        out, finish = _output(target)
        part = source.memory if source else target.block(at.rank)
        return Arguments("allgather", part, out, counts=target.sizes), finish

    return Request(max(target.sizes), prepare if _usable(source, target) else None)


def _exchange(source: Vector, target: Vector) -> Request:
    """Send each rank its block of `source`. A rank needs to know only its own counts, so the ranks share no size."""

    def prepare() -> tuple[Arguments, Callable[[], object]]:
        out, finish = _output(target)
        buffer = None if source is target else source.packed()
        buffer = source.gathered() if buffer is None else buffer
        return Arguments("alltoall", buffer, out, counts=source.sizes, out_counts=target.sizes), finish

    return Request(0, prepare if _usable(source, target) else None)


def alltoallv(at: Position, sendbuf: Any, recvbuf: Any) -> Request:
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


def gatherv(at: Position, sendbuf: Any, recvbuf: Any, root: int) -> Request:
    """Translate `Gatherv` into an all-to-all, because only the root knows all counts."""
    blocks, own = _root_and_own(at, recvbuf, sendbuf, root)
    return _exchange(own, blocks)


def scatterv(at: Position, sendbuf: Any, recvbuf: Any, root: int) -> Request:
    """Translate `Scatterv` into an all-to-all, because only the root knows all counts."""
    return _exchange(*_root_and_own(at, sendbuf, recvbuf, root))
