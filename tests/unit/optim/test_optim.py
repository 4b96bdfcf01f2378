"""Optimizers against their formulas. tests/pytorch/jobs compares them with PyTorch's optimizers."""

from __future__ import annotations

import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from cuda_on_host import COMPILER, Host
from support.kernel_twins import KERNELS

from hpcdist.kernels.device import CUDA
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.layers import layers_of
from hpcdist.optim.optimizer import clip, kernels_for, norm_of
from hpcdist.optim.precision import GROWTH_INTERVAL, MAX_SKIPPED_STEPS, LossScale
from hpcdist.optim.sgd import LARS, Momentum


def SGD(parameters, **settings):
    """Return a Momentum optimizer over a single layer to which weight decay applies."""
    return Momentum(parameters, layers_of({"w": (parameters.size, 1)}), **settings)


def test_sgd_follows_its_formula() -> None:
    at, velocity = np.array([1.0, -2.0]), np.zeros(2)
    optimizer = SGD(at.copy(), momentum=0.5, weight_decay=0.25)
    for gradient, rate in (([1.0, 4.0], 0.5), ([-2.0, 8.0], 0.25), ([0.5, 0.0], 1.0)):
        optimizer.step(np.array(gradient), rate)
        velocity = 0.5 * velocity + gradient + 0.25 * at
        at = at - rate * velocity
    np.testing.assert_array_equal(optimizer.parameters, at)


def test_sgd_does_not_modify_the_gradient() -> None:
    gradient = np.array([3.0, 4.0])
    SGD(np.ones(2), weight_decay=0.1).step(gradient, 0.1)
    assert gradient.tolist() == [3.0, 4.0]


def test_restored_sgd_continues_bitwise_identically() -> None:
    generator = np.random.default_rng(0)
    gradients = generator.normal(size=(6, 50)).astype(np.float32)
    first = SGD(generator.normal(size=50).astype(np.float32), weight_decay=1e-2)
    for gradient in gradients[:3]:
        first.step(gradient, 0.1)
    second = SGD(first.parameters.copy(), weight_decay=1e-2)
    for name, values in second.state().items():  # state() returns the live arrays, which a checkpoint loads into
        values[:] = first.state()[name]
    for gradient in gradients[3:]:
        first.step(gradient, 0.1)
        second.step(gradient, 0.1)
    assert first.parameters.tobytes() == second.parameters.tobytes()


def test_sgd_step_allocates_no_parameter_sized_temporaries() -> None:
    optimizer = SGD(np.ones(1_000_000, np.float32), weight_decay=1e-4)
    gradient = np.ones(1_000_000, np.float32)
    optimizer.step(gradient, 0.1)
    tracemalloc.start()
    optimizer.step(gradient, 0.1)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < gradient.nbytes / 10


@pytest.mark.skipif(COMPILER is None, reason="the kernel is run on the host by g++, and there is none")
@pytest.mark.parametrize("weight_decay", [0.0, 1e-4])
def test_fused_kernel_matches_the_array_operations_bitwise(tmp_path: Path, weight_decay: float) -> None:
    generator = np.random.default_rng(1)
    at, count = generator.normal(size=10_000).astype(np.float32), 10_000
    operations = SGD(at.copy(), momentum=0.9, weight_decay=weight_decay)
    fused = SGD(at.copy(), momentum=0.9, weight_decay=weight_decay, on=Host(tmp_path, KERNELS))
    for rate in (0.1, 0.03, 1.0):
        gradient = generator.normal(size=count).astype(np.float32)
        before = gradient.copy()
        for each in (operations, fused):
            each.step(gradient, rate)
        assert gradient.tobytes() == before.tobytes()
        assert fused.parameters.tobytes() == operations.parameters.tobytes()
        assert fused.buffers["velocity"].tobytes() == operations.buffers["velocity"].tobytes()


def test_fused_kernel_is_used_only_for_cuda_float32_and_float64(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "hpcdist.optim.layers.accelerator_of", lambda array: array if isinstance(array, OnCuda) else None
    )
    assert kernels_for(np.ones(3, np.float32)) is None
    assert kernels_for(OnCuda(np.float32)) is CUDA
    assert kernels_for(OnCuda(np.float64)) is CUDA
    assert kernels_for(OnCuda(np.float16)) is None


class OnCuda:
    """A stub for parameters on a CUDA device; it has only a dtype."""

    def __init__(self, dtype: type) -> None:
        self.dtype = np.dtype(dtype)


SHAPES = {"w1": (40, 30), "b1": (30,), "w2": (30, 7), "b2": (7,)}
LAYERS = layers_of(SHAPES)
SIZE = LAYERS[-1].stop


