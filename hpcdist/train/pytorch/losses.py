"""The losses of `hpcdist train --loss` for PyTorch models.

Each loss is a mean, and comes with its denominator: the number of targets, or the sum of their class weights. Means of
ranks and micro-batches are combined with these weights, which gives the mean of the whole batch.

On a GPU, a number that depends on the batch's values stays a tensor, because reading it would make the host wait.

With `next_token`, positions that the `attention_mask` hides are no targets, but the last padding on the left still
predicts the first token.

For a user's loss, the denominator comes from its call of `cross_entropy`, `nll_loss`, `mse_loss`, `l1_loss`,
`smooth_l1_loss`, `huber_loss` or `binary_cross_entropy` (also with logits), with its `ignore_index` and class weights.
A batch for which the code skips its usual call and returns 0 has no weight. With `--preset`, each worker takes its own
mean.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import reduce
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from hpcdist.adapters.arrays import as_real, to_tensor
from hpcdist.data.collating import IGNORED, LABELS, MASK, TOKENS
from hpcdist.train.pytorch.targets import (
    BINARY,
    ONE_CLASS,
    OWN_LOSS,
    TargetError,
    elementwise,
    for_cross_entropy,
    is_integer,
    require_classes,
    require_probabilities,
)
from hpcdist.train.pytorch.torch_inputs import TensorBatch
from hpcdist.util.user_code import load_seeded, names_code

CLASS_LOSSES = (functional.cross_entropy, functional.nll_loss)
ELEMENT_LOSSES = (
    *(functional.mse_loss, functional.l1_loss, functional.smooth_l1_loss, functional.huber_loss),
    *(functional.binary_cross_entropy, functional.binary_cross_entropy_with_logits),
)
SELECTIONS = (Tensor.__getitem__, Tensor.masked_select, torch.masked_select)
NAN_MEANS = (Tensor.nanmean, torch.nanmean)
DIVISIONS = (Tensor.div, Tensor.__truediv__, torch.div)
AVERAGING = (*SELECTIONS, *NAN_MEANS, *DIVISIONS)  # a mean that the user writes out calls one of these
VARYING = (
    "warning: the loss seems to be a mean over a varying number of targets per sample, so training depends on the "
    "numbers of ranks and micro-batches; return (mean, count) from --loss FILE.py:FUNCTION"
)

Number = Any  # a Python number, or a float64 tensor with one element on a GPU


def _number(value: Any) -> Number:
    if isinstance(value, Tensor) and value.is_cuda:
        return value.detach().reshape(()).double()
    return float(value)


def _larger(one: Number, other: Number) -> Number:
    if isinstance(one, Tensor):
        return one.clamp(min=other)
    return other.clamp(min=one) if isinstance(other, Tensor) else max(one, other)


class Result(NamedTuple):
    """The mean loss of a batch and its denominator, and how many of the `labelled` targets were predicted correctly."""

    mean: Tensor
    weight: Number
    correct: Number = math.nan
    labelled: Number = 0


class Denominators(TorchFunctionMode):
    """A context that records the denominator of each of PyTorch's loss functions that is called in it.

    Attributes:
        one_class: The error for a cross-entropy of a single class, if one was computed.
        divisor: The last result of `_divisor_of`. It decides only the warning `VARYING`, never a weight.
    """

    def __init__(self) -> None:
        super().__init__()
        self._found: list[Number] = []
        self.divisor: float | None = None
        self.one_class: TargetError | None = None

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        options = kwargs or {}
        result = function(*args, **options)
        if function in CLASS_LOSSES:
            self._found.append(_class_denominator(args[1], args[0], options))
            if function is functional.cross_entropy and args[0].shape[1:2] == (1,):
                self.one_class = TargetError.of(args[0], args[1], ONE_CLASS)
        elif function in ELEMENT_LOSSES:
            self._found.append(args[1].numel())
        elif function in AVERAGING and (divisor := _divisor_of(function, args, result)) is not None:
            self.divisor = divisor
        return result

    @property
    def has_found(self) -> bool:
        """Whether one of the loss functions was called."""
        return bool(self._found)

    def weight(self, samples: int) -> Number:
        """Return the largest denominator, or the number of `samples` if no such function was called."""
        return reduce(_larger, self._found) if self._found else samples


def _divisor_of(function: Callable[..., Any], args: Sequence[Any], result: Any) -> float | None:
    """Return the number of values that a call in `AVERAGING` selects or divides by, unless only a GPU knows it."""
    operand = args[1] if len(args) > 1 else None
    if function in SELECTIONS:
        return result.numel() if getattr(operand, "dtype", None) is torch.bool else None
    if function in NAN_MEANS:
        return (~args[0].isnan()).sum().item() if not result.ndim and args and result.is_cpu else None
    return args[1].item() if _is_plain_scalar(operand) and not result.ndim else None


def _is_plain_scalar(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_cpu and not (value.ndim or value.requires_grad or value.is_complex())


def _class_denominator(target: Tensor, scores: Tensor, options: Mapping[str, Any]) -> Number:
    if target.is_floating_point():  # class probabilities
        return target.numel() / scores.shape[min(1, scores.ndim - 1)]
    is_counted = target != options.get("ignore_index", IGNORED)
    if options.get("weight") is None or options.get("reduction", "mean") != "mean":
        return _number(is_counted.sum())
    if target.is_cuda:  # the size of a selection would have to be read from the GPU
        return _number((options["weight"][target.long() * is_counted] * is_counted).sum())
    return _number(options["weight"][target[is_counted].long()].sum())


def output_of(result: Any) -> Tensor:
    """Return the predictions in a module's result: its logits or its only tensor. Raise ValueError otherwise."""
    if isinstance(result, Tensor):
        return result
    from hpcdist.adapters.torch_stage import main_output

    try:
        return main_output(result)
    except TypeError:
        tensors = [each for each in tree_leaves(result) if isinstance(each, Tensor)]
        raise ValueError(
            f"the module returns a {type(result).__name__} of {len(tensors)} tensors; {OWN_LOSS}"
        ) from None


