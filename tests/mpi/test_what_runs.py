"""Execution matches `plan.schedule`: each rank's reads and writes are traced by address and compared with it.

Messages are traced from the runner's operations, and bounce buffers from the functions that the kernel calls.
"""

import ctypes
from collections import defaultdict
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
from mpi4py import MPI

import hpcdist
from hpcdist import algorithms
from hpcdist.collectives.plan import Collective
from hpcdist.device.buffers import address_of
from hpcdist.errors import AgreedError
from hpcdist.executor.intranode import bounce_job, bounce_layout
from hpcdist.kernels.jit import SWITCH
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Rows, Step
from hpcdist.transport.mpi import MpiTransport, transport_of
from hpcdist.transport.shared_memory import views

pytestmark = pytest.mark.mpi(min_size=2)

COMM = MPI.COMM_WORLD
RANK, SIZE = COMM.rank, COMM.size
WORD = 8  # bytes per element
NODES = {"one node": [0] * SIZE, "two nodes": [int(rank > SIZE // 2) for rank in range(SIZE)]}


@pytest.fixture
def comm():
    duplicate = COMM.Dup()
    yield duplicate
    duplicate.Free()


# --- expected transfers ---


def rows_of(schedule, chunk_map):
    """Return one row per transferred element: (step, src, source element, dst, target element, reduces)."""
    found = []
    for number, step in enumerate(schedule.steps):
        for row in step.rows():
            count = chunk_map.start(row.dst_chunk + row.count) - chunk_map.start(row.dst_chunk)
            at = np.arange(count)
            columns = (
                number,
                row.src,
                chunk_map.start(row.src_chunk) + at,
                row.dst,
                chunk_map.start(row.dst_chunk) + at,
            )
            found.append(np.stack(np.broadcast_arrays(*columns, row.reduce), axis=1))
    return np.concatenate([*found, np.empty((0, 6), int)])


def compare(schedule, chunk_map, recorded):
    """Assert that the recorded transfers equal the schedule's and that writes to each element are in step order."""
    wanted = rows_of(schedule, chunk_map)
    found = np.concatenate([*map(np.asarray, recorded), np.empty((0, 5), int)]).astype(int)
    order = np.lexsort(found.T)
    wanted = wanted[np.lexsort(wanted[:, 1:].T)]
    np.testing.assert_array_equal(found[order], wanted[:, 1:])
    steps = np.empty(len(found), int)
    steps[order] = wanted[:, 0]
    last: dict = {}
    for step, (_, _, dst, element, _) in zip(steps.tolist(), found.tolist(), strict=True):
        assert last.get((dst, element), -1) <= step
        last[dst, element] = step


# --- tracing messages and direct access to peer memory ---


def bound_requests(monkeypatch):
    """Return a dict, filled as plans are bound: request id or handle address -> (request, address, nbytes, peer)."""
    known = {}
    for name in ("send", "receive"):
        original = getattr(MpiTransport, name)

        def binding(self, memory, peer, tag, original=original):
            request = original(self, memory, peer, tag)
            known[id(request)] = (request, address_of(memory), memory.nbytes, peer)
            if request.native:
                known[request.native.address] = known[id(request)]
            return request

        monkeypatch.setattr(MpiTransport, name, binding)
    return known


def events_of_calls(calls, known):
    """Yield the Python runner's events as (kind, source addresses, target addresses, nbytes, peer)."""
    for call in calls:
        if call.request is None:
            yield (
                call.op,
                [*map(address_of, call.sources)],
                [*map(address_of, call.targets)],
                call.targets[0].nbytes,
                -1,
            )
        elif call.act.name == "START" and id(call.request) in known:
            _, address, nbytes, peer = known[id(call.request)]
            yield call.operation.kind.name, [address], [address], nbytes, peer


def events_of_table(runner, known):
    """Yield the compiled runner's events from its table, in the format of `events_of_calls`."""
    from hpcdist.executor import compiled
    from hpcdist.kernels import in_order

    table = runner._table
    for row in table[compiled.HEAD :].reshape(-1, compiled.ROW).tolist():
        kind = row[0]
        if kind == compiled.STARTS:
            _, address, nbytes, peer = known[row[1]]
            yield "RECV", [address], [address], nbytes, peer
        elif kind == compiled.SENDS:
            yield "SEND", [row[2]], [row[2]], row[3], row[5]
        elif kind == compiled.COPIES:
            yield "", [row[2]], [row[3]], row[1], -1
        elif kind == compiled.COMBINES:
            yield "sum", row[2:4], [row[4]], row[1] * WORD, -1
        elif kind == compiled.REDUCES:
            fields = (ctypes.c_int64 * in_order.ADDRESSES).from_address(row[2])
            sources, targets = fields[in_order.SOURCES], fields[in_order.DESTINATIONS]
            places = (ctypes.c_int64 * (sources + targets)).from_address(row[2] + 8 * in_order.ADDRESSES)
            yield "sum", places[:sources], places[sources:], fields[in_order.COUNT] * WORD, -1


def recorded(plan, known, peers):
    """Return this rank's events, with addresses inside a buffer translated to (rank, element)."""
    runner = plan.bound._runner
    events = events_of_calls(plan.bound._calls, known) if runner.name == "python" else events_of_table(runner, known)

    def place(address):
        for rank, (first, nbytes) in peers.items():
            if first <= address < first + nbytes:
                return rank, (address - first) // WORD
        return None, address

    return [
        (what, [*map(place, sources)], [*map(place, targets)], nbytes // WORD, peer)
        for what, sources, targets, nbytes, peer in events
    ]


def transfers(everybody):
    """Yield the transfers of all ranks as (src, element, dst, element, reduces), in each rank's order."""
    sent = defaultdict(list)
    for rank, events in enumerate(everybody):
        for what, sources, _, count, peer in events:
            if what == "SEND":
                assert sources[0][0] == rank
                sent[rank, peer].append((sources[0][1], count))
    for rank, events in enumerate(everybody):
        boxes = {}  # scratch address -> (rank, element) of its contents
        for what, sources, targets, count, peer in events:
            at = np.arange(count)
            if what == "SEND":
                continue
            if what == "RECV":
                element, sent_count = sent[peer, rank].pop(0)
                assert sent_count == count
                if targets[0][0] is None:
                    boxes[targets[0][1]] = (peer, element)
                else:
                    yield columns(peer, element + at, rank, targets[0][1] + at, 0)
                continue
            where = [
                boxes.get(address, (None, address)) if owner is None else (owner, address) for owner, address in sources
            ]
            assert None not in {owner for owner, _ in where}
            owner, element = targets[0]
            foreign = [each for each in where if each != (owner, element)]
            assert len(foreign) == len(where) - bool(what)  # a reduction also reads its own target
            for src, first in foreign:
                yield columns(src, first + at, owner, element + at, bool(what))
            for other, behind in targets[1:]:
                yield columns(rank, element + at, other, behind + at, 0)
    assert not any(sent.values())


def columns(*each):
    return np.stack(np.broadcast_arrays(*each), axis=1)


@pytest.mark.sampled
@pytest.mark.paired(times=3)
@pytest.mark.parametrize(
    "compiled", [pytest.param("0", id="python"), pytest.param("1", id="compiled", marks=pytest.mark.compiled)]
)
@pytest.mark.parametrize("topology", NODES.values(), ids=NODES)
@pytest.mark.parametrize("name", [*algorithms.ALLREDUCE, "shared", "shared:ring", "one_shot", "two_shot:2"])
def test_messages_and_peer_memory_accesses_match_the_schedule(comm, monkeypatch, name, topology, compiled):
    in_place = name.startswith("shared")
    monkeypatch.setenv(SWITCH, compiled)
    known, count = bound_requests(monkeypatch), 1000 * SIZE + 3
    buffer = hpcdist.empty(count, "float64", comm) if in_place else np.empty(count)
    plan = hpcdist.plan(comm, buffer, algorithm=name, topology=topology, segment_nbytes=800)
    assert plan.bound.executor == ("compiled" if compiled == "1" else "python")
    peers = {RANK: (address_of(buffer), buffer.nbytes)}
    if in_place:
        ranks = [rank for rank in range(SIZE) if topology[rank] == topology[RANK]]
        arrays = views(transport_of(comm), buffer, ranks)
        peers = {rank: (address_of(array), array.nbytes) for rank, array in zip(ranks, arrays, strict=True)}
    everybody = comm.gather(recorded(plan, known, peers))
    if RANK == 0:
        compare(plan.schedule, ChunkMap.near_equal(plan.schedule, count), transfers(everybody))
    plan.close()


# --- tracing bounce buffers ---


class Recorder:
    """Intercepts and records the copy and reduce calls of a bounce kernel."""

    def __init__(self, bound, kernel):
        self.events, self.epoch = [], 0
        self.bound, self.kernel, self.job = bound, kernel, bound._job
        copies = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_int64)
        reduces = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int64)
        self.keep = []
        for field, kind, record in (
            (kernel.COPY, copies, self.copy),
            (kernel.STREAM, copies, self.copy),
            (kernel.REDUCE, reduces, self.reduce),
        ):
            original = kind(int(self.job[field]))
            instead = kind(partial(self.call, record, original))
            self.keep += [original, instead]
            self.job[field] = ctypes.cast(instead, ctypes.c_void_p).value

    def call(self, record, original, *arguments):
        epoch = self.epoch + int(self.job[self.kernel.PASSED]) * (self.epoch > 0)
        self.events.append((epoch, *record(*arguments)))
        return original(*arguments)

    def copy(self, target, source, nbytes):
        return "copy", [source], target, nbytes

    def reduce(self, row):
        from hpcdist.kernels import in_order

        fields = (ctypes.c_int64 * in_order.ADDRESSES).from_address(row)
        places = (ctypes.c_int64 * (SIZE + 1)).from_address(row + 8 * in_order.ADDRESSES)
        return "reduce", places[:SIZE], places[SIZE], fields[in_order.COUNT] * WORD


def replayed(everybody, buffers, bounces, nbytes):
    """Replay all ranks' events and yield the transfers. A rank sees other ranks' writes only after a barrier."""
    words = nbytes // WORD
    memory = np.full((SIZE, words, 2), -1)  # origin (rank, element) of each bounce buffer word
    for epoch in range(1 + max((event[0] for events in everybody for event in events), default=0)):
        before = memory.copy()
        for rank, events in enumerate(everybody):

            def place(address, rank=rank):
                for first, size in buffers[rank]:
                    if first <= address < first + size:
                        return None, (address - first) // WORD
                for other, first in enumerate(bounces[rank]):
                    if first <= address < first + nbytes:
                        return other, (address - first) // WORD
                raise AssertionError(f"rank {rank} touches memory that is none of these")

            def read(address, count, rank=rank, place=place, before=before):
                other, first = place(address)
                if other is None:
                    return columns(rank, first + np.arange(count))
                return (memory if other == rank else before)[other, first : first + count]

            for _, what, sources, target, size in (event for event in events if event[0] == epoch and event[-1]):
                count = size // WORD
                came = [read(source, count) for source in sources]
                other, first = place(target)
                if other is not None:
                    assert (what, other) == ("copy", rank)
                    memory[rank, first : first + count] = came[0]
                    continue
                mine = columns(rank, first + np.arange(count))
                foreign = [each for each in came if not np.array_equal(each, mine)]
                assert len(foreign) == (SIZE - 1 if what == "reduce" else 1)
                for each in foreign:
                    yield columns(each[:, 0], each[:, 1], rank, mine[:, 1], what == "reduce")


@pytest.mark.compiled
@pytest.mark.sampled
@pytest.mark.parametrize("in_place", [True, False])
@pytest.mark.parametrize("count", [1, 500, 5000, 32768, 100_003])
def test_bounce_buffer_transfers_match_the_schedule(comm, count, in_place):
    buffer, out = np.arange(count) + 1.0, None if in_place else np.empty(count)
    plan = hpcdist.plan(comm, buffer, out)
    assert plan.executor == "bounce_buffers"
    recorder = Recorder(plan.bound, bounce_job)
    plan.bound._begin()
    recorder.epoch = 1
    plan.bound._complete()
    np.testing.assert_array_equal(buffer if in_place else out, (np.arange(count) + 1.0) * SIZE)
    bounce = plan.collective.bounce_buffer
    mine = [(address_of(array), array.nbytes) for array in (buffer, out) if array is not None]
    bounces = [*map(address_of, views(transport_of(comm), bounce, range(SIZE)))]
    told = comm.gather((recorder.events, mine, bounces))
    if RANK == 0:
        events, buffers, places = zip(*told, strict=True)
        chunk_map = bounce_layout.chunk_map(SIZE, buffer.nbytes, WORD)
        compare(plan.schedule, chunk_map, [*replayed(events, buffers, places, bounce.nbytes)])
    plan.close()


# --- incorrect schedules ---


def without_a_row(schedule):
    """Return `schedule` with one transfer removed from its first step."""
    rows = schedule.steps[0].rows()
    return replace(schedule, steps=(Step.of(Rows(*(column[1:] for column in rows.columns))), *schedule.steps[1:]))


@pytest.mark.compiled
@pytest.mark.parametrize("where", ["messages", "in place", "bounce buffers"])
def test_incorrect_schedule_gives_a_wrong_result_or_is_rejected(comm, monkeypatch, where):
    original = Collective._schedule
    monkeypatch.setattr(Collective, "_schedule", lambda self: without_a_row(original(self)))
    buffer = hpcdist.empty(5000, "float64", comm) if where == "in place" else np.empty(5000)
    buffer[:] = 1
    if where == "bounce buffers":
        with pytest.raises(AgreedError, match="bounce buffers support only the built-in one_shot and two_shot"):
            hpcdist.plan(comm, buffer)
        return
    hpcdist.plan(comm, buffer, algorithm="shared" if where == "in place" else "direct")()
    assert not all(comm.allgather(bool((buffer == SIZE).all())))


@pytest.mark.compiled
@pytest.mark.parametrize("algorithm", ["shared", "direct"])
@pytest.mark.parametrize("count", [5, 100_000])
def test_blocking_call_executes_the_rows_of_its_schedule(comm, monkeypatch, algorithm, count):
    right = algorithms.for_collective
    monkeypatch.setattr(algorithms, "for_collective", lambda *arguments: without_a_row(right(*arguments)))
    buffer = np.full(count, RANK)
    hpcdist.bcast(comm, buffer, algorithm=algorithm)
    assert set(buffer) == {1 if RANK == 1 else 0}  # the missing row is the one to rank 1
