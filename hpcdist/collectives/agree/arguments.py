"""Validate the arrays of a blocking call or a plan, and turn them into ranges of the collective's whole array."""

from __future__ import annotations

import operator
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.algorithms import settled
from hpcdist.algorithms.table import canonical_name
from hpcdist.collectives.agree.signature import REDUCING, Signature, problem_of_memories, problem_of_root
from hpcdist.device import Accelerator, accelerator_of
from hpcdist.device.buffers import address_of, problem_with, problem_with_dtype, problem_with_type
from hpcdist.device.foreign import as_array
from hpcdist.device.paths import AUTO, asked_for
from hpcdist.kernels.reduce import HOST_DTYPES
from hpcdist.schedule.layout import part
from hpcdist.transport.members import Members


class Holds(IntEnum):
    """The elements of a collective's whole array that an argument holds on this rank."""

    NOTHING = 0  # the argument is ignored
    WHOLE = 1
    PART = 2  # this rank's chunk


class ArgumentRoles(NamedTuple):
    """The roles of this rank's two array arguments.

    Attributes:
        buffer: The elements that `buffer` holds.
        out: The elements that `out` holds.
        in_place: Whether the result is written to `buffer`.
        even: Whether all chunks must have the same size, unless the caller passes counts.
    """

    buffer: Holds
    out: Holds
    in_place: bool = False
    even: bool = False


NOTHING, WHOLE, PART = Holds
COLLECTIONS = (list, tuple, Mapping)
SCALARS = (int, float, complex, np.generic)
NO_SCALAR = "{0} must be a NumPy or CuPy array, not a scalar; pass numpy.array({0}), which can also receive a result"
PER_RANK = "different on each rank"  # stands for the counts of an all-to-all in its signature


class Arguments(NamedTuple):
    """The unvalidated arguments of a blocking call."""

    collective: str
    buffer: Any
    out: Any
    op: Any = "sum"
    algorithm: Any = AUTO
    root: Any = 0
    counts: Any = None
    out_counts: Any = None


@dataclass(slots=True)
class ValidCall:
    """A blocking call whose arrays are valid. They are in host memory, unless this is a `DeviceCall`.

    Attributes:
        collective: Name of the collective.
        dtype: Element type of the arrays.
        op: The reduction operator, not yet validated.
        algorithm: The algorithm's name as the ranks compare it, not yet validated.
        root: The root rank.
        form: What the arguments hold on this rank.
        count: Length of the whole array.
        source: The flat, contiguous input, or None if this rank has none.
        source_first: Index in the whole array of the first element of `source`.
        target: The flat, contiguous output, or None if this rank has none.
        target_first: Index in the whole array of the first element of `target`.
        starts: With unequal counts, the chunk offsets of the input and of the output, each followed by the total.
        staged: (the caller's array, its contiguous stand-in), if the result must be copied back.
    """

    collective: str
    dtype: np.dtype
    op: str
    algorithm: str
    root: int
    form: ArgumentRoles
    count: int = 0
    source: NDArray | None = None
    source_first: int = 0
    target: NDArray | None = None
    target_first: int = 0
    starts: tuple[NDArray[np.int64], NDArray[np.int64]] | None = None
    staged: tuple[NDArray, NDArray] | None = None

    @property
    def signature(self) -> Signature:
        """The arguments that must be equal on all ranks."""
        count = self.count
        counts: tuple[int, ...] | str | None = None
        if self.starts:
            count, counts = (0, PER_RANK) if self.has_own_counts else (count, tuple(np.diff(self.starts[0]).tolist()))
        how = self.op, self.algorithm, self.root
        return Signature(self.collective, count, str(self.dtype), *how, counts=counts, itemsize=self.dtype.itemsize)

    @property
    def has_own_counts(self) -> bool:
        """Whether the counts differ between ranks, as in an all-to-all with unequal counts."""
        return bool(self.starts) and self.collective == "alltoall"

    def copy_back(self) -> None:
        """Copy the result into the caller's array, if it was computed in a stand-in."""
        if self.staged:
            np.copyto(*self.staged)


@dataclass(slots=True, kw_only=True)
class DeviceCall(ValidCall):
    """A blocking call whose arrays are valid and on `device`."""

    device: Accelerator

    @property
    def signature(self) -> Signature:
        """The arguments that must be equal on all ranks."""
        return replace(super(DeviceCall, self).signature, memory=self.device.kind, path=asked_for(AUTO))


class PlannedCall(NamedTuple):
    """A blocking call that runs a bound plan. `starts` is as in `ValidCall`."""

    signature: Signature
    buffer: Any
    out: Any
    starts: tuple[NDArray[np.int64], NDArray[np.int64]] | None = None


