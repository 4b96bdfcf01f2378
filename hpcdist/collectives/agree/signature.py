"""Call signatures: validate a collective's arguments and check that they match on all ranks before data moves."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, fields
from functools import cache
from typing import Any, NamedTuple

import numpy as np

from hpcdist import algorithms
from hpcdist.algorithms.custom import is_compiled
from hpcdist.algorithms.shadowed import refusal_of_shadowed
from hpcdist.algorithms.table import LIBRARY, NCCL, Trait, canonical_name, family_of, has_trait
from hpcdist.device import accelerator_of, problem_with
from hpcdist.device.buffers import address_of
from hpcdist.device.paths import AUTO, HOST
from hpcdist.errors import ArgumentError
from hpcdist.kernels.reduce import HALF_FLOATS, HOST_DTYPES, HOST_OPS, LOGICAL, ops_for
from hpcdist.mpi.collective_errors import format_rank_messages, raise_together
from hpcdist.schedule.ir import Schedule
from hpcdist.transport.members import Members

MOST_INT32 = 1 << 15  # maximum number of ranks for which the low 16-bit halves of an int32 average sum without overflow
# The collectives that have plans.
CALLS = ("allreduce", "reduce_scatter", "allgather", "bcast", "reduce", "gather", "scatter", "alltoall")
MPI_OPERATORS = tuple(op for op in HOST_OPS if op != "avg")
# `operator_name` gives these names to invalid operators, and `problem_of_options` refuses them.
ARRAY_AS_OPERATOR = "<array>"
OTHER_MPI_OPERATOR = "<MPI.Op>"
HALF_CODECS = ("float16", "bfloat16")  # these cast the whole array, where other codecs encode each message
REDUCING = ("allreduce", "reduce_scatter", "reduce")


@dataclass(frozen=True)
class Signature:
    """The arguments of a collective call that must be equal on all ranks. Buffer addresses are excluded.

    `memory` is "host" or the kind of device that holds the buffer. `path` is the requested way to move GPU data.
    `counts` holds each rank's number of elements if the caller passed unequal counts. `itemsize` is needed only for
    a dtype that cannot be reduced.
    """

    call: str
    count: int
    dtype: str
    op: str
    algorithm: str
    root: int = 0
    segment_nbytes: int | None = None
    topology: tuple[int, ...] | None = None
    memory: str = HOST
    path: str = AUTO
    codec: str = ""
    counts: tuple[int, ...] | str | None = None
    itemsize: int = field(default=0, compare=False, repr=False)

    @property
    def nbytes(self) -> int:
        """Size in bytes of the data that is communicated. Integer averages take more space than the buffer."""
        if self.call not in REDUCING:
            return self.count * (self.itemsize or HOST_DTYPES[self.dtype].itemsize)
        accumulator = accumulator_format(HOST_DTYPES[self.dtype], self.op, at_once=True)
        return self.count * accumulator.each * accumulator.dtype.itemsize


def operator_name(op: Any) -> Any:
    """Return the name of one of mpi4py's operators, such as "sum" for `MPI.SUM`, and any other name unchanged."""
    if type(op) is str:
        return op
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi and isinstance(op, mpi.Op):
        return _operator_names(mpi).get(op.handle, OTHER_MPI_OPERATOR)
    return ARRAY_AS_OPERATOR if _holds_array(op) else op


@cache
def _operator_names(mpi: Any) -> dict[int, str]:
    return {getattr(mpi, name.upper()).handle: name for name in MPI_OPERATORS}


def _holds_array(value: Any) -> bool:
    """Return whether `value` is an array, or a list or dict with an array in it."""
    if isinstance(value, dict):
        members = list(value.values())
    elif isinstance(value, list):
        members = value
    else:
        members = [value]
    return any(getattr(member, "shape", ()) for member in members)


def signature_of(call: str, buffer: Any, op: str, algorithm: str, **more: Any) -> Signature:
    """Collect the arguments of a collective call that must be equal on all ranks.

    If `buffer` is not an array, the count is -1 and the dtype is the name of its type.
    """
    device = accelerator_of(buffer)
    if device or isinstance(buffer, np.ndarray):
        count = buffer.size
        dtype = buffer.dtype.name
    else:
        count = -1
        dtype = type(buffer).__name__
    memory = device.kind if device else HOST
    return Signature(call, count, dtype, str(op), canonical_name(str(algorithm)), memory=memory, **more)


