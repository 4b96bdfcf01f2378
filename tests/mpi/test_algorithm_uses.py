"""Both trainers follow the algorithm table, and a group of buckets takes at most one thread."""

import threading

import numpy as np
import pytest
from support.train_folders import cache
from support.training import die_after, train

import hpcdist
from hpcdist.algorithms.table import FAMILIES, family_of
from hpcdist.algorithms.uses import Use
from hpcdist.collectives.run.library import host as library
from hpcdist.errors import ArgumentError
from hpcdist.optim.layers import layers_of
from hpcdist.sgd.reduction.buckets import buckets_of
from hpcdist.sgd.reduction.reducer import Reducer
from hpcdist.train.settings.config import Config, ConfigError

__all__ = ["cache"]  # fixtures

pytestmark = pytest.mark.mpi(min_size=2)
NAMES = [*(FAMILIES.keys() - {"sparing"}), "sparing:1", "circulant:3", "explicit:ring"]


@pytest.mark.parametrize("name", sorted(NAMES))
def test_both_trainers_shard_with_the_same_algorithms(comm, name):
    parameters = {"w": np.zeros(50, np.float32)}
    if objection := family_of(name).objection(Use.SHARDING):
        with pytest.raises(ConfigError, match=objection):
            Config(algorithm=name, split=True)
        with pytest.raises(ArgumentError, match=objection):
            hpcdist.DistributedOptimizer(comm, parameters, "sgd", learning_rate=1.0, shard=True, algorithm=name)
        return
    assert Config(algorithm=name, split=True).algorithm == name
    optimizer = hpcdist.DistributedOptimizer(comm, parameters, "sgd", learning_rate=1.0, shard=True, algorithm=name)
    optimizer.step({"w": np.full(50, 2.0 * comm.rank, np.float32)})
    optimizer.close()
    np.testing.assert_allclose(parameters["w"], 1 - comm.size, rtol=1e-6)


@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "tree", "split": True},
        {"algorithm": "reproducible", "split": True},
        {"algorithm": "circulant:3", "shadow": True},
    ],
    ids=str,
)
def test_training_resumes_with_the_same_bits(shared, cache, settings):
    settings = {**settings, "checkpoint_every": 10, "checkpoint_mode": "wait"}
    die_after(14, shared / "out", **settings)
    assert train(shared / "out", resume="auto", **settings) == train(shared / "whole", **settings)


@pytest.mark.parametrize("is_sharded", [False, True])
def test_the_buckets_of_the_mpi_library_share_one_thread(comm, monkeypatch, is_sharded):
    monkeypatch.setattr(library, "is_as_fast_nonblocking", lambda *_: False)
    layers = layers_of({f"layer {number}": (1 << 14,) for number in range(12)})
    gradient = np.ones(layers[-1].stop, np.float32)
    parameters = np.zeros_like(gradient) if is_sharded else None
    how = {"algorithm": "mpi", "topology": range(comm.size)}
    before = set(threading.enumerate())
    reducer = Reducer(comm, gradient, buckets_of(layers, 4, 1 << 16), [how], parameters)
    for layer in reversed(layers):
        reducer.ready(layer.name)
    reducer.wait()
    if is_sharded:
        reducer.start_allgather()
        reducer.finish_allgather()
    started = [thread for thread in set(threading.enumerate()) - before if "MPI calls" in thread.name]
    assert (len(reducer.buckets), len(started)) == (12, 1)
    assert all(set(gradient[start:stop]) == {comm.size} for start, stop in reducer.own_ranges)
    reducer.close()
    started[0].join()
