"""An all-reduce over several slices in two levels: scatter inside each, exchange between them, gather inside.

Each of K slices sends 2 (K - 1) / K times the array to the others, however many devices it has, and all its devices
share that work. Source: P. Barham et al., "Pathways", MLSys 2022, section 5.3.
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
    """Add up what all devices of several slices have, which may lie on different islands.

    Args:
        summands: For each slice an array, or tuples, lists and dictionaries of arrays of one dtype, of which each
            device has a summand: what a sharded function returns that is not `summed`.

    Returns:
        For each slice the sums, replicated there. All devices have the same bits.

    Raises:
        ArgumentError: summands differ in shape or dtype, or those of one slice lie on several.
    """
    arrays = [[*leaves(each)] for each in summands]
    if not arrays or not all(each and all(map(is_array, each)) for each in arrays):
        raise ArgumentError("allreduce needs arrays that lie on devices, for each of one or more slices.")
    if not isinstance(first := arrays[0][0], Traced):
        return first.call(allreduce, (summands,))
    trace, shapes, slices = first.trace, _shapes(summands), [_slice_of(each) for each in arrays]

    def scattered(where: Slice, own: list[Traced]) -> list[Traced]:
        return [trace.move(each, where) for each in trace.compute(_cut.on(where), (own, len(slices)))]

    def gathered(where: Slice, sums: list[Traced]) -> Any:
        found = iter(_join.on(where)([trace.move(each, where, replicated=True) for each in sums], shapes))
        return mapped(lambda _: next(found), summands[0])

    # Phase by phase for all slices, so that links between them are used both ways at once.
    chunks = [*map(scattered, slices, arrays)]
    owned = [[trace.move(each[number], owner) for each in chunks] for number, owner in enumerate(slices)]
    sums = [add.on(owner)(*each) for owner, each in zip(slices, owned, strict=True)]
    return [*map(gathered, slices, [[trace.move(each, where) for each in sums] for where in slices])]


def _slice_of(arrays: Sequence[Traced]) -> Slice:
    devices, *others = {each.spec.form.layout.ranks for each in arrays}
    if others:
        raise ArgumentError(f"allreduce was given arrays of one slice, on devices {devices} and {others[0]}.")
    return Slice((len(devices),), devices)


def _shapes(summands: Sequence[Any]) -> list[tuple[int, ...]]:
    """Of the arrays that a device has, which must be the same on all."""

    def held(array: Traced) -> set[tuple[int, ...]]:
        layout, row, _ = array.spec.form
        return {(layout.rows(device), *row) for device in layout.ranks}

    found, dtypes = mapped(held, summands), {str(each.spec.form.dtype) for each in leaves(summands)}
    if len({*map(str, found)}) > 1 or any(len(each) > 1 for each in leaves(found)) or len(dtypes) > 1:
        raise ArgumentError(f"allreduce needs summands that are alike, not of shapes {found}, dtypes {sorted(dtypes)}.")
    return [shape for (shape,) in leaves(found[0])]


@sharded(summed=True)
def _cut(arrays: Sequence[NDArray], count: int) -> list[NDArray]:
    """Arrays in a row, as so many chunks of one length."""
    flat = np.concatenate([each.ravel() for each in arrays])
    return np.split(np.pad(flat, (0, -flat.size % count)), count)


@sharded
def _join(chunks: Sequence[NDArray], shapes: Sequence[tuple[int, ...]]) -> list[NDArray]:
    """The inverse of `_cut`."""
    *parts, _ = np.split(np.concatenate(chunks), [*accumulate(map(math.prod, shapes))])
    return [part.reshape(shape) for part, shape in zip(parts, shapes, strict=True)]


@sharded
def add(*summands: Any) -> Any:
    """The sum of arrays, or of equal tuples, lists and dictionaries of them; each device adds up its own."""
    sums = (reduce(np.add, each) for each in zip(*map(leaves, summands), strict=True))
    return mapped(lambda _: next(sums), summands[0])
