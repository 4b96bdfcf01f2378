"""`DistributedOptimizer` and `DistributedSampler` raise on all ranks, and a refused call loses nothing."""

import copy
import math

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist import AgreedError, ArgumentError, DistributedOptimizer, DistributedSampler
from hpcdist.optim.policy import NOISE_SCALE_POLICY
from hpcdist.optim.precision import MAX_SKIPPED_STEPS

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
IS_LAST = COMM.rank == COMM.size - 1


def filled(value):
    return {"w": np.full(2, value, np.float32), "b": np.full(3, value, np.float32)}


def assert_filled(parameters, value):
    np.testing.assert_allclose(np.concatenate([*parameters.values()]), value, rtol=1e-2)


class Unconvertible:
    """Refuses to become an array, as a JAX tracer does."""

    def __array__(self, *arguments, **options):
        raise TypeError("it has no values")


WRONG_ARGUMENTS = {
    "no arrays": ({"parameters": {"w": None}}, "parameters must be a dict or list with at least one array"),
    "text": ({"parameters": {"w": "zeros"}}, "'w' must be a NumPy or CuPy array, got str"),
    "tracer": ({"parameters": {"w": Unconvertible()}}, "'w' must be a NumPy or CuPy array, got Unconvertible"),
    "read-only": ({"parameters": {"w": np.frombuffer(bytes(16))}}, "'w' is read-only; pass a copy"),
    "one beta": ({"betas": 0.9}, r"betas must be two numbers in \[0, 1\), got 0.9"),
    "ragged betas": ({"betas": (0.9, [0.99])}, r"betas must be two numbers in \[0, 1\), got \(0.9, \[0.99\]\)"),
    "epsilon as text": ({"epsilon": "1e-8"}, "epsilon must be a number .*, got '1e-8'"),
    "sampler": ({"sampler": range(4)}, "sampler must be a DistributedSampler, got range"),
    "codec and shard": ({"codec": "onebit", "shard": True}, "codec cannot be combined with shard"),
    "loss scale": ({"loss_scale": 8.0}, "loss_scale requires the precision float16 or bfloat16"),
}


@pytest.mark.parametrize(("wrong", "message"), WRONG_ARGUMENTS.values(), ids=WRONG_ARGUMENTS)
def test_an_invalid_argument_on_one_rank_raises_on_all(wrong, message):
    arguments = {"parameters": filled(0), "optimizer": "adam", "learning_rate": 0.1}
    with pytest.raises(ArgumentError, match=message):
        DistributedOptimizer(COMM, **arguments | (wrong if IS_LAST else {}))


@pytest.mark.parametrize(
    ("gradients", "message"),
    [
        (filled(1) | {"b": np.ones(3, complex)}, "the gradient of 'b' must be real, got complex128"),
        ({"w": np.ones(2), "bias": np.ones(3)}, "there is no parameter 'bias'"),
        (None, "there is no gradient for 'w'; pass None if it was not used"),
    ],
    ids=["complex", "misspelled", "none at all"],
)
def test_an_invalid_gradient_on_one_rank_leaves_the_parameters_unchanged(gradients, message):
    parameters = filled(0)
    with DistributedOptimizer(COMM, parameters, "momentum", 1.0) as optimizer:
        with pytest.raises(ArgumentError, match=message):
            optimizer.step(gradients if IS_LAST else filled(1))
        assert_filled(parameters, 0)
        optimizer.step(filled(1))
    assert_filled(parameters, -1)


def test_a_gradient_that_one_rank_passes_twice_is_refused():
    parameters = filled(0)
    with DistributedOptimizer(COMM, parameters, "momentum", 1.0, bucket_bytes=1) as optimizer:
        if IS_LAST:
            optimizer.ready("b", filled(1)["b"])
        with pytest.raises(ArgumentError, match="the gradient of 'b' was passed twice in one step"):
            optimizer.step(filled(1))
        optimizer.step(filled(1))
    assert_filled(parameters, -1)


def test_a_parameter_that_one_rank_replaces_by_another_shape_is_refused():
    parameters = filled(0)
    with DistributedOptimizer(COMM, parameters, "momentum", 1.0) as optimizer:
        view = parameters["b"]
        if IS_LAST:
            parameters["b"] = np.zeros(4, np.float32)
        with pytest.raises(ArgumentError, match=r"parameters\['b'\] must keep its shape \(3,\)"):
            optimizer.step(filled(1))
        parameters["b"] = view
        optimizer.step(filled(1))
    assert_filled(parameters, -1)