def start() -> np.ndarray:
    """Return random weights and zero biases."""
    parameters = np.random.default_rng(0).normal(size=SIZE).astype(np.float32)
    for layer in LAYERS:
        if layer.plain:
            parameters[layer.start : layer.stop] = 0
    return parameters


def gradients(steps: int = 5) -> np.ndarray:
    return np.random.default_rng(1).normal(size=(steps, SIZE)).astype(np.float32)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_every_layer_is_updated_and_stays_finite(name: str) -> None:
    parameters = start()
    optimizer = OPTIMIZERS[name].make(parameters, LAYERS, weight_decay=1e-2)
    optimizer.step(gradients()[0], 0.01)
    for layer in LAYERS:
        moved = parameters[layer.start : layer.stop] != start()[layer.start : layer.stop]
        assert moved.mean() > 0.99, layer.name
    for _ in range(3):
        optimizer.step(np.zeros(SIZE, np.float32), 0.01)
    assert np.isfinite(parameters).all()


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_zero_gradient_leaves_a_layer_unchanged_without_weight_decay(name: str) -> None:
    parameters = start()
    optimizer = OPTIMIZERS[name].make(parameters, LAYERS)
    for gradient in gradients():
        gradient[LAYERS[2].start : LAYERS[2].stop] = 0
        optimizer.step(gradient, 0.01)
    frozen = slice(LAYERS[2].start, LAYERS[2].stop)
    assert parameters[frozen].tobytes() == start()[frozen].tobytes()


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_restored_optimizer_continues_bitwise_identically(name: str) -> None:
    make, steps = OPTIMIZERS[name].make, gradients(6)
    first = make(start(), LAYERS, weight_decay=1e-2)
    for gradient in steps[:3]:
        first.step(gradient, 0.01)
    second = make(first.parameters.copy(), LAYERS, weight_decay=1e-2)
    for key, values in second.state().items():
        values[:] = first.state()[key]
    for gradient in steps[3:]:
        first.step(gradient, 0.01)
        second.step(gradient, 0.01)
    assert first.parameters.tobytes() == second.parameters.tobytes()


def test_lars_scales_each_layer_by_its_trust_ratio() -> None:
    parameters, gradient = start(), gradients()[0]
    optimizer = LARS(parameters, LAYERS, momentum=0.0, trust=0.01)
    optimizer.step(gradient, 2.0)
    for layer in LAYERS:
        w, g, now = (each[layer.start : layer.stop].astype(float) for each in (start(), gradient, parameters))
        ratio = 1.0 if layer.plain else 0.01 * np.linalg.norm(w) / np.linalg.norm(g)
        np.testing.assert_allclose(now, w - 2 * ratio * g, rtol=1e-4, atol=1e-6)
        assert optimizer.ratios[layer.number] == pytest.approx(ratio)


def test_gradient_is_clipped_to_the_maximum_norm() -> None:
    gradient = np.array([3.0, 4.0], np.float32)
    clip(gradient, norm_of([3.0, 4.0]), 10.0)
    assert gradient.tolist() == [3, 4]
    clip(gradient, norm_of([3.0, 4.0]), 1.0)
    assert gradient == pytest.approx([0.6, 0.8])


def test_loss_scale_halves_on_overflow_and_grows_again() -> None:
    loss_scale = LossScale()
    first = loss_scale.scale
    assert not loss_scale.take(False)
    assert loss_scale.scale == first / 2
    assert all(loss_scale.take(True) for _ in range(GROWTH_INTERVAL))
    assert loss_scale.scale == first


@pytest.mark.parametrize(
    ("constant", "end"), [(0.0, "1"), (8.0, r"8 \(use --loss-scale 0, or loss_scale=0, for dynamic loss scaling\)")]
)
def test_loss_scale_raises_after_too_many_consecutive_overflows(constant: float, end: str) -> None:
    loss_scale = LossScale(constant)
    for _ in range(MAX_SKIPPED_STEPS - 1):
        loss_scale.take(False)
    with pytest.raises(OverflowError, match=rf"steps in a row had infinite gradients.* {end}$"):
        [loss_scale.take(False) for _ in range(MAX_SKIPPED_STEPS)]


@pytest.mark.parametrize(("constant", "wanted"), [(128.0, 128.0), (0.0, 2.0**24), (1e30, 1e30)])
def test_constant_loss_scale_overrides_the_checkpointed_scale(constant: float, wanted: float) -> None:
    loss_scale = LossScale(constant)
    loss_scale.state[:] = 1e30, 7, 0
    loss_scale.restore()
    assert loss_scale.state.tolist() == [wanted, 7 * (wanted == 1e30), 0]
