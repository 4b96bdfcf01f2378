"""Find the choices of a stopped loop that no checkpoint can hold, and that its resume has not repeated.

Such a choice is a loss function, a sublayer or a layer's setting that the loop changes once, as under `if epoch == 5`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import partial
from types import CodeType
from typing import Any, NamedTuple

from hpcdist.sgd.loop.frames import callers, loop_frame, variables_in
from hpcdist.sgd.loop.layers import Attribute, attributes_in, forward_pass, is_module
from hpcdist.sgd.loop.notes import Problems, diagnostic
from hpcdist.sgd.loop.objects import PLAIN, attributes_of, has_visible_state, is_array, mark_of_array
from hpcdist.sgd.loop.syntax import assigned_attributes, is_own_file

OTHER = "another value"  # describes a choice whose text has not changed
REMEDY = "set it at the top of every epoch, as with `if epoch >= 5:` in place of `if epoch == 5:`"


class Choice(NamedTuple):
    """A present value.

    Attributes:
        text: Its description, which is the same in each launch.
        mark: For an array, a value that changes with it.
    """

    text: str
    mark: object = None


class Choices:
    """Compares the modules and functions of the loop that is beginning with their later state. Nothing communicates.

    Args:
        parts: The run's modules by name, without their wrappers.
        matters: Returns whether the loss of a variable, or of a place within it, can change a result.
    """

    def __init__(self, parts: Mapping[str, Any], matters: Callable[[str], bool]) -> None:
        self._parts = parts
        self._matters = matters
        self._code: CodeType = loop_frame().f_code
        self._first: dict[str, Choice] = {}
        self._watch()

    @diagnostic("the loop's choices", lambda: None)
    def _watch(self) -> None:
        self._first = {path: choice for path, choice, _, _ in self._present()}

    @diagnostic("the loop's choices", dict)
    def changed(self) -> dict[str, str]:
        """Return the description of each choice that the loop has changed, by its path."""
        changed = {}
        passes = {}
        for path, choice, root, attribute in self._present():
            if (first := self._first.get(path, choice)) == choice:
                continue
            if attribute and id(root) not in passes:
                passes[id(root)] = forward_pass(root)
            if not attribute or (passes[id(root)].is_setting(attribute) and not _is_librarys(attribute)):
                changed[path] = OTHER if choice.text == first.text else choice.text
        return changed

    @diagnostic("the loop's choices", dict)
    def lost(self, stored: Mapping[str, str]) -> Problems:
        """Return those of the `changed` choices of the stopped run that still have the script's first value."""
        problems = {}
        for path, choice, root, _ in self._present():
            is_lost = choice == self._first.get(path) and stored.get(path, choice.text) != choice.text
            if is_lost and (any(root is part for part in self._parts.values()) or self._matters(path)):
                cause = f"the stopped run had set {path} to {stored[path]}, and it is {choice.text} again"
                problems[f"the checkpoint is intact, but {cause}; {REMEDY}"] = path
        return problems

    def _present(self) -> Iterator[tuple[str, Choice, Any, Attribute | None]]:
        """Yield the path and the state of each choice, with the module and the attribute that have it."""
        modules = dict(self._parts)
        layers = {id(layer) for part in modules.values() for layer in part.modules()}
        for name, value in self._variables():
            if is_module(value) and not layers.isdisjoint(map(id, value.modules())):
                continue  # a part, or a wrapper such as that of `torch.compile`
            if is_module(value):
                modules.setdefault(name, value)
            yield name, _choice(value), None, None
        for name, module in modules.items():
            yield from ((path, _choice(each.value), module, each) for path, each in attributes_in(module, name))
            for path, layer in module.named_modules(None, name):  # such as a loss's weights, which may be None
                for key, buffer in layer._buffers.items():
                    choice = Choice("None" if buffer is None else "a tensor")
                    yield f"{path}.{key}", choice, module, Attribute(layer._buffers, key, (key,))

    def _variables(self) -> Iterator[tuple[str, Any]]:
        """Yield the modules and functions among the loop's variables, and among the attributes of its own objects."""
        for name, value in variables_in(self._code).items():
            with suppress(Exception):  # a proxy may fail in any way when it is looked at
                members = attributes_of(value) if has_visible_state(value) and not is_module(value) else ()
                for path, each in [(name, value), *((f"{name}.{key}", each) for key, each in members)]:
                    if is_module(each) or inspect.isroutine(each) or type(each) is partial:
                        yield path, each


def _is_librarys(attribute: Attribute) -> bool:
    """Return whether the program never assigns an entry of a configuration, such as one that a library's save sets."""
    files = {frame.f_code.co_filename for frame in callers()}
    is_entry = bool(attribute.names[1:]) and not attribute.is_item
    return is_entry and not any(attribute.key in assigned_attributes(file) for file in filter(is_own_file, files))


def _choice(value: Any) -> Choice:
    if is_array(value):
        with suppress(RuntimeError, NotImplementedError):  # a sparse tensor has no memory of its own
            return Choice(f"an array of shape {tuple(value.shape)}", mark_of_array(value, is_variable=True))
    return Choice(_text(value))


def _text(value: Any) -> str:
    if isinstance(value, (*PLAIN, Enum)):
        return repr(value)[:200]
    if type(value) is tuple:
        return f"({', '.join(map(_text, value[:8]))})"
    if type(value) is partial:
        return f"partial{_text((value.func, *value.args, *value.keywords.items()))}"
    if inspect.isfunction(value) and value.__name__ == "<lambda>":
        return f"the lambda in line {value.__code__.co_firstlineno}"
    return getattr(value, "__name__", "a function") if inspect.isroutine(value) else f"a {type(value).__name__}"
