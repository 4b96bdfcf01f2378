"""Containers that an optimizer hands out. They show each write to the parameters, however long the program keeps them.

A write to an array cannot be observed, so the work happens when an item is read. A step does none of it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping, ValuesView
from functools import cache, partial
from typing import Any, NoReturn, Self

from hpcdist.checkpoint.nested import path_of
from hpcdist.sgd import tree

Reader = Callable[[Any, Any], Any]  # returns the present value of an item, given its key and its stored value


class LiveDict(dict[Any, Any]):
    """A dict whose items pass through `read`. A copy of it is a plain dict."""

    __slots__ = ("__weakref__", "_read")
    _read: Reader

    def __new__(cls, /, *arguments: Any, **items: Any) -> Any:
        """Return a plain dict, because generic code makes its copies with `type(x)(...)`."""
        return dict(*arguments, **items)

    @classmethod
    def of(cls, items: Mapping[Any, Any], read: Reader) -> Self:
        """Return an instance with these stored `items`."""
        self = dict.__new__(cls)
        dict.update(self, items)
        self._read = read
        return self

    def __getitem__(self, key: Any) -> Any:
        return self._read(key, super().__getitem__(key))

    def __iter__(self) -> Iterator[Any]:  # unless this is overridden, `dict(x)` and `**x` bypass `__getitem__`
        return super().__iter__()

    def get(self, key: Any, default: Any = None) -> Any:
        """See `dict`."""
        return self[key] if key in self else default

    def items(self) -> Any:
        """See `dict`."""
        return _Items(self)

    def values(self) -> Any:
        """See `dict`."""
        return _Values(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class _Items(ItemsView[Any, Any]):
    _mapping: LiveDict

    def __reversed__(self) -> Iterator[tuple[Any, Any]]:
        return ((key, self._mapping[key]) for key in reversed(self._mapping))


class _Values(ValuesView[Any]):
    _mapping: LiveDict

    def __reversed__(self) -> Iterator[Any]:
        return (self._mapping[key] for key in reversed(self._mapping))


def _refuse_write(*arguments: Any, **items: Any) -> NoReturn:
    raise TypeError("in half precision, optimizer.weights is only a copy; assign to the parameters that you passed")


class _CastDict(LiveDict):
    __slots__ = ()
    __setitem__ = update = _refuse_write


class _CastList(list[Any]):
    _read: Reader

    def __new__(cls, items: Iterable[Any] = (), /) -> Any:
        return [*items]  # see `LiveDict`

    @classmethod
    def of(cls, items: Iterable[Any], read: Reader) -> Self:
        self = list.__new__(cls)
        self.extend(items)
        self._read = read
        return self

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[number] for number in range(len(self))[index]]
        return self._read(range(len(self))[index], super().__getitem__(index))

    def __iter__(self) -> Iterator[Any]:
        return map(self.__getitem__, range(len(self)))

    def __reversed__(self) -> Iterator[Any]:
        return map(self.__getitem__, reversed(range(len(self))))

    def copy(self) -> list[Any]:
        return [*self]

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (self.copy(),)

    __setitem__ = _refuse_write


def with_casts(node: Any, cast: Callable[[str], Any], path: str = "") -> Any:
    """Return containers like `node`, which call `cast` with the name of a leaf whenever that is read."""
    if node is None:
        return None
    if not tree.is_branch(node):
        return cast(path)
    children = {key: with_casts(child, cast, path_of(path, key)) for key, child in tree.children_of(node)}
    if isinstance(node, tuple):
        return tree.sequence_like(node, [*children.values()])
    read = partial(_read_cast, cast, path)
    return _CastDict.of(children, read) if isinstance(node, Mapping) else _CastList.of(children.values(), read)


def _read_cast(cast: Callable[[str], Any], path: str, key: Any, child: Any) -> Any:
    return recast(child, cast, path_of(path, key))


def recast(node: Any, cast: Callable[[str], Any], path: str = "") -> Any:
    """Return a part of the result of `with_casts`, after casting the leaves that it would not cast when read."""
    if "jax" in sys.modules:
        _register_with_jax()
    if isinstance(node, tuple):
        for index, child in enumerate(node):
            recast(child, cast, path_of(path, index))
    elif node is not None and not tree.is_branch(node):
        cast(path)
    return node


@cache
def _register_with_jax() -> None:
    """Let JAX treat the containers as plain ones. It takes an unknown subclass for a leaf."""
    register = sys.modules["jax"].tree_util.register_pytree_node
    for kind, plain in ((_CastDict, dict), (_CastList, list)):
        register(kind, lambda node, plain=plain: ((plain(node),), None), lambda _, children: children[0])
