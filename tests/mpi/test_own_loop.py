"""`DistributedOptimizer` and `DistributedSampler` on NumPy arrays."""

import numpy as np
import pytest
from mpi4py import MPI
from support.own_loop import MODES, Problem, assert_resumes

from hpcdist import AgreedError, ArgumentError, DistributedOptimizer, DistributedSampler
from hpcdist.checkpoint import Store
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.policy import POLICIES

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
IS_LAST = COMM.rank == COMM.size - 1
PROBLEM = Problem()


@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_momentum_matches_a_plain_loop_in_one_process():
    weights = PROBLEM.initial()
    velocity = dict.fromkeys(weights, 0.0)
    for indices in DistributedSampler(MPI.COMM_SELF, 50, 8, epochs=3):
        for name, gradient in PROBLEM.gradients(weights, indices).items():
            velocity[name] = 0.9 * velocity[name] + gradient
            weights[name] = weights[name] - 0.05 * velocity[name]
    expected = np.concatenate([values.ravel() for values in weights.values()])
    np.testing.assert_allclose(PROBLEM.train(COMM, "momentum", bucket_bytes=1), expected, atol=1e-5)


@pytest.mark.sampled
@pytest.mark.parametrize("shard", [False, True])
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_every_optimizer_gives_the_result_of_one_rank(optimizer, shard):
    settings = {"weight_decay": 0.01, "clip": 1.0, "learning_rate": 0.02, "bucket_bytes": 32}
    alone = PROBLEM.train(MPI.COMM_SELF, optimizer, **settings) if COMM.rank == 0 else None
    np.testing.assert_allclose(PROBLEM.train(COMM, optimizer, shard=shard, **settings), COMM.bcast(alone), atol=1e-4)


@pytest.mark.parametrize("mode", MODES)
def test_a_run_resumes_bit_for_bit_and_on_fewer_ranks(shared, mode):
    whole = assert_resumes(PROBLEM, COMM, shared, MODES[mode])
    fewer = COMM.Split(IS_LAST)
    if not IS_LAST:
        with Store(fewer, shared / "cut") as store:
            resumed = PROBLEM.train(fewer, store=store, **MODES[mode])
        np.testing.assert_allclose(resumed, whole, atol={"codec": 0.2, "float16": 0.02}.get(mode, 1e-4))
    fewer.Free()


@pytest.mark.sampled
@pytest.mark.parametrize("schedule", POLICIES)
def test_every_schedule_resumes_bit_for_bit(shared, schedule):
    assert_resumes(PROBLEM, COMM, shared, {"optimizer": "momentum", "schedule": schedule, "warmup": 2, "epochs": 6})


@pytest.mark.sampled
@pytest.mark.parametrize("codec", ["blockwise8", "onebit", "qsgd", "dgc:0.3", "signsgd", "powersgd"])
def test_every_kind_of_codec_learns_and_resumes(shared, codec):
    settings = {"optimizer": "momentum", "codec": codec, "warmup": 2, "epochs": 16, "learning_rate": 0.02}
    flat = assert_resumes(PROBLEM, COMM, shared, settings)
    errors = PROBLEM.x @ flat[:20].reshape(4, 5) @ flat[20:30].reshape(5, 2) + flat[30:] - PROBLEM.y
    assert np.mean(errors**2) < 0.2 * np.mean(PROBLEM.y**2)


def test_a_schedule_can_grow_the_samplers_batch():
    sampler = DistributedSampler(COMM, 1000, 5)
    with DistributedOptimizer(COMM, {"w": np.ones(1)}, "sgd", 1.0, sampler=sampler, schedule="grow-batch") as optimizer:
        batches = [(optimizer.step({"w": np.zeros(1)}), sum(sampler.sizes))[1] for _ in sampler]
    assert (batches[0], max(batches), sum(batches)) == (5, 80, 1000)


def test_without_a_sampler_the_ranks_gradients_are_averaged_in_any_order():
    originals = {"a": np.zeros(3), "b": np.zeros(())}
    parameters = dict(originals)
    with DistributedOptimizer(COMM, parameters, "sgd", lambda step: step + 1, bucket_bytes=1) as optimizer:
        for _ in range(2):
            for name in sorted(parameters, reverse=IS_LAST):
                optimizer.ready(name, np.full_like(parameters[name], COMM.rank))
            assert optimizer.step()
    for values in (*parameters.values(), *originals.values()):
        np.testing.assert_allclose(values, -3 * (COMM.size - 1) / 2)


def test_an_overflow_on_one_rank_skips_the_step_and_halves_the_loss_scale():
    parameters = {"w": np.ones(4, np.float32)}
    with DistributedOptimizer(COMM, parameters, "adam", 0.1, precision="float16") as optimizer:
        scale = optimizer.loss_scale
        assert not optimizer.step({"w": np.full(4, 1e9 * IS_LAST)})
        assert (optimizer.loss_scale, optimizer.weights["w"].dtype) == (scale / 2, np.float16)
        assert (parameters["w"] == 1).all()
        with pytest.raises(AgreedError, match="diverged"):  # noqa: PT012
            for _ in range(99):
                optimizer.step({"w": np.full(4, np.nan)})