def predictions_in(result: Any) -> Tensor | None:
    """Return the tensor of a module's result that accuracies and metrics judge: its logits, or its first array."""
    if isinstance(result, Mapping) and isinstance(result.get("logits"), Tensor):
        return result["logits"]
    return next((each for each in tree_leaves(result) if isinstance(each, Tensor) and each.ndim), None)


def _widened(output: Tensor) -> Tensor:
    return output.to(torch.promote_types(output.dtype, torch.float32))


def _target(call: TensorBatch) -> Tensor:
    if isinstance(call.target, Mapping | tuple | list):
        raise TargetError(f"the target is a {type(call.target).__name__} and not one tensor; {OWN_LOSS}")
    if not isinstance(call.target, Tensor):
        raise ValueError(f"the samples have no target that is a tensor; return (x, y) from the data set, or {OWN_LOSS}")
    return call.target


def _classified(logits: Tensor, y: Tensor, on_host: np.ndarray | None = None, class_axis: int = -1) -> Result:
    logits, y = for_cross_entropy(logits, y, class_axis)
    if y.is_cuda and is_integer(y) and isinstance(on_host, np.ndarray):  # CUDA's own check leaves nothing to save
        require_classes(on_host, logits.shape[1])
    return Result(functional.cross_entropy(logits, y), _class_denominator(y, logits, {}), *_correct(logits, y))


def _cross_entropy(result: Any, call: TensorBatch, class_axis: int = -1) -> Result:
    return _classified(_widened(output_of(result)), _target(call), call.host_target, class_axis)


