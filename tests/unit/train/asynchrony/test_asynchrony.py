"""Servers and workers in virtual time: every preset converges, no failure blocks other ranks, and replay is exact."""

import random

import numpy as np
import pytest
from support.asynchronous_job import SIZE, Bowl, job

from hpcdist.train.asynchrony.fragment import StepStats
from hpcdist.train.asynchrony.log import DecisionLog
from hpcdist.train.asynchrony.messages import Answer
from hpcdist.train.asynchrony.presets import PRESETS, rules_of
from hpcdist.train.asynchrony.worker import Worker

CODECS = ["", "", "topk:0.2", "levels:4"]


def repeated(log, seed, preset, changes="", **how):
    """Replay a decision log with different timings and return the result."""
    network, kept = job(preset, changes, seed=seed, log=log, **how)
    network.run()
    return kept.result


@pytest.mark.sampled
@pytest.mark.paired
@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("preset", PRESETS)
def test_every_preset_converges_and_replays_bit_for_bit(preset, servers):
    how = {"workers": 4, "servers": servers, "samples": 4000}
    network, kept = job(preset, **how)
    network.run()
    assert np.abs(kept.result - 3).mean() < 0.25
    np.testing.assert_array_equal(repeated(kept.lines, 1, preset, **how), kept.result)
    other, others = job(preset, seed=2, **how)
    other.run()
    waits = preset in ("synchronous", "local-sgd", "diloco", "streaming-diloco", "fedavg")
    assert np.array_equal(others.result, kept.result) == waits  # the other presets depend on timing


def drawn(seed):
    """Draw a random run with failures; return (preset, job options, kill time by rank)."""
    draw = random.Random(seed)
    workers, spares, servers = draw.choice([2, 3, 5]), draw.choice([0, 1, 2]), draw.choice([1, 1, 2])
    how = {"workers": workers, "spares": spares, "servers": servers, "samples": 900, "codec": draw.choice(CODECS)}
    how["changes"] = "patience=1e6"  # no timeout, so that a deadlock shows as a hang
    others = range(servers, servers + workers + spares)
    killed = {rank: draw.uniform(0, 80) for rank in draw.sample(others, draw.randrange(1, len(others)))}
    return draw.choice([*PRESETS]), how, killed


def see(seed):
    preset, how, killed = drawn(seed)
    network, kept = job(preset, seed=seed, **how)
    for rank, time in killed.items():
        network.kill(rank, time)
    network.run()
    assert not any(role.error for rank, role in network.roles.items() if rank not in network.dead)
    np.testing.assert_array_equal(repeated(kept.lines, seed + 1, preset, **how), kept.result)


@pytest.mark.sampled
@pytest.mark.parametrize("first", range(0, 40, 10))
def test_worker_failures_block_no_rank_and_replay_exactly(first):
    for seed in range(first, first + 10):
        see(seed)


@pytest.mark.soak
@pytest.mark.limit(900)
def test_worker_failures_over_many_seeds():
    for seed in range(1000, 1100):
        see(seed)


@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("time", [0.0, 7.0, 60.0])
def test_server_failure_stops_the_other_ranks_with_an_error(time, servers):
    network, _ = job("server", workers=3, servers=servers, spares=1, samples=4000)
    network.kill(servers - 1, time)
    network.run()
    said = {role.error for rank, role in network.roles.items() if rank != servers - 1}
    assert said == {
        f"parameter server rank {servers - 1} was lost and its parameters have no replica; restart with --resume auto"
    }


@pytest.mark.parametrize("servers", [1, 2])
def test_run_with_no_samples_left_terminates(servers):
    network, kept = job("diloco", servers=servers, samples=0)
    network.run()
    assert not kept.merges
    assert len(kept.result) == SIZE


def test_server_stops_and_keeps_the_parameters_when_all_workers_fail():
    network, kept = job("diloco", workers=2, samples=4000)
    network.kill(1, 30.0)
    network.kill(2, 31.0)
    network.run()
    assert network.roles[0].error == "all workers were lost; restart with --resume auto"
    assert kept.merges
    assert len(kept.result) == SIZE


