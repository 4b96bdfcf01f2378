"""Choose and build the programs of blocking calls on host arrays, once per kind of call and size class.

The choice depends only on the call's arguments and on facts that the ranks agreed on when the communicator was first
used. So a rank builds a program without communicating, and ranks that make the same call build matching programs.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from hpcdist import algorithms
from hpcdist.collectives.decide import Decision, decide
from hpcdist.collectives.facts import Facts
from hpcdist.collectives.signature import REDUCING, Signature, problem_of_options, schedule_of
from hpcdist.device.paths import AUTO
from hpcdist.errors import ArgumentError
from hpcdist.executor.averaged import AccumulatorFormat, accumulator_format
from hpcdist.executor.unbound.executor import CallProgram, UnboundExecutor
from hpcdist.executor.unbound.messages import MAX_RIDING, MessageStage
from hpcdist.executor.unbound.shared import DirectStage, TwoShotStage
from hpcdist.executor.unbound.stage import Elements, Stage
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.unbound import lower_unbound
from hpcdist.transport.shared_memory import NO_SHARED_BUFFERS
from hpcdist.tuning import by_size
from hpcdist.tuning.auto import load_selection
from hpcdist.tuning.table import Selection

SMALLEST_CLASS = 4096  # bytes; the upper limits of the size classes are the powers of two from here up


def identity_of(*arguments: object) -> int:
    """Return a 63-bit hash of the arguments' text, which is equal on all ranks for equal arguments."""
    return xxh3_64_intdigest(repr(arguments).encode()) >> 1


class CallKind(NamedTuple):
    """The arguments that select a program, except for the size.

    `purpose` distinguishes hpcdist's own auxiliary calls from those of the user.
    """

    collective: str
    dtype: np.dtype
    op: str
    algorithm: str
    root: int = 0
    purpose: str = ""

    @property
    def uses_table(self) -> bool:
        """Whether a selection table can choose the algorithm."""
        return self.collective == "allreduce" and self.algorithm == AUTO


class SizeClass(NamedTuple):
    """The program that serves one kind of call for `smallest` to `largest` elements.

    `accumulator` is the format to which the caller must convert the data first, or None if it needs no conversion.
    """

    smallest: int
    largest: int
    program: CallProgram
    accumulator: AccumulatorFormat | None


