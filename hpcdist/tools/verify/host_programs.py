"""Check the programs that calls and plans run for races, deadlocks and wrong results, without MPI.

All ranks run in this process on the reference engine, one instruction at a time and in random order. Each makes several
calls in a row. No message is buffered. Vector clocks record which accesses the flags and messages order.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from random import Random
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.algorithms.recursive_multiplying import recursive_multiplying
from hpcdist.algorithms.table import Trait, family_of
from hpcdist.collectives.run.host.arguments import DONE, Elements, EngineLayout, Neighbor, RunArguments, TypedProgram
from hpcdist.collectives.run.host.reference import ReferenceEngine
from hpcdist.device.buffers import address_of
from hpcdist.errors import ScheduleError
from hpcdist.schedule.hierarchy import Hierarchy
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.layout import near_equal
from hpcdist.schedule.program import HERE
from hpcdist.schedule.reach import reach
from hpcdist.schedule.reference import apply
from hpcdist.schedule.stages import CheckPattern, Sizes, lower_unbound, lower_zero_copy, with_check
from hpcdist.schedule.unbound import BANK_HEADER, BANKS, CHECK_HEADER, MAILBOXES, Neighborhood, UnboundProgram

WORD = 8  # bytes per element
CALLS = 3  # by each rank, so that banks are used again
MESSAGES, BOUNCED, SINGLE_COPY, ZERO_COPY = MODES = ("messages", "bounce buffers", "single copy", "zero-copy")


class _Memory:
    """The memory of all ranks, with the last accesses to each word and the messages in flight."""

    def __init__(self, size: int, words: int) -> None:
        self.words, self._used = np.zeros(words), 0
        self.clocks = np.eye(size, dtype=np.int32)  # [rank, other]: the other's last time that precedes the rank's now
        self.in_flight: set[_Message] = set()
        self._writer, self._written = np.zeros((2, words), np.int32)
        self._read = np.zeros((words, size), np.int32)

    def allocate(self, count: int) -> NDArray:
        self._used += count
        return self.words[self._used - count : self._used]

    def span(self, address: int, nbytes: int) -> slice:
        first = (address - address_of(self.words)) // WORD
        if nbytes and not 0 <= first <= self._used - nbytes // WORD:
            raise ScheduleError("an instruction accesses memory outside of all arrays")
        return slice(first, first + nbytes // WORD)

    def access(self, rank: int, span: slice, writes: bool) -> None:
        """Record an access, or raise ScheduleError if nothing orders it after a conflicting one."""
        clock = self.clocks[rank]
        if (self._written[span] > clock[self._writer[span]]).any() or (writes and (self._read[span] > clock).any()):
            raise ScheduleError(f"rank {rank} races with another rank for shared memory")
        for message in self.in_flight:
            if max(span.start, message.span.start) < min(span.stop, message.span.stop) and (writes or message.writes):
                raise ScheduleError(f"rank {rank} accesses memory that rank {message.rank} has in flight")
        if writes:
            self._writer[span], self._written[span] = rank, clock[rank]
        else:
            self._read[span, rank] = clock[rank]

    def release(self, rank: int) -> NDArray:
        """Return the clock that a flag or a message of `rank` carries."""
        clock = self.clocks[rank].copy()
        self.clocks[rank, rank] += 1
        return clock


class _Message:
    """A send or a receive, with the `Test` method of a request. It completes only once both have started."""

    def __init__(self, memory: _Memory, rank: int, span: slice, writes: bool) -> None:
        self.rank, self.span, self.writes, self._memory = rank, span, writes, memory
        self.clock, self.partner = memory.release(rank), self
        memory.in_flight.add(self)

    def Test(self, status: _Rank) -> bool:
        if self.partner is self:
            return False
        memory, (send, receive) = self._memory, sorted((self, self.partner), key=lambda transfer: transfer.writes)
        data = memory.words[send.span]
        if self.partner in memory.in_flight:
            if data.size > memory.words[receive.span].size:
                raise ScheduleError(f"rank {send.rank} sends more than rank {receive.rank} expects")
            memory.words[receive.span][: data.size] = data
        memory.in_flight.remove(self)
        if self.writes:
            np.maximum(memory.clocks[self.rank], send.clock, out=memory.clocks[self.rank])
        memory.access(self.rank, self.span, self.writes)
        status.received = data.nbytes
        return True


class _Rank(ReferenceEngine):
    """An engine that reports its accesses. It is also its own communicator and status."""

    def __init__(
        self, rank: int, layout: EngineLayout, memory: _Memory, network: dict, flags: dict[int, NDArray]
    ) -> None:
        super().__init__(self, 0, self, layout)
        self.rank, self.received, self._shared, self._network, self._flags = rank, 0, memory, network, flags

    def memory(self, address: int, nbytes: int, writes: bool) -> NDArray[np.uint8]:
        self._shared.access(self.rank, self._shared.span(address, nbytes), writes)
        return super().memory(address, nbytes, writes)

    def signal(self, header: memoryview, flag: int) -> None:
        self._flags[self._bank_of(HERE)] = self._shared.release(self.rank)
        super().signal(header, flag)

    def has_reached(self, header: memoryview, goal: int, address: int) -> bool:
        if reached := super().has_reached(header, goal, address):
            np.maximum(self._shared.clocks[self.rank], self._flags[address], out=self._shared.clocks[self.rank])
        return reached

    def Isend(self, content: list[Any], peer: int, _tag: int) -> _Message:
        return self._post(content[0], (self.rank, peer), False)

    def Irecv(self, content: list[Any], peer: int, _tag: int) -> _Message:
        return self._post(content[0], (peer, self.rank), True)

    def Get_count(self) -> int:
        return self.received

    def _post(self, data: NDArray, pair: tuple[int, int], writes: bool) -> _Message:
        message = _Message(self._shared, self.rank, self._shared.span(address_of(data), data.nbytes), writes)
        unmatched = self._network[pair]
        if unmatched and unmatched[0].writes != writes:
            message.partner = unmatched.popleft()
            message.partner.partner = message
        else:
            unmatched.append(message)
        return message

    def steps(self) -> Iterator[bool]:
        """Run the bound program. Yield True after a failed poll, and False after each instruction."""
        self.begin()
        if (yield from self._waits) != DONE:
            raise ScheduleError(f"rank {self.rank} gets a message of the wrong size, or a wrong verdict")
        self.running = False


def nodes_of(topology: Sequence[int] | Hierarchy, bank_nbytes: int) -> list[Neighborhood]:
    """Return each rank's view of its node."""
    hierarchy = topology if isinstance(topology, Hierarchy) else Hierarchy(topology)
    return [hierarchy.node_of(rank, bank_nbytes) for rank in range(hierarchy.size)]


