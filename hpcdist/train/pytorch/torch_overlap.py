"""Let the forward pass of a PyTorch module begin while its weights are still being all-gathered.

Module hooks would miss a weight that is read outside its own module, as in `x + self.positions.weight`. So a pending
parameter has a subclass whose `__torch_function__` waits for it. TorchScript modules, compiled code, C++ extensions and
other tensors on its memory get past that. A trial looks for them before training, and `WeightGate` in every pass.

Pass `weight.view_as(weight)` to a C++ extension or to `to_dlpack` to regain the overlap.
"""

from __future__ import annotations

import inspect
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import chain, compress
from operator import gt
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from hpcdist.models.layers import NameCallback
from hpcdist.train.pytorch.torch_parameters import memory_format_of
from hpcdist.util.sizes import abridged
from hpcdist.util.user_code import seed_generators

COMPILED = "the model uses torch.compile"
# These do not call the `__torch_function__` of their arguments, so they are wrapped while parameters are pending.
UNREPORTED = (
    (torch._C.ScriptFunction, "__call__"),
    (torch._C.ScriptMethod, "__call__"),
    (nn.Parameter, "__new__"),
    (torch, "tensor"),
    (torch, "as_tensor"),
    (torch, "asarray"),
    (Tensor, "new_tensor"),
    (Tensor, "as_subclass"),
    (Tensor, "set_"),
)
_WAITS: dict[int, tuple[Tensor, Callable[[], object]]] = {}  # by the id of each pending parameter


class PendingParameter(nn.Parameter):
    """A parameter whose values may not have arrived. Its first use waits for them, and restores its class."""

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        pending = [*_pending_in(chain(args, kwargs.values()))]
        if not pending:  # it is in another kind of container
            pending = [parameter for parameter, _ in [*_WAITS.values()]]
        _await(pending)
        return function(*args, **kwargs)


def _await(values: Iterable[object]) -> None:
    """Wait for the pending parameters among `values`."""
    for value in values:
        if type(value) is PendingParameter:
            if entry := _WAITS.get(id(value)):  # a deep copy has none
                _, wait = entry
                wait()
            _release(value)


def _pending_in(values: Iterable[object]) -> Iterator[Tensor]:
    for value in values:
        if type(value) is PendingParameter:
            yield value
        elif isinstance(value, list | tuple):
            yield from _pending_in(value)
        elif isinstance(value, dict):
            yield from _pending_in(value.values())


def _release(parameter: Tensor) -> None:
    parameter.__class__ = nn.Parameter
    _WAITS.pop(id(parameter), None)


def _awaiting(function: Callable[..., Any], is_nested: bool) -> Callable[..., Any]:
    """Return a function that waits for its pending arguments, and then calls `function`."""

    def call(*args: Any, **kwargs: Any) -> Any:
        arguments = chain(args, kwargs.values())
        _await(_pending_in(arguments) if is_nested else arguments)
        return function(*args, **kwargs)

    return call


@contextmanager
def _on_first_use(parameters: Mapping[str, Tensor], wait: NameCallback) -> Iterator[None]:
    """Call `wait` with the name of each parameter before its first use in a `with` block."""
    for name, parameter in parameters.items():
        _WAITS[id(parameter)] = parameter, partial(wait, name)
        parameter.__class__ = PendingParameter
    originals = [(owner, name, inspect.getattr_static(owner, name)) for owner, name in UNREPORTED]
    for owner, name in UNREPORTED:
        setattr(owner, name, _awaiting(getattr(owner, name), is_nested=name == "__call__"))
    try:
        yield
    finally:
        for owner, name, original in originals:
            setattr(owner, name, original)
        for parameter, _ in [*_WAITS.values()]:
            _release(parameter)


def _has_compiled() -> bool:
    """Return whether `torch.compile` has traced any function in this process."""
    dynamo = sys.modules.get("torch._dynamo.convert_frame")
    return bool(dynamo and dynamo.FRAME_COUNTER)


