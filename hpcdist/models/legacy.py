"""Adapter for `Model` subclasses that were written for the interface of hpcdist's first release (ccea8a9).

Such a subclass has no layers. It sets `shapes`, its `forward` returns a list of activations that ends with the logits,
and its `backward` takes no `ready` callback for reporting finished gradients.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any

import numpy as np

from hpcdist.compat.deprecation import warn_deprecated
from hpcdist.models.layers import Arrays, Layer, NameCallback, SavedActivations


def adapt(cls: Any) -> None:
    """Wrap the methods of a `Model` subclass that have deprecated signatures, so that they accept today's arguments.

    A class without such methods is left unchanged.
    """
    if _overrides(cls, "initialize", without_parameter=2):
        initialize = cls.initialize
        cls.initialize = wraps(initialize)(lambda self, seed, elsewhere=(): initialize(self, seed))
    if _overrides(cls, "loss_and_gradient", without_parameter=5):
        cls.loss_and_gradient = _with_callbacks(cls.loss_and_gradient)
    if _overrides(cls, "backward", without_parameter=5):
        warn_deprecated(
            f"{cls.__name__}.backward(weights, activations, delta, gradients)",
            "Model(*layers) with subclasses of hpcdist.models.layers.Layer",
            callers=3,  # this function, Model.__init_subclass__ and ABCMeta.__new__
        )
        cls.backward = _with_ready(cls.backward)
        cls._logits, cls.accept, cls.check, cls.tied = _logits, Layer.accept, Layer.check, frozenset()


def _overrides(cls: type, name: str, without_parameter: int) -> bool:
    """Return whether `cls` itself defines the method `name` with an old, shorter signature.

    An old signature has at most `without_parameter` parameters, including `self`.
    """
    method = vars(cls).get(name)
    if not inspect.isfunction(method):
        return False
    parameters = inspect.signature(method, follow_wrapped=False).parameters.values()
    variadic = any(each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD) for each in parameters)
    return not variadic and len(parameters) <= without_parameter


def _logits(self: Any, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
    activations = self.forward(weights, x)
    return activations[-1], activations


def _with_ready(backward: Callable[..., None]) -> Callable[..., None]:
    @wraps(backward)
    def adapted(
        self: Any,
        weights: Arrays,
        activations: SavedActivations,
        delta: np.ndarray,
        gradients: Arrays,
        ready: NameCallback | None = None,
    ) -> None:
        backward(self, weights, activations, delta, gradients)
        _announce(self, ready)

    return adapted


def _with_callbacks(loss_and_gradient: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(loss_and_gradient)
    def adapted(
        self: Any,
        parameters: np.ndarray,
        x: np.ndarray,
        y: np.ndarray,
        gradient: np.ndarray,
        *,
        need: NameCallback | None = None,
        ready: NameCallback | None = None,
        scale: float = 1.0,
    ) -> Any:
        _announce(self, need)
        result = loss_and_gradient(self, parameters, x, y, gradient)
        if scale != 1.0:
            gradient *= scale
        _announce(self, ready)
        return result

    return adapted


def _announce(model: Any, callback: NameCallback | None) -> None:
    if callback is not None:
        for name in reversed(model.shapes):
            callback(name)