def _next_token(result: Any, call: TensorBatch) -> Result:
    fields = call.fields
    tokens = fields[LABELS if LABELS in fields else TOKENS] if fields else call.args[0]
    if MASK in fields:
        tokens = tokens.long().masked_fill(fields[MASK] == 0, IGNORED)
    return _classified(_widened(output_of(result)), functional.pad(tokens[:, 1:].long(), (0, 1), value=IGNORED))


def _mean_squared_error(result: Any, call: TensorBatch) -> Result:
    output = _widened(output_of(result))
    y = elementwise(output, _target(call))
    if output.is_complex():  # the squared magnitude has two real terms
        return Result(2 * functional.mse_loss(as_real(output), as_real(y)), y.numel())
    return Result(functional.mse_loss(output, y), y.numel())


def _binary_cross_entropy(result: Any, call: TensorBatch) -> Result:
    logits = _widened(output_of(result))
    y = elementwise(logits, _target(call))
    if y.is_cpu:
        require_probabilities(y)
    elif isinstance(call.host_target, np.ndarray):
        require_probabilities(to_tensor(call.host_target))
    is_counted = y != IGNORED
    count = _number(is_counted.sum())
    losses = functional.binary_cross_entropy_with_logits(logits, y * is_counted, reduction="none")
    correct = ((logits > 0) == (y > 0.5)) & is_counted
    return Result((losses * is_counted).sum() / count, count, _number(correct.sum()), count)


def _automatic(result: Any, call: TensorBatch) -> str:
    """Return the name of the built-in loss that suits the targets of a batch."""
    if call.target is not None:
        target = _target(call)
        are_labels = is_integer(target) and target.numel() != output_of(result).numel()
        return "cross_entropy" if are_labels else "mse"
    inputs = call.fields.get(TOKENS) if call.fields else call.args[0]
    if not isinstance(inputs, Tensor) or inputs.is_floating_point():
        keys = f" among {', '.join(map(str, call.fields))}; name one labels, or" if call.fields else ";"
        raise ValueError(f"the samples have no targets{keys} return (x, y) from the data set, or choose a --loss")
    return "next_token"


def _correct(logits: Any, y: Any) -> tuple[Number, Number]:
    """Count the labels that have the highest score, and all labels. Return NaN unless `logits` score classes."""
    if not (isinstance(logits, Tensor) and isinstance(y, Tensor)) or logits.ndim < 2 or not is_integer(y):
        return math.nan, 0
    axis = 1 if (len(logits), *logits.shape[2:]) == y.shape else -1 if logits.shape[:-1] == y.shape else None
    if axis is None or logits.shape[axis] < 2 or not logits.is_floating_point():
        return math.nan, 0
    return _number((_argmax(logits, axis) == y).sum()), _number((y.long() != IGNORED).sum())


def _argmax(logits: Tensor, axis: int) -> Tensor:
    is_plain = type(logits) is Tensor and logits.is_cpu and logits.dtype is torch.float32 and logits.is_contiguous()
    if is_plain and axis in (-1, logits.ndim - 1):  # NumPy's loop is vectorized, and ten times as fast
        return torch.from_numpy(logits.detach().numpy().argmax(-1))
    return logits.argmax(axis)


def _returned_loss(result: Any, call: TensorBatch) -> Tensor | None:
    """Return the loss in a module's result. A scalar next to the output counts only if the module saw any targets."""
    if isinstance(result, Mapping) and isinstance(result.get("loss"), Tensor):
        return result["loss"].mean()
    scalars = [each for each in tree_leaves(result) if isinstance(each, Tensor) and not each.ndim]
    return scalars[0] if len(scalars) == 1 and call.gives_target else None


BUILT_IN: dict[str, Callable[[Any, TensorBatch], Result]] = {
    "cross_entropy": _cross_entropy,
    BINARY: _binary_cross_entropy,
    "mse": _mean_squared_error,
    "next_token": _next_token,
}


