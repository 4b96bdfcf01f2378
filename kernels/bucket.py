"""CUDA kernels that pack many small tensors into one flat buffer, to be sent as one message, and unpack them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from hpcdist.kernels.device import CUDA, Device, addresses
from hpcdist.kernels.segments import Segments


class Bucket:
    """A fixed set of device tensors that one kernel launch copies to or from a flat buffer.

    The tensors may have any shapes but must share one dtype, and their addresses must not change.
    """

    def __init__(
        self,
        tensors: Sequence[Any],
        *,
        starts: Sequence[int] | None = None,
        read_only: bool = False,
        borrowed: bool = False,
        on: Device = CUDA,
    ) -> None:
        """Record the addresses of the tensors and keep references to them.

        Args:
            tensors: Contiguous device arrays, in the order they take in the flat buffer.
            starts: Their offsets in the flat buffer, if it has gaps. It ends with the last tensor.
            read_only: Promise not to call `unpack`. The tensors may then overlap.
            borrowed: Neither keep the tensors alive nor check whether they overlap.
            on: Device that runs the kernels.

        Raises:
            TypeError: If a tensor is not in device memory, or the dtypes differ.
            ValueError: If `tensors` is empty, a tensor is not contiguous, or two tensors overlap.
        """
        if not tensors:
            raise ValueError("a bucket needs at least one tensor, got none")
        self.tensors = () if borrowed else tuple(tensors)
        self.on = on
        self.kind = tensors[0].dtype.name
        for number, tensor in enumerate(tensors):
            if tensor.dtype.name != self.kind:
                raise TypeError(f"tensors[{number}] must have dtype {self.kind} like tensors[0], got {tensor.dtype}")
        self._begin = np.array([on.address(f"tensors[{n}]", tensor) for n, tensor in enumerate(tensors)], np.uint64)
        self._end = self._begin + np.array([tensor.nbytes for tensor in tensors], np.uint64)
        if not (read_only or borrowed):
            self._check_no_overlap()
        self.segments = Segments([tensor.size for tensor in tensors], starts=starts, on=on)
        self._pointers = on.put(self._begin)

    def _check_no_overlap(self) -> None:
        order = np.argsort(self._begin, kind="stable")
        order = order[self._begin[order] < self._end[order]]
        for one, other in pairwise(order):
            if self._end[one] > self._begin[other]:
                raise ValueError(f"tensors[{one}] and tensors[{other}] share memory; they must not overlap")

    def pack(self, flat: Any) -> None:
        """Concatenate the bucket's tensors into `flat`, a device array of their total length.

        Memory traffic: 2 * itemsize bytes per element.

        Raises:
            TypeError: If `flat` is not in device memory or its dtype differs from that of the tensors.
            ValueError: If `flat` has the wrong length or overlaps one of the tensors.
        """
        self._launch("pack", flat)

    def unpack(self, flat: Any) -> None:
        """Copy the device array `flat` back into the bucket's tensors. This is the inverse of `pack`."""
        self._launch("unpack", flat)

    def _launch(self, direction: str, flat: Any) -> None:
        counts = {"flat": self.segments.count}
        flat_address = addresses(self.on, {"flat": flat}, {}, counts=counts, types={"flat": self.kind})["flat"]
        flat_end = flat_address + np.uint64(flat.nbytes)
        overlapping = np.flatnonzero((self._begin < flat_end) & (flat_address < self._end))
        if flat.nbytes and overlapping.size:
            raise ValueError(f"flat and tensors[{overlapping[0]}] share memory; they must not overlap")
        if self.segments.count:
            copy_tensors(direction, flat, self._pointers, self.segments)


def copy_tensors(direction: str, flat: Any, pointers: Any, segments: Segments) -> None:
    """Launch "pack" or "unpack" for the tensors whose addresses are in the device array `pointers`, unchecked."""
    on = segments.on
    flat_and_table = np.uint64(on.address("flat", flat)), np.uint64(on.address("the table of tensors", pointers))
    target_and_source = flat_and_table if direction == "pack" else flat_and_table[::-1]
    tables = segments.offsets, segments.table, segments.tiles
    on.launch("bucket", f"{direction}_{flat.itemsize}", segments.blocks, (*target_and_source, *tables))
