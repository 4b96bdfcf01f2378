"""Nested dicts, lists and tuples of arrays. A leaf's name is its path, such as `layers/0/w`, as in a checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, MutableMapping, Sequence
from operator import getitem, itemgetter
from typing import Any

from hpcdist.checkpoint.nested import path_of


def is_branch(node: object) -> bool:
    """Return whether `node` is a dict, a list or a tuple."""
    return isinstance(node, Mapping | list | tuple)


def leaves_of(node: Any, path: str = "", names: Container[str] = ()) -> Iterator[tuple[str, Any]]:
    """Yield the name and the value of each leaf of `node`, which is at `path`. Whatever is at `names` is a leaf."""
    if not is_branch(node) or (path and path in names):
        yield path, node
        return
    for key, child in children_of(node):
        yield from leaves_of(child, path_of(path, key), names)


def put_leaves(root: Any, leaves: Mapping[str, Any], path: str = "") -> None:
    """Put `leaves` in place of those with their names. A tuple is rebuilt if it is in a dict or a list."""
    for key, child in children_of(root):
        if isinstance(root, MutableMapping | list):
            root[key] = _replaced(child, leaves, path_of(path, key))
        elif is_branch(child):
            put_leaves(child, leaves, path_of(path, key))


def _replaced(node: Any, leaves: Mapping[str, Any], path: str) -> Any:
    if isinstance(node, tuple):
        return sequence_like(node, [_replaced(child, leaves, path_of(path, key)) for key, child in enumerate(node)])
    if not is_branch(node):
        return leaves.get(path, node)
    put_leaves(node, leaves, path)
    return node


def irreplaceable(node: Any, path: str = "", can_be_replaced: bool = False) -> set[str]:
    """Return the names of the leaves that `put_leaves` leaves in place, because their containers cannot change."""
    if not is_branch(node):
        return set() if can_be_replaced else {path}
    can_change = isinstance(node, MutableMapping | list) or (can_be_replaced and isinstance(node, tuple))
    return {name for key, child in children_of(node) for name in irreplaceable(child, path_of(path, key), can_change)}


def shared_with(root: Any, leaves: Mapping[str, Any], path: str = "") -> Any:
    """Return `root` itself if it can change, or else a copy with `leaves`, which shares the dicts and lists below."""
    if not is_branch(root):
        return leaves.get(path, root)
    if isinstance(root, MutableMapping | list):
        return root
    children = {key: shared_with(child, leaves, path_of(path, key)) for key, child in children_of(root)}
    return children if isinstance(root, Mapping) else sequence_like(root, [*children.values()])


def routes_of(node: Any, path: str = "", keys: tuple[Any, ...] = ()) -> Iterator[tuple[str, tuple[Any, ...]]]:
    """Yield the name of each leaf, and the keys that lead to it."""
    if not is_branch(node):
        yield path, keys
        return
    for key, child in children_of(node):
        yield from routes_of(child, path_of(path, key), (*keys, key))


def sequence_like(node: Any, children: list[Any]) -> Any:
    """Return `children` as a list, a tuple or a named tuple, whichever `node` is."""
    if not isinstance(node, tuple):
        return children
    make = getattr(node, "_make", tuple)
    return make(children)


def children_of(node: Any) -> Iterable[tuple[Any, Any]]:
    """Return the key and the value of each item of a branch."""
    pairs = node.items() if isinstance(node, Mapping) else enumerate(node)
    return [*pairs]  # a copy, because `put_leaves` assigns while it iterates


class Structure:
    """Fetches the leaves of trees like `root`, level by level, without running Python code for each of them.

    Args:
        root: A dict, list or tuple.
        names: The leaves to fetch.
    """

    def __init__(self, root: Any, names: Sequence[str]) -> None:
        nodes = [("", root)]  # the path and the value of each node, breadth first
        self._levels = []  # for each level: the function that fetches its nodes' parents, and the nodes' keys
        first = 0  # the first node of the deepest level so far
        while edges := _edges(nodes, first):
            first = len(nodes)
            parents, keys, _ = zip(*edges, strict=True)
            self._levels.append((_picker(parents), keys))
            for parent, key, child in edges:
                parent_path, _ = nodes[parent]
                nodes.append((path_of(parent_path, key), child))
        branches = {number: len(node) for number, (_, node) in enumerate(nodes) if is_branch(node)}
        numbers = {name: number for number, (name, _) in enumerate(nodes) if number not in branches}
        self._branches = _picker([*branches])
        self._lengths = [*branches.values()]
        self._leaves = _picker([numbers[name] for name in names])
        self._flat_leaves = None  # fetches all leaves in one call, if nothing is nested
        if len(branches) == 1 and len(names) > 1:
            _, keys = self._levels[0]
            self._flat_leaves = itemgetter(*self._leaves([None, *keys]))  # None stands for the root

    def leaves(self, root: Any) -> tuple[Any, ...] | None:
        """Return the leaves of `root` in the order of `names`, or None if it has another structure."""
        nodes = [root]
        try:
            if self._flat_leaves:
                return self._flat_leaves(root) if len(root) == self._lengths[0] else None
            for parents, keys in self._levels:
                nodes += map(getitem, parents(nodes), keys)
            lengths = [*map(len, self._branches(nodes))]
            return self._leaves(nodes) if lengths == self._lengths else None
        except (LookupError, TypeError):
            return None


def _edges(nodes: Sequence[tuple[str, Any]], first: int) -> list[tuple[int, Any, Any]]:
    """Return the parent's index, the key and the value of each child of the nodes from index `first` on."""
    edges = []
    for number, (_, node) in enumerate(nodes[first:], first):
        if is_branch(node):
            edges += [(number, key, child) for key, child in children_of(node)]
    return edges


def _picker(numbers: Sequence[int]) -> Callable[[list[Any]], tuple[Any, ...]]:
    """Return an `itemgetter` whose result is a tuple even for a single index."""
    if len(numbers) > 1:
        return itemgetter(*numbers)
    return lambda nodes: (nodes[numbers[0]],)
