"""Assignment of samples to workers, and delivery of parameter shards to them."""

import numpy as np
import pytest

from hpcdist.codecs import CODECS
from hpcdist.optim.layers import layers_of
from hpcdist.optim.sgd import Momentum
from hpcdist.sgd.order import Sampler
from hpcdist.train.asynchrony.messages import WorkerUpdate
from hpcdist.train.asynchrony.samples import FederatedSamples, GlobalBatchSamples, dirichlet_partition
from hpcdist.train.asynchrony.shard import ServerShard
from hpcdist.train.asynchrony.wire import has_error_feedback


@pytest.mark.parametrize("workers", [1, 3, 7])
def test_workers_split_each_batch_and_cover_all_samples(workers):
    samples = GlobalBatchSamples(Sampler(100, seed=4), 20, workers)
    for first, epoch in ((0, 0), (0, 1), (workers, 0)):
        steps = [[samples.of(first + each, 5 * epoch + step) for each in range(workers)] for step in range(5)]
        assert [sum(map(len, step)) for step in steps] == [20] * 5
        assert sorted(np.concatenate([each for step in steps for each in step])) == [*range(100)]
    assert not np.array_equal(samples.of(0, 0), samples.of(workers, 0))


@pytest.mark.parametrize(("clients", "skew"), [(1, 0.3), (8, 0.01), (8, 0.3), (8, 1e4), (100, 0.05)])
def test_dirichlet_partition_covers_all_samples_and_leaves_no_client_empty(clients, skew):
    labels = np.arange(600) % 10
    owned = dirichlet_partition(labels, clients, skew, seed=3)
    assert sorted(np.concatenate(owned).tolist()) == [*range(600)]
    assert min(map(len, owned)) >= 1


def test_small_dirichlet_concentration_skews_client_labels():
    labels = np.arange(6000) % 10

    def largest(skew):
        """Return the mean fraction of a client's samples that belong to its most frequent class."""
        counts = [np.bincount(labels[each], minlength=10) for each in dirichlet_partition(labels, 8, skew, seed=1)]
        return np.mean([each.max() / each.sum() for each in counts])

    assert largest(0.1) > 0.35 > 0.12 > largest(1e4)


def test_client_round_ends_after_one_pass_over_its_samples():
    owned = tuple(np.arange(100 * client, 100 * client + size) for client, size in enumerate([5, 60, 17]))
    clients = FederatedSamples(owned, batch=8, workers=2, steps=10, seed=0)
    for number in range(20):
        played = []
        for worker in range(2):
            taken = np.concatenate([clients.of(worker, 10 * number + step) for step in range(10)])
            played.append(int(taken[0]) // 100)
            assert len({*taken.tolist()}) == len(taken) == min(40, len(owned[played[-1]]))
        assert played[0] != played[1]


@pytest.mark.parametrize("codec", ["", *(name for name in CODECS if has_error_feedback(name))])
def test_all_copies_of_a_shard_are_bitwise_equal(codec):
    """One worker receives every version, one skips versions, and one joins late."""
    draw, start = np.random.default_rng(0), np.linspace(-1, 1, 600).astype(np.float32)
    stepping = Momentum(start.copy(), layers_of({"w": (600,)}), ranges=[(100, 500)], momentum=0.0)
    shard = ServerShard(0, slice(100, 500), stepping, codec)
    copies = {every: (start[100:500].copy(), 0) for every in (1, 3)}
    for version in range(1, 10):
        change = shard._wire.pack(draw.normal(size=400).astype(np.float32))
        shard.merge({0: (WorkerUpdate(0, version, 0, samples=1, change=change), 1.0)}, 0.1, None)
        for every, (values, known) in copies.items():
            if version % every == 0:
                answer = shard.answer(0, known)
                if answer.since < 0:
                    values[...] = answer.contents[0]
                for message in answer.contents if answer.since >= 0 else ():
                    values += shard._wire.unpack(message)
                copies[every] = values, answer.version
    late = shard.answer(7, -1)
    assert late.since == -1
    for values, version in copies.values():
        assert version == 9
        np.testing.assert_array_equal(values, late.contents[0])
    np.testing.assert_array_equal(start[:100], stepping.parameters[:100])