# --- before training ---


class EarlyReads(TorchDispatchMode):
    """Finds the operators that get the memory of a pending weight, even if the model's result does not depend on them.

    Attributes:
        pending: The name of each pending weight, by the address of its storage.
        names: The weights that were read too early.
    """

    def __init__(self) -> None:
        super().__init__()
        self.pending: dict[int, str] = {}
        self.names: set[str] = set()

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # that would import the compiler

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with torch._C.DisableTorchFunction():
            for value in tree_leaves((args, kwargs)):
                is_dense = isinstance(value, nn.Parameter) or type(value) is Tensor
                if is_dense and value.layout is torch.strided and value.untyped_storage().data_ptr() in self.pending:
                    self.names.add(self.pending[value.untyped_storage().data_ptr()])
            return operator(*args, **(kwargs or {}))


def weights_read_by(action: Callable[[], object], module: nn.Module) -> list[str]:
    """Return the names of the parameters that `action` uses."""
    names: list[str] = []
    with _on_first_use({name: each for name, each in module.named_parameters() if each.requires_grad}, names.append):
        action()
    return names


def find_obstacle(module: nn.Module, forward: Callable[[], object]) -> str:
    """Return why a module must wait for all its weights, or "". This spoils the module.

    `forward` runs it on fixed samples. The result must not change if each weight is NaN until its first use.
    """
    if not hasattr(torch._C, "_storage_Use_Count"):  # as in the CPU builds of 2.5
        return f"PyTorch {torch.__version__} cannot count the tensors that share a weight's memory"
    trained = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    if any(isinstance(part, torch.jit.ScriptModule) for part in module.modules()):
        return "the model uses TorchScript"
    for name, parameter in trained.items():
        if type(parameter) is not nn.Parameter:
            return f"{name} is a {type(parameter).__name__}"
        if memory_format_of(parameter):
            return f"{name} is copied to channels last"
    if _has_compiled():
        return COMPILED
    initial = {name: tensor.detach().to("cpu", copy=True) for name, tensor in (trained | _buffers(module)).items()}
    counters = {part: _numbers(part) for part in module.modules()}
    memory: dict[str, Tensor] = {}
    reads = EarlyReads()

    def arrive(name: str) -> None:
        reads.pending.pop(memory[name].data_ptr(), None)
        memory[name].copy_(initial[name])

    try:
        with reads:  # some operators round differently under a mode
            expected = _outcome(module, forward)
        if _has_compiled():
            return COMPILED
        for part, numbers in counters.items():
            vars(part).update(numbers)
        for name, buffer in _buffers(module).items():
            if name in initial and buffer.shape == initial[name].shape:  # otherwise it is a cache
                buffer.data.copy_(initial[name])
        for name, parameter in trained.items():  # in new memory, because the present one may be a mapped file
            memory[name] = parameter.data = torch.full_like(parameter, math.nan)
        reads.pending = {values.data_ptr(): name for name, values in memory.items() if values.numel()}
        with _on_first_use(trained, arrive), reads:
            observed = _outcome(module, forward)
    except Exception as error:
        return f"a trial with NaN in the pending weights has failed: {type(error).__name__}: {error}"
    frozen = (parameter for name, parameter in module.named_parameters() if name not in trained)
    has_copied_nan = any(parameter.isnan().any() for parameter in frozen)
    if has_copied_nan or len(observed) != len(expected) or not all(map(_is_same, observed, expected)):
        return "a trial with NaN in the pending weights has changed the model's result"
    return f"the model reads {abridged(sorted(reads.names))} in a way that cannot be intercepted" if reads.names else ""


