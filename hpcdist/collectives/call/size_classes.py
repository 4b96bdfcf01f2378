"""The programs of a communicator's blocking calls: one for each kind of call and size class, built on first use."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcdist import algorithms
from hpcdist.algorithms.custom import is_custom
from hpcdist.algorithms.reproducible import EXCHANGE
from hpcdist.collectives.agree.call_info import CallInfo, without_order
from hpcdist.collectives.agree.signature import REDUCING, AccumulatorFormat, Signature, problem_of_options
from hpcdist.collectives.choose import levels, radix
from hpcdist.collectives.choose.auto import load_selection
from hpcdist.collectives.choose.choice import LIBRARY, ChoiceSource
from hpcdist.collectives.choose.decide import decide, warn_if_replaced
from hpcdist.collectives.choose.decision import Decision, chosen_schedule
from hpcdist.collectives.choose.situation import busy_nics
from hpcdist.collectives.run.host.arguments import Elements, TypedProgram
from hpcdist.collectives.run.host.executor import MOST_KEPT_NBYTES, Executor
from hpcdist.collectives.run.host.programs import WireFormat, identity_of, lowered, sizes_for
from hpcdist.device.paths import AUTO
from hpcdist.errors import ArgumentError
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.stages import CheckPattern, riding_with_check, scattering_with_check, with_check
from hpcdist.schedule.summation_order import has_canonical_order
from hpcdist.schedule.unbound import UnboundProgram
from hpcdist.transport.shared_memory import NO_SHARED_BUFFERS
from hpcdist.util.recorder import RECORDER, SAME_CALL, SETTING_UP

if TYPE_CHECKING:
    from hpcdist.collectives.choose.table import Selection

SMALLEST_CLASS = 256  # bytes; the upper limits of the size classes are the powers of two from here up
RIDING = 1 << 13  # bytes up to which "auto" sends the data with the check, if the ranks share no memory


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
        self._executor = executor
        self._transport = executor.transport
        self._not_bounced = not_bounced
        self._classes: dict[CallKind, list[SizeClass]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._classes.values()))

    def clear(self) -> None:
        """Drop all programs, and the scratch buffer that they share."""
        self._classes.clear()
        self._executor.drop_scratch()

    @cached_property
    def _check(self) -> CheckPattern:
        """The pattern of the same-call check. With shared memory, only the first rank of a node sends messages."""
        topology = self._transport.topology
        first_ranks: dict[int, int] = {}
        for rank, node in enumerate(topology):
            first_ranks.setdefault(node, rank)
        leaders = range(len(topology)) if self._not_bounced else list(first_ranks.values())
        banks = self._executor.banks
        own_node = banks.node if banks else None
        is_doubling = len(leaders) <= 2 or radix.keeps_doubling(len(first_ranks), len(topology))
        pattern = radix.DOUBLING if is_doubling else radix.WHOLE_ARRAYS
        return CheckPattern(own_node, leaders, algorithms.allreduce(pattern, len(leaders)))

    @cached_property
    def _check_is_canonical(self) -> bool:
        """Whether data that is piggybacked on the check is added in the canonical order."""
        size = self._transport.size
        return len(self._check.leaders) == size and has_canonical_order(algorithms.recursive_doubling(size))

    @cached_property
    def _allreduce_limits(self) -> list[int]:
        """The sizes in bytes above which the check between nodes carries less of an all-reduce."""
        transport = self._transport
        nodes = len(set(transport.topology))
        if not 2 < nodes == transport.size:
            return [radix.riding_limit(nodes)]
        model = levels.nominal_model(transport.nics, transport.link_rate)
        return [limit for limit in (radix.crossover(nodes, model), radix.scattering_limit(nodes)) if limit]

    def bare_check(self, name: str, identity: int) -> TypedProgram:
        """Return a program that only checks that all ranks make the same call."""
        nothing = UnboundProgram(Schedule(name, self._transport.size, 1, ()), ())
        code = with_check(nothing, self._check, self._transport.rank)
        return TypedProgram(code, Elements.moved(1), name, identity, name if name == "barrier" else SAME_CALL)

    def get(self, kind: CallKind, count: int) -> SizeClass:
        """Return the size class of a call of `count` elements, building its program if this is the first such call.

        Raises:
            ArgumentError: On this rank only, if the operator or the algorithm is invalid.
        """
        for size_class in self._classes.get(kind, ()):
            if size_class.smallest <= count <= size_class.largest:
                return size_class
        return self._add(kind, count)

    @RECORDER.spanning(SETTING_UP)
    def _add(self, kind: CallKind, count: int) -> SizeClass:
        if kind.collective != "barrier" and (problem := problem_of_options(kind.signature(0), self._transport)):
            raise ArgumentError(problem)
        smallest, largest = self._limits(kind, count)
        identity = identity_of(
            kind.collective, str(kind.dtype), kind.op, kind.algorithm, kind.root, kind.has_counts, kind.purpose, largest
        )
        program, accumulator = self._build(kind, largest, identity)
        loaded = self._executor.load(program, keeps_scratch=program.scratch_nbytes <= MOST_KEPT_NBYTES)
        size_class = SizeClass(smallest, largest, program, loaded, accumulator)
        self._classes.setdefault(kind, []).append(size_class)
        return size_class

    def _limits(self, kind: CallKind, count: int) -> tuple[int, int]:
        """Return the smallest and the largest count of the size class of `count`.

        Classes end at powers of two, where the check stops carrying an all-reduce, and where a table's ranges end.
        """
        unit_nbytes = kind.signature(1).nbytes
        nbytes = count * unit_nbytes
        power_above = max(SMALLEST_CLASS, 1 << (nbytes - 1).bit_length())
        power_below = power_above // 2 if power_above > SMALLEST_CLASS else -1  # the first class includes 0 bytes
        ends = [power_above, power_below]
        if kind.collective == "allreduce":
            ends += self._allreduce_limits
        if kind.uses_table and self.table:
            ends += self._table_limits(self.table, kind)
        previous_end = max(end for end in ends if end < nbytes)
        own_end = min(end for end in ends if end >= nbytes)
        return previous_end // unit_nbytes + 1, own_end // unit_nbytes

    def _table_limits(self, table: Selection, kind: CallKind) -> list[int]:
        """Return the sizes in bytes above which `table` may choose another algorithm for these ranks."""
        size = self._transport.size
        nodes = len(set(self._transport.topology))
        dtype = kind.dtype.name
        limits = table.limits(size, nodes, dtype, collective=kind.collective)
        if 1 < nodes < size and not table.choose(size, nodes, dtype, 0, collective=kind.collective):
            # `decide` then applies the rule for one rank per node to the bytes that pass through one NIC.
            limits_per_nic = table.limits(nodes, nodes, dtype, collective=kind.collective)
            limits += [limit * busy_nics(size, nodes, self._transport.nics) for limit in limits_per_nic]
        return limits

    def _build(self, kind: CallKind, count: int, identity: int) -> tuple[TypedProgram, AccumulatorFormat | None]:
        """Return the program for up to `count` elements, and the conversion that it needs."""
        if kind.collective == "barrier":
            return self.bare_check("barrier", identity), None
        transport = self._transport
        signature = kind._replace(algorithm=without_order(kind.algorithm, transport.size)).signature(count)
        decision = self._decide(kind, signature)
        algorithm = decision.signature.algorithm
        if algorithm == LIBRARY:
            return self.bare_check(LIBRARY, identity), None
        if kind.uses_table and is_custom(algorithm):  # its definition may differ between ranks
            identity = identity_of(identity, algorithms.settled(algorithm, transport.size, transport.topology))
        elements, accumulator = WireFormat.of(kind.collective, kind.dtype, kind.op, decision.is_direct, transport.size)
        if self._piggybacks(signature, decision, count * elements.itemsize):
            sizes = sizes_for(transport, decision, count, elements.itemsize)
            code = riding_with_check(self._direct(kind), self._check, transport.rank, sizes, elements.op == "avg")
        elif self._scatters_with_check(decision, count * elements.itemsize):
            sizes = sizes_for(transport, decision, count, elements.itemsize)
            code = scattering_with_check(chosen_schedule(decision), transport.rank, sizes, elements.op == "avg")
        else:
            code = lowered(transport, decision, chosen_schedule(decision), count, elements, self._executor.banks)
            code = with_check(code, self._check, transport.rank)
        description = code.schedule.name
        if kind.collective in REDUCING:
            description = f"{kind.collective} by {code.schedule.name}, {kind.op} of {kind.dtype}"
        return TypedProgram(code, elements, description, identity, decision.title), accumulator

    def _decide(self, kind: CallKind, signature: Signature) -> Decision:
        """Choose the algorithm of a call on private host arrays, without communicating."""
        transport = self._transport
        info = CallInfo(
            signature,
            topology=transport.topology,
            hosts=transport.topology,
            eager_limit=transport.eager_limit,
            compiled=self._executor.compiled,
            not_in_place=NO_SHARED_BUFFERS,
            not_bounced=self._not_bounced,
            domains=transport.domains,
            nics=transport.nics,
            racks=transport.racks,
            link_rate=transport.link_rate,
            tolerates_failures=transport.tolerates_failures,
            serves_smaller=True,
        )
        if not (self.table and kind.uses_table):
            decision = decide(info, None)
            warn_if_replaced(transport.rank, signature, decision)
            return decision
        from hpcdist.collectives.choose.table_checks import log_unused

        decision = decide(info, load_selection(self.table))
        log_unused(transport.rank, self.table, decision)
        return decision

    def _direct(self, kind: CallKind) -> Schedule:
        """Return the single-step schedule of a collective."""
        if kind.collective == "allreduce":
            return algorithms.one_shot(self._transport.size)
        return algorithms.for_collective(kind.collective, "direct", self._transport.size, kind.root)

    def _scatters_with_check(self, decision: Decision, nbytes: int) -> bool:
        """Return whether the messages of the same-call check carry the scatter-reduce of a call's `nbytes` bytes."""
        size = self._transport.size
        is_among_all = len(self._check.leaders) == size and self._check.between.name == radix.WHOLE_ARRAYS
        is_quartering = (decision.signature.call, decision.signature.algorithm) == ("allreduce", radix.QUARTERING)
        return is_among_all and is_quartering and nbytes <= radix.scattering_limit(size)

    def _piggybacks(self, signature: Signature, decision: Decision, nbytes: int) -> bool:
        """Return whether a call's `nbytes` bytes are sent with the messages of the same-call check."""
        size = self._transport.size
        leaders = len(self._check.leaders)
        pattern = self._check.between.name
        sends_no_messages = leaders == 1 and decision.bounced
        nodes = len(set(self._transport.topology))
        is_allreduce = signature.call == "allreduce"
        limit = radix.riding_limit(nodes) if is_allreduce else radix.MAX_RIDING
        if sends_no_messages or signature.call == "alltoall" or nbytes > limit:
            return False
        if algorithms.is_reproducible(signature.algorithm):
            is_small = nbytes <= RIDING or decision.signature.algorithm.endswith(EXCHANGE)
            return is_small and signature.algorithm == algorithms.REPRODUCIBLE and self._check_is_canonical
        if prediction := decision.by_levels:
            if self._transport.any_oversubscribed and signature.algorithm == AUTO:
                return True  # each further wait would cost a round of the scheduler
            in_check_order = (f"{algorithms.SHARED}:{name}" for name in radix.RIDERS)
            if signature.algorithm not in (AUTO, algorithms.SHARED, *in_check_order):
                return False
            return levels.riding_seconds(decision.hierarchy, nbytes, decision.model, pattern) <= prediction.seconds
        if decision.signature.algorithm in (radix.DOUBLING, pattern) and leaders == size:
            return True  # the check has the bits of the chosen algorithm
        if is_allreduce and decision.model and nodes == size:
            return False  # the choice has counted the check
        may_override = signature.algorithm == AUTO and decision.source is not ChoiceSource.EXACT_RULE
        return may_override and nbytes <= RIDING and bool(self._not_bounced)
