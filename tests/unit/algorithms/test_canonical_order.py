"""The schedules of algorithm="reproducible", and the proof of their order."""

import random

import numpy as np
import pytest
from click.testing import CliRunner
from support.canonical import COLLECTIVES, FLOATS, expected, values

from hpcdist import Rows, Schedule, Step, algorithms, verify
from hpcdist.algorithms.reproducible import VARIANTS, build
from hpcdist.cli.main import main
from hpcdist.collectives.choose.reproducible import choose
from hpcdist.collectives.run.averaged import reduce_canonically
from hpcdist.schedule import cost
from hpcdist.schedule.hierarchy import hierarchy_of
from hpcdist.schedule.summation_order import has_canonical_order
from hpcdist.tools.verify.host_programs import check_host_programs

NAMES = [f"reproducible:{variant}" for variant in VARIANTS]


@pytest.mark.limit(3000)
@pytest.mark.parametrize(
    "sizes", [[*range(1, 20), 129], pytest.param(range(20, 1025), marks=pytest.mark.soak)], ids=["few", "to 1024"]
)
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_every_variant_is_right_and_canonical(collective, sizes):
    for size in sizes:
        for name in NAMES + ["reproducible:blocks+4"] * (collective == "allreduce" and size <= 64):
            schedule = build(collective, name, size, root=size * 2 // 3)
            if size < 20 or size % 61 == 0:
                verify(schedule)
            assert has_canonical_order(schedule), (name, size)


def tree_of(schedule):
    """Return the sums as nested pairs, in the order in which the executors add them."""
    held = [[rank] * schedule.chunks for rank in range(schedule.size)]
    for step in schedule.steps:
        before = [[*each] for each in held]
        for row in step.rows():
            for offset in range(row.count):
                theirs, own = before[row.src][row.src_chunk + offset], held[row.dst][row.dst_chunk + offset]
                pair = (theirs, own) if row.src < row.dst else (own, theirs)
                held[row.dst][row.dst_chunk + offset] = pair if row.reduce else theirs
    return {each for chunks in held for each in chunks}


@pytest.mark.parametrize(
    "name", ["ring", "halving_doubling", "binary_blocks", "circulant", "recursive_doubling", "tree"]
)
def test_the_proof_agrees_with_the_written_out_sums(name):
    def pairs(ranks):
        half = 1 << (len(ranks) - 1).bit_length() >> 1
        return (pairs(ranks[:half]), pairs(ranks[half:])) if half else ranks[0]

    for size in range(1, 18):
        schedule = algorithms.allreduce(name, size)
        assert has_canonical_order(schedule) == (tree_of(schedule) == {pairs(range(size))}), size


def test_several_summands_in_one_step_are_not_canonical():
    steps = Step.of(Rows.of([1, 2], 0, 0, reduce=True)), Step.of(Rows.of(0, [1, 2], 0, reduce=False))
    verify(schedule := Schedule("star", 3, 1, steps))
    assert not has_canonical_order(schedule)


def test_verify_reports_the_order():
    said = CliRunner().invoke(main, ["verify", "reproducible", "halving_doubling", "ring", "-n", "9-12"]).output
    orders = [line.partition(": ")[2] for line in said.splitlines()[1::2]]
    assert orders == ["yes", "yes", "yes", "only for 12 ranks", "no"]


@pytest.mark.parametrize("seed", [*range(2), *(pytest.param(each, marks=pytest.mark.soak) for each in range(2, 40))])
def test_programs_have_no_race_on_any_placement(seed):
    luck = random.Random(seed)
    nodes = [node for node in range(luck.randint(1, 3)) for _ in range(luck.randint(1, 4))]
    for name in NAMES:
        assert check_host_programs(build(luck.choice(COLLECTIVES), name, len(nodes), nodes), nodes)


@pytest.mark.parametrize("op", ["sum", "avg"])
@pytest.mark.parametrize("dtype", FLOATS, ids=str)
def test_the_reduction_in_one_process_has_the_same_bits(dtype, op):
    for size in range(1, 8):
        arrays = values(size, dtype, size)
        assert reduce_canonically(np.array(arrays), op).tobytes() == expected(arrays, op).tobytes()


@pytest.mark.parametrize(("nodes", "per_node"), [(6, 1), (33, 1), (1, 96), (3, 96)])
def test_a_rank_sends_a_large_array_at_most_twice(nodes, per_node):
    topology = tuple(rank // per_node for rank in range(nodes * per_node))
    name = choose("allreduce", hierarchy_of(topology), 1 << 24, 0, per_node > 1).algorithm
    schedule = algorithms.allreduce(name, len(topology), topology)
    assert cost.count(schedule).sent.max() <= 2 * schedule.chunks
    assert sum(step.is_local for step in schedule.steps) == (10 if nodes > 1 < per_node else 0)