def _buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return the buffers that can be written: neither sparse nor expanded ones."""
    dense = ((name, buffer) for name, buffer in module.named_buffers() if buffer.layout is torch.strided)
    return {name: buffer for name, buffer in dense if 0 not in buffer.stride()}


def _numbers(module: nn.Module) -> dict[str, float]:
    """Return the attributes that are numbers, such as a count of passes, including the defaults of the class."""
    attributes = {**vars(type(module)), **vars(module)}
    return {name: value for name, value in attributes.items() if isinstance(value, int | float)}


def _outcome(module: nn.Module, forward: Callable[[], object]) -> list[Tensor]:
    """Return copies of the outputs of a pass, and of the buffers after it."""
    seed_generators(0)
    leaves = tree_leaves(forward())
    attributes = [vars(leaf) for leaf in leaves if hasattr(leaf, "__dict__")]  # as of a dataclass or a distribution
    values = chain(leaves, tree_leaves(attributes), module.buffers())
    return [value.detach().clone() for value in values if isinstance(value, Tensor) and value.layout is torch.strided]


def _is_same(first: Tensor, second: Tensor) -> bool:
    tolerance = 1e-3 if first.is_cuda else 0.0  # atomic additions vary in their order
    is_alike = (first.shape, first.dtype) == (second.shape, second.dtype)
    return is_alike and torch.allclose(first, second, tolerance, tolerance, equal_nan=True)


# --- during training ---


class WeightGate:
    """Makes each training pass of a module wait for a weight at its first use, for as long as that is safe.

    A weight is awaited before the pass until one of its uses has been intercepted, because a branch that has not run
    yet may get past the interception.

    Args:
        parameters: The trained parameters.
        obstacle: The result of `find_obstacle`.
        warnings: Gets one message if the passes have to wait for all weights.
    """

    def __init__(self, parameters: Mapping[str, Tensor], obstacle: str, warnings: list[str]) -> None:
        self._parameters = parameters
        self._warnings = warnings
        self._is_open = True
        self._never_used = dict(parameters)
        self._unused: dict[str, Tensor] = {}  # in the latest pass
        self.watch_storages(())
        if obstacle:
            self._close(obstacle)

    def _close(self, reason: str) -> None:
        self._is_open = False
        note = f"each forward pass waits for the whole all-gather of the weights, because {reason}"
        self._warnings.append(f"{note}; see docs/training.md#overlapping-communication")

    def watch_storages(self, weights: Iterable[Tensor]) -> None:
        """Note the tensors that the parameters will be bound to, while nothing else refers to their storages."""
        self._storages = [weight.untyped_storage() for weight in weights] if self._is_open else []
        self._handles = [storage._cdata for storage in self._storages]
        self._most_users = [torch._C._storage_Use_Count(handle) + 1 for handle in self._handles]

    def begin_pass(self) -> bool:
        """Forget the last pass, and return whether the next may begin before all weights have arrived."""
        self._unused = {}
        if self._is_open:
            users = map(torch._C._storage_Use_Count, self._handles)
            if aliased := [*compress(self._parameters, map(gt, users, self._most_users))]:
                self._close(f"the model keeps another tensor on the memory of {abridged(aliased)}")
            elif _has_compiled():
                self._close(COMPILED)
        return self._is_open

    @contextmanager
    def awaiting(self, need: NameCallback) -> Iterator[None]:
        """Call `need` for each weight before a `with` block uses it, and at the end of the block for the others."""

        def use(name: str) -> None:
            need(name)
            self._unused.pop(name, None)
            self._never_used.pop(name, None)

        for name in self._never_used:
            need(name)
        self._unused = dict(self._parameters)
        with _on_first_use(self._parameters, use):
            yield
        for name in self._unused:
            need(name)

    def check_gradient(self, name: str) -> None:
        """Note that a weight has got a gradient. Raise RuntimeError if the pass may have read it too early."""
        if name not in self._unused:
            return
        if name not in self._never_used:
            raise RuntimeError(
                f"{name} has got a gradient, but was read in a way that did not wait for its all-gather, as by "
                "a C++ extension; resume with --no-overlap-gather"
            )
        if self._is_open:
            self._close(f"the model reads {name} in a way that cannot be intercepted")
