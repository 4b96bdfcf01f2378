"""The programs of a communicator's blocking calls: one for each kind of call and size class, built on first use."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcdist import algorithms
from hpcdist.algorithms.custom import is_custom
from hpcdist.algorithms.reproducible import EXCHANGE
from hpcdist.collectives.call_info import CallInfo, without_order
from hpcdist.collectives.decide import decide
from hpcdist.collectives.decision import Decision
from hpcdist.collectives.programs import Format, chosen_schedule, identity_of, lowered, sizes_for
from hpcdist.collectives.signature import REDUCING, Signature, problem_of_options
from hpcdist.collectives.situation import busy_nics
from hpcdist.device.paths import AUTO
from hpcdist.errors import ArgumentError
from hpcdist.executor.averaged import AccumulatorFormat
from hpcdist.executor.host.arguments import Elements, TypedProgram
from hpcdist.executor.host.executor import MOST_KEPT_NBYTES, Executor
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.stages import CheckPattern, riding_with_check, with_check
from hpcdist.schedule.summation_order import has_canonical_order
from hpcdist.schedule.unbound import UnboundProgram
from hpcdist.transport.shared_memory import NO_SHARED_BUFFERS
from hpcdist.tuning import levels
from hpcdist.tuning.auto import load_selection
from hpcdist.tuning.choice import LIBRARY, Source

if TYPE_CHECKING:
    from hpcdist.tuning.table import Selection

SMALLEST_CLASS = 256  # bytes; the upper limits of the size classes are the powers of two from here up
RIDING = 1 << 13  # bytes up to which "auto" sends the data with the check, if the ranks share no memory
MAX_RIDING = 1 << 15  # bytes that can ride with the same-call check; below the eager limits of TCP transports
CHECK_PATTERN = "recursive_doubling"


class CallKind(NamedTuple):
    """The arguments that select a program, except for the size.

    `has_counts` is true for a call with unequal counts. `purpose` distinguishes hpcdist's own auxiliary
    calls from those of the user.
    """

    collective: str
    dtype: np.dtype
    op: str
    algorithm: str
    root: int = 0
    has_counts: bool = False
    purpose: str = ""

    @property
    def uses_table(self) -> bool:
        """Whether a selection table can choose the algorithm."""
        return self.algorithm == AUTO and self.collective != "barrier" and not self.purpose

    def signature(self, count: int) -> Signature:
        """Describe a call of `count` elements for validation and for the choice of algorithm."""
        collective, dtype, op, algorithm, root, has_counts, _ = self
        counts = "unequal" if has_counts else None
        return Signature(collective, count, dtype.name, op, algorithm, root, counts=counts, itemsize=dtype.itemsize)


class SizeClass(NamedTuple):
    """The program that serves one kind of call for `smallest` to `largest` elements.

    `loaded` is the program in the engine's form. `accumulator` is the format to which the caller must convert the
    data first, or None if it needs no conversion.
    """

    smallest: int
    largest: int
    program: TypedProgram
    loaded: Any
    accumulator: AccumulatorFormat | None

    def own_scratch(self) -> np.ndarray | None:
        """Allocate the scratch memory for one call, if the communicator does not keep so much."""
        nbytes = self.program.scratch_nbytes
        return np.empty(nbytes, np.uint8) if nbytes > MOST_KEPT_NBYTES else None

    @property
    def uses_library(self) -> bool:
        """Whether the program is only the same-call check, after which the caller must call the MPI library."""
        return self.program.code.schedule.name == LIBRARY and not self.program.code.schedule.steps


class SizeClasses:
    """The programs of one communicator's blocking calls.

    Attributes:
        table: The selection table, if any.
    """

    def __init__(self, executor: Executor, not_bounced: str | None) -> None:
        """Start without programs.

        Args:
            executor: Runs the programs.
            not_bounced: The reason why the ranks of a node do not share memory, or None if they do.
        """
        self.table: Selection | None = None
        self._executor, self._transport, self._not_bounced = executor, executor.transport, not_bounced
        self._classes: dict[CallKind, list[SizeClass]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._classes.values()))

    def clear(self) -> None:
        """Drop all programs, and the scratch buffer that they share."""
        self._classes.clear()
        self._executor.drop_scratch()

    @cached_property
    def _check(self) -> CheckPattern:
        banks, nodes = self._executor.banks, self._transport.topology
        first = {node: rank for rank, node in reversed([*enumerate(nodes)])}
        leaders = range(len(nodes)) if self._not_bounced else sorted(first.values())
        return CheckPattern(banks.node if banks else None, leaders, algorithms.allreduce(CHECK_PATTERN, len(leaders)))

    @cached_property
    def _check_is_canonical(self) -> bool:
        """Whether data that rides with the check is added in the canonical order."""
        return len(self._check.leaders) == self._transport.size and has_canonical_order(self._check.between)

    def bare_check(self, name: str, identity: int) -> TypedProgram:
        """Return a program that only checks that all ranks make the same call."""
        nothing = UnboundProgram(Schedule(name, self._transport.size, 1, ()), ())
        return TypedProgram(with_check(nothing, self._check, self._transport.rank), Elements.moved(1), name, identity)

    def get(self, kind: CallKind, count: int) -> SizeClass:
        """Return the size class of a call of `count` elements, building its program if this is the first such call.

        Raises:
            ArgumentError: On this rank only, if the operator or the algorithm is invalid.
        """
        for known in self._classes.get(kind, ()):
            if known.smallest <= count <= known.largest:
                return known
        if kind.collective != "barrier" and (problem := problem_of_options(kind.signature(0), self._transport)):
            raise ArgumentError(problem)
        smallest, largest = self._limits(kind, count)
        identity = identity_of(kind.collective, str(kind.dtype), *kind[2:], largest)
        program, accumulator = self._build(kind, largest, identity)
        loaded = self._executor.load(program, keeps_scratch=program.scratch_nbytes <= MOST_KEPT_NBYTES)
        made = SizeClass(smallest, largest, program, loaded, accumulator)
        self._classes.setdefault(kind, []).append(made)
        return made

    def _limits(self, kind: CallKind, count: int) -> tuple[int, int]:
        """Return the smallest and the largest count of the size class of `count`.

        Classes end at powers of two, and wherever a size range of the selection table ends.
        """
        unit_nbytes = kind.signature(1).nbytes
        nbytes = count * unit_nbytes
        above = max(SMALLEST_CLASS, 1 << (nbytes - 1).bit_length())
        ends = [above, above // 2 if above > SMALLEST_CLASS else -1]
        if kind.uses_table and self.table:
            size = self._transport.size
            nodes = len(set(self._transport.topology))
            ends += self.table.limits(size, nodes, kind.dtype.name, collective=kind.collective)
            if 1 < nodes < size and not self.table.choose(size, nodes, kind.dtype.name, 0, collective=kind.collective):
                between = self.table.limits(nodes, nodes, kind.dtype.name, collective=kind.collective)
                ends += [limit * busy_nics(size, nodes, self._transport.nics) for limit in between]
        return max(end for end in ends if end < nbytes) // unit_nbytes + 1, min(
            end for end in ends if end >= nbytes
        ) // unit_nbytes

    def _build(self, kind: CallKind, count: int, identity: int) -> tuple[TypedProgram, AccumulatorFormat | None]:
        """Return the program for up to `count` elements, and the conversion that it needs."""
        if kind.collective == "barrier":
            return self.bare_check("barrier", identity), None
        transport = self._transport
        signature = kind._replace(algorithm=without_order(kind.algorithm, transport.size)).signature(count)
        nodes, compiled = transport.topology, self._executor.compiled
        known = transport.eager_limit, compiled, NO_SHARED_BUFFERS, self._not_bounced
        info = CallInfo(signature, nodes, nodes, *known, domains=transport.domains, nics=transport.nics)
        info = replace(
            info, racks=transport.racks, link_rate=transport.link_rate, tolerates_failures=transport.tolerates_failures
        )
        decision = decide(info, load_selection(self.table) if self.table and kind.uses_table else None)
        if self.table and kind.uses_table:
            from hpcdist.collectives.table_checks import log_unused

            log_unused(transport.rank, self.table, decision)
        if decision.signature.algorithm == LIBRARY:
            return self.bare_check(LIBRARY, identity), None
        if kind.uses_table and is_custom(decision.signature.algorithm):  # its definition may differ between ranks
            identity = identity_of(identity, algorithms.settled(decision.signature.algorithm, transport.size, nodes))
        elements, accumulator = Format.of(kind.collective, kind.dtype, kind.op, decision.is_direct, transport.size)
        if self._rides(signature, decision, count * elements.itemsize):
            sizes = sizes_for(transport, decision, count, elements.itemsize)
            code = riding_with_check(self._direct(kind), self._check, transport.rank, sizes, elements.op == "avg")
        else:
            code = lowered(transport, decision, chosen_schedule(decision), count, elements, self._executor.banks)
            code = with_check(code, self._check, transport.rank)
        name = code.schedule.name
        what = f"{kind.collective} by {name}, {kind.op} of {kind.dtype}" if kind.collective in REDUCING else name
        return TypedProgram(code, elements, what, identity), accumulator

    def _direct(self, kind: CallKind) -> Schedule:
        """Return the single-step schedule of a collective."""
        if kind.collective == "allreduce":
            return algorithms.one_shot(self._transport.size)
        return algorithms.for_collective(kind.collective, "direct", self._transport.size, kind.root)

    def _rides(self, signature: Signature, decision: Decision, nbytes: int) -> bool:
        """Return whether a call's `nbytes` bytes are sent with the messages of the same-call check."""
        size, nodes = self._transport.size, len(self._check.leaders)
        if (nodes == 1 and decision.bounced) or signature.call == "alltoall" or nbytes > MAX_RIDING:
            return False
        if algorithms.is_reproducible(signature.algorithm):
            is_small = nbytes <= RIDING or decision.signature.algorithm.endswith(EXCHANGE)
            return is_small and signature.algorithm == algorithms.REPRODUCIBLE and self._check_is_canonical
        if chosen := decision.by_levels:
            if self._transport.any_oversubscribed and signature.algorithm == AUTO:
                return True  # each further wait would cost a round of the scheduler
            is_allowed = signature.algorithm in (AUTO, algorithms.SHARED, f"{algorithms.SHARED}:{CHECK_PATTERN}")
            return is_allowed and levels.riding_seconds(decision.hierarchy, nbytes, decision.model) <= chosen.seconds
        is_small = signature.algorithm == AUTO and nbytes <= RIDING and decision.source is not Source.EXACT_RULE
        return (is_small and bool(self._not_bounced)) or (decision.signature.algorithm, nodes) == (CHECK_PATTERN, size)