def test_the_mpi_baseline_takes_more_layers_than_it_has_communicators_and_is_never_replaced():
    parameters = {f"w{number}": np.zeros(2, np.float32) for number in range(100)}
    with DistributedOptimizer(COMM, parameters, "sgd", 1.0, algorithm="mpi", bucket_bytes=1, shard=True) as optimizer:
        optimizer.step(dict.fromkeys(parameters, np.ones(2)))
    np.testing.assert_allclose([*parameters.values()], -1, rtol=1e-6)
    with pytest.raises(ArgumentError, match="mpi cannot be the baseline"):
        DistributedOptimizer(COMM, parameters, "sgd", 1.0, algorithm="mpi", precision="float16")


@pytest.mark.parametrize(
    ("gradients", "message"),
    [
        ({}, "no gradient for 'w'"),
        ({"w": np.ones(3)}, r"must have the shape \(2,\), got \(3,\)"),
        ({"w": np.ones(2), "v": np.ones(2)}, "no parameter 'v'"),
        ({"w": [1.0, 1.0]}, "must be a numpy.ndarray, got builtins.list"),
        (np.ones(2), "must be a dict"),
        ({"w": np.ones((2, 1))}, "must have the shape"),
    ],
)
def test_a_wrong_gradient_on_one_rank_raises_on_all_and_changes_nothing(gradients, message):
    parameters = {"w": np.zeros(2)}
    with DistributedOptimizer(COMM, parameters, "momentum", 1.0) as optimizer:
        with pytest.raises(ArgumentError, match=message):
            optimizer.step(gradients if IS_LAST else {"w": np.ones(2)})
        optimizer.step({"w": np.ones(2)})
    np.testing.assert_allclose(parameters["w"], -1)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"parameters": {"w": np.zeros(3)}}, r"parameter 0 must be the same on all ranks.*w float64\[3\]"),
        ({"parameters": {"w": np.zeros(2, int)}}, "float32 or float64"),
        ({"parameters": {"w/0": np.zeros(2), "w": [np.zeros(2)]}}, "two parameters have the name"),
        ({"parameters": np.zeros(2)}, "must be a dict"),
        ({"optimizer": "adamax"}, "optimizer must be one of"),
        ({"learning_rate": "0.1"}, "learning_rate must be a number"),
        ({"learning_rate": 0.2}, "learning_rate must be the same on all ranks"),
        ({"betas": (0.9, 0.99)}, "no argument 'betas'"),
        ({"momentum": 1.5}, "momentum must be a number in"),
        ({"schedule": "cosine"}, "needs a sampler"),
        ({"codec": "zip"}, "unknown codec"),
        ({"precision": "float16"}, "need float32 parameters"),
    ],
    ids=str,
)
def test_a_wrong_argument_on_one_rank_raises_on_all(wrong, message):
    arguments = {"parameters": {"w": np.zeros(2)}, "optimizer": "momentum", "learning_rate": 0.1}
    with pytest.raises(ArgumentError, match=message):
        DistributedOptimizer(COMM, **arguments | (wrong if IS_LAST else {}))