@pytest.mark.parametrize("rate", [-1.0, math.inf, math.nan])
def test_an_invalid_learning_rate_on_one_rank_is_refused(rate):
    parameters = filled(0)
    with DistributedOptimizer(COMM, parameters, "momentum", 1.0) as optimizer:
        if IS_LAST:
            optimizer.learning_rate = rate
        with pytest.raises(ArgumentError, match=f"the learning rate must be finite and at least 0, got {rate}"):
            optimizer.step(filled(1))
        optimizer.learning_rate = 2.0
        optimizer.step(filled(1))
    assert_filled(parameters, -2)


@pytest.mark.parametrize("codec", ["", "onebit"])
def test_endless_overflows_raise_on_all_ranks_and_a_snapshot_continues_the_run(codec):
    parameters = filled(0)
    overflowing = filled(math.inf if IS_LAST else 1)
    settings = {"precision": "float16", "loss_scale": 2.0, "codec": codec}
    with DistributedOptimizer(COMM, parameters, "momentum", 1.0, **settings) as optimizer:
        snapshot = copy.deepcopy(optimizer.state_dict())
        for _ in range(MAX_SKIPPED_STEPS - 1):
            assert not optimizer.step(overflowing)
        with pytest.raises(AgreedError, match=f"training diverged: {MAX_SKIPPED_STEPS} steps in a row had infinite"):
            optimizer.step(overflowing)
        assert_filled(parameters, 0)
        optimizer.load_state_dict(snapshot)
        assert optimizer.step(filled(2))
    assert_filled(parameters, -1)


WRONG_STATES = {
    "no steps": ("steps", None, "the state has no entry 'steps'"),
    "no sampler": ("sampler", None, "the state has no entry 'sampler'"),
    "no noise scale": ("noise scale", None, "the state has no entry 'noise scale'"),
    "other shape": ("steps", np.zeros(2), r"'steps' must have the shape \(1,\), got \(2,\)"),
    "no array": ("steps", 7, r"'steps' must have the shape \(1,\), got 7"),
    "other seed": ("sampler", np.array([0, 40, 40, 5]), "the stored sampler had 40 samples, 40 per epoch, and seed 5"),
}


@pytest.mark.parametrize(("name", "entry", "message"), WRONG_STATES.values(), ids=WRONG_STATES)
def test_a_state_that_does_not_fit_on_one_rank_is_refused_and_the_step_continues(name, entry, message):
    parameters = filled(0)
    sampler = DistributedSampler(COMM, 40, 8)
    with DistributedOptimizer(COMM, parameters, "sgd", 1.0, sampler=sampler, schedule=NOISE_SCALE_POLICY) as optimizer:
        state = copy.deepcopy(optimizer.state_dict())
        if IS_LAST:
            del state[name]
            if entry is not None:
                state[name] = entry
        next(iter(sampler))
        rate = optimizer.learning_rate
        optimizer.ready("b", filled(1)["b"])
        with pytest.raises(ArgumentError, match=message):
            optimizer.load_state_dict(state)
        optimizer.step({"w": filled(1)["w"]})
    assert rate > 0
    assert_filled(parameters, -rate)


def test_a_closed_optimizer_refuses_everything_but_close():
    with DistributedOptimizer(COMM, filled(0), "momentum", 1.0) as optimizer:
        state = optimizer.state_dict()
        optimizer.close()
    for method, arguments in {"step": [], "ready": ["w", None], "state_dict": [], "load_state_dict": [state]}.items():
        with pytest.raises(RuntimeError, match="the optimizer is closed"):
            getattr(optimizer, method)(*arguments)


def test_drop_last_must_leave_a_batch():
    with pytest.raises(ArgumentError, match="drop_last leaves no batch, because batch 8 exceeds the 7 samples"):
        DistributedSampler(COMM, 7 if IS_LAST else 8, 8, drop_last=True)


@pytest.mark.parametrize(
    ("change", "order"),
    [
        ({"samples": 21}, "21 samples, 21 per epoch, and seed 0"),
        ({"drop_last": True}, "20 samples, 16 per epoch, and seed 0"),
        ({"seed": 1}, "20 samples, 20 per epoch, and seed 1"),
    ],
    ids=["samples", "drop_last", "seed"],
)
def test_a_sampler_refuses_a_position_in_another_order(change, order):
    stored = DistributedSampler(COMM, **{"samples": 20, "batch": 8} | change)
    next(iter(stored))
    sampler = DistributedSampler(COMM, 20, 8)
    with pytest.raises(ArgumentError, match=f"had {order}, but this one has 20 samples, 20 per epoch, and seed 0"):
        sampler.load_state_dict(stored.state_dict())
    assert sampler.seen == 0