def schedule_of(
    signature: Signature, size: int, topology: Sequence[int], racks: Sequence[int] | None = None
) -> Schedule:
    """Return the schedule that implements the call `signature` on `size` ranks."""
    if signature.call == "allreduce":
        return algorithms.allreduce(signature.algorithm, size, topology, racks)
    has_counts = signature.counts is not None
    return algorithms.for_collective(
        signature.call, signature.algorithm, size, signature.root, topology, racks, has_counts
    )


def problem_of(signature: Signature, transport: Members, buffer: Any, out: Any) -> str | None:
    """Return an error message for this rank's first invalid argument, or None if all are valid."""
    if problem := problem_of_buffers(signature.call, buffer, out) or next(plan_problems(signature, transport), None):
        return problem
    return problem_of_options(signature, transport)


def problem_of_root(root: Any, size: int) -> str | None:
    """Return an error message if `root` is not one of `size` ranks, otherwise None."""
    if isinstance(root, int) and 0 <= root < size:
        return None
    return f"root must be a rank in 0..{size - 1}, got {root!r}"


def problem_of_options(
    signature: Signature, transport: Members, may_have_shadow: bool = False, is_plan: bool = False
) -> str | None:
    """Return an error message if the operator or the algorithm is invalid for this call, otherwise None."""
    op = signature.op
    if op == ARRAY_AS_OPERATOR:
        return "op must be an operator such as 'sum', got an array; pass the array for the result as out=..."
    if op == OTHER_MPI_OPERATOR:
        supported = ", ".join(f"MPI.{name.upper()}" for name in MPI_OPERATORS)
        return f"this MPI.Op is not supported; choose from {supported}"
    if op not in HOST_OPS:
        return f"there is no operation {op!r}; choose from {', '.join(HOST_OPS)}"
    if signature.call in REDUCING and op not in (defined := ops_for(HOST_DTYPES[signature.dtype])):
        return f"op={op!r} is not supported for {signature.dtype}; choose from {', '.join(defined)}"
    if op == "avg" and signature.dtype == "int32" and transport.size > MOST_INT32:
        return f"op='avg' on int32 supports at most {MOST_INT32} ranks, got {transport.size}; use int64"
    if not may_have_shadow and (refusal := refusal_of_shadowed(signature.algorithm)):
        return refusal
    if is_plan and is_compiled(signature.algorithm) and signature.call == "allreduce":
        return None  # it is compiled once the ranks have agreed
    return _problem_of_algorithm(signature, transport)


def _problem_of_algorithm(signature: Signature, transport: Members) -> str | None:
    is_allreduce = signature.call == "allreduce"
    if signature.algorithm == NCCL and not is_allreduce:
        return f"algorithm={NCCL!r} has no {signature.call}; use 'auto'"
    if signature.algorithm in (AUTO, LIBRARY, NCCL):
        return None
    if signature.algorithm == algorithms.SHARED and not is_allreduce:
        return None  # it has no schedule until `decide` chooses one for the machine's levels
    try:
        schedule_of(signature, transport.size, signature.topology or transport.topology)
    except ValueError as error:
        return str(error)
    return None


def problem_of_sharing(signature: Signature) -> str | None:
    """Return an error message if device arrays are to run "shared" in a collective that does not support it."""
    if (
        signature.call not in ("allreduce", "reduce_scatter", "allgather")
        and family_of(signature.algorithm).name == algorithms.SHARED
        and signature.memory != HOST
    ):
        return f"algorithm='shared' supports {signature.call} only on host arrays; use 'auto'"
    return None


def problem_of_buffers(call: str, buffer: Any, out: Any) -> str | None:
    """Validate only `buffer` and `out`, and return the first error message or None."""
    if problem := problem_with("buffer", buffer, out is None, HOST_DTYPES):
        return problem
    if out is None:
        return "an all-to-all needs out, an array with the shape and dtype of buffer" if call == "alltoall" else None
    if problem := problem_with("out", out, True, HOST_DTYPES) or problem_of_memories(buffer, out):
        return problem
    if out.shape != buffer.shape or out.dtype != buffer.dtype:
        return f"out is {out.dtype}{list(out.shape)}, but buffer is {buffer.dtype}{list(buffer.shape)}"
    are_numpy = type(buffer) is type(out) is np.ndarray
    overlaps = np.may_share_memory(buffer, out) if are_numpy else _overlap(buffer, out)
    return "out overlaps buffer; omit out to work in place" if overlaps else None


def problem_of_memories(buffer: Any, out: Any) -> str | None:
    """Return an error message if `buffer` and `out` are in different memory spaces, otherwise None."""
    out_memory = _memory(out)
    buffer_memory = _memory(buffer)
    if out_memory == buffer_memory:
        return None
    return f"out is in {out_memory}, but buffer is in {buffer_memory}; both must be in the same memory"


