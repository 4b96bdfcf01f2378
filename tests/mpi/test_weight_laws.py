"""The weights have one value, for every reader and on every rank, and a setting of the update is applied."""

import copy
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI
from support import weight_laws
from support.state_laws import check_on_all_ranks

from hpcdist import ArgumentError, DistributedOptimizer, DistributedSampler, DivergedError, Run
from hpcdist.checkpoint import Store
from hpcdist.checkpoint.migration import CODEC_MARK
from hpcdist.sgd import live

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD


def sgd(weights, **settings):
    return DistributedOptimizer(COMM, weights, "sgd", 1.0, **settings)


def test_every_reader_sees_every_write():
    check_on_all_ranks(weight_laws.law_for(np.asarray), weight_laws.cases, examples=25)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("shard", "write"),
    [(False, "one element"), (True, "one element"), (True, "in place"), (True, "own values"), (True, "load")],
)
def test_weights_that_differ_between_the_ranks_are_refused(shard, write):
    weights = {"w": np.zeros(3000)}
    with sgd(weights, shard=shard) as optimizer:
        state = copy.deepcopy(optimizer.state_dict())
        if write == "own values":
            weights["w"] = np.full(3000, COMM.rank)
        elif write == "load":
            state["parameters/w"] += COMM.rank
            optimizer.load_state_dict(state)
        elif COMM.rank == 0 and write == "in place":
            weights["w"] += 7
        elif COMM.rank == 0:
            weights["w"] = 1.0 * (np.arange(3000) == 17)
        with pytest.raises(ArgumentError, match="the weights of rank 1 differ"):
            optimizer.step({"w": np.ones(3000)})
        weights.update(COMM.bcast(weights))
        first = weights["w"][17]
        optimizer.step({"w": np.ones(3000)})
    assert weights["w"][17] == pytest.approx(first - 1)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("steps", [0, 3])
def test_shards_refuse_a_small_write_in_place_at_the_start_or_in_every_step(steps):
    weights = {"w": np.ones(3000)}

    def write_and_step():
        for _ in range(2):
            if COMM.rank == 0:
                weights["w"][17] = 0
            optimizer.step({"w": np.ones(3000)})

    with sgd(weights, shard=True) as optimizer:
        for _ in range(steps):
            optimizer.step({"w": np.ones(3000)})
        with pytest.raises(ArgumentError, match="the weights of rank 1 differ"):
            write_and_step()
        assert optimizer.steps == (4 if steps else 0)


@pytest.mark.parametrize("shard", [False, True])
def test_one_rank_may_evaluate_an_average_and_put_copies_back(shard):
    weights = {"w": np.zeros(30)}
    with sgd(weights, shard=shard) as optimizer:
        if COMM.rank == 0:
            trained = copy.deepcopy(weights)
            weights.update(w=np.ones(30))
            weights.update(trained)
        optimizer.step({"w": np.ones(30)})
    np.testing.assert_allclose(weights["w"], -1)


def test_a_run_resumes_a_loop_that_assigns_after_each_step(shared):
    for epochs in (1, 2):
        weights = {"w": np.ones(2)}
        with sgd(weights) as optimizer:
            run = Run(shared / "run", optimizer=optimizer)
            for _ in run.epochs(epochs):
                for _ in run.enumerate(range(3)):
                    optimizer.step({"w": -np.ones(2)})
                    weights["w"] = 2 * weights["w"]
    np.testing.assert_allclose(weights["w"], 190)


def test_an_assigned_weight_that_is_not_finite_is_not_saved(shared):
    weights = {"w": np.zeros(2)}
    with sgd(weights) as optimizer, Store(COMM, shared) as store:
        weights["w"] = np.full(2, np.nan)
        with pytest.raises(DivergedError):
            store.save(1, optimizer.state_dict())


def test_a_program_may_have_its_container_only_from_the_optimizer():
    with sgd({"w": np.zeros(2)}) as optimizer:
        weights = optimizer.weights
        optimizer.step({"w": np.ones(2)})
        del weights
        optimizer.step({"w": np.ones(2)})
    np.testing.assert_allclose(optimizer.weights["w"], -2)


