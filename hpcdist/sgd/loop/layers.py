"""The plain attributes of PyTorch's layers, which no state dict holds, and how the layers' code uses them."""

from __future__ import annotations

import dis
import inspect
import re
import sys
from collections.abc import Iterator
from functools import cache
from itertools import islice
from types import FunctionType
from typing import Any, NamedTuple

from hpcdist.util.user_code import forward_methods, nested_code

EFFECTS = re.compile(r"register_.*|(__)?setattr(__)?|add_module|append|extend|update|setdefault|.*[^_]_")  # calls
ENTRIES = 256  # of a container or a configuration that a layer refers to


class Attribute(NamedTuple):
    """An attribute of a layer, or an entry of such an attribute.

    Attributes:
        holder: The dict or list that has the value under `key`.
        key: Its name or index.
        names: Those by which code reaches it from the layer. A sublayer needs none, as in a `Sequential`.
        is_item: Whether code assigns it with brackets.
    """

    holder: Any
    key: str | int
    names: tuple[str, ...]
    is_item: bool = False

    @property
    def value(self) -> Any:
        """The present value."""
        return self.holder[self.key]


class ForwardPass(NamedTuple):
    """The names in the forward pass of a module's layers.

    Attributes:
        used: All attributes and constant texts.
        assigned: The attributes that it assigns, such as caches.
        counters: Those of them that it adds to, in layers that change nothing else. Any other count may guard a
            set-up that a resume must repeat, as in `if self.calls == 0`.
        assigns_items: Whether it assigns with brackets.
    """

    used: set[str]
    assigned: set[str]
    counters: set[str]
    assigns_items: bool

    def is_setting(self, attribute: Attribute) -> bool:
        """Return whether the pass reads an attribute, and leaves it to the program."""
        is_assigned = attribute.key in self.assigned or not self.assigned.isdisjoint(attribute.names)
        return self.used.issuperset(attribute.names) and not (is_assigned or (attribute.is_item and self.assigns_items))


def is_module(value: Any) -> bool:
    """Return whether `value` is a module of PyTorch, without importing that."""
    return "torch" in sys.modules and issubclass(type(value), sys.modules["torch"].nn.Module)


def attributes_in(module: Any, prefix: str) -> Iterator[tuple[str, Attribute]]:
    """Yield the path and the place of each sublayer and public attribute, and of the attributes' entries."""
    visited: set[int] = set()
    for path, layer in module.named_modules(None, prefix):
        yield from ((f"{path}.{name}", Attribute(layer._modules, name, ())) for name, _ in layer._modules.items())
        for name, value in vars(layer).items():
            is_recomputed = layer._forward_pre_hooks and hasattr(value, "grad_fn")  # as by `weight_norm`
            if name.startswith("_") or name == "training" or is_recomputed:
                continue
            yield f"{path}.{name}", Attribute(vars(layer), name, (name,))
            if id(value) not in visited:
                visited.add(id(value))
                yield from ((f"{path}.{name}.{each.key}", each) for each in islice(_entries(name, value), ENTRIES))


def _entries(name: str, value: Any) -> Iterator[Attribute]:
    if type(value) is list:
        yield from (Attribute(value, index, (name,), True) for index in range(len(value)))
    elif type(value) is dict:
        yield from (Attribute(value, key, (name, key), True) for key in value if isinstance(key, str))
    elif type(value).__dictoffset__ and not callable(value) and not inspect.ismodule(value):
        yield from (Attribute(vars(value), key, (name, key)) for key in vars(value) if not key.startswith("_"))


def forward_functions(module: Any) -> set[FunctionType]:
    """Return the `forward` of each layer of a module, and the methods that those name."""
    return {function for kind in {*map(type, module.modules())} for function in forward_methods(kind)}


def forward_pass(module: Any) -> ForwardPass:
    """Read the bytecode of the `forward_functions`."""
    passes = [_pass_of(kind) for kind in {*map(type, module.modules())}]
    return ForwardPass(
        {name for each in passes for name in each.used},
        {name for each in passes for name in each.assigned},
        {name for each in passes for name in each.counters},
        any(each.assigns_items for each in passes),
    )


@cache
def _pass_of(kind: type) -> ForwardPass:
    used: set[str] = set()
    assigned: set[str] = set()
    counters: set[str] = set()
    assigns_items = False
    for code in (each for function in forward_methods(kind) for each in nested_code(function.__code__)):
        used.update(code.co_names, (each for each in code.co_consts if isinstance(each, str)))
        is_adding = False
        for instruction in dis.get_instructions(code):
            if instruction.opname == "STORE_ATTR":
                assigned.add(instruction.argval)
                counters.update([instruction.argval] if is_adding else ())
            assigns_items |= instruction.opname in ("STORE_SUBSCR", "STORE_SLICE")
            is_adding = instruction.argrepr == "+=" or (is_adding and instruction.opname == "SWAP")
    has_other_effects = assigned != counters or assigns_items or any(map(EFFECTS.fullmatch, used))
    return ForwardPass(used, assigned, set() if has_other_effects else counters, assigns_items)
