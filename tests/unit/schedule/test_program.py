"""Lowered programs are simulated in many legal interleavings, and the checker must detect broken lowering."""

from dataclasses import replace
from itertools import pairwise

import pytest
from support.matrix import WHOLE

from hpcdist import algorithms, verify
from hpcdist.errors import ScheduleError
from hpcdist.schedule import lower as lowering
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Rows, Step
from hpcdist.schedule.lower import lower
from hpcdist.schedule.order import ExecutorAction, in_order
from hpcdist.schedule.program import HERE, OpKind
from hpcdist.schedule.reach import reach
from hpcdist.tools.verify import interleavings
from hpcdist.tools.verify.interleavings import accesses, meet
from hpcdist.tools.verify.interleavings import check_interleaving as play

DRIVERS = ["any", "in_order"]
STAGED = pytest.mark.parametrize("staged", [False, True], ids=["", "staged"])


def lowered(schedule, count, segment, rank=0, staged=False, **how):
    return lower(schedule, rank, ChunkMap.near_equal(schedule, count), segment, staged, **how)


# --- interleavings ---


@pytest.mark.sampled
@pytest.mark.paired(times=3)
@STAGED
@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("size", range(1, 10))
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_no_legal_interleaving_is_wrong_or_deadlocks(name, size, driver, staged):
    schedule = algorithms.allreduce(name, size, [rank % 2 for rank in range(size)])
    for count in {0, 1, size - 1, 2 * size + 1}:
        for segment in (1, 2, 100) if size < 6 else (2, 100):
            play(schedule, count, segment, seed=count + segment, driver=driver, staged=staged)


@pytest.mark.sampled
@pytest.mark.paired
@STAGED
@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_many_random_interleavings_give_the_same_result(name, driver, staged):
    schedule = algorithms.allreduce(name, 4, [0, 0, 0, 1])
    for seed in range(25 if WHOLE else 10):
        play(schedule, 9, 1, seed, driver, staged)