def test_the_casts_behave_as_a_list_and_refuse_an_assignment(monkeypatch):
    registered = {}
    util = SimpleNamespace(register_pytree_node=lambda kind, *functions: registered.update({kind: functions}))
    monkeypatch.setitem(sys.modules, "jax", SimpleNamespace(tree_util=util))
    monkeypatch.setattr(live, "_register_with_jax", live._register_with_jax.__wrapped__)
    weights = [np.zeros(2, np.float32), np.zeros(2, np.float32)]
    with sgd(weights, precision="float16") as optimizer:
        casts = optimizer.weights
    flatten, unflatten = registered[type(casts)]
    readers = [np.stack, reversed, copy.deepcopy, lambda c: c[:], lambda c: unflatten(*reversed(flatten(c)))]
    for number, read in enumerate(readers, 1):
        for array in weights:
            array += 1
        assert np.array([*read(casts)]).tolist() == [[number] * 2] * 2
    with pytest.raises(TypeError, match="assign to the parameters"):
        casts[0] = weights[0]


def test_a_sampler_that_a_thread_reads_ahead_is_refused():
    sampler = DistributedSampler(COMM, 60, 10)
    with sgd([np.zeros(2)], sampler=sampler) as optimizer, ThreadPoolExecutor(1) as pool:
        pool.submit(next, iter(sampler)).result()
        for call in (sampler.state_dict, lambda: optimizer.step([np.ones(2)])):
            with pytest.raises(ArgumentError, match="read ahead in the sampler"):
                call()


# --- momentum ---


def after_steps(optimizer, steps=3):
    """Return a weight after some steps with a gradient of 1."""
    with optimizer:
        for _ in range(steps):
            optimizer.step([np.ones(8, np.float32), np.ones((1, 1), np.float32)])
    return optimizer.weights[0][0]


def start(name, **settings):
    return DistributedOptimizer(COMM, [np.zeros(8, np.float32), np.zeros((1, 1), np.float32)], name, 1.0, **settings)


@pytest.mark.parametrize("name", ["momentum", "nesterov", "lars"])
def test_onebit_lowers_only_the_default_momentum(name):
    assert after_steps(start(name, codec="onebit")) == pytest.approx(after_steps(start(name, momentum=0.7)), 0.01)
    assert after_steps(start(name, codec="onebit", momentum=0.9)) == pytest.approx(after_steps(start(name)), 0.01)


def test_a_stored_onebit_loop_keeps_the_default_momentum_that_it_began_with():
    optimizer = start("momentum", codec="onebit")
    optimizer.load_state_dict(optimizer.state_dict() | {CODEC_MARK: np.array([1])})
    assert optimizer.state_dict()[CODEC_MARK].tolist() == [1]
    assert after_steps(optimizer) == pytest.approx(-(1 + 1.9 + 2.71), 0.01)


@pytest.mark.parametrize(("settings", "momentum"), [({"momentum": 0.5}, 0.5), ({"codec": "onebit"}, 0.7)])
def test_one_cycle_keeps_a_given_momentum_and_that_of_onebit(settings, momentum):
    sampler = DistributedSampler(COMM, 60, 10)
    expected = velocity = 0.0
    with start("momentum", sampler=sampler, schedule="one-cycle", **settings) as optimizer:
        for _ in sampler:
            velocity = momentum * velocity + 1
            expected -= optimizer.learning_rate * velocity
            optimizer.step([np.ones(8, np.float32), np.ones((1, 1), np.float32)])
    assert optimizer.weights[0][0] == pytest.approx(expected, 0.01)


def test_dgc_applies_nesterovs_momentum():
    assert after_steps(start("nesterov", codec="dgc:1"), steps=1) == pytest.approx(-1.9)


def test_onebit_refuses_an_argument():
    with pytest.raises(ArgumentError, match="write onebit alone"):
        start("sgd", codec="onebit:512")
