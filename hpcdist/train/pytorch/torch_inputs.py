"""Turn a batch into the arguments of a PyTorch module and the target of its loss."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from enum import Enum
from inspect import Parameter
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from hpcdist.adapters.arrays import to_tensor
from hpcdist.data.collating import LABELS, MASK, TOKENS, Collated

if TYPE_CHECKING:
    from hpcdist.train.pytorch.torch_gpu import GpuBatch, Uploader

LABEL_KEYS = (LABELS, "label")
OTHER_TARGET_KEYS = ("target", "targets", "y")  # a module that takes one of these gets it as an input too


class Conversion(Enum):
    """A change of dtypes, for a module or loss that fails without it. The value describes it to the user."""

    NONE = "as they are"
    USUAL = "integers to int64 and real numbers to the module's dtype"
    REAL = "all numbers to the module's dtype"
    CLASSES = "integers and booleans to int64"

    def apply(self, values: Tensor, real: torch.dtype) -> Tensor:
        """Convert a tensor. `real` is the dtype of the module's parameters."""
        if self is Conversion.NONE or values.is_complex():
            return values
        if values.is_floating_point():
            return values if self is Conversion.CLASSES else values.to(real)
        if self is Conversion.USUAL and values.dtype is torch.bool:
            return values
        return values.to(real if self is Conversion.REAL else torch.int64)


class TensorBatch(NamedTuple):
    """A batch as PyTorch tensors.

    Attributes:
        samples: Number of samples.
        args: The module's positional arguments.
        kwargs: Its keyword arguments.
        target: The target for the loss, or None.
        fields: All entries of a dict batch, including those that the module does not take.
        gives_target: Whether the module gets everything, so that it can compute the loss itself.
        host_target: The target in host memory, if the batch has it as one array. Reading it does not wait for a GPU.
    """

    samples: int
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    target: Any
    fields: Mapping[str, Any]
    gives_target: bool
    host_target: np.ndarray | None = None


def _tensors_of(x: Any, y: np.ndarray | None, read: Callable[[np.ndarray], np.ndarray]) -> tuple[Any, Any]:
    """Return the inputs and the target of a batch on the host. `read` copies an array, or returns it as it is."""
    if isinstance(x, Collated):
        return x.parts(lambda array: to_tensor(read(array)))
    if x.dtype.names:
        return {name: to_tensor(read(x[name])) for name in x.dtype.names}, None
    return (to_tensor(read(x)),), None if y is None or y.shape[1:] == (0,) else to_tensor(read(y))


def parameters_of(forward: Any) -> list[Parameter]:
    """Return the parameters of a module's `forward`, which may be TorchScript."""
    if not isinstance(forward, torch.ScriptMethod):
        return [*inspect.signature(forward).parameters.values()]
    parameters = []
    for argument in forward.schema.arguments[1:]:
        default = argument.default_value if argument.has_default_value() else Parameter.empty
        parameters.append(Parameter(argument.name.partition(".")[0], Parameter.KEYWORD_ONLY, default=default))
    return parameters


class Feeder:
    """Builds the `TensorBatch` of each batch. The entries of a dict go to the parameters of `forward` with their names.

    Args:
        module: The module to call.
        uploader: Copies the batches to the GPU, or is None on the CPU.
        offers_labels: Whether a `forward` that can do without the labels gets them.
        inputs: The conversion of the inputs.
        targets: The conversion of the targets.
        passes_dict: Whether a dict is the only argument of `forward`, even if it has just one input.

    Attributes:
        left_out: The keys that dict batches had and that the module does not take.
    """

    def __init__(
        self,
        module: nn.Module,
        uploader: Uploader | None,
        offers_labels: bool,
        inputs: Conversion = Conversion.NONE,
        targets: Conversion = Conversion.NONE,
        passes_dict: bool = False,
    ) -> None:
        self._passes_dict = passes_dict
        self._uploader = uploader
        self._offers_labels, self._inputs, self._targets = offers_labels, inputs, targets
        trained_first = sorted(module.parameters(), key=lambda parameter: not parameter.requires_grad)
        self._real = trained_first[0].dtype.to_real()
        parameters = parameters_of(module.forward)
        named = [each for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
        self._named = [each.name for each in named]
        self._required = [each.name for each in named if each.default is each.empty]
        self._takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters)
        self.left_out: set[str] = set()

    def __call__(self, x: Any, y: np.ndarray | None = None) -> TensorBatch:
        """Return the call for the batch (x, y). The module gets copies of arrays, which it may change."""
        if self._uploader:
            inputs, target = self._uploader.take(self.upload(x, y))
        else:
            inputs, target = _tensors_of(x, y, np.ndarray.copy)
        if isinstance(inputs, Mapping):
            return self._by_name(len(x), dict(inputs), target)._replace(host_target=y)
        args, target = self._converted(self._inputs, inputs), self._converted(self._targets, target)
        return TensorBatch(len(x), args, {}, target, {}, target is None, y)

    def upload(self, x: Any, y: np.ndarray | None) -> GpuBatch:
        """Start copying the batch (x, y) to the GPU, unless x is already a result of this. Any thread may call it."""
        assert self._uploader
        if self._uploader.has_started(x):
            return x
        inputs, target = _tensors_of(x, y, np.asarray)
        return self._uploader.start(len(x), dict(inputs) if isinstance(inputs, Mapping) else inputs, target)

    def _converted(self, conversion: Conversion, values: Any) -> Any:
        if conversion is Conversion.NONE:
            return values
        return tree_map_only(Tensor, lambda each: conversion.apply(each, self._real), values)

    def _by_name(self, samples: int, fields: dict[str, Any], target: Any) -> TensorBatch:
        keys = (*LABEL_KEYS, *(key for key in OTHER_TARGET_KEYS if not self._takes(key)))
        key = next((each for each in keys if each in fields), None)
        has_own_target = target is not None
        if not (key or has_own_target or TOKENS in fields):
            target = next((fields[name] for name in OTHER_TARGET_KEYS if name in fields), None)
        target = self._converted(self._targets, target)
        labels = self._converted(self._targets, fields.pop(key)) if key else None
        fields = self._converted(self._inputs, fields)
        kwargs = {name: each for name, each in fields.items() if self._takes(name)}
        others, args = [name for name in fields if name not in kwargs and name != MASK], tuple[Any, ...]()
        lacks_input = self._required and self._required[0] not in (*kwargs, *LABEL_KEYS)
        if lacks_input and (self._passes_dict or len(others) != 1):
            whole = fields | {key: labels} if key else fields
            return TensorBatch(samples, (whole,), {}, labels if target is None else target, whole, not has_own_target)
        if lacks_input:
            args = (fields[others.pop()],)  # such as "image" for an nn.Sequential
        self.left_out.update(others)
        name = next((each for each in LABEL_KEYS if each in self._named), LABELS if self._takes_any else None)
        if key and name and (self._offers_labels or name in self._required):
            kwargs[name] = labels
        if key:
            fields[LABELS] = labels
        gives_target = name in kwargs or (labels is None and not has_own_target)
        return TensorBatch(samples, args, kwargs, labels if target is None else target, fields, gives_target)

    def _takes(self, name: str) -> bool:
        return self._takes_any or name in self._named