@pytest.mark.sampled
@pytest.mark.paired
@STAGED
@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("name", ["ring", "binary_blocks", "hierarchical"])
def test_interleavings_of_larger_worlds(name, driver, staged):
    play(algorithms.allreduce(name, 13, [rank // 4 for rank in range(13)]), 40, 3, driver=driver, staged=staged)


@pytest.mark.sampled
@pytest.mark.paired
@STAGED
@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_segment_size_can_differ_per_peer(name, driver, staged):
    """Inter-node and intra-node messages use different segment sizes, including one larger than the buffer."""
    nodes = [0, 0, 1, 1, 1, 2]
    between_and_inside = ((1, 7), (7, 1), (2, 100))
    for seed, (between, inside) in enumerate(between_and_inside):
        segments = [[inside if here == there else between for there in nodes] for here in nodes]
        play(algorithms.allreduce(name, len(nodes), nodes), 41 if WHOLE else 23, segments, seed, driver, staged)


def test_segment_size_mismatch_between_peers_is_detected():
    with pytest.raises(ScheduleError):
        play(algorithms.ring(3), 12, [[2, 2, 2], [2, 2, 2], [3, 3, 3]])


def swapping():
    """Return a two-rank all-reduce followed by in-place swaps, where each rank receives into its send buffer."""
    schedule = algorithms.recursive_doubling(2)
    swap = Step.of(Rows.of([0, 1], [1, 0], 0, reduce=False))
    return replace(schedule, name="swapping", steps=(*schedule.steps, swap, swap))


@STAGED
@pytest.mark.parametrize("driver", DRIVERS)
def test_interleavings_of_an_in_place_swap(driver, staged):
    verify(swapping())
    for seed in range(10):
        play(swapping(), 5, 2, seed, driver, staged)


# --- shared memory between ranks ---

NODES = {"one node": lambda rank: 0, "two": lambda rank: rank % 2, "pairs": lambda rank: rank // 2}


@pytest.mark.sampled
@pytest.mark.paired(times=2)
@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("node_of", NODES.values(), ids=NODES)
@pytest.mark.parametrize("size", range(1, 10))
@pytest.mark.parametrize("name", [*algorithms.ALLREDUCE, "shared", "shared:ring", "one_shot", "two_shot:3"])
def test_any_schedule_runs_over_shared_memory(name, size, node_of, driver):
    """Any subset of ranks may share memory, and the data may come from the buffer or from a separate input."""
    nodes = [node_of(rank) for rank in range(size)]
    schedule = algorithms.allreduce(name, size, nodes)
    for seed, count in enumerate((0, 1, 2 * size + 1)):
        for reads_input, at_once in ((False, True), (True, True), (True, False)):
            how = {"average": bool(seed % 2), "nodes": nodes, "reads_input": reads_input, "at_once": at_once}
            play(schedule, count, 2, seed, driver, **how)


def test_data_that_peers_read_is_copied_before_it_is_overwritten():
    schedule = algorithms.recursive_doubling(4)
    found = reach(schedule, range(4))
    assert found.boxed == {0, 1}
    kinds = [op.kind for op in lowered(schedule, 8, 8, reachable=found).operations]
    assert (
        kinds == [OpKind.BARRIER, OpKind.COPY, OpKind.BARRIER, OpKind.REDUCE] * 2
    )  # no rank reads after the last step


def test_missing_barrier_is_detected(monkeypatch):
    """Without any one of the barriers, a rank accesses memory that another rank may still be using."""
    for name in ("shared", "ring", "recursive_doubling"):
        schedule = algorithms.allreduce(name, 3)
        whole = lowered(schedule, 9, 9, reachable=reach(schedule, range(3))).operations
        for missing in range(sum(op.kind is OpKind.BARRIER for op in whole)):

            def careless(*arguments, missing=missing, **how):
                made = lower(*arguments, **how)
                gone = [number for number, op in enumerate(made.operations) if op.kind is OpKind.BARRIER][missing]
                operations = [
                    replace(op, after=tuple(n - (n > gone) for n in op.after if n != gone))
                    for number, op in enumerate(made.operations)
                    if number != gone
                ]
                return replace(made, operations=tuple(operations))

            with monkeypatch.context() as patch:
                patch.setattr(interleavings, "lower", careless)
                said = []
                for seed in range(10):
                    try:
                        play(schedule, 9, 9, seed, nodes=[0, 0, 0])
                    except ScheduleError as error:
                        said.append(str(error))
                assert any("since the last barrier" in text for text in said), (name, missing)


# --- static check: conflicting accesses must be ordered by their `after` dependencies ---


def unordered(operations):
    """Yield pairs of operations that overlap, include a write, and have no dependency path between them."""
    before = []
    for number, op in enumerate(operations):
        before.append(set(op.after).union(*(before[first] for first in op.after)))
        for earlier in set(range(number)) - before[number]:
            if any(meet(a, b) for a in accesses(op, HERE) for b in accesses(operations[earlier], HERE)):
                yield earlier, number


@pytest.mark.sampled
@pytest.mark.paired(times=2)
@STAGED
@pytest.mark.parametrize("size", range(1, 10))
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_conflicting_operations_are_ordered(name, size, staged):
    schedule = algorithms.allreduce(name, size, [rank % 2 for rank in range(size)])
    for count, segment in ((1, 1), (size + 1, 1), (2 * size + 1, 2)):
        for rank in range(size):
            assert not list(unordered(lowered(schedule, count, segment, rank, staged).operations))


@pytest.mark.long
@pytest.mark.parametrize(
    "kind", [kind for kind in OpKind if kind not in (OpKind.COMPUTE, OpKind.WAIT_COUNT, OpKind.BARRIER)]
)
def test_missing_dependency_is_detected(kind):
    """Dependencies can be redundant, so drop all of an operation's at once; each kind needs some of them."""
    found = 0
    operations = lowered(algorithms.ring(5), 23, 2, staged=True, average=True).operations
    for number, op in enumerate(operations):
        if op.kind is kind and op.after:
            broken = (*operations[:number], replace(op, after=()), *operations[number + 1 :])
            found += bool(list(unordered(broken)))
    assert found >= (3 if kind is OpKind.DIVIDE else 5)


# --- testing the checker: each test breaks one rule of lowering or of the driver ---


def found(schedule, driver, seeds=range(10), staged=False):
    """Return the checker's error messages for a broken lowering over several seeds."""
    said = []
    for seed in seeds:
        try:
            play(schedule, 9, 2, seed, driver, staged)
        except ScheduleError as error:
            said.append(str(error))
    return said


@pytest.mark.sampled
@STAGED
@pytest.mark.parametrize("name", algorithms.ALLREDUCE)
def test_operations_without_dependencies_are_detected(name, staged, monkeypatch):
    def careless(*arguments, **how):
        made = lower(*arguments, **how)
        return replace(made, operations=tuple(replace(op, after=()) for op in made.operations))

    monkeypatch.setattr(interleavings, "lower", careless)
    assert found(algorithms.allreduce(name, 4, [0, 0, 1, 1]), "any", staged=staged)


BOXES = {
    "outbox": (OpKind.COPY, OpKind.SEND),
    "inbox": (OpKind.RECV, OpKind.REDUCE),
}  # (the writing operation, the reading operation that must finish first)


@pytest.mark.parametrize("box", BOXES)
def test_premature_reuse_of_a_staging_buffer_is_detected(box, monkeypatch):
    """The writer does not wait for the readers of the previous contents."""
    writes, reads = BOXES[box]

    def careless(*arguments, **how):
        made = lower(*arguments, **how)
        kept = {number for number, op in enumerate(made.operations) if op.kind is not reads}
        return replace(
            made,
            operations=tuple(
                replace(op, after=tuple(kept & set(op.after)))
                if op.kind is writes and op.start >= made.inbox_start
                else op
                for op in made.operations
            ),
        )

    monkeypatch.setattr(interleavings, "lower", careless)
    assert any("has in flight" in said for said in found(algorithms.ring(4), "any", staged=True))


def test_write_after_read_hazard_is_detected(monkeypatch):
    keep = lowering.Hazards.write

    def careless(hazards, operation, start, stop):
        writers = {hazards.writer[part] for part in hazards._parts(start, stop)} - {None}
        return keep(hazards, operation, start, stop) & writers

    monkeypatch.setattr(lowering.Hazards, "write", careless)
    assert found(algorithms.recursive_doubling(4), "any")


def test_read_after_write_hazard_is_detected(monkeypatch):
    keep = lowering.Hazards.read

    def careless(*arguments):
        keep(*arguments)
        return set()

    monkeypatch.setattr(lowering.Hazards, "read", careless)
    assert found(algorithms.ring(4), "any")


def test_receive_into_the_send_buffer_is_detected_as_a_deadlock(monkeypatch):
    """Each rank's receive waits for its send to be complete, and its send for the other's receive."""

    def careless(self, number, messages):
        return {index: m.count for index, m in enumerate(messages) if self._receives(m) and m.row.reduce}

    monkeypatch.setattr(lowering._Lowering, "_incoming", careless)
    for driver in DRIVERS:
        assert all("deadlock; rank" in said for said in found(swapping(), driver))
        assert found(swapping(), driver)


def test_driver_that_skips_waits_is_detected(monkeypatch):
    def hasty(operations):
        return [(act, number) for act, number in in_order(operations) if act is not ExecutorAction.WAIT]

    monkeypatch.setattr(interleavings, "in_order", hasty)
    assert any("before its dependencies are complete" in said for said in found(algorithms.ring(4), "in_order"))


def test_driver_that_reorders_messages_of_a_pair_is_detected(monkeypatch):
    def unordered(operations):
        order = in_order(operations)
        sends = [
            i for i, (act, n) in enumerate(order) if act is ExecutorAction.START and operations[n].kind is OpKind.SEND
        ]
        order[sends[0]], order[sends[1]] = order[sends[1]], order[sends[0]]
        return order

    monkeypatch.setattr(interleavings, "in_order", unordered)
    assert any("overtakes an earlier message" in said for said in found(algorithms.tree(2), "in_order"))


# --- the program itself ---


def test_each_segment_is_forwarded_as_soon_as_it_arrives():
    operations = lowered(algorithms.ring(4), 40, 2, rank=1).operations
    forwarded = [op for op in operations if op.kind is OpKind.SEND and op.step > 0]
    assert len(forwarded) == 5 * 5
    for op in forwarded:
        (number,) = op.after
        source = operations[number]
        assert (source.start, source.stop, source.step) == (op.start, op.stop, op.step - 1)
        assert source.kind is (OpKind.REDUCE if op.step <= 3 else OpKind.RECV)


def test_sender_and_receiver_segment_messages_identically():
    schedule = algorithms.binary_blocks(6)
    programs = [lowered(schedule, 31, 3, rank).operations for rank in range(6)]
    for src, operations in enumerate(programs):
        for dst in range(6):
            sent = [op.count for op in operations if op.kind is OpKind.SEND and op.peer == dst]
            received = [op.count for op in programs[dst] if op.kind is OpKind.RECV and op.peer == src]
            assert sent == received


def test_no_operation_depends_on_a_later_one():
    for name in algorithms.ALLREDUCE:
        for rank in range(5):
            operations = lowered(algorithms.allreduce(name, 5), 23, 2, rank).operations
            assert all(dependency < number for number, op in enumerate(operations) for dependency in op.after)


def test_empty_chunks_generate_no_operations():
    operations = lowered(algorithms.ring(8), 1, 1, rank=3).operations
    assert {op.count for op in operations} == {1}
    assert lowered(algorithms.ring(8), 0, 1).operations == ()


def test_the_operand_of_the_lower_rank_comes_first():
    for rank in range(4):
        for op in lowered(algorithms.recursive_doubling(4), 4, 4, rank).operations:
            if op.kind is OpKind.REDUCE:
                incoming = [place.start >= 4 for place in op.operands]  # in the inbox, which follows the buffer
                assert incoming == ([True, False] if op.peer < rank else [False, True])


def test_inbox_holds_at_most_two_steps():
    assert lowered(algorithms.ring(8), 80, 3).inbox == 20
    assert lowered(algorithms.recursive_doubling(8), 80, 3).inbox == 160
    assert lowered(algorithms.bcast(8, 0), 80, 3).inbox == 0


@pytest.mark.parametrize("name", [*algorithms.ALLREDUCE, "bcast", "pairwise"])
def test_a_staged_program_sends_from_the_outbox_and_receives_into_the_inbox(name):
    relatives = {"bcast": algorithms.bcast(5, 2), "pairwise": algorithms.pairwise(5)}
    schedule = relatives.get(name) or algorithms.allreduce(name, 5)
    chunk_map = ChunkMap.near_equal(schedule, 23, 23 if schedule.input_chunks else 0)
    for rank in range(5):
        made = lower(schedule, rank, chunk_map, 2, staged=True)
        end = made.outbox_start + made.outbox
        for op in made.operations:
            if op.kind is OpKind.SEND:
                assert made.outbox_start <= op.start < op.stop <= end
            elif op.kind is OpKind.RECV:
                assert made.inbox_start <= op.start < op.stop <= made.outbox_start
            elif op.start < made.inbox_start:
                assert op.stop <= chunk_map.count
                assert all(place.start + op.count <= made.outbox_start for place in op.operands)
            else:
                assert op.kind is OpKind.COPY
                assert made.outbox_start <= op.start < op.stop <= end
                assert all(place.start + op.count <= chunk_map.length for place in op.operands)


def test_data_sent_to_several_ranks_is_staged_once():
    made = lowered(algorithms.direct(5), 50, 100, staged=True)
    assert [
        (op.step, op.count) for op in made.operations if op.start >= made.outbox_start and op.kind is OpKind.COPY
    ] == [
        *[(0, 10)] * 4,
        (1, 10),
    ]
    assert made.outbox == 40 + 10


def test_staging_buffers_hold_at_most_two_steps():
    for schedule, inbox, outbox in (
        (algorithms.ring(8), 20, 20),
        (algorithms.recursive_doubling(8), 160, 160),
        (algorithms.bcast(8, 0), 0, 160),
        (algorithms.ring(1), 0, 0),
    ):
        made = lowered(schedule, 80, 3, staged=True)
        assert (made.inbox, made.outbox) == (inbox, outbox)
        assert made.outbox_start == 80 + inbox
    assert lowered(algorithms.ring(8), 80, 3).outbox == 0


@STAGED
def test_in_order_starts_and_waits_for_each_message_and_runs_each_operation_once(staged):
    for name in algorithms.ALLREDUCE:
        operations = lowered(algorithms.allreduce(name, 5), 23, 2, 2, staged).operations
        order = in_order(operations)
        for number, op in enumerate(operations):
            messages = op.kind in (OpKind.SEND, OpKind.RECV)
            acts = [act for act, n in order if n == number]
            assert acts == ([ExecutorAction.START, ExecutorAction.WAIT] if messages else [ExecutorAction.DO])


def test_invalid_rank_or_segment_size_is_rejected():
    with pytest.raises(ValueError, match=r"for ranks 0\.\.3; there is no rank 4"):
        lowered(algorithms.ring(4), 8, 1, rank=4)
    with pytest.raises(ValueError, match="at least 1 element, not 0"):
        lowered(algorithms.ring(4), 8, 0)


@pytest.mark.parametrize("count", [0, 1, 6, 7, 8, 1 << 40])
def test_chunks_are_nearly_equal_and_cover_the_buffer(count):
    chunk_map = ChunkMap(7, count)
    starts = [chunk_map.start(chunk) for chunk in range(8)]
    sizes = {b - a for a, b in pairwise(starts)}
    assert (starts[0], starts[-1]) == (0, count)
    assert max(sizes) - min(sizes) <= 1


@STAGED
@pytest.mark.parametrize("name", ["ring", "halving_doubling", "binary_blocks", "direct"])
def test_received_data_has_the_alignment_of_the_chunk_that_it_is_added_to(name, staged):
    for rank in range(7):
        program = lowered(algorithms.allreduce(name, 7), 101_770, 4096, rank, staged, alignment=4)
        for operation in program.operations:
            if operation.kind is OpKind.REDUCE:
                offset = max(operand.start for operand in operation.operands) - program.inbox_start
                assert 0 <= offset <= program.inbox - operation.count
                assert offset % 4 == operation.start % 4
