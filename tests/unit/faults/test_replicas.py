"""Replicated all-reduce: results match unreplicated ranks bitwise while a majority of each group survives."""

import random

import numpy as np
import pytest
from soak.replica_trials import contributions, draw, on_threads, plain
from support.buffers import check, distinct
from support.replica_network import SeededWorld

from hpcdist import algorithms
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.faults.replication.program import ReplicatedProgram
from hpcdist.faults.replication.replicated import Replicated, assign_groups
from hpcdist.faults.replication.traffic import traffic
from hpcdist.schedule.cost import count as counted
from hpcdist.transport.messenger import pack, unpack

GROUPS = [[0, 2, 4], [1, 3, 5]]
RING = algorithms.ring(2)


@pytest.mark.sampled
@pytest.mark.parametrize("first", range(0, 60, 20))
def test_result_matches_unreplicated_ranks_under_random_failures(first):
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


def test_random_failures_are_tolerated_on_threads():
    trials = [on_threads(seed) for seed in range(1000, 1020)]
    assert not [wrong for _, wrong in trials if wrong]
    assert sum(died for died, _ in trials) > 10


@pytest.mark.parametrize("leaders", [True, False])
def test_failure_after_any_message_is_tolerated(leaders):
    """In each group either the leader (the first replica) or the second replica fails."""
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


def test_empty_buffer():
    assert len(SeededWorld(0, GROUPS).run(RING, np.empty((6, 0)))) == 6


def test_with_data_logs_each_group_contributes_the_data_of_one_replica():
    values = 10.0 ** np.arange(6)[:, None] * np.ones(50)
    for seed in range(10):
        dies = {random.Random(seed).randrange(6): 5 * seed}
        found = SeededWorld(seed, GROUPS, True, dies).run(RING, values)
        results = np.unique(list(found.values()))
        assert results in [values[one, 0] + values[other, 0] for one in GROUPS[0] for other in GROUPS[1]]


def test_with_checksum_logs_a_diverging_replica_is_reported():
    values = contributions(GROUPS)
    values[3, 7] += 1e-9
    with pytest.raises(AgreedError, match=r"rank [1-5] (contributed|received) data that differs"):
        SeededWorld(0, GROUPS).run(RING, values)


def test_group_that_loses_its_majority_is_reported():
    with pytest.raises(AgreedError, match=r"group 1 has lost ranks 1, 5 of its 3 replicas"):
        SeededWorld(0, GROUPS, dies={1: 4, 5: 9}).run(RING, contributions(GROUPS))


def test_replicas_of_a_group_are_placed_on_different_hosts_if_possible():
    draws = random.Random(0)
    for _ in range(300):
        replicas, size = draws.choice([3, 5]), draws.randint(1, 6)
        hosts = [draws.randrange(draws.choice([3, 5, 9])) for _ in range(size * replicas)]
        groups = assign_groups(hosts, replicas)
        assert sorted(rank for ranks in groups for rank in ranks) == list(range(size * replicas))
        apart = all(len({hosts[rank] for rank in ranks}) == replicas for ranks in groups)
        assert apart == (max(map(hosts.count, hosts)) <= size)


def test_messages_with_arrays_round_trip_through_pack():
    message = ("a word", np.arange(7, dtype=np.uint8), {3: np.empty(0, np.uint8)}, np.arange(5, dtype=np.uint8))
    word, seven, none, five = unpack(pack(message))
    assert (word, seven.tolist(), none[3].size, five.tolist()) == ("a word", [*range(7)], 0, [*range(5)])


@pytest.mark.parametrize("by_data", [False, True])
def test_bytes_sent_match_the_traffic_model(by_data):
    """The slack allows for checksums and message headers."""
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


def test_only_one_allreduce_runs_at_a_time():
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


def test_ranks_with_mismatched_plans_are_reported():
    world = SeededWorld(0, GROUPS)
    programs = [
        ReplicatedProgram(replica, RING, np.ones(3 if replica.group else 4)) for replica in world.replicas.values()
    ]

    def in_turns():
        for program in programs * 50:
            program.test() if program.running else program.start()

    with pytest.raises(AgreedError, match=r"rank \d runs ring of [34] float64 \(sum\) but rank \d runs ring of"):
        in_turns()


def test_mpi_that_aborts_on_rank_failure_is_rejected():
    mpi = pytest.importorskip("mpi4py.MPI")
    with pytest.raises(ArgumentError, match="hpcdist run --survive"):
        Replicated(mpi.COMM_SELF)
