"""PyTorch's modules, optimizers and schedulers as parts of a run."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from functools import cached_property
from inspect import isroutine
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from hpcdist.checkpoint.layout import ArrayEntry
from hpcdist.checkpoint.shards import WHOLE_SHAPE, Shard
from hpcdist.checkpoint.state_dicts import inner
from hpcdist.sgd.loop.parts import Part


def parts_of(name: str, value: Any) -> dict[str, Part]:
    """Return the parts for one of PyTorch's objects by name, or none for any other object."""
    if isinstance(value, torch.nn.Module):
        return {name: Module(name, value)}
    if isinstance(value, torch.optim.Optimizer) and hasattr(value, "consolidate_state_dict"):
        return {name: ZeroSettings(value), f"{name}.local": OptimizerPart(value.optim)}
    if isinstance(value, torch.optim.Optimizer):
        return {name: OptimizerPart(value)}
    if isinstance(value, torch.optim.lr_scheduler.LRScheduler):
        return {name: Scheduler(value)}
    return {}


def parameters_of(optimizer: Any) -> list[torch.Tensor]:
    """Return an optimizer's parameters in the order of its state dict."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def is_sharded(tensor: torch.Tensor) -> bool:
    """Return whether `tensor` is a DTensor, without importing that class."""
    return hasattr(tensor, "placements")


def stored_like(parameter: Any, value: Any) -> Any:
    """Return a parameter's value, gradient or optimizer state. It is a `Shard` if only one rank has the parameter."""
    if not hasattr(parameter, WHOLE_SHAPE) or getattr(value, "shape", None) != parameter.shape:
        return value
    return Shard(value, getattr(parameter, WHOLE_SHAPE), ((0, value.numel()),) if value.numel() else ())


class Module(Part):
    """A module. It is saved without the wrappers of DDP and `torch.compile`, so that its keys are the plain ones."""

    is_module = True

    def __init__(self, name: str, given: torch.nn.Module) -> None:
        super().__init__(given)
        self.plain = given
        while isinstance(self.plain, DistributedDataParallel) or "_orig_mod" in self.plain._modules:
            self.plain = next(self.plain.children())
        if any(map(torch.nn.parameter.is_lazy, (*given.parameters(), *given.buffers()))):
            raise TypeError(f"the part {name} has lazy layers; run one forward pass before you create the Run")
        self.has_experts = any(hasattr(parameter, WHOLE_SHAPE) for parameter in given.parameters())
        entries = self._entries if self.has_experts else {}
        self._experts = {key: entry for key, entry in entries.items() if hasattr(entry, WHOLE_SHAPE)}

    def state(self) -> Any:
        """See `Part`."""
        state = self.plain.state_dict()
        state.update({key: stored_like(parameter, state[key]) for key, parameter in self._experts.items()})
        return state

    def load(self, state: Any) -> None:
        """See `Part`."""
        state.update({key: inner(state[key]) for key in self._experts})
        self.plain.load_state_dict(state)

    def can_copy(self, path: str) -> bool:
        """See `Part`."""
        return not isinstance(self._entries.get(path), torch.nn.Parameter)

    def is_replicated(self, path: str) -> bool:
        """See `Part`."""
        return path in self._parameter_names

    @cached_property
    def _parameter_names(self) -> set[str]:
        named = torch.nn.Module.named_parameters(self.plain, remove_duplicate=False)  # an override may lack that option
        return {name for name, _ in named}

    @cached_property
    def _entries(self) -> Mapping[str, Any]:
        return self.plain.state_dict(keep_vars=True)


