"""Gradients against finite differences, and sums over samples."""

from __future__ import annotations

import ml_dtypes
import numpy as np
import pytest

from hpcdist.models import MODELS, Transformer
from hpcdist.models.model import Model, cross_entropy
from hpcdist.optim.layers import views
from hpcdist.parallel.experts.model import MixtureOfExperts

SHAPE, CLASSES = (4, 6), 3
SMALL = {"characters": {"features": 2, "hidden": 5}, "transformer": {"width": 4, "heads": 2, "blocks": 1}}


def make(name: str) -> Model:
    return MODELS[name](SHAPE, CLASSES, **SMALL.get(name, {}))


def samples(n: int, dtype: type = np.float64) -> tuple[np.ndarray, np.ndarray]:
    """Return integer-valued samples, because some models take token ids."""
    generator = np.random.default_rng(7)
    return generator.integers(0, CLASSES, (n, *SHAPE)).astype(dtype), generator.integers(0, CLASSES, n)


def parameters(model: Model) -> np.ndarray:
    """Return parameters that are all nonzero, including the biases."""
    return np.random.default_rng(3).normal(0, 0.5, model.size)


def slopes_of(model: Model, at: np.ndarray, x: np.ndarray, y: np.ndarray, h: float = 1e-6) -> np.ndarray:
    """Compute the gradient by finite differences."""
    slopes = np.empty(model.size)
    for i in range(model.size):
        step = np.zeros(model.size)
        step[i] = h
        slopes[i] = (model.loss(at + step, x, y)[0] - model.loss(at - step, x, y)[0]) / (2 * h)
    assert np.abs(slopes).max() > 0.1
    return slopes


@pytest.mark.sampled
@pytest.mark.parametrize("name", MODELS)
def test_gradient_matches_finite_differences(name: str) -> None:
    model = make(name)
    at, (x, y) = parameters(model), samples(5)
    gradient = np.full(model.size, np.nan)
    model.loss_and_gradient(at, x, y, gradient)
    np.testing.assert_allclose(gradient, slopes_of(model, at, x, y), rtol=1e-6, atol=1e-7)


def test_tied_embedding_accumulates_the_gradients_of_both_layers() -> None:
    model = Transformer((3,), 5, width=4, heads=2, blocks=1)
    assert model.tied == {"embedding"}
    at, (x, y) = parameters(model), (np.array([[0, 1, 2], [3, 3, 4]]), np.array([1, 0]))
    gradient, said = np.full(model.size, np.nan), []
    model.loss_and_gradient(at, x, y, gradient, ready=said.append)
    np.testing.assert_allclose(gradient, slopes_of(model, at, x, y), rtol=1e-6, atol=1e-7)
    assert sorted(said) == sorted(model.shapes)
    assert said[-1] == "embedding"


def test_mixture_of_experts_gradient_matches_finite_differences() -> None:
    """Expert weights are float32, so the finite differences need a large step and tolerance."""
    model = MixtureOfExperts(SHAPE, CLASSES, experts=4, dtype=np.float64, width=4, heads=2, blocks=1)
    at, (x, y) = parameters(model), samples(5)
    views(at, model.shapes)["block1.balance"][:] = 0
    gradient = np.full(model.size, np.nan)
    model.loss_and_gradient(at, x, y, gradient)
    counts = views(gradient, model.shapes)["block1.balance"]
    assert counts.sum() * 1024 == 5 * 4 * 2  # token counts (two experts per token), not a gradient
    model.adjust(at, gradient)
    bias = views(at, model.shapes)["block1.balance"]
    assert not counts.any()
    np.testing.assert_allclose(abs(bias[bias != 0]), 1e-3)
    bias[:] = 0
    np.testing.assert_allclose(gradient, slopes_of(model, at, x, y, 1e-3), rtol=1e-3, atol=1e-3)
    model.close()


@pytest.mark.parametrize("name", MODELS)
def test_gradients_of_batch_shards_sum_to_the_full_gradient(name: str) -> None:
    model = make(name)
    at, (x, y) = parameters(model), samples(7)
    whole, pieces, piece = np.empty(model.size), np.zeros(model.size), np.empty(model.size)
    total, correct = model.loss_and_gradient(at, x, y, whole)
    for part in (slice(0, 1), slice(1, 1), slice(1, 7)):  # one of them is empty
        loss, right = model.loss_and_gradient(at, x[part], y[part], piece)
        pieces += piece
        total, correct = total - loss, correct - right
    np.testing.assert_allclose(pieces, whole, rtol=1e-12, atol=1e-14)
    assert abs(total) < 1e-12
    assert correct == 0


@pytest.mark.parametrize("name", MODELS)
def test_empty_batch_gives_zeros_not_nan(name: str) -> None:
    model = make(name)
    gradient = np.full(model.size, np.nan)
    assert model.loss_and_gradient(parameters(model), *samples(0), gradient) == (0.0, 0)
    assert not gradient.any()


@pytest.mark.parametrize("name", MODELS)
def test_float32_stays_float32(name: str) -> None:
    model = make(name)
    at = model.initialize(1)
    assert at.dtype == np.float32
    x = samples(2, np.float32)[0]
    for layer in model.layers:
        x, _ = layer.forward(views(at, model.shapes), x)
        assert x.dtype == np.float32


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16])
def test_16_bit_models_keep_token_ids_exact(dtype: type) -> None:
    """Token ids must not be cast to the model's dtype: bfloat16 cannot represent 257, for example."""
    model = MODELS["characters"]((1,), 3000, features=2, hidden=5)
    at, codes = model.initialize(1).astype(dtype), np.array([[257], [2999]], np.uint16)
    gradient = np.empty_like(at)
    model.loss_and_gradient(at, codes, np.array([0, 1]), gradient)
    assert np.flatnonzero(views(gradient, model.shapes)["embedding"].any(axis=1)).tolist() == [257, 2999]


def test_initial_parameters_are_determined_by_the_seed() -> None:
    model = make("mlp")
    np.testing.assert_array_equal(model.initialize(1), model.initialize(1))
    assert (model.initialize(1) != model.initialize(2)).any()


def test_views_share_memory_in_order() -> None:
    flat = np.arange(8.0)
    cut = views(flat, {"a": (2, 3), "b": (2,)})
    assert cut["a"].tolist() == [[0, 1, 2], [3, 4, 5]]
    cut["b"][:] = -1
    assert flat.tolist() == [0, 1, 2, 3, 4, 5, -1, -1]


def test_cross_entropy_of_large_logits_is_finite() -> None:
    logits = np.array([[1e4, 0.0], [0.0, 1e4]])
    total, correct, gradient = cross_entropy(logits, np.array([0, 0]))
    assert total == 1e4
    assert correct == 1
    assert gradient.tolist() == [[0, 0], [-1, 1]]


def test_convnet_rejects_odd_image_sides() -> None:
    with pytest.raises(ValueError, match=r"even sides, not \(5, 4\)"):
        MODELS["convnet"]((5, 4), 3)
