"""Groups of replicas: whoever dies, as long as a majority of each group lives all have the bits of plain ranks."""

import random

import numpy as np
import pytest
from buffers import check, distinct
from replica_network import SeededWorld
from replica_trials import contributions, draw, on_threads, plain

from hpcdist import algorithms
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.faults.replication.program import ReplicatedProgram
from hpcdist.faults.replication.replicated import Replicated, assign_groups
from hpcdist.faults.replication.traffic import traffic
from hpcdist.simulate.cost import count as counted
from hpcdist.transport.messenger import pack, unpack

GROUPS = [[0, 2, 4], [1, 3, 5]]
RING = algorithms.ring(2)


@pytest.mark.sampled
@pytest.mark.parametrize("first", range(0, 60, 20))
def test_whoever_dies_all_have_the_bits_of_plain_ranks(first):
    died = 0
    for seed in range(first, first + 20):
        trial = draw(seed)
        size = len(trial.groups)
        world = SeededWorld(seed, trial.groups, trial.by_data, trial.dies)
        for _ in range(2):
            found = world.run(algorithms.allreduce(trial.algorithm, size), contributions(trial.groups))
            assert {each.tobytes() for each in found.values()} == {plain(trial.algorithm, size)}, f"{seed}: {trial}"
        died += len(world.dead)
    assert died > 20


def test_on_threads_too():
    trials = [on_threads(seed) for seed in range(1000, 1020)]
    assert not [wrong for _, wrong in trials if wrong]
    assert sum(died for died, _ in trials) > 10


@pytest.mark.parametrize("leaders", [True, False])
def test_each_message_may_be_the_last(leaders):
    """Of the first replica of each group, which leads, or of the second."""
    values, sends = contributions(GROUPS), 0
    while True:
        dies = {ranks[not leaders]: sends for ranks in GROUPS}
        world = SeededWorld(sends, GROUPS, False, dies)
        found = world.run(RING, values)
        assert {each.tobytes() for each in found.values()} == {plain("ring", 2)}
        if not world.dead:
            break
        sends += 1
    assert sends > 5


@pytest.mark.parametrize(("dtype", "op"), [("int64", "avg"), ("float16", "avg"), ("float32", "max"), ("int32", "sum")])
@pytest.mark.parametrize("by_data", [False, True])
def test_types_and_operations(dtype, op, by_data):
    values = distinct(2, 31, dtype, op)
    found = SeededWorld(0, GROUPS, by_data, {0: 12}).run(RING, values[[0, 1, 0, 1, 0, 1]], op)
    assert len(found) == 5
    for result in found.values():
        check(result, values, op)


def test_no_elements():
    assert len(SeededWorld(0, GROUPS).run(RING, np.empty((6, 0)))) == 6


def test_with_logs_of_data_each_group_contributes_what_one_of_its_replicas_has():
    values = 10.0 ** np.arange(6)[:, None] * np.ones(50)
    for seed in range(10):
        dies = {random.Random(seed).randrange(6): 5 * seed}
        found = SeededWorld(seed, GROUPS, True, dies).run(RING, values)
        results = np.unique(list(found.values()))
        assert results in [values[one, 0] + values[other, 0] for one in GROUPS[0] for other in GROUPS[1]]


def test_with_logs_of_checksums_replicas_that_contribute_other_numbers_are_named():
    values = contributions(GROUPS)
    values[3, 7] += 1e-9
    with pytest.raises(AgreedError, match=r"rank [1-5] (contributed|received) data that differs"):
        SeededWorld(0, GROUPS).run(RING, values)


def test_a_group_without_its_majority_is_named():
    with pytest.raises(AgreedError, match=r"group 1 has lost ranks 1, 5 of its 3 replicas"):
        SeededWorld(0, GROUPS, dies={1: 4, 5: 9}).run(RING, contributions(GROUPS))


def test_a_host_has_two_ranks_of_a_group_only_if_it_must():
    draws = random.Random(0)
    for _ in range(300):
        replicas, size = draws.choice([3, 5]), draws.randint(1, 6)
        hosts = [draws.randrange(draws.choice([3, 5, 9])) for _ in range(size * replicas)]
        groups = assign_groups(hosts, replicas)
        assert sorted(rank for ranks in groups for rank in ranks) == list(range(size * replicas))
        apart = all(len({hosts[rank] for rank in ranks}) == replicas for ranks in groups)
        assert apart == (max(map(hosts.count, hosts)) <= size)


def test_messages_with_arrays_travel_as_they_are():
    message = ("a word", np.arange(7, dtype=np.uint8), {3: np.empty(0, np.uint8)}, np.arange(5, dtype=np.uint8))
    word, seven, none, five = unpack(pack(message))
    assert (word, seven.tolist(), none[3].size, five.tolist()) == ("a word", [*range(7)], 0, [*range(5)])


@pytest.mark.parametrize("by_data", [False, True])
def test_as_many_bytes_are_sent_as_is_said(by_data):
    """But for checksums, and what else goes with the data."""
    schedule, count = algorithms.binary_blocks(3), 3000
    groups = [[0, 3, 6], [1, 4, 7], [2, 5, 8]]
    world = SeededWorld(0, groups, by_data)
    sent = np.zeros(9)
    for replica in world.replicas.values():
        replica.messenger.note = lambda message, rank=replica.rank: sent.__setitem__(
            rank, sent[rank] + len(pack(message))
        )
    world.run(schedule, contributions(groups, count))
    said = counted(traffic(schedule, 3, by_data)).sent_bytes(8 * count, schedule.chunks)
    assert (sent >= said).all()
    assert (sent <= said + 20_000).all()


def test_sums_take_turns():
    world = SeededWorld(0, GROUPS)
    one, other = (ReplicatedProgram(world.replicas[0], RING, np.ones(3)) for _ in range(2))
    one.start()
    with pytest.raises(RuntimeError, match="another all-reduce of these groups is still running"):
        other.start()
    assert not other.running
    assert "replica 0 of group 0, run 1" in one.describe()
    one.close()
    with pytest.raises(RuntimeError, match="it was closed"):
        one()


def test_ranks_that_run_different_plans_are_named():
    world = SeededWorld(0, GROUPS)
    programs = [
        ReplicatedProgram(replica, RING, np.ones(3 if replica.group else 4)) for replica in world.replicas.values()
    ]

    def in_turns():
        for program in programs * 50:
            program.test() if program.running else program.start()

    with pytest.raises(AgreedError, match=r"rank \d runs ring of [34] float64 \(sum\) but rank \d runs ring of"):
        in_turns()


def test_an_mpi_that_ends_with_a_rank_is_refused():
    mpi = pytest.importorskip("mpi4py.MPI")
    with pytest.raises(ArgumentError, match="hpcdist run --survive"):
        Replicated(mpi.COMM_SELF)
