"""The losses of `hpcdist train --loss` for PyTorch models."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

from torch import Tensor
from torch.nn import functional

from hpcdist.adapters.torch_stage import main_output
from hpcdist.data.from_code import LABELS
from hpcdist.util.user_code import load_function, names_code

IGNORED = -100  # a label that does not count, as in PyTorch and Transformers

Inputs: TypeAlias = Tensor | dict[str, Tensor]
Loss = Callable[[Any, Inputs, Tensor], tuple[Tensor, float]]  # (result, x, y) -> (mean loss, accuracy or NaN)


def _cross_entropy(result: Any, x: Inputs, y: Tensor) -> tuple[Tensor, float]:
    logits = main_output(result).float()
    if logits.shape[:-1] == y.shape:  # sequences have the classes last, and images second
        logits, y = logits.reshape(-1, logits.shape[-1]), y.reshape(-1)
    return functional.cross_entropy(logits, y.float() if y.is_floating_point() else y.long()), _accuracy(logits, y)


def _next_token(result: Any, x: Inputs, y: Tensor) -> tuple[Tensor, float]:
    tokens = x[LABELS if LABELS in x else "input_ids"] if isinstance(x, dict) else x
    if isinstance(x, dict) and "attention_mask" in x:
        tokens = tokens.masked_fill(x["attention_mask"] == 0, IGNORED)
    return _cross_entropy(result, x, functional.pad(tokens[:, 1:].long(), (0, 1), value=IGNORED))


def _mean_squared_error(result: Any, x: Inputs, y: Tensor) -> tuple[Tensor, float]:
    output = main_output(result).float()
    if output.numel() != y.numel():
        raise ValueError(f"the model's output has shape {list(output.shape)}, but the targets have {list(y.shape)}")
    return functional.mse_loss(output, y.float().reshape(output.shape)), math.nan


def _automatic(result: Any, x: Inputs, y: Tensor) -> tuple[Tensor, float]:
    if isinstance(result, Mapping) and isinstance(result.get("loss"), Tensor):
        logits = result.get("logits")
        return result["loss"].mean(), _accuracy(logits, y) if y.ndim == 1 else math.nan
    if not y.numel():
        if isinstance(x, Tensor) and x.is_floating_point():
            raise ValueError("the samples have no targets; return (x, y) from the data set, or choose a --loss")
        return _next_token(result, x, y)
    return (_mean_squared_error if y.is_floating_point() else _cross_entropy)(result, x, y)


def _accuracy(logits: Any, y: Tensor) -> float:
    """Return the fraction of labels that have the highest score, or NaN unless `logits` are scores of classes."""
    has_classes = isinstance(logits, Tensor) and logits.ndim > 1 and logits.shape[1] > 1
    if not has_classes or y.is_floating_point() or (len(logits), *logits.shape[2:]) != y.shape:
        return math.nan
    return float((logits.argmax(1) == y).sum()) / max(1, int((y != IGNORED).sum()))


def loss_of(name: str) -> Loss:
    """Return the loss with a name of `hpcdist.train.config.LOSSES`, or the user's FILE.py:FUNCTION of (output, y)."""
    if not names_code(name):
        return {
            "auto": _automatic,
            "cross_entropy": _cross_entropy,
            "mse": _mean_squared_error,
            "next_token": _next_token,
        }[name]
    function = load_function(name)

    def custom(result: Any, x: Inputs, y: Tensor) -> tuple[Tensor, float]:
        loss = function(result, y if y.is_floating_point() else y.long())
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            raise ValueError(f"{name} must return the mean loss of the batch as a tensor with one element")
        return loss.reshape(()), _accuracy(result, y)

    return custom