class InvalidCallError(Exception):
    """This rank's arguments are invalid. The other ranks do not know yet."""


def form_of(collective: str, is_root: bool, has_out: bool) -> ArgumentRoles:
    """Return what a collective expects of this rank's `buffer` and `out`."""
    match collective:
        case "barrier":
            return ArgumentRoles(NOTHING, NOTHING)
        case "alltoall":
            return ArgumentRoles(WHOLE, WHOLE, even=True)
        case "gather":
            return ArgumentRoles(PART, WHOLE if is_root else NOTHING, even=True)
        case "scatter":
            return ArgumentRoles(WHOLE if is_root else NOTHING, NOTHING if is_root and not has_out else PART, even=True)
        case "reduce" if not is_root:
            return ArgumentRoles(WHOLE, NOTHING)
        case "bcast" if is_root and not has_out:
            return ArgumentRoles(WHOLE, NOTHING)
        case _ if not has_out:
            return ArgumentRoles(WHOLE, NOTHING, in_place=True)
        case "bcast":
            return ArgumentRoles(WHOLE if is_root else NOTHING, WHOLE)
        case "reduce_scatter":
            return ArgumentRoles(WHOLE, PART)
        case "allgather":
            return ArgumentRoles(PART, WHOLE)
        case _:
            return ArgumentRoles(WHOLE, WHOLE)


def validated(given: Arguments, transport: Members) -> ValidCall:
    """Check this rank's arrays, root and counts. Strided arrays are copied.

    Raises:
        InvalidCallError: If an argument is invalid.
    """
    root = operator.index(given.root) if isinstance(given.root, np.integer) else given.root
    _refuse(problem_of_root(root, transport.size))
    refuse_function(algorithm := given.algorithm)
    algorithm = settled(algorithm, transport.size, transport.topology) if given.collective == "allreduce" else algorithm
    form = form_of(given.collective, root == transport.rank, given.out is not None)
    buffer, out = (as_array(array) if holds else None for array, holds in zip(given[1:3], form[:2], strict=True))
    if form.buffer:
        check_array("buffer", buffer, given.collective, form.in_place)
    if form.out and out is None:
        raise InvalidCallError(f"{given.collective} needs out, an array for the result")
    if form.out:
        check_array("out", out, given.collective, True)
    if form.buffer and form.out:
        _refuse(problem_of_memories(buffer, out))
    typed = next((array for array in (buffer, out) if array is not None), np.empty(0, np.uint8))
    make: Any = partial(DeviceCall, device=device) if (device := accelerator_of(typed)) else ValidCall
    dtype = typed.dtype
    call: ValidCall = make(given.collective, dtype, str(given.op), canonical_name(str(algorithm)), int(root), form)
    own = _measure(call, given, buffer, out, transport)
    _attach(call, buffer, out, own)
    return call


def refuse_function(algorithm: Any) -> None:
    """Raise `InvalidCallError` if `algorithm` is a function instead of the schedule that it returns."""
    if callable(algorithm):
        raise InvalidCallError(
            "algorithm must be a name or a Schedule, got a function; pass its result for comm.size, or name it with "
            "hpcdist.register(name, function)"
        )


def validated_for_plan(given: Arguments, transport: Members) -> ValidCall:
    """Like `validated`, but for arrays that stay bound. They must be contiguous, and a part may be a whole array."""
    _refuse(
        problem_of_root(
            operator.index(given.root) if isinstance(given.root, np.integer) else given.root, transport.size
        )
    )
    form = form_of(given.collective, given.root == transport.rank, given.out is not None)
    for name, array, holds in zip(("buffer", "out"), given[1:3], form[:2], strict=True):
        if holds and hasattr(array, "flags") and not array.flags.c_contiguous:
            _refuse(problem_with(name, array, False, HOST_DTYPES | {str(array.dtype): array.dtype}))
    shapes = {getattr(array, "shape", None) for array in given[1:3]}
    if given.collective in ("allgather", "reduce_scatter") and len(shapes) == 1 and None not in shapes:
        whole = given.buffer if form.buffer is PART else given.out
        own = part(whole.size, transport.rank, transport.size)
        if given.counts is not None:
            own = slice(*_starts("counts", given.counts, transport.size)[transport.rank :][:2].tolist())
        given = given._replace(**{"buffer" if form.buffer is PART else "out": whole.reshape(-1)[own]})
    return validated(given, transport)


def _refuse(problem: str | None) -> None:
    if problem:
        raise InvalidCallError(problem)