class Criterion:
    """The loss with a name of `hpcdist train --loss`, or the user's FILE.py:FUNCTION of (output, target).

    If that function is a module, such as a loss with class weights, it is moved to `device`.

    Attributes:
        chosen: What "auto" has meant for the latest batch.
        class_axis: The axis of the classes, for a batch whose length happens to equal their number.
        function: The user's loss, or None.
        warnings: Receives a message if that averages in a way that the weights do not follow.
        one_class: See `Denominators`; for the latest batch.
    """

    def __init__(self, name: str, device: torch.device) -> None:
        self.name = self.chosen = name
        self.class_axis = -1
        self.warnings: list[str] = []
        self._is_on_trial = True
        self._counts_targets = False  # whether the user's loss has called one of PyTorch's during the trial
        self._first_divisor: tuple[float, int] | None = None  # with its number of samples
        self.one_class: TargetError | None = None
        self.function = load_seeded(name) if names_code(name) else None
        if isinstance(self.function, nn.Module):
            self.function.to(device)

    def run(self, module: Callable[..., Any], call: TensorBatch) -> tuple[Result, Any]:
        """Call the module on a batch, and return its loss and the module's result."""
        if self.name != "auto":
            result = module(*call.args, **call.kwargs)
            return self(result, call), result
        denominators = Denominators()
        with denominators if call.gives_target else nullcontext():
            result = module(*call.args, **call.kwargs)
        if (mean := _returned_loss(result, call)) is None:
            return self(result, call), result
        self.one_class = denominators.one_class
        self.chosen = "the one that the module returns"
        is_per_sample = isinstance(call.target, Tensor) and call.target.ndim == 1  # other labels may need a shift
        correct = _correct(predictions_in(result), call.target) if is_per_sample else ()
        return Result(mean, self._weight(mean, denominators, call.samples), *correct), result

    def __call__(self, result: Any, call: TensorBatch) -> Result:
        """Return the loss of the `result` that the module gave for a batch."""
        if self.function is None:
            self.chosen = _automatic(result, call) if self.name == "auto" else self.name
            if self.chosen == "cross_entropy":
                return _cross_entropy(result, call, self.class_axis)
            return BUILT_IN[self.chosen](result, call)
        target = torch.empty((call.samples, 0), dtype=torch.int64) if call.target is None else call.target
        with Denominators() as denominators:
            found = self.function(result, target)
        self.one_class = denominators.one_class
        mean, weight = found if isinstance(found, tuple) else (found, None)
        if not isinstance(mean, Tensor) or mean.numel() != 1:
            raise ValueError(f"{self.name} must return the mean loss of the batch as a tensor with one element")
        if weight is None:
            weight = self._weight(mean, denominators, call.samples)
        return Result(mean.reshape(()), _number(weight), *_correct(predictions_in(result), target))

    def end_trial(self) -> None:
        """Fix what the trial has shown, so that the weights do not depend on a rank's earlier batches."""
        self._is_on_trial = False

    def _weight(self, mean: Tensor, denominators: Denominators, samples: int) -> Number:
        """Return the denominator of a user's loss that does not state it."""
        if self._is_on_trial:
            self._counts_targets |= denominators.has_found
        elif self._varies(denominators, samples) and VARYING not in self.warnings:
            self.warnings.append(VARYING)
        if self._counts_targets and not denominators.has_found:  # a zero stands for a batch without targets
            return _number((mean.detach() != 0) * samples)
        return denominators.weight(samples)

    def _varies(self, denominators: Denominators, samples: int) -> bool:
        """Return whether the loss, which is weighted by samples, has a divisor that is not proportional to them."""
        if self._counts_targets or not torch.is_grad_enabled():
            return False
        if denominators.has_found:  # the trial saw no such call
            return True
        if denominators.divisor is None:
            return False
        self._first_divisor = self._first_divisor or (denominators.divisor, samples)
        first, first_samples = self._first_divisor
        is_proportional = math.isclose(denominators.divisor * first_samples, first * samples, rel_tol=1e-3)
        return not (is_proportional or denominators.divisor == first)
