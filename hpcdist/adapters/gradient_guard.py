"""Intercept the first access to a parameter's `.grad`, so that a pending all-reduce can finish before it.

PyTorch has no hook for this. While a parameter is guarded, its class is a subclass with `grad` as a property. Autograd
does not go through that property.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import torch

_GRAD: Any = torch._C.TensorBase.grad
get_gradient: Callable[[torch.Tensor], Any] = _GRAD.__get__  # these two bypass the guard
set_gradient: Callable[[torch.Tensor, torch.Tensor | None], None] = _GRAD.__set__

_CALLBACKS: dict[int, tuple[torch.Tensor, Callable[[], object]]] = {}  # by the parameter's id, which stays in use


def guard(parameter: torch.Tensor, before_access: Callable[[], object]) -> None:
    """Call `before_access` whenever Python code reads or assigns `parameter.grad`, until `unguard`."""
    unguard(parameter)
    _CALLBACKS[id(parameter)] = parameter, before_access
    own: Any = type(parameter)
    parameter.__class__ = _guarded(own)


def unguard(parameter: torch.Tensor) -> None:
    """Restore the parameter's own class, if it is guarded."""
    _CALLBACKS.pop(id(parameter), None)
    if "_is_guard" in vars(type(parameter)):
        parameter.__class__ = type(parameter).__bases__[0]


@torch._disable_dynamo
def _notify(parameter: torch.Tensor) -> None:
    if entry := _CALLBACKS.get(id(parameter)):
        entry[1]()
    else:  # a deep copy of a guarded parameter
        unguard(parameter)


def _get(parameter: torch.Tensor) -> Any:
    _notify(parameter)
    return get_gradient(parameter)


def _set(parameter: torch.Tensor, gradient: torch.Tensor | None = None) -> None:
    _notify(parameter)
    set_gradient(parameter, gradient)


@cache
def _guarded(base: type) -> type:
    members = {"grad": property(_get, _set, _set), "_grad": property(_get, _set, _set), "_is_guard": True}
    if base is torch.Tensor:  # or the results of operations would have the subclass too
        members["__torch_function__"] = torch._C._disabled_torch_function_impl
    return type(base)(base.__name__, (base,), members)