def check_array(name: str, array: Any, collective: str, written: bool) -> None:
    """Raise `InvalidCallError` if `collective` cannot take `array`, which the message calls `name`."""
    if type(array) is not np.ndarray:
        if device := accelerator_of(array):
            _refuse(device.problem_with(name, array if array.flags.c_contiguous else array[:0].ravel(), written))
            return
        _refuse(NO_SCALAR.format(name) if isinstance(array, SCALARS) else problem_with_type(name, array))
    if collective in REDUCING:
        _refuse(problem_with_dtype(name, array, HOST_DTYPES))
    elif array.dtype.hasobject or not array.itemsize:
        raise InvalidCallError(f"{name} has dtype {array.dtype}, whose elements cannot be sent as bytes")
    if written and not array.flags.writeable:
        is_scalar = isinstance(getattr(array.base, "obj", None), np.generic)  # `as_array` has taken a view of it
        raise InvalidCallError(NO_SCALAR.format(name) if is_scalar else f"{name} is read-only")


def checked_counts(name: str, counts: Any, size: int) -> list[int]:
    """Return the user's `counts` as Python's integers, or raise `InvalidCallError`."""
    try:
        numbers = [*map(operator.index, counts)]
    except TypeError:
        numbers = []
    if len(numbers) != size or min(numbers) < 0 or sum(numbers) >= 1 << 62:
        raise InvalidCallError(f"{name} must be {size} non-negative integers, one per rank, got {counts!r:.80}")
    return numbers


def _starts(name: str, counts: Any, size: int) -> NDArray[np.int64]:
    """Return the offset of each chunk, followed by the total, given the user's `counts`."""
    return np.cumsum([0, *checked_counts(name, counts, size)], dtype=np.int64)


def _measure(call: ValidCall, given: Arguments, buffer: Any, out: Any, transport: Members) -> slice:
    """Set the count and the chunk offsets of `call`, check the arrays' sizes, and return this rank's chunk."""
    form, rank, size = call.form, transport.rank, transport.size
    if given.counts is not None or given.out_counts is not None:
        starts = _starts("counts", given.counts, size)
        call.starts = starts, _starts("out_counts", given.out_counts, size) if call.collective == "alltoall" else starts
        totals = [int(offsets[-1]) for offsets in call.starts]
        own = slice(int(starts[rank]), int(starts[rank + 1]))
    else:
        if form.buffer is WHOLE or form.out is WHOLE:
            total = buffer.size if form.buffer is WHOLE else out.size
        else:
            own_part = buffer if form.buffer else out
            total = 0 if own_part is None else own_part.size * size
        totals = [total, total]
        own = part(totals[0], rank, size)
        if form.even and totals[0] % size:
            raise InvalidCallError(
                f"the {totals[0]} elements cannot be split into {size} equal parts; pass counts for unequal parts"
            )
    call.count = totals[0]
    same_shape = form.buffer is form.out is WHOLE and not call.starts
    if form.buffer and form.out and (out.dtype != buffer.dtype or (same_shape and out.shape != buffer.shape)):
        raise InvalidCallError(f"out is {out.dtype}{list(out.shape)}, but buffer is {buffer.dtype}{list(buffer.shape)}")
    for name, array, holds, total in (("buffer", buffer, form.buffer, totals[0]), ("out", out, form.out, totals[1])):
        if holds is WHOLE and array.size != total:
            raise InvalidCallError(f"{name} has {array.size} elements, but its counts add up to {total}")
        if holds is PART and array.size != own.stop - own.start:
            raise InvalidCallError(
                f"{name} has {array.size} elements, but this rank's part of the {total} has {own.stop - own.start}"
            )
    return own


def _attach(call: ValidCall, buffer: Any, out: Any, own: slice) -> None:
    """Set the source and target of `call` to flat, contiguous versions of the arrays."""
    form = call.form
    if form.buffer:
        usable = buffer if buffer.flags.c_contiguous else buffer.copy()
        call.source, call.source_first = usable.reshape(-1), own.start if form.buffer is PART else 0
        if form.in_place:
            scattered = call.collective == "reduce_scatter"
            call.target, call.target_first = (call.source[own], own.start) if scattered else (call.source, 0)
            call.staged = None if usable is buffer else (buffer, usable)
    if form.out:
        usable = out if out.flags.c_contiguous else np.empty_like(out, order="C")
        call.target, call.target_first = usable.reshape(-1), own.start if form.out is PART else 0
        call.staged = None if usable is out else (out, usable)
        if call.source is not None and np.may_share_memory(call.source, call.target):
            whole, piece = (call.source, call.target) if form.out is PART else (call.target, call.source)
            if form.buffer is form.out or address_of(whole[own]) != address_of(piece):
                in_place = "" if call.collective in ("alltoall", "gather", "scatter") else "; omit out to work in place"
                raise InvalidCallError(f"out overlaps buffer{in_place}")
