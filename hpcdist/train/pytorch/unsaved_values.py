"""Find the values that a module's training changes and its state dict lacks, such as a counter of steps."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from hpcdist.util.user_code import forward_methods

KINDS = int, float, Tensor
LATE_STEP = 10**6  # after any warm-up

Values = Mapping[str, Any]  # numbers and tensors, by their path in the module


def deciding_values(module: nn.Module, train: Callable[[], None], evaluate: Callable[[], float]) -> list[str]:
    """Return the unsaved values that `train` changes, if they change the result of `evaluate`. They are put back."""
    places = [*_places(module)]

    def current() -> Values:
        return {path: container[key] for path, container, key in places}

    def assign_copies(values: Values) -> None:
        for path, container, key in places:
            container[key] = values[path].detach().clone() if isinstance(values[path], Tensor) else values[path]

    def trained_from(values: Values) -> Values:
        assign_copies(values)
        train()
        return current()

    def loss_with(values: Values) -> float:
        assign_copies(values)
        return evaluate()

    before = current()
    try:
        first = trained_from(before) if places else before
        if not (changed := [path for path in before if not _are_equal(first[path], before[path])]):
            return []
        second = trained_from(first)
        late = {
            path: value if isinstance(value, Tensor) else value + LATE_STEP * (value - first[path])
            for path, value in second.items()
        }
        is_repeatable = loss_with(before) == loss_with(before)
        return changed if is_repeatable and len({*map(loss_with, (before, first, late))}) > 1 else []
    except Exception:  # then nothing is certain, and training reports a real error
        return []
    finally:
        for path, container, key in places:  # the module that is trained may share a part with this one
            with suppress(IndexError):  # a pass has shortened a list
                container[key] = before[path]


def _are_equal(one: Any, other: Any) -> bool:
    return torch.equal(one, other) if isinstance(one, Tensor) else bool(one == other)


def _places(module: nn.Module) -> Iterator[tuple[str, Any, Any]]:
    """Yield the path, the container and the key of each unsaved number or tensor that a forward pass may change."""
    for path, part in module.named_modules():
        if type(part).get_extra_state is not nn.Module.get_extra_state or isinstance(part, torch.jit.ScriptModule):
            continue
        prefix = f"{path}." if path else ""
        for name in sorted(part._non_persistent_buffers_set):
            if part._buffers.get(name) is not None:
                yield prefix + name, part._buffers, name
        for name in sorted(_changed_by_forward(part.__class__)):
            value = inspect.getattr_static(part, name, None)
            if type(value) in KINDS:
                vars(part)[name] = value  # it may be the class's default
                yield prefix + name, vars(part), name
            elif isinstance(value, dict | list):
                items = value.items() if isinstance(value, dict) else enumerate(value)
                keys = (key for key, item in items if type(item) in KINDS)
                yield from ((f"{prefix}{name}[{key!r}]", value, key) for key in keys)


@cache
def _changed_by_forward(kind: type) -> set[str]:
    """Return the names of the attributes that the forward pass assigns, or whose items it may assign."""
    instructions = [each for function in forward_methods(kind) for each in dis.get_instructions(function)]
    assigning = {each.positions and each.positions.lineno for each in instructions if each.opname == "STORE_SUBSCR"}
    on_those_lines = (each for each in instructions if each.positions and each.positions.lineno in assigning)
    containers = {each.argval for each in on_those_lines if each.opname == "LOAD_ATTR"}
    return containers | {each.argval for each in instructions if each.opname == "STORE_ATTR"}
