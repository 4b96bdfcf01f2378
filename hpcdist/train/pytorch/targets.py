"""The conversions by which the built-in losses fit targets to a module's output. None changes their meaning.

Targets need the output's shape, apart from axes of length 1 and, for `mse` and `binary_cross_entropy`, flattened axes.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from operator import mul

import numpy as np
from torch import Tensor

from hpcdist.data.collating import IGNORED

BINARY = "binary_cross_entropy"
OWN_LOSS = "give --loss FILE.py:FUNCTION, which computes the loss from (output, target)"
ONE_CLASS = f"the cross-entropy of a single class is always 0; use --loss {BINARY}, or return one score per class"


class TargetError(ValueError):
    """The targets do not fit the output, whatever their dtype."""

    @classmethod
    def of(cls, output: Tensor, target: Tensor, remedy: str) -> TargetError:
        """Return the error that shows both shapes."""
        return cls(
            f"the model's output has shape {list(output.shape)} and the targets have {list(target.shape)}: {remedy}"
        )


def is_integer(tensor: Tensor) -> bool:
    """Return whether `tensor` holds integers or booleans."""
    return not (tensor.is_floating_point() or tensor.is_complex())


def _boundaries(shape: Sequence[int]) -> set[int]:
    return set(accumulate(shape, mul, initial=1))


def is_same_order(one: Sequence[int], other: Sequence[int]) -> bool:
    """Return whether one shape results from the other by flattening adjacent axes, apart from axes of length 1."""
    coarse, fine = sorted(map(_boundaries, (one, other)), key=len)
    return coarse <= fine and max(coarse) == max(fine)


def elementwise(output: Tensor, target: Tensor) -> Tensor:
    """Return one target for each element of `output`, in its shape and dtype."""
    if not is_same_order(output.shape, target.shape):
        remedy = "this loss needs one target for each element of the output; change the last layer"
        if output.numel() == target.numel():
            remedy = "their axes differ; permute() the targets in the data set, or the output in forward()"
        raise TargetError.of(output, target, f"{remedy}, or {OWN_LOSS}")
    if target.is_complex() and not output.is_complex():
        raise TargetError.of(output, target, f"only the targets are complex; return complex values, or {OWN_LOSS}")
    return target.to(output.dtype).reshape(output.shape)


def class_axes(logits: Tensor, labels: Tensor) -> list[int]:
    """Return the axes of `logits` that can hold the classes: the last, as in sequences, or the second, as in images."""
    candidates = dict.fromkeys((logits.ndim - 1, 1)) if logits.ndim > 1 else range(logits.ndim)
    rests = {axis: [*logits.shape[:axis], *logits.shape[axis + 1 :]] for axis in candidates if logits.shape[axis] > 1}
    exact = [axis for axis, rest in rests.items() if rest == [*labels.shape]]
    with_channel = [axis for axis, rest in rests.items() if [*rest[:axis], 1, *rest[axis:]] == [*labels.shape]]
    return exact or with_channel


def for_cross_entropy(logits: Tensor, target: Tensor, class_axis: int = -1) -> tuple[Tensor, Tensor]:
    """Return the logits with the classes second, and labels or probabilities. `class_axis` decides if two axes fit."""
    if axes := class_axes(logits, target):
        if not is_integer(target):
            raise TargetError.of(
                logits, target, f"class labels must be integers, not {target.dtype}; store or return them so"
            )
        if (class_axis if class_axis in axes else axes[0]) == logits.ndim - 1:
            return logits.reshape(-1, logits.shape[-1]), target.reshape(-1).long()
        return logits, target.reshape(len(logits), *logits.shape[2:]).long()
    has_classes = logits.ndim > 1 and logits.shape[1] > 1
    if has_classes and logits.shape == target.shape:
        return logits, elementwise(logits, target)
    if is_same_order(logits.shape, target.shape):
        raise TargetError.of(logits, target, ONE_CLASS)
    remedy = "class labels must have the output's shape without its second or last axis; permute() or reshape them"
    raise TargetError.of(logits, target, f"{remedy}, or {OWN_LOSS}")


def require_classes(labels: np.ndarray, classes: int) -> None:
    """Raise `IndexError`, as PyTorch does on the CPU, unless each label is a class or is to be ignored."""
    outside = labels[((labels < 0) | (labels >= classes)) & (labels != IGNORED)]
    if len(outside):
        raise IndexError(f"the label {outside[0]} is out of bounds for an output of {classes} classes")


def require_probabilities(target: Tensor) -> None:
    """Raise `TargetError` unless each target is between 0 and 1, or is to be ignored."""
    values = target.cpu().float()
    outside = values[((values < 0) | (values > 1)) & (values != IGNORED)]
    if len(outside):
        raise TargetError(
            f"--loss {BINARY} needs targets from 0 to 1, got {outside[0]:g}; store or return a mask as mask > 0"
        )
