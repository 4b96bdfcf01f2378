"""The user's own NumPy or CuPy model, as a `Model`."""

from __future__ import annotations

import math
from collections.abc import Container, Mapping
from contextlib import suppress
from typing import Any, Protocol

import numpy as np

from hpcdist.device.transfers import like, on_host
from hpcdist.errors import SettingError
from hpcdist.kernels.bucket import Bucket
from hpcdist.models.layers import Arrays, NameCallback
from hpcdist.models.model import Model, Number, ignore_name
from hpcdist.optim.layers import guessed_output_axis, views
from hpcdist.util.recorder import HANDING_OVER, RECORDER

UNSAVED_STATE = (
    "the model's predictions depend on values that loss_and_gradients changes and a checkpoint would lack, such as a "
    "running mean; compute them from the batch or before training, or train in your own loop with hpcdist.Run"
)


class ArrayModel(Protocol):
    """The interface of a model for `hpcdist train --model FILE.py:FUNCTION` that is not a `torch.nn.Module`.

    A classifier may also have the method `predict(weights, x)`, which returns one score per sample and class. It is
    used for the test accuracy and for `--metric`. Only the parameters are saved, so the model must keep no other state.

    Attributes:
        parameters: The initial value of each parameter, by name.
    """

    parameters: Mapping[str, Any]

    def loss_and_gradients(self, weights: Arrays, x: Any, y: Any) -> tuple[Number, Mapping[str, Any]]:
        """Return the mean loss of a batch, which is never empty, and its gradient for each parameter by name."""


class CustomModel(Model):
    """Adapts an `ArrayModel` to the flat parameter vector and the summed losses that the trainers use."""

    runs_user_code = reads_all_first = True

    def __init__(self, model: ArrayModel) -> None:
        super().__init__()
        self._model = model
        self.may_classify = bool(getattr(model, "predict", None))
        self._initial = {name: on_host(each) for name, each in model.parameters.items()}
        self.shapes = {name: each.shape for name, each in self._initial.items()}
        self.output_axis = guessed_output_axis(self.shapes)

    def initialize(self, seed: int, elsewhere: Container[str] = ()) -> np.ndarray:
        """Return the model's initial parameters as one float32 vector."""
        return np.concatenate([each.reshape(-1) for each in self._initial.values()], dtype=np.float32)

    def check(self, x: np.ndarray) -> None:
        """Accept any samples, because only the model knows what it needs."""

    def output_for(self, parameters: np.ndarray, x: np.ndarray) -> Any:
        """Return the result of the model's `predict`."""
        if not (predict := getattr(self._model, "predict", None)):
            raise SettingError("--metric FILE.py:FUNCTION needs a model with the method predict(weights, x)")
        return predict(views(parameters, self.shapes), x)

    def find_objections(self, parameters: np.ndarray, x: np.ndarray, y: np.ndarray) -> None:
        """Object if computing a gradient changes the model's predictions, as a running mean does."""
        if not (predict := getattr(self._model, "predict", None)):
            return
        noise = np.random.default_rng(0).uniform(0, 0.1, parameters.size).astype(parameters.dtype)
        weights = views(parameters + like(parameters, noise), self.shapes)  # zeros would hide any state

        def predictions() -> bytes:
            return np.asarray(on_host(predict(weights, x.copy()))).tobytes()

        with suppress(Exception), np.errstate(all="ignore"):  # then nothing is certain
            before = predictions()
            self._model.loss_and_gradients(weights, x.copy(), y.copy())
            if before != predictions() == predictions():
                self.objections = [UNSAVED_STATE]

    def loss(self, parameters: np.ndarray, x: np.ndarray, y: np.ndarray) -> tuple[Number, Number]:
        """Return the sum of a batch's losses and its number of correct predictions, which is NaN without `predict`."""
        if not len(x):
            return 0.0, 0.0
        weights, predict = views(parameters, self.shapes), getattr(self._model, "predict", None)
        correct = math.nan
        if predict and y.dtype.kind != "f":
            correct = np.count_nonzero(predict(weights, x).argmax(axis=-1) == y) * len(x) / y.size
        return self._model.loss_and_gradients(weights, x, y)[0] * len(x), correct

    def loss_and_gradient(
        self,
        parameters: np.ndarray,
        x: np.ndarray,
        y: np.ndarray,
        gradient: np.ndarray,
        *,
        need: NameCallback = ignore_name,
        ready: NameCallback = ignore_name,
        scale: float = 1.0,
    ) -> tuple[Number, Number]:
        """Compute the gradient of a batch; see `Model.loss_and_gradient`. The training accuracy is not measured."""
        weights = self._awaited_views(parameters, need)
        places = self.views_of(gradient)
        loss, found = self._model.loss_and_gradients(weights, x, y) if len(x) else (0.0, None)
        if found is not None and (shapes := {name: each.shape for name, each in found.items()}) != self.shapes:
            raise ValueError(f"loss_and_gradients returned gradients {shapes}, but the parameters are {self.shapes}")
        is_packed = found is not None and not isinstance(gradient, np.ndarray)
        with RECORDER.span(HANDING_OVER):
            if found is not None and is_packed:
                _pack(gradient, places, found, scale * len(x))
            for name, place in reversed(places.items()):
                if not is_packed:
                    place[...] = 0 if found is None else found[name].astype(np.float32, copy=False) * (scale * len(x))
                ready(name)
        return float(loss) * len(x), math.nan


def _pack(gradient: Any, places: Mapping[str, Any], tensors: Mapping[str, Any], factor: float) -> None:
    """Write GPU tensors times `factor` to their `places` in `gradient`, with three launches for any number."""
    names = [name for name, place in places.items() if place.size]
    starts = [(places[name].data.ptr - gradient.data.ptr) // gradient.itemsize for name in names]
    sources = [tensors[name].astype(np.float32, order="C", copy=False) for name in names]
    packed = np.zeros_like(gradient, np.float32)
    bucket = Bucket(sources, starts=starts, read_only=True)
    bucket.pack(packed[: bucket.segments.count])
    np.multiply(packed, np.float32(factor), out=gradient)