@pytest.mark.parametrize("drop_last", [False, True])
def test_the_sampler_hands_out_each_sample_once_per_epoch(drop_last):
    sampler = DistributedSampler(COMM, 23, 5, epochs=2, drop_last=drop_last)
    epochs = [[], []]
    for indices in sampler:
        assert COMM.allgather(len(indices)) == sampler.sizes
        epochs[sampler.epoch - 1] += np.concatenate(COMM.allgather(indices)).tolist()
        assert sampler.ends_epoch == (len(epochs[sampler.epoch - 1]) == sampler.total // 2)
    assert [len(set(order)) for order in epochs] == [len(order) for order in epochs] == [20 if drop_last else 23] * 2
    assert epochs[0] != epochs[1]
    with pytest.raises(ArgumentError, match="had 23 samples"):
        DistributedSampler(COMM, 24, 5).load_state_dict(sampler.state_dict())
    with pytest.raises(ArgumentError, match="batch must be an integer of at least 1"):
        DistributedSampler(COMM, 24, 0 if IS_LAST else 5)


def test_restore_newest_falls_back_and_never_starts_anew_after_damage(shared):
    def damage(step):
        if COMM.rank == 0:
            file = shared / f"step-{step:08}" / "state.h5"
            file.write_bytes(file.read_bytes().replace(np.full(64, step, np.int64).tobytes(), bytes(512)))
        COMM.Barrier()

    state = {"x": np.zeros(64, np.int64)}
    with Store(COMM, shared, layout="single", background=False) as store:
        assert store.restore_newest(state) is None
        for step in (1, 2):
            store.save(step, {"x": np.full(64, step, np.int64)}, {})
        damage(2)
        assert (store.restore_newest(state).step, state["x"][0]) == (1, 1)
        damage(1)
        with pytest.raises(AgreedError, match="only damaged checkpoints"):
            store.restore_newest(state)


def test_the_learning_rate_and_the_weights_can_change_between_steps():
    parameters, rate, ones = {"w": np.zeros(2)}, [1.0], {"w": np.ones(2)}
    with DistributedOptimizer(COMM, parameters, "sgd", lambda step: rate[0]) as optimizer:
        rate[0] = 2.0
        optimizer.step(ones)
        optimizer.learning_rate *= 0.25
        parameters["w"] = 10 * parameters["w"]
        optimizer.step(ones)
        state = optimizer.state_dict()
    np.testing.assert_allclose(parameters["w"], -20.5)
    with DistributedOptimizer(COMM, parameters, "sgd", 2.0) as optimizer:
        optimizer.load_state_dict(state)
        assert optimizer.learning_rate == 0.5


def test_a_rate_can_be_assigned_where_the_schedule_gives_zero():
    with DistributedOptimizer(COMM, {"w": np.zeros(2)}, "sgd", lambda step: step) as optimizer:
        optimizer.learning_rate *= 0.5
        assert optimizer.learning_rate == 0
        optimizer.learning_rate = 3
        optimizer.step({"w": np.ones(2)})
        assert optimizer.learning_rate == 1
    np.testing.assert_allclose(optimizer.weights["w"], -3)


@pytest.mark.mpi(min_size=2)
def test_mistakes_in_the_loop_raise_on_all_ranks(shared):
    sampler, ones = DistributedSampler(COMM, 40, 8), {"w": np.ones(6)}
    with DistributedOptimizer(COMM, {"w": np.zeros(6)}, "momentum", 1.0, sampler=sampler, shard=True) as optimizer:
        assert len(sampler) == 5
        batches = iter(sampler)
        with pytest.raises(ArgumentError, match="within the loop over the sampler"):
            optimizer.step(ones)
        next(batches)
        if IS_LAST:
            next(batches)
        with pytest.raises(ArgumentError, match="position in the sampler must be the same"):
            optimizer.step(ones)
        if not IS_LAST:
            next(batches)
        with pytest.raises(ArgumentError, match="another rank's shard"):
            optimizer.load_state_dict(COMM.bcast(optimizer.state_dict()))
        optimizer.learning_rate = 1 + COMM.rank
        next(batches)
        with pytest.raises(ArgumentError, match="learning rate must be the same"):
            optimizer.step(ones)
        optimizer.learning_rate = 1
        with Store(COMM, str(shared), background=False) as store:
            store.save(1, optimizer.state_dict(), {})
            next(batches)
            optimizer.step(ones)
            store.restore_newest(optimizer.state_dict())
        with pytest.raises(ArgumentError, match="pass that to load_state_dict"):
            optimizer.step(ones)
    assert len([*batches]) == 1
    with pytest.raises(RuntimeError, match="pass epochs=N"):
        list(sampler)


@pytest.mark.parametrize("name", ["momentum", "nesterov", "lars"])
@pytest.mark.parametrize(("momentum", "steps"), [(0.9, 60), (0.99, 30)])
def test_weights_decay_as_fast_with_dgc_as_without(name, momentum, steps):
    def decay(codec):
        weights = {"w": np.ones((4, 4), np.float32)}
        with DistributedOptimizer(COMM, weights, name, 0.1, weight_decay=1e-3, momentum=momentum, codec=codec) as sgd:
            for step in range(steps):
                sgd.step({"w": np.zeros((4, 4), np.float32)})
                if step == 3:
                    sgd.load_state_dict(sgd.state_dict())
        return 1 - weights["w"].mean()

    assert decay("dgc") == pytest.approx(decay(""), rel=0.1)


@pytest.mark.parametrize("noise", [0.0, 1.0, 30.0])
def test_lars_steps_as_far_with_dgc_as_without_however_correlated_the_ranks_are(noise):
    common, own = (np.random.default_rng(seed).normal(size=(90, 70)) for seed in (99, COMM.rank))

    def distance(codec):
        weights = {"w": np.ones((90, 70), np.float32), "empty": np.ones((0, 3), np.float32)}
        with DistributedOptimizer(COMM, weights, "lars", 0.1, codec=codec) as lars:
            lars.step({"w": (common + noise * own).astype(np.float32), "empty": weights["empty"]})
        return np.linalg.norm(weights["w"] - 1)

    assert distance("dgc:1") == pytest.approx(distance(""), rel=0.1 if noise else 1e-3)
