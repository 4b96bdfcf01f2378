"""The programs of calls and plans have no race, deadlock or wrong result in random interleavings of all ranks."""

import random

import numpy as np
import pytest

from hpcdist import algorithms
from hpcdist.errors import ScheduleError
from hpcdist.schedule.layout import near_equal
from hpcdist.schedule.stages import CheckPattern, Sizes, riding_with_check, scattering_with_check
from hpcdist.schedule.unbound import Action, Instruction, Place, Region, Stage
from hpcdist.tools.verify import host_programs as interleavings
from hpcdist.tools.verify.host_programs import (
    BOUNCED,
    MESSAGES,
    SINGLE_COPY,
    WORD,
    ZERO_COPY,
    check_program,
    expected_results,
    nodes_of,
    run_interleaved,
)

PARTED = [
    (name, algorithm) for name in ("reduce_scatter", "allgather") for algorithm in ("direct", "ring", "circulant")
]
OTHERS = PARTED + [(name, algorithm) for name, known in algorithms.BY_COLLECTIVE.items() for algorithm in known]
LONG = 300  # elements per chunk, which takes more rounds than there are banks


def draw_topology(luck, size):
    return luck.choice([[0] * size, [rank // 3 for rank in range(size)], [luck.randrange(2) for _ in range(size)]])


@pytest.mark.sampled
@pytest.mark.parametrize("mode", [MESSAGES, BOUNCED, ZERO_COPY])
@pytest.mark.parametrize("name", [*algorithms.ALLREDUCE, "shared", "shared:ring", "one_shot", "two_shot:2"])
def test_every_allreduce_is_right_in_every_mode(name, mode):
    luck = random.Random(name + mode)
    for size in (2, luck.randrange(3, 8)):
        topology = draw_topology(luck, size)
        schedule = algorithms.allreduce(name, size, topology)
        count = luck.choice([0, 1, 2 * size + 1, 2 * size + 1, LONG * schedule.chunks + 1][: 5 if size < 5 else 4])
        check_program(schedule, topology, mode, count, luck.randrange(99), luck.random() < 0.5, luck.random() < 0.5)


@pytest.mark.sampled
@pytest.mark.parametrize(("collective", "name"), OTHERS)
def test_every_other_collective_is_right_in_every_mode(collective, name):
    luck = random.Random(collective + name)
    for mode in (MESSAGES, BOUNCED, SINGLE_COPY):
        size = luck.randrange(2, 6)
        schedule = algorithms.for_collective(collective, name, size, luck.randrange(size))
        average, in_place = (
            "reduce" in collective and luck.random() < 0.5,
            collective != "alltoall" and luck.random() < 0.5,
        )
        topology = draw_topology(luck, size) if mode == MESSAGES else [0] * size
        check_program(schedule, topology, mode, size * luck.choice([3, LONG]), luck.randrange(99), average, in_place)


@pytest.mark.parametrize("size", [9, 17, pytest.param(70, marks=pytest.mark.long)])
def test_barriers_of_several_levels_are_right(size):
    check_program(algorithms.for_collective("bcast", "tree", size, 1), [0] * size, BOUNCED, LONG)
    check_program(algorithms.tree(size), [0] * size, ZERO_COPY, 5)


@pytest.mark.parametrize("topology", [[0, 1, 2], [0, 0, 1, 1, 2], [0, 1] * 9 + [2]], ids=len)
@pytest.mark.parametrize("collective", ["reduce_scatter", "allgather", "scatter"])
def test_data_that_rides_with_the_check_arrives(collective, topology):
    size, count = len(topology), 2 * len(topology) + 1
    schedule, nodes = algorithms.for_collective(collective, "direct", size, 1), nodes_of(topology, 4096)
    leaders, sizes = sorted({node.ranks[0] for node in nodes}), Sizes(count, WORD, ())
    patterns = (CheckPattern(n if len(n.ranks) > 1 else None, leaders, algorithms.recursive_doubling(3)) for n in nodes)
    programs = [riding_with_check(schedule, pattern, rank, sizes) for rank, pattern in enumerate(patterns)]
    inputs = np.random.default_rng(0).integers(1, 999, (3, size, count)).astype(float)
    expected, starts = [expected_results(schedule, each) for each in inputs], near_equal(count, size)

    def verify(call, rank, output):
        delivered = np.repeat(schedule.delivered_to(rank), np.diff(starts))
        np.testing.assert_array_equal(output[delivered], expected[call][rank, delivered])

    run_interleaved(programs, nodes, inputs, verify, 0, payload_nbytes=count * WORD)


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("size", [3, 5, 8, 14, 19])
def test_a_scatter_reduce_that_rides_with_the_check_is_right(size, in_place):
    """On 14 ranks, some send six messages in a step."""
    count = 2 * size + 3
    schedule, sizes = algorithms.allreduce("halving_doubling:4", size), Sizes(count, WORD, [count] * size)
    programs = [scattering_with_check(schedule, rank, sizes) for rank in range(size)]
    inputs = np.random.default_rng(0).integers(1, 999, (2, size, count)).astype(float)

    def verify(call, rank, output):
        np.testing.assert_array_equal(output, inputs[call].sum(axis=0))

    run_interleaved(programs, nodes_of(range(size), 4096), inputs, verify, size, in_place, count * WORD)


@pytest.mark.parametrize(
    ("action", "mode", "schedule", "said"),
    [
        (Action.AWAIT, BOUNCED, algorithms.two_shot(3), "races|wrong result"),
        (Action.AWAIT_BANK, BOUNCED, algorithms.for_collective("bcast", "direct", 3), "races|wrong result"),
        (Action.AWAIT, SINGLE_COPY, algorithms.for_collective("bcast", "direct", 3), "races"),
        (Action.MEET, ZERO_COPY, algorithms.direct(3), "races|wrong result"),
        (Action.SIGNAL, BOUNCED, algorithms.one_shot(3), "deadlock"),
        (Action.WAIT, MESSAGES, algorithms.ring(3), "in flight"),
    ],
)
def test_programs_without_one_kind_of_wait_are_caught(monkeypatch, action, mode, schedule, said):
    def without(*arguments, right=interleavings.programs_for):
        def stripped(stage):
            return stage._replace(instructions=tuple(each for each in stage.instructions if each.action is not action))

        return [program._replace(stages=tuple(map(stripped, program.stages))) for program in right(*arguments)]

    monkeypatch.setattr(interleavings, "programs_for", without)
    with pytest.raises(ScheduleError, match=said):
        check_program(schedule, [0] * 3, mode, LONG * schedule.chunks)


def copy_whole(source, target):
    return [Instruction(Action.COMBINE, 0, 1, Place(Region.TARGET, 0), (source,), (target,))]


def message(action, peer, units):
    place = Place(Region.TARGET, 0)
    return [Instruction(action, 0, units, place, (place,), (place,), peer), Instruction(Action.WAIT)]


SOURCE, TARGET = Place(Region.SOURCE, 0), Place(Region.TARGET, 0)
WRONG_STAGES = {  # the chunks of an additional stage, and its instructions on both ranks
    "accesses memory outside of all arrays": (1, copy_whole(Place(Region.INBOX, 1 << 20), TARGET), []),
    "the input of rank 0 was modified": (1, copy_whole(TARGET, SOURCE), []),
    "rank 1 writes outside its part of the output": (1, [], copy_whole(SOURCE, TARGET)),
    "rank 0 sends more than rank 1 expects": (2, message(Action.SEND, 1, 2), message(Action.RECEIVE, 0, 1)),
    "rank 1 gets a message of the wrong size": (2, message(Action.SEND, 1, 1), message(Action.RECEIVE, 0, 2)),
}


@pytest.mark.parametrize("problem", WRONG_STAGES)
def test_programs_with_a_wrong_stage_are_caught(monkeypatch, problem):
    chunks, *by_rank = WRONG_STAGES[problem]

    def with_wrong_stage(*arguments, right=interleavings.programs_for):
        return [
            program._replace(stages=(*program.stages, Stage(tuple(instructions), chunks, capacity=8)))
            for program, instructions in zip(right(*arguments), by_rank, strict=True)
        ]

    monkeypatch.setattr(interleavings, "programs_for", with_wrong_stage)
    with pytest.raises(ScheduleError, match=rf"on 2 ranks, with messages \(seed 0\): .*{problem}"):
        check_program(algorithms.reduce(2, 0), [0, 1], MESSAGES, 8)