class OptimizerPart(Part):
    """An optimizer, whose parameters may be DTensors or those of sharded experts."""

    def state(self) -> Any:
        """See `Part`."""
        return self._with_experts(self.given.state_dict(), stored_like)

    def _with_experts(self, state: Any, convert: Callable[[Any, Any], Any]) -> Any:
        """Convert the experts' entries, in new dicts: those of a state dict are the optimizer's own."""
        for index, parameter in enumerate(parameters_of(self.given)):
            if hasattr(parameter, WHOLE_SHAPE) and (entries := state["state"].get(index)):
                converted = {key: convert(parameter, value) for key, value in entries.items() if key != "step"}
                state["state"][index] = entries | converted
        return state

    def destination(self, entries: Mapping[str, ArrayEntry]) -> Any:
        """Return the state dict with the sharded entries that a new optimizer lacks, which a restore cannot create."""
        state = self.state()
        parameters = parameters_of(self.given)
        sharded = {f"state/{index}": index for index, parameter in enumerate(parameters) if is_sharded(parameter)}
        experts = {f"state/{index}": index for index, each in enumerate(parameters) if hasattr(each, WHOLE_SHAPE)}
        for path, entry in entries.items():
            owner, _, key = path.rpartition("/")
            if owner in experts and key != "step" and key not in state["state"].setdefault(experts[owner], {}):
                parameter = parameters[experts[owner]]
                if entry.shape == getattr(parameter, WHOLE_SHAPE):
                    state["state"][experts[owner]][key] = stored_like(parameter, torch.zeros_like(parameter))
            if owner in sharded and entry.shape and key not in state["state"].setdefault(sharded[owner], {}):
                parameter = parameters[sharded[owner]]
                is_alike = entry.shape == parameter.shape
                created = torch.zeros_like(parameter) if is_alike else parameter.new_zeros(entry.shape)
                state["state"][sharded[owner]][key] = created
        return state

    def load(self, state: Any) -> None:
        """Load the state into the tensors that exist, and undo PyTorch's cast of each to the dtype of its parameter."""
        groups = self.given.param_groups
        before = {parameter: dict(entries) for parameter, entries in self.given.state.items()}
        with warnings.catch_warnings():  # PyTorch 2.16 announces the end of that cast
            warnings.filterwarnings("ignore", "Optimizer.load_state_dict currently casts", FutureWarning)
            self.given.load_state_dict(self._with_experts(state, lambda parameter, value: inner(value)))
        _keep_groups(self.given, groups)
        for index, parameter in enumerate(parameters_of(self.given)):
            loaded = self.given.state.get(parameter, {})
            for key, stored in state.get("state", {}).get(index, {}).items():
                if torch.is_tensor(stored) and torch.is_tensor(loaded.get(key)) and loaded[key].dtype != stored.dtype:
                    loaded[key] = stored.to(loaded[key].device)
            _keep_tensors(before.get(parameter, {}), loaded)

    def can_copy(self, path: str) -> bool:
        """See `Part`."""
        return False

    def is_replicated(self, path: str) -> bool:
        """Return False, because each rank may optimize its own shard. Any drift shows in the parameters."""
        return False


class ZeroSettings(Part):
    """The parameter groups of a `ZeroRedundancyOptimizer`, whose own `state_dict` would gather all shards."""

    def state(self) -> Any:
        """See `Part`."""
        return torch.optim.Optimizer.state_dict(self.given)

    def load(self, state: Any) -> None:
        """See `Part`."""
        groups = self.given.param_groups
        torch.optim.Optimizer.load_state_dict(self.given, state)
        _keep_groups(self.given, groups)


class Scheduler(Part):
    """A learning-rate scheduler. Its state dict has all its attributes, of which the script recreates the functions."""

    def state(self) -> Any:
        """See `Part`."""
        return {key: value for key, value in self.given.state_dict().items() if not isroutine(value)}


def _keep_groups(optimizer: Any, groups: list[dict[str, Any]]) -> None:
    """Move the loaded settings into the earlier parameter `groups`, to which the loop or a wrapper may refer."""
    loaded = optimizer.param_groups
    for index, group in enumerate(groups):
        settings = dict(loaded[index])
        _keep_tensors(group, settings)
        group.clear()
        group.update(settings)
        loaded[index] = group


def _keep_tensors(before: Mapping[str, Any], loaded: dict[str, Any]) -> None:
    """Put the earlier tensors back into `loaded`, with the loaded values."""
    for key in before.keys() & loaded.keys():
        if isinstance(loaded[key], tuple) and isinstance(before[key], tuple):  # such as Adam's betas
            if any(map(torch.is_tensor, before[key])):
                loaded[key] = tuple(map(filled, before[key], loaded[key]))
        else:
            loaded[key] = filled(before[key], loaded[key])


def filled(tensor: Any, value: Any) -> Any:
    """Return `tensor` with the values of `value` if it can hold them, and otherwise `value` itself."""
    if tensor is value or not all(torch.is_tensor(each) and not each.is_sparse for each in (tensor, value)):
        return value
    is_alike = all(getattr(tensor, name) == getattr(value, name) for name in ("shape", "dtype", "device"))
    if not is_alike or 0 in tensor.stride() or is_sharded(tensor) != is_sharded(value):
        return value
    with torch.no_grad():
        return tensor.copy_(value)
