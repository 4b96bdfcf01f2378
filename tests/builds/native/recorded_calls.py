"""Draw seeded random calls, run them on the reference engine, and record them in the format that replay.c reads."""

import itertools
import random
import struct
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from hpcdist import algorithms
from hpcdist.algorithms.table import MULTIPLYING
from hpcdist.collectives.run.host.arguments import (
    DIFFERENT,
    DONE,
    MISMATCH,
    PENDING,
    Elements,
    EngineLayout,
    Neighbor,
    RunArguments,
    TypedProgram,
)
from hpcdist.collectives.run.host.reference import ReferenceEngine
from hpcdist.device.buffers import address_of
from hpcdist.kernels.reduce import HOST_DTYPES, LOGICAL, ops_for
from hpcdist.schedule.layout import near_equal
from hpcdist.schedule.stages import CheckPattern, Sizes, riding_with_check
from hpcdist.schedule.unbound import BANK_HEADER, BANKS, CHECK_HEADER, MAILBOXES, Action
from hpcdist.tools.verify.host_programs import (
    BOUNCED,
    MESSAGES,
    SINGLE_COPY,
    ZERO_COPY,
    nodes_of,
    programs_for,
)

# In the order of the enumerations in reduce.h.
NUMBER_TYPES = (
    *("float64", "float32", "float16", "bfloat16", "complex64", "complex128"),
    *("int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64", "bool"),
)
OPERATORS = ("sum", "prod", "max", "min", "band", "bor", "bxor", "land", "lor", "lxor")

RIDING = "riding with the check"
REDUCING = ("allreduce", "reduce_scatter", "reduce")
PARTED = ("reduce_scatter", "allgather", "gather", "scatter", "alltoall")  # these take unequal counts
ALGORITHMS = {
    "allreduce": (*algorithms.ALLREDUCE, "one_shot", "two_shot", "two_shot:2", "shared"),
    "reduce_scatter": ("direct", "ring", "circulant"),
    "allgather": ("direct", "ring", "circulant"),
    **{collective: tuple(known) for collective, known in algorithms.BY_COLLECTIVE.items()},
}
# The operators that reach an engine. Python converts the data for the others.
REDUCTIONS = [
    Elements(dtype.itemsize, dtype, op)
    for dtype in HOST_DTYPES.values()
    for op in ops_for(dtype)
    if (op not in LOGICAL or dtype.kind != "b") and (op != "avg" or dtype.kind not in "biuc")
]


class Array(NamedTuple):
    """The bytes of a whole array before and after a call, and the range of them that the rank holds."""

    before: np.ndarray
    after: np.ndarray
    held: slice


@dataclass
class Run:
    """One rank's part of a call. `arrays` has the input and the output, or one array for a call in place."""

    program: TypedProgram
    count: int
    key: int
    arrays: list[Array]
    starts: tuple[np.ndarray, ...] = ()
    largest: int = 0
    result: int = PENDING


@dataclass
class Call:
    collective: str
    algorithm: str
    mode: str
    runs: list[Run]
    rounds: int = 0

    def __str__(self):
        run = self.runs[0]
        counts = "unequal counts" if run.starts else f"{run.count} elements"
        place = "in place" if len(run.arrays) == 1 else "out of place"
        outcome = ", mismatched" if run.result == DIFFERENT else ""
        return f"{self.collective} by {self.algorithm}, {self.mode}, {counts}, {run.program.elements}, {place}{outcome}"


@dataclass
class Job:
    """Calls that follow each other on the same banks."""

    nodes: list
    calls: list[Call] = field(default_factory=list)
    most_messages: int = 0  # from one rank to another

    @property
    def check_nbytes(self):
        runs = (run for call in self.calls for run in call.runs if run.program.name == RIDING)
        return CHECK_HEADER + max((run.arrays[0].before.nbytes for run in runs), default=0)


# --- drawing ---


