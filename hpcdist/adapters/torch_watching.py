"""Watch the gradients and buffers of a module with objects that are built once, and not in each step."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from operator import itemgetter, methodcaller
from typing import Any

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from hpcdist.models.layers import NameCallback


def graph_of(*outputs: Tensor) -> set[Any]:
    """Return the nodes of the autograd graph of `outputs`."""
    graph = set()
    pending = [y.grad_fn for y in outputs]
    while pending:
        if (node := pending.pop()) is not None and node not in graph:
            graph.add(node)
            pending += map(itemgetter(0), node.next_functions)
    return graph


def has_checkpoint(graph: Iterable[Any]) -> bool:
    """Return whether `graph` has a reentrant activation checkpoint, which runs a nested backward pass."""
    return "Checkpoint" in " ".join(map(methodcaller("name"), graph))


@contextmanager
def unfrozen(parameters: Iterable[Tensor]) -> Iterator[None]:
    """Let the `parameters` that their module has frozen for now need a gradient during a `with` block."""
    frozen = [parameter.requires_grad_() for parameter in parameters if not parameter.requires_grad]
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)


class GradientHooks:
    """Reports each parameter whose gradient is complete. The hooks are registered once, before the first report."""

    def __init__(self, parameters: Mapping[str, Tensor]) -> None:
        self._parameters = parameters
        self._handles: list[RemovableHandle] = []
        self._listeners: list[NameCallback] = []  # all that the hooks refer to, so that they form no cycle

    @contextmanager
    def reporting_to(self, listener: NameCallback) -> Iterator[None]:
        """Call `listener` with the names during a `with` block."""
        if not self._handles:
            with unfrozen(self._parameters.values()):
                for name, parameter in self._parameters.items():
                    hook = partial(self._report, self._listeners, name)
                    self._handles.append(parameter.register_post_accumulate_grad_hook(hook))
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.clear()

    @staticmethod
    def _report(listeners: list[NameCallback], name: str, parameter: Tensor) -> None:
        for listener in listeners:
            listener(name)

    def remove(self) -> None:
        """Remove the hooks."""
        while self._handles:
            self._handles.pop().remove()


class BufferPlaces:
    """Notices if a module has replaced a submodule, or one of its `buffers` or their memory."""

    def __init__(self, module: nn.Module, buffers: Iterable[Tensor]) -> None:
        self._tensors = [*buffers]
        self._addresses = [*map(Tensor.data_ptr, self._tensors)]
        watched = {*map(id, self._tensors), *map(id, module.modules())} if self._tensors else set()
        self._entries: list[tuple[Any, str, object]] = [
            (members, key, value)
            for owner in module.modules()
            for members in (owner._modules, owner._buffers)
            for key, value in members.items()
            if id(value) in watched
        ]

    def are_unchanged(self) -> bool:
        """Return whether the module has the same tensors, with the same memory."""
        for members, key, value in self._entries:
            if key not in members or members[key] is not value:
                return False
        return [*map(Tensor.data_ptr, self._tensors)] == self._addresses
