"""Numba-compiled memory copies whose speed does not depend on the alignment of source and target.

On some CPUs (AMD Zen 3, where glibc's memcpy uses `rep movsb`), a copy of 4 to 512 KiB is ten times slower if the
target's page offset is 1 to 63 bytes greater than the source's. This is typical when copying from page-aligned memory
to freshly allocated memory. Vectorized loops are not affected.
"""

from __future__ import annotations

from typing import Any

from llvmlite import ir
from numba import types

from hpcdist.kernels.native import inner, intrinsic

LINE = 64  # bytes copied per loop iteration: one cache line
LARGE = 1 << 22  # bytes; from this size memcpy is as fast, or faster if it uses non-temporal stores

_memcpy: Any = types.ExternalFunction("memcpy", types.int64(types.int64, types.int64, types.int64))
_memset: Any = types.ExternalFunction("memset", types.int64(types.int64, types.int32, types.int64))


def _line(nontemporal: bool, _context: Any, target: Any, source: Any) -> Any:
    def generate(context: Any, builder: Any, _signature: Any, values: Any) -> Any:
        vector = ir.VectorType(ir.IntType(64), 2)
        places = [[builder.add(at, at.type(offset)) for offset in range(0, LINE, 16)] for at in values]
        there, here = ([builder.inttoptr(at, vector.as_pointer()) for at in each] for each in places)
        loaded = [builder.load(at, align=1) for at in here]
        for value, at in zip(loaded, there, strict=True):
            store = builder.store(value, at, align=16)
            if nontemporal:
                store.set_metadata("nontemporal", builder.module.add_metadata([ir.IntType(32)(1)]))
        return context.get_dummy_value()

    return types.void(types.int64, types.int64), generate


@intrinsic
def _copy_line(context: Any, target: Any, source: Any) -> Any:
    """Copy one cache line to a 16-byte-aligned address."""
    return _line(False, context, target, source)


@intrinsic
def _stream_line(context: Any, target: Any, source: Any) -> Any:
    """Copy one cache line to a 16-byte-aligned address with non-temporal stores."""
    return _line(True, context, target, source)


@inner
def copy(target: int, source: int, nbytes: int) -> None:
    """Copy `nbytes` bytes between two non-overlapping address ranges."""
    if nbytes < 2 * LINE or nbytes >= LARGE:
        _memcpy(target, source, nbytes)
        return
    head = -target % LINE
    end = head + (nbytes - head) // LINE * LINE
    _memcpy(target, source, head)
    for at in range(head, end, LINE):
        _copy_line(target + at, source + at)
    _memcpy(target + end, source + end, nbytes - end)


@inner
def zero(target: int, nbytes: int) -> None:
    """Set `nbytes` bytes to zero, starting at the address `target`."""
    _memset(target, 0, nbytes)


@inner
def stream(target: int, source: int, nbytes: int) -> None:
    """Copy `nbytes` bytes between two addresses with non-temporal stores, which bypass the CPU caches."""
    head = min(nbytes, -target % LINE)
    end = head + (nbytes - head) // LINE * LINE
    _memcpy(target, source, head)
    for at in range(head, end, LINE):
        _stream_line(target + at, source + at)
    _memcpy(target + end, source + end, nbytes - end)
