"""Hierarchical all-reduce across several slices (groups of virtual devices).

It is a reduce-scatter within each slice, an all-reduce between the slices, and an all-gather within each slice. With K
slices, each sends 2 (K - 1) / K times the array size to the others, and its devices share that traffic. Source: P.
Barham et al., "Pathways", MLSys 2022, section 5.3.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import reduce
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.controller.resources import Slice
from hpcdist.controller.trace import Traced, is_array, leaves, mapped, sharded
from hpcdist.errors import ArgumentError


def allreduce(summands: Sequence[Any]) -> list[Any]:
    """Sum arrays over all devices of several slices (groups of virtual devices), with a hierarchical all-reduce.

    Can be called inside a program, or directly, in which case it runs as a program of its own.

    Args:
        summands: One entry per slice: an array, or nested tuples, lists and dicts of arrays of one dtype. Each device's
            shard is one term of the sum, as returned by a sharded function without `summed=True`.

    Returns:
        One entry per slice, with the same nesting: the sums, replicated on that slice and bitwise identical on all
            devices.

    Raises:
        ArgumentError: The shards differ in shape or dtype, or one entry contains arrays from different slices.
    """
    arrays = [[*leaves(each)] for each in summands]
    if not arrays or not all(each and all(map(is_array, each)) for each in arrays):
        raise ArgumentError("allreduce needs one entry per slice, at least one, each containing only sharded arrays.")
    if not isinstance(first := arrays[0][0], Traced):
        return first.call(allreduce, (summands,))
    trace, shapes, slices = first.trace, _shapes(summands), [_slice_of(each) for each in arrays]

    def scattered(where: Slice, own: list[Traced]) -> list[Traced]:
        return [trace.move(each, where) for each in trace.compute(_cut.on(where), (own, len(slices)))]

    def gathered(where: Slice, sums: list[Traced]) -> Any:
        found = iter(_join.on(where)([trace.move(each, where, replicated=True) for each in sums], shapes))
        return mapped(lambda _: next(found), summands[0])

    # Issue each phase for all slices before the next, so that inter-slice links carry both directions at once.
    chunks = [*map(scattered, slices, arrays)]
    owned = [[trace.move(each[number], owner) for each in chunks] for number, owner in enumerate(slices)]
    sums = [add.on(owner)(*each) for owner, each in zip(slices, owned, strict=True)]
    return [*map(gathered, slices, [[trace.move(each, where) for each in sums] for where in slices])]


def _slice_of(arrays: Sequence[Traced]) -> Slice:
    devices, *others = {each.spec.form.layout.ranks for each in arrays}
    if others:
        raise ArgumentError(
            f"all arrays in one allreduce entry must be on the same slice, got devices {devices} and {others[0]}."
        )
    return Slice((len(devices),), devices)


def _shapes(summands: Sequence[Any]) -> list[tuple[int, ...]]:
    """Return the per-device shape of each array, after checking that shapes and dtypes agree on all devices."""

    def held(array: Traced) -> set[tuple[int, ...]]:
        layout, row, _ = array.spec.form
        return {(layout.rows(device), *row) for device in layout.ranks}

    found, dtypes = mapped(held, summands), {str(each.spec.form.dtype) for each in leaves(summands)}
    if len({*map(str, found)}) > 1 or any(len(each) > 1 for each in leaves(found)) or len(dtypes) > 1:
        raise ArgumentError(
            f"allreduce needs the same shapes and dtype on all devices, got shapes {found} and dtypes {sorted(dtypes)}."
        )
    return [shape for (shape,) in leaves(found[0])]


@sharded(summed=True)
def _cut(arrays: Sequence[NDArray], count: int) -> list[NDArray]:
    """Flatten and concatenate the arrays, pad with zeros, and split the result into `count` equal chunks."""
    flat = np.concatenate([each.ravel() for each in arrays])
    return np.split(np.pad(flat, (0, -flat.size % count)), count)


@sharded
def _join(chunks: Sequence[NDArray], shapes: Sequence[tuple[int, ...]]) -> list[NDArray]:
    """Reassemble the chunks of a flattened, zero-padded all-reduce buffer into arrays of the given shapes."""
    *parts, _ = np.split(np.concatenate(chunks), [*accumulate(map(math.prod, shapes))])
    return [part.reshape(shape) for part, shape in zip(parts, shapes, strict=True)]


@sharded
def add(*summands: Any) -> Any:
    """Add arrays, or identically nested containers of arrays, element-wise on each device without communication."""
    sums = (reduce(np.add, each) for each in zip(*map(leaves, summands), strict=True))
    return mapped(lambda _: next(sums), summands[0])
