"""Averages whose sum has no room in their type: it is made in another array, of wider elements or of two for each.

A half type is added in float32, and its mean rounded once. Of integers the upper and lower halves of their bits
are added apart, which is exact; the mean is rounded toward zero.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.device.accelerator import Accelerator, DeviceArray
from hpcdist.device.buffers import address_of
from hpcdist.executor.lifecycle import Bound
from hpcdist.kernels.average import ROOMY, joined, split_up
from hpcdist.kernels.jit import compiled_function


class Room(NamedTuple):
    """What an array is reduced in: how many elements for each of its own, of which type, and by which operation."""

    each: int
    dtype: np.dtype
    op: str


def room_for(dtype: np.dtype, op: str, at_once: bool) -> Room:
    """The array's own type, unless partial sums of an average need more.

    Args:
        dtype: of the array.
        op: of the reduction.
        at_once: whether all that ranks contribute is added in one go, for which half types need no other array.
    """
    if op == "avg" and dtype.kind == "i":
        return Room(2, dtype, "sum")
    if op == "avg" and dtype.itemsize == 2 and not at_once:
        return Room(1, np.dtype(np.float32), op)
    return Room(1, dtype, op)


Way = tuple[Callable[[], object], Callable[[], object]]  # into the room, and out of it


def _nothing() -> None:
    """Where there is no room any more."""


def _way(room: NDArray, buffer: NDArray, out: NDArray, size: int) -> Way:
    """By compiled loops if there are any, and the arrays are for them."""
    enter, leave = (compiled_function("kernels.widen_loops", name) for name in ("enter", "leave"))
    if not (enter and leave and buffer.flags.aligned and out.flags.aligned):
        return _way_in_numpy(room, buffer, out, size)
    kind, at, count = ROOMY.index(buffer.dtype.name), address_of(room), buffer.size
    return partial(enter, kind, at, address_of(buffer), count), partial(leave, kind, at, address_of(out), count, size)


def _way_in_numpy(room: NDArray, buffer: NDArray, out: NDArray, size: int) -> Way:
    integers = buffer.dtype.kind == "i"

    def enter() -> None:
        room[:] = split_up(buffer) if integers else buffer

    def leave() -> None:
        with np.errstate(all="ignore"):
            out[:] = joined(room, size) if integers else room

    return enter, leave


def _way_on_device(accelerator: Accelerator, room: Any, buffer: Any, out: Any, size: int) -> Way:
    """In the caller's stream, which the reduction follows; the result is there at the end."""
    integers = room.size > buffer.size

    def enter() -> None:
        stream = accelerator.current()
        stream.split(room, buffer) if integers else stream.average(room, buffer, 1)

    def leave() -> None:
        stream = accelerator.current()
        stream.join(out, room, size) if integers else stream.average(out, room, 1)
        stream.record().wait()

    return enter, leave


class Averaged(Bound):
    """An average that is made in an array with room."""

    def __init__(
        self,
        inner: Bound,
        room: NDArray | DeviceArray,
        buffer: NDArray | DeviceArray,
        out: NDArray | DeviceArray,
        size: int,
        accelerator: Accelerator | None,
    ) -> None:
        """Bind.

        Args:
            inner: the reduction of `room`, in place.
            room: as `room_for` says.
            buffer: what is averaged; left as it is unless it is `out`.
            out: where the result goes.
            size: the number of ranks.
            accelerator: the device where the arrays are; None for host memory.
        """
        way = partial(_way_on_device, accelerator) if accelerator else _way
        arrays = room, buffer.reshape(-1), out.reshape(-1)
        self._inner, self._keep = inner, [*arrays]
        self._enter, self._leave = way(*arrays, size)
        self.executor, self.requests, self.payload = inner.executor, inner.requests, inner.payload
        super().__init__()

    def _begin(self) -> None:
        self._enter()
        self._inner.start()

    def _attempt(self) -> bool:
        done = self._inner.test()
        if done:
            self._leave()
        return done

    def _complete(self) -> None:
        self._inner.wait()
        self._leave()

    def _run_whole(self) -> None:
        self._enter()
        self._inner()
        self._leave()

    def _forget(self) -> None:
        self._inner.requests = []  # which are free
        self._inner.free()
        self._keep, self._enter, self._leave = [], _nothing, _nothing

    def _position(self) -> Hashable:
        return self._inner.progress()

    def describe(self) -> str:
        """What `inner` says."""
        return self._inner.describe()
