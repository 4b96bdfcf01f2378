"""The Transformer language model of the controller's example."""

import numpy as np

from hpcdist.models.language_model import LanguageModel

MODEL = LanguageModel(layers=3, width=8, heads=2, context=5)
WEIGHTS = 6 * MODEL.initial(dtype=np.float64)["weights"]
X, TARGETS = MODEL.batch(np.random.default_rng(0).integers(256, size=99), np.arange(3), np.array([0]))


def test_gradient_matches_finite_differences_for_every_matrix():
    gradient, start = MODEL.gradient(WEIGHTS, X, TARGETS, X.size)[:-1], 0
    for rows, columns in (*MODEL.shapes(0), *MODEL.shapes(1)):
        direction = np.zeros_like(WEIGHTS)
        direction[start : start + rows * columns] = np.random.default_rng(start).standard_normal(rows * columns)
        above, below = (MODEL.gradient(WEIGHTS + each * direction, X, TARGETS, X.size)[-1] for each in (1e-6, -1e-6))
        np.testing.assert_allclose(gradient @ direction, (above - below) / 2e-6, rtol=1e-5)
        start += rows * columns
    assert start == len(WEIGHTS)


def test_a_prediction_does_not_depend_on_later_tokens():
    first, second = MODEL.split(WEIGHTS)
    changed = np.column_stack([X[:, :-1], 255 - X[:, -1]])
    logits, other = (MODEL.forward(1, second, MODEL.forward(0, first, each)[0])[0] for each in (X, changed))
    np.testing.assert_array_equal(logits[:, :-1], other[:, :-1])
    assert not np.allclose(logits[:, -1], other[:, -1])