def expected_results(schedule: Schedule, inputs: NDArray) -> NDArray:
    """Return each rank's array after the transfers of `schedule` are applied to `inputs` [rank, element]."""
    return apply(schedule, inputs, near_equal(inputs.shape[1], schedule.chunks))


def run_interleaved(
    programs: Sequence[UnboundProgram],
    nodes: Sequence[Neighborhood],
    inputs: NDArray,
    verify: Callable[[int, int, NDArray], None],
    seed: int,
    in_place: bool = False,
    payload_nbytes: int = 0,
) -> None:
    """Run each rank's program once for each of `inputs` [call, rank, element], in one random interleaving.

    `verify` gets (call, rank, output) after each run. Raise ScheduleError on a race, a deadlock or a modified input.
    """
    size, count = inputs.shape[1:]
    typed = [TypedProgram(program, Elements(WORD, inputs.dtype, "sum"), "", 1) for program in programs]
    check, banks = (CHECK_HEADER + payload_nbytes) // WORD, BANKS * nodes[0].bank_nbytes // WORD
    parts = [(count, count, banks, check, MAILBOXES * check, 2, program.scratch_nbytes // WORD) for program in typed]
    memory = _Memory(size, sum(map(sum, parts)))
    arrays = [[*map(memory.allocate, counts)] for counts in parts]
    network: dict[tuple[int, int], deque[_Message]] = defaultdict(deque)
    flags: dict[int, NDArray] = {}

    def calls(rank: int) -> Iterator[bool]:
        source, target, _, outgoing, incoming, turns, scratch = arrays[rank]
        source, node = target if in_place else source, nodes[rank]
        neighbors = (arrays[other] for other in node.ranks)
        addresses = tuple(Neighbor(*map(address_of, (own[2], own[in_place], own[1]))) for own in neighbors)
        places = address_of(turns), False, address_of(outgoing), address_of(incoming), check * WORD
        engine = _Rank(rank, EngineLayout(addresses, node.me, node.bank_nbytes, *places), memory, network, flags)
        engine.scratch = scratch
        engine.bind(typed[rank], RunArguments(address_of(source), address_of(target), length=count))
        for call, values in enumerate(inputs[:, rank]):
            for array, content in ((target, -1), (source, values)):
                engine.memory(address_of(array), array.nbytes, True).view(array.dtype)[:] = content
            yield from engine.steps()
            if not (in_place or np.array_equal(source, values)):
                raise ScheduleError(f"the input of rank {rank} was modified")
            verify(call, rank, engine.memory(address_of(target), target.nbytes, True).view(target.dtype))

    _interleave({rank: calls(rank) for rank in range(size)}, Random(seed))


def _interleave(ranks: dict[int, Iterator[bool]], random: Random) -> None:
    blocked: set[int] = set()
    while ranks:
        if not (ready := [rank for rank in ranks if rank not in blocked]):
            raise ScheduleError(f"deadlock; rank {min(ranks)} has not finished")
        rank = random.choice(ready)
        for _ in range(random.choice((1, 4, 1000))):  # a rank that runs far ahead exposes missing waits
            waits = next(ranks[rank], None)
            if waits:
                blocked.add(rank)
                break
            blocked.clear()
            if waits is None:
                del ranks[rank]
                break


def programs_for(
    schedule: Schedule, nodes: Sequence[Neighborhood], mode: str, sizes: Sizes, average: bool, in_place: bool
) -> list[UnboundProgram]:
    """Return each rank's program in one of `MODES`, as a blocking call builds it, or as a plan does for zero-copy."""
    leaders = sorted({node.ranks[0] for node in nodes})
    between, programs = recursive_multiplying(len(leaders)), []
    for rank, node in enumerate(nodes):
        if mode == ZERO_COPY:
            access = reach(schedule, node.ranks)
            programs.append(lower_zero_copy(schedule, rank, sizes, access, node, average, not in_place))
            continue
        program = lower_unbound(schedule, rank, sizes, average, None if mode == MESSAGES else node, mode == SINGLE_COPY)
        has_banks = len(node.ranks) > 1 or any(stage.uses_banks for stage in program.stages)
        programs.append(with_check(program, CheckPattern(node if has_banks else None, leaders, between), rank))
    return programs


def check_program(
    schedule: Schedule,
    topology: Sequence[int] | Hierarchy,
    mode: str,
    count: int,
    seed: int = 0,
    average: bool = False,
    in_place: bool = False,
) -> None:
    """Check the programs of a schedule in one random interleaving.

    Args:
        schedule: A schedule of any collective.
        topology: The node of each rank, or the whole hierarchy.
        mode: How data moves within a node; one of `MODES`.
        count: Elements in the whole array. Banks hold `count // 4` of them or more, so large arrays take rounds.
        seed: Random seed for the interleaving and the input values.
        average: Whether to divide the sums by the number of ranks.
        in_place: Whether the input is also the output.

    Raises:
        ScheduleError: On a data race, a deadlock or a wrong result.
    """
    nodes = nodes_of(topology, BANK_HEADER + WORD * max(32 * schedule.all_chunks, count // 16))
    sizes = Sizes(count, WORD, [max(2, count // 20)] * schedule.size, per_round=seed % 3)
    inputs = np.random.default_rng(seed).integers(1, 1 << 30, (CALLS, schedule.size, count)).astype(float)
    expected = [expected_results(schedule, values) / (schedule.size if average else 1) for values in inputs]
    lengths = np.diff(near_equal(count, schedule.chunks))

    def verify(call: int, rank: int, output: NDArray) -> None:
        delivered = np.repeat(schedule.delivered_to(rank), lengths)
        if not np.array_equal(output[delivered], expected[call][rank, delivered]):
            raise ScheduleError(f"rank {rank} ends with a wrong result")
        if not in_place and (output[~delivered] != -1).any():
            raise ScheduleError(f"rank {rank} writes outside its part of the output")

    try:
        run_interleaved(
            programs_for(schedule, nodes, mode, sizes, average, in_place), nodes, inputs, verify, seed, in_place
        )
    except ScheduleError as error:
        raise ScheduleError(f"{schedule.name} on {schedule.size} ranks, with {mode} (seed {seed}): {error}.") from None


def check_host_programs(schedule: Schedule, topology: Sequence[int]) -> int:
    """Check an all-reduce in each way that host arrays can run it, and return the number of interleavings checked."""
    uses_memory = Trait.IN_MEMORY in family_of(schedule.name).traits
    variants = [
        (mode, in_place) for mode in (MESSAGES, *[BOUNCED, ZERO_COPY] * uses_memory) for in_place in (False, True)
    ]
    for seed, (mode, in_place) in enumerate(variants):
        check_program(schedule, topology, mode, 2 * schedule.size + 1, seed, seed % 4 in (1, 2), in_place)
    return len(variants)