def test_spare_replaces_a_failed_worker_and_its_updates_are_merged():
    network, kept = job("local-sgd", workers=3, spares=1, samples=4000)
    network.kill(2, 60.0)
    network.run()
    workers = [{worker for worker, _ in names} for _, names in kept.merges]
    assert workers[0] == {0, 1, 2}
    assert workers[-1] == {0, 2, 3}


def test_synchronous_run_drops_a_paused_worker_and_readmits_it():
    network, kept = job("synchronous", workers=3, samples=5000)
    network.stop(2, 20.0, until=300.0)
    network.run()
    workers = [{worker for worker, _ in names} for _, names in kept.merges]
    assert workers[0] == workers[-1] == {0, 1, 2}
    assert {0, 2} in workers


def test_ssp_bounds_how_far_a_worker_runs_ahead():
    network, kept = job("ssp", "ahead=2", workers=4, samples=3000)
    network.run()
    done = dict.fromkeys(range(4), 0)
    for _, names in kept.merges:
        for worker, number in names:
            done[worker] = number
            assert number <= min(done.values()) + 3


def test_truncated_log_replays_up_to_the_truncation():
    network, kept = job("server", workers=3, samples=2000)
    network.run()
    cut = len(kept.lines) // 2
    torn = [*kept.lines[:cut], kept.lines[cut][:11]]
    network, half = job("server", workers=3, samples=2000, seed=5, log=torn)
    network.run()
    assert half.merges == kept.merges[: len(half.merges)]
    assert 0 < len(half.merges) < len(kept.merges)


def test_invalid_decision_log_is_rejected():
    with pytest.raises(ValueError, match="not a decision log"):
        DecisionLog(['{"part": 0}'])


@pytest.mark.soak
def test_local_steps_and_quantization_reduce_the_bytes_sent():
    def sent(preset, changes="", codec=""):
        """Return a short and a long run; their difference excludes the initial parameter transfer."""
        return [job(preset, changes, samples=samples, codec=codec) for samples in (12_000, 24_000)]

    def rate(runs):
        (network, kept), (longer, more) = runs
        network.run()
        longer.run()
        steps = sum(shard.seen for shard, _ in longer.roles[0].shards.values())
        steps -= sum(shard.seen for shard, _ in network.roles[0].shards.values())
        assert kept.merges == more.merges[: len(kept.merges)]
        return (longer.nbytes - network.nbytes) / steps

    plain, local = rate(sent("synchronous")), rate(sent("local-sgd", "steps=100"))
    assert plain / local == pytest.approx(100, rel=0.02)
    assert local / rate(sent("local-sgd", "steps=100", "levels:4")) > 7


def test_nonblocking_worker_counts_steps_and_samples_from_the_last_merge():
    bowl, sent, seen = Bowl(), [], []
    bowl.learn = lambda worker, step, samples, moves: seen.append(samples) or StepStats(1)
    rules = rules_of("decoupled-diloco", "steps=4")
    worker = Worker(0, bowl, rules, [(slice(0, SIZE), 0)], lambda rank, update: sent.append(update.step), batch=10)
    for version, samples, steps in ((0, 0, 6), (1, 25, 4)):  # the merge is two steps late, from slower workers
        worker.hear(Answer(0, 0, version, samples, -1, (np.zeros(SIZE, np.float32),)))
        for _ in range(steps):
            worker.act()
    assert sent[1:] == [4, 10]
    assert seen[5:7] == [50, 45]


@pytest.mark.sampled
@pytest.mark.parametrize("rules", ["", "steps=4", "overlap=0", "overlap=5"])
def test_joining_workers_do_not_deadlock_on_different_fragments(rules):
    """The timeout is disabled, because dropping a late worker would hide the deadlock."""
    for seed in range(12):
        how = {"changes": f"patience=1e6,{rules}", "servers": 1 + seed % 2, "spares": 2, "samples": 900}
        network, kept = job("streaming-diloco", seed=seed, **how)
        network.kill(2, 2.0 + seed)
        network.kill(3, 3.0 * seed)
        network.run(limit=2000)
        np.testing.assert_array_equal(repeated(kept.lines, seed + 1, "streaming-diloco", **how), kept.result)
