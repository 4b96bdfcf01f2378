"""NumPy references of the CUDA kernels, which must give the same bits."""

from collections.abc import Sequence
from functools import partial, reduce

import numpy as np
from numpy.typing import NDArray

from hpcdist.kernels.reduce import HALF_FLOATS, average, binary


def averaged(total: NDArray, size: int, dtype: np.dtype) -> NDArray:
    """Return `total / size` as `dtype`. This is the NumPy reference for the `average` kernel."""
    wide = total.astype(np.float32) if total.dtype.itemsize == 2 else total.copy()
    with np.errstate(all="ignore"):
        average(wide, size)
        return (wide.astype(np.float32) if dtype.itemsize == 2 else wide).astype(dtype)


def combined(op: str, sources: Sequence[NDArray]) -> NDArray:
    """Return the element-wise reduction of `sources`. This is the NumPy reference for the `combine` kernels."""
    first = sources[0]
    wide = np.float32 if first.dtype in HALF_FLOATS and op in ("sum", "prod") else first.dtype
    with np.errstate(all="ignore"):
        result = reduce(partial(_pair, op), [source.astype(wide) for source in sources])
        return result.astype(first.dtype)


def _pair(op: str, left: NDArray, right: NDArray) -> NDArray:
    result = binary(op)(left, right)
    both = np.isnan(left) & np.isnan(right)
    result[both] = binary(op)(left[both], np.ones_like(left[both]))
    return result


def packed(tensors: Sequence[NDArray]) -> NDArray:
    """Flatten and concatenate the tensors. This is the NumPy reference for `Bucket.pack`."""
    return np.concatenate([tensor.reshape(-1) for tensor in tensors])


def unpacked(flat: NDArray, shapes: Sequence[tuple[int, ...]]) -> list[NDArray]:
    """Split a flat buffer into tensors of the given shapes. This is the NumPy reference for `Bucket.unpack`."""
    ends = np.cumsum([int(np.prod(shape)) for shape in shapes])
    return [part.reshape(shape) for part, shape in zip(np.split(flat, ends[:-1]), shapes, strict=True)]


def _magnitudes(x: NDArray[np.float32]) -> NDArray[np.uint32]:
    return x.view(np.uint32) & np.uint32(0x7FFFFFFF)


def selected(x: NDArray[np.float32], k: int) -> tuple[NDArray[np.int32], NDArray[np.float32]]:
    """Return the ascending indices and the values of the top `k` nonzeros of `x`; the NumPy reference for `select`."""
    order = np.argsort(-_magnitudes(x).astype(np.int64), kind="stable")
    indices = np.sort(order[: min(k, np.count_nonzero(x))]).astype(np.int32)
    return indices, x[indices]


def scattered(out: NDArray[np.float32], indices: NDArray[np.int32], values: NDArray[np.float32]) -> NDArray[np.float32]:
    """Return a copy of `out` with `values` added at distinct `indices`; the NumPy reference for `scatter_add`."""
    result = out.copy()
    result[indices] += values
    return result
