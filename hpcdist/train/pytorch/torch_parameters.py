"""Check that every parameter that PyTorch would train is trained, with the same ties and gradient hooks.

The check reads the autograd graph of each real micro-batch, from the one before the first update. A pass of its own
would need more memory than training, and would advance any counters in the user's code.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from operator import attrgetter
from types import FunctionType
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from hpcdist.device.overlaps import at_address, tied_pairs
from hpcdist.util.sizes import abridged
from hpcdist.util.user_code import seed_generators

USE_DDP = "keep your own loop, with DDP and hpcdist.Run (docs/own-loop.md)"
DEPTH = 3  # of the containers and unregistered modules in which tensors are looked for
HOOK_SCALE = 2.0**20  # a factor on a gradient that does not round, and that no clipping would pass
UNFROZEN = (
    "frozen or absent when the module was created. Create it with requires_grad=True, and freeze it in forward() "
    "until it is due, with any counter in a buffer; or unfreeze it in the model function and resume"
)
UNREGISTERED = (
    "no parameter of the module. If it should learn, make it an nn.Parameter or submodule there, and return it "
    "from forward() if the loss needs it; if not, set requires_grad=False"
)


class ParameterCheck:
    """Finds the tensors that get gradients but are not among the `trained` parameters of `module`.

    If the module or the loss `differentiates`, a plain tensor may need its gradient for that, as a grid of points does.
    """

    def __init__(self, module: nn.Module, trained: Iterable[Tensor], loss: object, differentiates: bool) -> None:
        self._module = module
        self._loss = loss
        self._trained = set(map(id, trained))
        self._frozen = [parameter for parameter in module.parameters() if id(parameter) not in self._trained]
        plain = () if differentiates else self._named_tensors()
        self._known_plain = {id(tensor): tensor for _, tensor in plain if tensor.requires_grad}
        self._nameless = WeakIdKeyDictionary()  # such parameters of earlier passes

    def inspect(self, graph: Iterable[Any]) -> None:
        """Raise `ValueError` if the nodes of a training pass's autograd graph have such a tensor."""
        leaves = [node.variable for node in graph if type(node).__name__ == "AccumulateGrad"]
        unfrozen = filter(attrgetter("requires_grad"), self._frozen)  # a reentrant checkpoint hides its leaves
        untrained = {
            id(leaf): leaf
            for leaf in chain(leaves, unfrozen)
            if id(leaf) not in self._trained and (isinstance(leaf, nn.Parameter) or id(leaf) in self._known_plain)
        }  # other leaves are inputs
        if untrained:
            self._refuse(untrained.values())

    def _refuse(self, tensors: Iterable[Tensor]) -> None:
        names = {id(tensor): name for name, tensor in reversed([*self._named_tensors()])}
        registered = set(map(id, self._module.parameters()))
        by_reason: dict[str, list[str]] = {}
        for tensor in tensors:
            if id(tensor) in names or tensor in self._nameless:
                name = names.get(id(tensor), f"a parameter of shape {list(tensor.shape)}")
                by_reason.setdefault(UNFROZEN if id(tensor) in registered else UNREGISTERED, []).append(name)
            else:  # it may be a temporary of this pass
                self._nameless[tensor] = True
        for reason, group in by_reason.items():
            raise ValueError(
                f"not trained despite a gradient: {abridged(sorted(group))}. Each is {reason}. Or {USE_DDP}"
            )

    def _named_tensors(self) -> Iterator[tuple[str, Tensor]]:
        yield from tensors_in(self._module)
        for name, tensor in tensors_in(self._loss):
            yield f"{name} of the loss", tensor


def memory_format_of(parameter: Tensor) -> torch.memory_format | None:
    """Return the memory format of a parameter that is not in C order, which the flat vector always has."""
    layout = {4: torch.channels_last, 5: torch.channels_last_3d}.get(parameter.ndim)
    has_layout = layout and not parameter.is_contiguous() and parameter.is_contiguous(memory_format=layout)
    return layout if has_layout else None


def tensors_in(value: object, path: str = "", depth: int = DEPTH) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors of a module, registered ones first, or of a container or a function's globals, with names."""
    if isinstance(value, Tensor):
        yield path, value
    elif depth:
        for key, member in _members(value):
            yield from tensors_in(member, f"{path}.{key}".lstrip("."), depth - 1)


def _members(value: object) -> Iterator[tuple[object, object]]:
    if isinstance(value, nn.Module):
        yield from value.named_parameters()
        yield from value.named_buffers()
        for path, submodule in value.named_modules():
            for key, member in vars(submodule).items():
                if key not in ("_parameters", "_buffers", "_modules"):
                    yield f"{path}.{key}".lstrip("."), member
    elif isinstance(value, dict):
        yield from value.items()
    elif isinstance(value, list | tuple):
        yield from enumerate(value)
    elif isinstance(value, FunctionType):
        yield from ((name, value.__globals__.get(name)) for name in value.__code__.co_names)


class MemoryTies:
    """The tensors that share memory with a trained parameter of a new module. Training gives each parameter its own."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        first_names = {id(tensor): (name, tensor) for name, tensor in reversed([*tensors_in(module)])}
        tensors = dict(reversed(first_names.values()))
        trained = {name for name, parameter in module.named_parameters() if parameter.requires_grad}
        self._pairs = [pair for pair in _overlapping(tensors) if trained.intersection(pair)]
        registered = dict(chain(module.named_parameters(), module.named_buffers()))
        self._attributes = {name: tensors[name] for name in chain(*self._pairs) if name not in registered}

    def objections(self) -> list[str]:
        """Return the objection, if any. Call this after a forward pass, which may renew views, like spectral_norm."""
        present = dict(tensors_in(self._module)) if self._attributes else {}
        renewed = {name for name, tensor in self._attributes.items() if present.get(name) is not tensor}
        pairs = [" with ".join(pair) for pair in self._pairs if renewed.isdisjoint(pair)]
        if not pairs:
            return []
        return [
            f"tensors that are tied by their memory alone would be trained apart: {abridged(pairs)}. Use one "
            "nn.Parameter in both places, and take any view of it in forward(), as in F.linear(x, weight.t()). If "
            f"they should only start equal, clone() one. Or {USE_DDP}"
        ]


def has_nonlinear_hook(parameter: Tensor) -> bool:
    """Return whether the gradient hooks of a parameter do more than a mask or a factor would, such as clipping."""
    if not (parameter.requires_grad and (parameter._backward_hooks or parameter._post_accumulate_grad_hooks)):
        return False

    def hooked(gradient: Tensor) -> Tensor:
        seed_generators(0)
        parameter.grad = None
        parameter.backward(gradient.clone())
        return torch.full_like(gradient, math.nan) if parameter.grad is None else parameter.grad

    one, other = torch.randn_like(parameter), torch.randn_like(parameter)
    try:
        return not torch.allclose(
            hooked(HOOK_SCALE * (one + other)) / HOOK_SCALE, hooked(one) + hooked(other), 1e-2, 1e-2
        )
    except Exception:  # the hook needs the state of a real pass
        return False
    finally:
        parameter.grad = None


def _overlapping(tensors: Mapping[str, Tensor]) -> Iterator[tuple[str, str]]:
    """Yield the pairs of names whose tensors have an element in common."""
    places = {}
    for name, tensor in tensors.items():
        if type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided and tensor.data_ptr():
            strides = [stride * tensor.itemsize for stride in tensor.stride()]
            places[name] = at_address(tensor.data_ptr(), tensor.shape, strides, tensor.itemsize)
    return tied_pairs(places)
