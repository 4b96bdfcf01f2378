"""Staging of device arrays through host memory for saving and restoring. Host arrays are restored in place."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.checkpoint.layout import StoredPiece, rows_of
from hpcdist.device import Event, accelerator_of
from hpcdist.device.transfers import restore_into


def raw(values: NDArray) -> NDArray[np.uint8]:
    """Return a flat uint8 view of a contiguous array."""
    return values.reshape(-1).view(np.uint8)


def base_view(values: Any) -> Any:
    """Return a subclass of NumPy's array, which may reshape and index differently, as a view of the base class."""
    return np.asarray(values) if isinstance(values, np.ndarray) else values


def in_host(values: Any) -> NDArray:
    """Return a host copy of a device array, with the same dtype. A host array is returned unchanged."""
    device = accelerator_of(values)
    return device.get(values).view(values.dtype) if device else values


class Joined(NamedTuple):
    """A host array whose elements are still in several flat parts."""

    parts: Sequence[NDArray]
    shape: tuple[int, ...]
    dtype: np.dtype

    def array(self, out: NDArray | None = None) -> NDArray:
        """Return the array, written to `out` if that is given. Otherwise a single part is not copied."""
        if out is None and len(self.parts) == 1:
            return self.parts[0].reshape(self.shape)
        out = np.empty(self.shape, self.dtype) if out is None else out
        if self.parts:
            np.concatenate(self.parts, out=out.reshape(-1))
        return out


class Snapshot:
    """Host copies of the arrays that a checkpoint saves, so that training can modify the originals meanwhile.

    The buffers are reused between saves, because copying to fresh memory takes twice as long.

    Attributes:
        memory: The most recent copies, by array name.
    """

    def __init__(self) -> None:
        self._kinds: list[Any] = []
        self.memory: dict[str, NDArray] = {}

    def take(self, rows: Mapping[str, Any]) -> Mapping[str, NDArray]:
        """Copy the arrays in `rows` to host memory and return the finished copies. The next call overwrites them."""
        kinds = [(name, values.shape, values.dtype, accelerator_of(values)) for name, values in rows.items()]
        if kinds != self._kinds:
            self.memory = {name: _memory_for(values) for name, values in rows.items()}
            self._kinds = kinds
        for event in [_copy(name, self.memory[name], values) for name, values in rows.items()]:
            if event:
                event.wait()
        return self.memory


def _memory_for(values: Any) -> NDArray:
    """Allocate a host buffer for a copy of `values`. For a device array it is pinned, which allows DMA."""
    device = accelerator_of(values)
    if device is None or not values.size:
        return np.empty(values.shape, values.dtype)
    return device.pinned(values.size, values.dtype).reshape(values.shape)


def _copy(name: str, memory: NDArray, values: Any) -> Event | None:
    """Copy `values` into `memory`. For a device array, enqueue the copy on the current stream and return its event."""
    device = accelerator_of(values)
    if device is None:
        values.array(memory) if isinstance(values, Joined) else np.copyto(memory, values)
        return None
    if not values.flags.c_contiguous:
        raise ValueError(f"{name} is a device array that is not C-contiguous; save a contiguous copy of it")
    stream = device.current()
    if values.size:
        stream.copy(memory, values)
    return stream.record()


class RestoreBuffers:
    """Host buffers that receive checkpoint data during a restore, one per piece (a range of an array's rows).

    A host array is filled in place. A device array is filled through a temporary host buffer.
    """

    def __init__(self, into: Mapping[str, Any]) -> None:
        self._into = into
        self._held: dict[tuple[str, int], NDArray] = {}

    def memory(self, name: str, piece: StoredPiece) -> NDArray:
        """Return the host buffer that receives the row range `piece` of the array `name`.

        Repeated calls return the same buffer until `deliver` is called.
        """
        rows = rows_of(self._into[name], piece.start, piece.stop)
        if accelerator_of(rows) is None:
            return rows
        return self._held.setdefault((name, piece.start), np.empty(rows.shape, rows.dtype))

    def nbytes(self, name: str, piece: StoredPiece) -> int:
        """Return the size in bytes of the row range `piece` of the array `name`."""
        return int(rows_of(self._into[name], piece.start, piece.stop).nbytes)

    def deliver(self, name: str, piece: StoredPiece) -> None:
        """Copy the restored row range `piece` from its host buffer to the device array `name`, and free the buffer.

        Does nothing for a host array, which is restored in place.
        """
        held = self._held.pop((name, piece.start), None)
        if held is not None:
            restore_into(rows_of(self._into[name], piece.start, piece.stop), held)


def writable(values: Any) -> bool:
    """Return whether an array is C-contiguous and writable. Device arrays are never read-only."""
    return values.flags.c_contiguous and (accelerator_of(values) is not None or values.flags.writeable)