def _memory(array: Any) -> str:
    """Describe the memory space that holds `array`, for error messages."""
    device = accelerator_of(array)
    return f"the memory of {device.kind} device {device.identity}" if device else "host memory"


def _overlap(buffer: Any, out: Any) -> bool:
    """Return whether two contiguous arrays in the same memory space overlap."""
    buffer_start = address_of(buffer)
    out_start = address_of(out)
    return buffer_start < out_start + out.nbytes and out_start < buffer_start + buffer.nbytes


def plan_problems(signature: Signature, transport: Members) -> Iterator[str]:
    """Yield the error messages about the arguments that only plans have."""
    if signature.memory == HOST and signature.path != AUTO:
        yield f"path={signature.path!r} is for buffers in device memory, and buffer is in host memory"
    if problem := problem_of_sharing(signature):
        yield problem
    segment = signature.segment_nbytes
    if segment is not None and (not isinstance(segment, int) or segment < 0):
        yield f"segment_nbytes must be a number of bytes (0: whole messages), not {segment!r}"
    nodes = signature.topology
    if nodes is not None and (len(nodes) != transport.size or not all(isinstance(node, int) for node in nodes)):
        yield f"the topology must be {transport.size} node numbers, one per rank, not {nodes!r}"
    if signature.codec:
        yield from _codec_problems(signature)


def _codec_problems(signature: Signature) -> Iterator[str]:
    """Yield the reasons why the requested codec cannot be used for this call."""
    from hpcdist.codecs import codec_of

    if (signature.call, signature.op, signature.dtype) != ("allreduce", "sum", "float32"):
        call = f"{signature.call} with op={signature.op!r} on {signature.dtype}"
        yield f"codecs support only allreduce with op='sum' on float32, got {call}"
    if algorithms.is_reproducible(signature.algorithm):
        yield f"{signature.algorithm} does not support codecs, whose results depend on the array and the schedule"
    if signature.codec in HALF_CODECS:
        return
    if has_trait(signature.algorithm, Trait.REDUNDANT):
        yield (
            f"{signature.algorithm} does not support codecs: several ranks send the same partial sums, so error "
            "feedback would be applied twice; choose another algorithm"
        )
    try:
        codec_of(signature.codec)
    except ValueError as error:
        yield str(error)


def compare(signatures: Sequence[Signature]) -> None:
    """Raise `ArgumentError` if the ranks passed different arguments to a collective, listing them by rank."""
    if len(set(signatures)) == 1:
        return
    compared = [member.name for member in fields(Signature) if member.compare]
    differing = [name for name in compared if len({getattr(signature, name) for signature in signatures}) > 1]
    calls = [", ".join(f"{name}={getattr(signature, name)!r}" for name in differing) for signature in signatures]
    text = format_rank_messages(calls)
    raise ArgumentError(f"the ranks do not make the same call. {text}. All must agree before data can move.")


def agree_on(transport: Members, signature: Signature, problem: str | None) -> None:
    """Raise `ArgumentError` on all ranks if any rank reports a `problem` or their arguments differ. Collective."""
    reports = transport.exchange((problem, signature), f"agree on {signature.call}")
    problems, signatures = zip(*reports, strict=True)
    raise_together(problems, ArgumentError)
    compare(signatures)


class AccumulatorFormat(NamedTuple):
    """The format in which a reduction holds its intermediate results.

    Each input element becomes `each` elements of `dtype`, which are reduced with `op`.
    """

    each: int
    dtype: np.dtype
    op: str


def accumulator_format(dtype: np.dtype, op: str, at_once: bool) -> AccumulatorFormat:
    """Return the format in which a reduction holds its intermediate results.

    This is the input's format, except for logical operators and for averages that cannot be computed in it.

    Args:
        dtype: Element type of the input.
        op: Reduction operator.
        at_once: Whether all ranks' contributions are summed in a single pass. In that case 16-bit types need no
            separate accumulator array.
    """
    if op in LOGICAL:
        return AccumulatorFormat(1, np.dtype(bool), LOGICAL[op])
    if op == "avg" and dtype.kind in "iu":
        if dtype.name in ("int32", "int64", "uint64"):
            return AccumulatorFormat(2, dtype, "sum")
        return AccumulatorFormat(1, np.dtype(np.int64), "sum")
    if op == "avg" and dtype.kind == "c":
        return AccumulatorFormat(2, np.finfo(dtype).dtype, op)
    if op == "avg" and dtype in HALF_FLOATS and not at_once:
        return AccumulatorFormat(1, np.dtype(np.float32), op)
    return AccumulatorFormat(1, dtype, op)