class Programs:
    """The programs of one communicator's blocking calls.

    Attributes:
        table: The selection table for all-reduce, if any.
    """

    def __init__(self, executor: UnboundExecutor, not_bounced: str | None) -> None:
        """`not_bounced` is the reason why `executor` has no bounce buffers, or None if it has."""
        self.table: Selection | None = None
        self._executor, self._transport, self._not_bounced = executor, executor.transport, not_bounced
        self._classes: dict[CallKind, list[SizeClass]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._classes.values()))

    def clear(self) -> None:
        """Drop all programs, and the scratch buffer that they share."""
        self._classes.clear()
        self._executor.drop_scratch()

    def get(self, kind: CallKind, count: int) -> SizeClass:
        """Return the size class of a call of `count` elements, building its program if this is the first such call.

        Raises:
            ArgumentError: On this rank only, if the operator or the algorithm is invalid.
        """
        for known in self._classes.get(kind, ()):
            if known.smallest <= count <= known.largest:
                return known
        if kind.collective != "barrier" and (problem := problem_of_options(self._signature(kind, 0), self._transport)):
            raise ArgumentError(problem)
        smallest, largest = self._limits(kind, count)
        stages, name, accumulator = self._stages(kind, largest)
        what = f"{kind.collective} by {name}, {kind.op} of {kind.dtype}" if kind.collective in REDUCING else name
        identity = identity_of(*kind._replace(dtype=str(kind.dtype)), largest)  # type: ignore[arg-type]
        made = SizeClass(smallest, largest, self._executor.program(stages, identity, what), accumulator)
        self._classes.setdefault(kind, []).append(made)
        return made

    def _signature(self, kind: CallKind, count: int) -> Signature:
        """Describe a call for validation and for the choice of algorithm. Data that is only moved counts as bytes."""
        if kind.collective in REDUCING:
            return Signature(kind.collective, count, kind.dtype.name, kind.op, kind.algorithm, kind.root)
        return Signature(kind.collective, count * kind.dtype.itemsize, "uint8", kind.op, kind.algorithm, kind.root)

    def _limits(self, kind: CallKind, count: int) -> tuple[int, int]:
        """Return the smallest and the largest count of the size class of `count`.

        Classes end at powers of two, and wherever a size range of the selection table ends.
        """
        each = self._signature(kind, 1).nbytes
        nbytes = count * each
        above = max(SMALLEST_CLASS, 1 << (nbytes - 1).bit_length())
        ends = [above, above // 2 if above > SMALLEST_CLASS else -1]
        if kind.uses_table and self.table:
            ends += self.table.limits(self._transport.size, len(set(self._transport.topology)), kind.dtype.name)
        return max(end for end in ends if end < nbytes) // each + 1, min(end for end in ends if end >= nbytes) // each

    def _stages(self, kind: CallKind, count: int) -> tuple[list[Stage], str, AccumulatorFormat | None]:
        """Return the stages for up to `count` elements, the name of their algorithm, and the conversion they need."""
        executor, size, signature = self._executor, self._transport.size, self._signature(kind, count)
        if kind.collective == "barrier":
            return [executor.check_stage()], "barrier", None
        decision = None if self._is_direct(signature) else self._decide(signature)
        in_memory = decision is None or decision.bounced
        elements, accumulator = _elements(kind, at_once=in_memory)
        nbytes = count * elements.itemsize
        stages: list[Stage]
        if decision is None or decision.bounced:
            assert executor.buffers
            if kind.collective != "allreduce" or by_size.is_one_shot(size, nbytes):
                single = executor.single_copy and by_size.prefers_single_copy(kind.collective, size, nbytes)
                stages = [DirectStage(executor.buffers, self._direct(kind), elements, single)]
            else:
                stages = [executor.check_stage(), TwoShotStage(executor.buffers, elements)]
        elif self._rides(signature, decision, nbytes):
            stages = [executor.check_stage(self._direct(kind), elements)]
        else:
            stages = [executor.check_stage(), self._messages(decision, count, elements)]
        return stages, stages[-1].schedule.name, accumulator

    def _direct(self, kind: CallKind) -> Schedule:
        """Return the single-step schedule of a collective."""
        if kind.collective == "allreduce":
            return algorithms.one_shot(self._transport.size)
        return algorithms.for_collective(kind.collective, "direct", self._transport.size, kind.root)

    def _is_direct(self, signature: Signature) -> bool:
        """Return whether a collective other than all-reduce runs through the bounce buffers."""
        if signature.call == "allreduce" or signature.algorithm not in (AUTO, algorithms.SHARED):
            return False
        if signature.algorithm == AUTO:
            size = self._transport.size
            return not self._not_bounced and by_size.prefers_shared_memory(signature.call, size, signature.nbytes)
        if self._not_bounced:
            raise ArgumentError(f"algorithm='shared' needs bounce buffers, which are unavailable: {self._not_bounced}")
        return True

    def _decide(self, signature: Signature) -> Decision:
        transport = self._transport
        nodes, compiled = transport.topology, self._executor.compiled
        facts = Facts(signature, nodes, nodes, transport.sent_at_once, compiled, NO_SHARED_BUFFERS, self._not_bounced)
        return decide(facts, self.table and load_selection(self.table))

    def _rides(self, signature: Signature, decision: Decision, nbytes: int) -> bool:
        """Return whether a call's `nbytes` bytes are sent with the messages of the same-call check."""
        if self._executor.buffers or signature.call == "alltoall" or nbytes > MAX_RIDING:
            return False
        size, nodes = self._transport.size, len(set(self._transport.topology))
        ruled = signature.call == "allreduce" and self.table and self.table.choose(size, nodes, signature.dtype, nbytes)
        small = signature.algorithm == AUTO and not ruled and nbytes <= by_size.RIDING
        return small or decision.signature.algorithm == "recursive_doubling"  # the algorithm of the check

    def _messages(self, decision: Decision, count: int, elements: Elements) -> MessageStage:
        transport = self._transport
        schedule = schedule_of(decision.signature, transport.size, transport.topology)
        between, inside = (
            max(1, nbytes // elements.itemsize) for nbytes in (decision.segment_nbytes, decision.node_segment_nbytes)
        )
        segments = [inside if node == transport.topology[transport.rank] else between for node in transport.topology]
        program = lower_unbound(schedule, transport.rank, count, segments, elements.op == "avg")
        return MessageStage(program, elements, schedule.chunks, self._executor.compiled)


def _elements(kind: CallKind, at_once: bool) -> tuple[Elements, AccumulatorFormat | None]:
    """Return the format of a call's data while it is communicated, and the conversion to it if one is needed."""
    if kind.collective not in REDUCING:
        return Elements.moved(kind.dtype.itemsize), None
    room = accumulator_format(kind.dtype, kind.op, at_once)
    as_it_is = kind.dtype.kind == "c" or (room.each, room.dtype) == (1, kind.dtype)  # complex is two floats already
    return Elements(room.each * room.dtype.itemsize, room.dtype, room.op), None if as_it_is else room