def random_bytes(numbers, elements, count, size):
    """Return the bytes of `count` elements. Special floats are so rare that most results of `size` ranks are finite."""
    dtype, bits = elements.dtype, numbers.integers(0, 256, count * elements.itemsize, np.uint8)
    if dtype.kind == "b":
        return (bits < numbers.choice([256 // size, 256 - 256 // size])).view(np.uint8)
    if dtype.kind in "iu":
        return bits | (elements.op == "prod")  # many even factors would give 0
    floats = bits.view(np.finfo(dtype).dtype if dtype.kind == "c" else dtype)
    special, usual = numbers.random((2, floats.size)) < 0.2 / size, numbers.standard_normal(floats.size)
    usual[special[0]] = numbers.choice([0.0, -0.0, np.inf, -np.inf, np.nan], special[0].sum())
    floats[~special[1]] = usual[~special[1]].astype(floats.dtype)
    return bits


def held_range(chunks, starts, itemsize):
    """Return the smallest range of bytes that contains the chunks in the mask `chunks`."""
    held = np.flatnonzero(chunks)
    return slice(starts[held[0]] * itemsize, starts[held[-1] + 1] * itemsize) if held.size else slice(0, 0)


class Drawer:
    """Draws jobs. Collectives and reductions are dealt in turn, so that few calls cover all of them."""

    def __init__(self, seed):
        self._luck, self._numbers = random.Random(seed), np.random.default_rng(seed)
        self._reductions = itertools.cycle(self._luck.sample(REDUCTIONS, len(REDUCTIONS)))
        self._collectives = itertools.cycle([*ALGORITHMS, *REDUCING, "allreduce", "allreduce"])

    def job(self, topology, calls):
        cell_nbytes = self._luck.choice([256, 1280, 4160] if len(topology) < 6 else [256])
        job = Job(nodes_of(topology, BANK_HEADER + cell_nbytes * len(topology)))
        if len(set(topology)) == 1:
            job.calls.append(self._call(job.nodes, "bcast", Elements.moved(3), long_by="direct"))
            job.calls.append(self._call(job.nodes, "allreduce", next(self._reductions), long_by="two_shot"))
        for number in range(calls):
            job.calls.append(self._mismatched(job.nodes) if number % 9 == 4 else self._next(job.nodes))
        run_reference(job)
        return job

    def _next(self, nodes):
        collective, itemsize = next(self._collectives), self._luck.choice([1, 3, 8, 24])
        elements = next(self._reductions) if collective in REDUCING else Elements.moved(itemsize)
        call = self._call(nodes, collective, elements)
        if collective in REDUCING and not call.runs[0].count:  # nothing was reduced, so deal this one again
            self._reductions = itertools.chain([elements], self._reductions)
        return call

    def _mismatched(self, nodes):
        """Return a call in which one rank makes another call, or has an invalid one."""
        call, other = (
            self._call(nodes, collective, self._luck.choice(REDUCTIONS), is_checked=True)
            for collective in self._luck.choices(REDUCING, k=2)
        )
        odd = self._luck.randrange(len(nodes))
        if self._luck.random() < 0.3:
            call.runs[odd].key = MISMATCH
        else:
            call.runs[odd] = other.runs[odd]
        return call

    def _mode(self, nodes, collective, is_checked):
        is_allreduce, is_one_node = collective == "allreduce", len(nodes[0].ranks) == len(nodes)
        if is_one_node:
            modes = [MESSAGES, BOUNCED, BOUNCED, BOUNCED] + [SINGLE_COPY] * 2 * (collective not in REDUCING)
        else:
            modes = [MESSAGES] + [RIDING] * (collective != "alltoall")
        return self._luck.choice(modes + [ZERO_COPY] * 2 * (is_allreduce and not is_checked))

    def _call(self, nodes, collective, elements, is_checked=False, long_by=None):
        """Draw a call. `long_by` is the algorithm of one that must take more rounds than there are banks."""
        luck, size, itemsize = self._luck, len(nodes), elements.itemsize
        mode = BOUNCED if long_by else self._mode(nodes, collective, is_checked)
        name = long_by or ("direct" if mode in (SINGLE_COPY, RIDING) else luck.choice(ALGORITHMS[collective]))
        if collective == "allreduce":
            schedule = algorithms.allreduce(name, size, [node.ranks[0] for node in nodes])
        else:
            schedule = algorithms.for_collective(collective, name, size, luck.randrange(size))
        most = (BANKS + 3) * nodes[0].bank_nbytes // itemsize
        count = luck.choice([luck.randrange(size + 1), 4 * size, luck.randrange(most // 8), most + luck.randrange(99)])
        count = most if long_by else count
        count -= count % size * (collective == "alltoall")
        starts, largest = [()] * size, 0
        if collective in PARTED and luck.random() < 0.4:
            starts, largest = self._unequal(collective, size, count // size)
        served = max(1, largest * size if starts[0] else count)
        served += luck.choice([0, luck.randrange(served)])  # a program serves a whole size class
        sizes = Sizes(served, itemsize, [max(2, served // luck.choice([1, 3, 2 * size]))] * size)
        in_place, average = collective != "alltoall" and luck.random() < 0.4, elements.op == "avg"
        if mode == RIDING:
            codes = [riding_with_check(schedule, check_of(nodes, rank), rank, sizes, average) for rank in range(size)]
        else:
            codes = programs_for(schedule, nodes, mode, sizes, average, in_place)
        identity, runs = luck.getrandbits(63), []
        for rank, (code, own) in enumerate(zip(codes, starts, strict=True)):
            offsets = own or [near_equal(count, schedule.chunks)] * 2
            held = schedule.supplied_by(rank), schedule.delivered_to(rank)
            held = [np.ones(schedule.chunks, bool)] if in_place else held
            arrays = [self._array(elements, size, *each) for each in zip(held, offsets, strict=False)]
            program = TypedProgram(code, elements, mode, identity)
            runs.append(Run(program, int(offsets[0][-1]), 0 if own else count, arrays, own, largest))
        return Call(collective, name, mode, runs)

    def _unequal(self, collective, size, typical):
        """Return each rank's chunk offsets of input and output, and the largest count."""
        counts = self._numbers.integers(0, typical + 2, (size, size)) * (self._numbers.random((size, size)) < 0.8)
        pairs = zip(counts, counts.T, strict=True) if collective == "alltoall" else [(counts[0], counts[0])] * size
        starts = [tuple(np.cumsum([0, *each]) for each in pair) for pair in pairs]
        return starts, int(max(np.diff(source).max() for source, _ in starts))

    def _array(self, elements, size, chunks, starts):
        before = random_bytes(self._numbers, elements, starts[-1], size)
        return Array(before, before.copy(), held_range(chunks, starts, elements.itemsize))


def check_of(nodes, rank):
    leaders, node = sorted({node.ranks[0] for node in nodes}), nodes[rank]
    return CheckPattern(node if len(node.ranks) > 1 else None, leaders, algorithms.allreduce(MULTIPLYING, len(leaders)))


# --- the reference ---


class Request(NamedTuple):
    """A receive of message `number` from the list `sent`, or a buffered send if that is None."""

    sent: list | None = None
    number: int = 0
    target: np.ndarray | None = None

    def Test(self, status):
        if self.sent is not None and self.number < len(self.sent):
            status.received = self.sent[self.number].size
            self.target[: status.received] = self.sent[self.number]
        return self.sent is None or self.number < len(self.sent)


class Comm:
    """One rank's communicator and status. `network` has the messages of each (sender, receiver)."""

    def __init__(self, rank, network):
        self.received, self._rank, self._network, self._receives = 0, rank, network, defaultdict(itertools.count)

    def Isend(self, content, peer, _tag):
        self._network[self._rank, peer].append(content[0].copy())
        return Request()

    def Irecv(self, content, peer, _tag):
        return Request(self._network[peer, self._rank], next(self._receives[peer]), content[0])

    def Get_count(self):
        return self.received


def run_reference(job):
    """Run the calls of `job`, which sets their results and final arrays."""
    size, bank_nbytes, network = len(job.nodes), job.nodes[0].bank_nbytes, defaultdict(list)
    banks, turns = np.zeros((size, BANKS * bank_nbytes), np.uint8), np.zeros((size, 2), np.int64)
    checks, comms = (
        np.zeros((size, 1 + MAILBOXES, job.check_nbytes), np.uint8),
        [Comm(rank, network) for rank in range(size)],
    )
    for call in job.calls:
        arrays = [(address_of(run.arrays[0].after), address_of(run.arrays[-1].after)) for run in call.runs]
        scratches = [np.zeros(run.program.scratch_nbytes, np.uint8) for run in call.runs]
        engines, ring_turns = [], turns[0, 1]
        for rank, (run, node) in enumerate(zip(call.runs, job.nodes, strict=True)):
            neighbors = tuple(Neighbor(address_of(banks[other]), *arrays[other]) for other in node.ranks)
            own = address_of(turns[rank]), False, *map(address_of, checks[rank, :2]), checks.shape[2]
            engine = ReferenceEngine(comms[rank], 0, comms[rank], EngineLayout(neighbors, node.me, bank_nbytes, *own))
            engine.scratch, starts = scratches[rank], [*map(address_of, run.starts)] or (0, 0)
            engine.bind(run.program, RunArguments(*arrays[rank], *starts, run.count, run.largest, run.key))
            engine.begin()
            engines.append(engine)
        while pending := [pair for pair in zip(call.runs, engines, strict=True) if pair[0].result == PENDING]:
            for run, engine in pending:
                run.result = engine.resume(False)
        agree = len({(run.program.identity, run.key) for run in call.runs}) == 1 and call.runs[0].key != MISMATCH
        assert {run.result for run in call.runs} == {DONE if agree else DIFFERENT}, str(call)
        call.rounds = int(1 + turns[0, 1] - ring_turns)
    job.most_messages = max(map(len, network.values()), default=0)


# --- the recording ---


def words(*values):
    """Encode integers as int64 and floats as float64."""
    return struct.pack("<" + "".join("d" if isinstance(each, float) else "q" for each in values), *values)


def encoded_program(program):
    (itemsize, dtype, op), stages = program.elements, program.code.stages
    instructions = [each for stage in stages for each in stage.instructions]
    yield words(NUMBER_TYPES.index(dtype.name), OPERATORS.index("sum" if op == "avg" else op), itemsize)
    yield words(program.inbox_offset, program.identity)
    yield words(max((each.number + 1 for each in instructions if each.action is Action.WAIT), default=0))
    yield words(max((len(each.operands + each.targets) for each in instructions), default=0), len(stages))
    for stage in stages:
        yield words(stage.chunks, stage.merged, stage.per_chunk, stage.capacity, stage.cells, stage.uses_banks)
        yield words(stage.repeats, len(stage.instructions))
        for each in stage.instructions:
            yield words(each.action, each.units, each.peer, each.number, float(each.divisor))
            yield words(len(each.operands), len(each.targets))
            for place in (each.extent, *each.operands, *each.targets):
                yield words(place.region, place.unit, place.neighbor, float(place.factor))


def float_format(dtype):
    """Return the size of the floats in `dtype` and the bits of their infinity, or zeros if it has none."""
    if dtype.kind in "biu":
        return 0, 0
    infinity = np.full(1, np.inf, np.finfo(dtype).dtype if dtype.kind == "c" else dtype)
    return infinity.itemsize, int.from_bytes(infinity.tobytes(), "little")


def encoded_run(run, luck):
    yield from encoded_program(run.program)
    yield words(run.count, run.largest, run.key)
    for starts in run.starts or ((), ()):
        yield words(len(starts), *starts)
    yield words(run.program.scratch_nbytes, *float_format(run.program.elements.dtype))
    yield words(luck.randrange(3), run.result, len(run.arrays) == 1)
    for before, after, held in run.arrays:
        yield words(luck.choice([0, 0, luck.randrange(64)]), held.start, held.stop - held.start)
        yield before[held].tobytes() + after[held].tobytes()


def encoded(jobs):
    """Return the input of replay.c. The alignment of the arrays and the ways of waiting are drawn here."""
    luck, parts = random.Random(0), [words(len(jobs))]
    for number, job in enumerate(jobs):
        has_int_handles, shares_core = number % 2, len(job.nodes) > 3
        parts.append(words(len(job.nodes), len(job.calls), job.nodes[0].bank_nbytes, job.check_nbytes))
        parts.append(words(has_int_handles, shares_core, job.most_messages))
        for rank, node in enumerate(job.nodes):
            parts.append(words(node.me, len(node.ranks), *node.ranks))
            for call in job.calls:
                parts += encoded_run(call.runs[rank], luck)
    return b"".join(parts)
