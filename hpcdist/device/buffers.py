"""Validate communication buffers, which may be NumPy or CuPy arrays."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeGuard

import numpy as np

from hpcdist.device.accelerator import accelerator_of
from hpcdist.device.cuda_tensors import is_cuda_tensor, why_not_viewable
from hpcdist.kernels.reduce import DTYPES


def problem_with(name: str, array: Any, writable: bool, dtypes: Mapping[str, np.dtype] = DTYPES) -> str | None:
    """Return the reason why `array` cannot be a communication buffer, or None if it can.

    Args:
        name: Argument name to use in the message.
        array: The object to check. It must be a C-contiguous host or device array with a supported dtype.
        writable: Whether the buffer must be writable.
        dtypes: The dtypes that a host array may have, by name.
    """
    if not isinstance(array, np.ndarray) and (device := accelerator_of(array)):
        return device.problem_with(name, array, writable)
    if problem := problem_with_type(name, array) or problem_with_dtype(name, array, dtypes):
        return problem
    if not array.flags.c_contiguous:
        return (
            f"{name} of shape {array.shape} is not contiguous (strides {array.strides}); pass "
            f"numpy.ascontiguousarray({name}) and copy the result back"
        )
    if writable and not array.flags.writeable:
        return f"{name} is read-only"
    return None


def problem_with_dtype(name: str, array: np.ndarray, dtypes: Mapping[str, np.dtype]) -> str | None:
    """Return an error message if the dtype of the argument `name` is not one of `dtypes`, otherwise None."""
    if array.dtype in dtypes.values():
        return None
    return f"{name} has dtype {array.dtype}; supported are {', '.join(dtypes)}, in native byte order"


def problem_with_mask(name: str, array: Any, variable: str = "array") -> str | None:
    """Return an error message if the array `name` has masked values, otherwise None."""
    if hasattr(array, "hardmask") and np.ma.is_masked(array):  # `np.ma` is slow to import
        return f"{name} has masked values, but messages carry no mask; pass {variable}.filled(0)"
    return None


def problem_with_type(name: str, array: Any) -> str | None:
    """Return an error message if the argument `name` is not a plain NumPy array, otherwise None."""
    if type(array) in (np.ndarray, np.memmap):
        return None
    if isinstance(array, np.ndarray) and hasattr(array, "hardmask"):  # `np.ma` is slow to import
        return f"{name} is a MaskedArray, but messages carry no mask; for a sum, pass {name}.filled(0)"
    if isinstance(array, np.ndarray):
        return f"{name} is a {type(array).__name__}, which may behave differently; pass numpy.asarray({name})"
    if is_cuda_tensor(array):
        return why_not_viewable(name, array)
    if hasattr(array, "__cuda_array_interface__"):
        return (
            f"{name} is in device memory as a {type(array).__name__} that hpcdist cannot view; check that CuPy is "
            f"installed and that cupy.asarray({name}) works"
        )
    if hasattr(array, "__dlpack__"):
        return f"{name} is a {type(array).__name__} that NumPy cannot view; pass a plain dense array in host memory"
    return f"{name} must be a NumPy or CuPy array, not {type(array).__name__}"


def is_read_only(array: object) -> TypeGuard[np.ndarray]:
    """Return whether `array` is a read-only host array, of which MPI must be given a copy to send.

    On an RDMA network, UCX registers even a send buffer with write access, which fails for read-only pages.
    """
    return isinstance(array, np.ndarray) and not array.flags.writeable


def address_of(array: Any) -> int:
    """Return the address of the first element of a host or device array."""
    try:
        return array.__array_interface__["data"][0]
    except AttributeError:
        return array.__cuda_array_interface__["data"][0]


def flat_bytes(array: Any) -> Any:
    """Return a flat uint8 view of a contiguous array."""
    return array.reshape(-1).view(np.uint8)
