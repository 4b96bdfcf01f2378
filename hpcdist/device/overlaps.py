"""Find the arrays that share memory, on the host or on a device, without reading them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import combinations
from types import SimpleNamespace
from typing import Any, TypeVar

import numpy as np

from hpcdist.device.buffers import address_of

T = TypeVar("T", int, str)


def overlapping_groups(labelled: Iterable[tuple[T, Any]]) -> list[list[T]]:
    """Return the labels of each group of arrays whose address ranges overlap. Their elements may only interleave."""
    groups: list[list[T]] = []
    reach = 0
    spans = [(_span(array), label) for label, array in labelled if array.size]
    for (start, stop), label in sorted(spans):
        if start >= reach:
            groups.append([])
        groups[-1].append(label)
        reach = max(reach, stop)
    return [group for group in groups if len(group) > 1]


def tied_pairs(arrays: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the pairs of names whose arrays have an element in common."""
    for group in overlapping_groups(arrays.items()):
        members = [(name, arrays[name]) for name in group]
        at = {name: at_address(address_of(each), each.shape, each.strides, each.itemsize) for name, each in members}
        yield from ((one, other) for one, other in combinations(group, 2) if np.shares_memory(at[one], at[other]))


def at_address(start: int, shape: Sequence[int], strides: Sequence[int], itemsize: int) -> np.ndarray:
    """Return an array with these addresses. It must not be read, because they may be a GPU's."""
    interface = {"data": (start, True), "typestr": f"|V{itemsize}", "shape": (*shape,), "strides": (*strides,)}
    return np.asarray(SimpleNamespace(__array_interface__={"version": 3, **interface}))


def _span(array: Any) -> tuple[int, int]:
    start = address_of(array)
    if array.flags.c_contiguous:
        return start, start + array.nbytes
    extents = [(length - 1) * stride for length, stride in zip(array.shape, array.strides, strict=True)]
    lowest = start + sum(extent for extent in extents if extent < 0)
    return lowest, lowest + sum(map(abs, extents)) + array.itemsize
