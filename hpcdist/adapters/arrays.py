"""Convert between NumPy or CuPy arrays and tensors, including bfloat16, which PyTorch's own conversions refuse."""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray

from hpcdist.device.foreign import as_array
from hpcdist.device.host_arrays import is_on_device
from hpcdist.kernels.reduce import DTYPES


def to_tensor(array: NDArray) -> torch.Tensor:
    """Return a tensor with the values of `array`. It shares the memory if that is writable and contiguous."""
    if is_on_device(array):
        return torch.from_dlpack(array)
    array = np.require(array, requirements=("C", "W", "A"))
    if any(stride % array.itemsize for stride in array.strides):  # a field of one record counts as contiguous
        array = array.copy()
    if array.dtype == DTYPES["bfloat16"]:
        return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(array)


def to_numpy(tensor: torch.Tensor) -> NDArray:
    """Return a copy of a CPU tensor as an array."""
    if not tensor.is_cpu:
        raise ValueError(f"this adapter supports only CPU tensors, got one on {tensor.device}; call module.cpu()")
    return to_array(tensor)


def to_array(tensor: torch.Tensor) -> NDArray:
    """Return a copy of a tensor as a NumPy array, or on a GPU as a CuPy array."""
    array: NDArray = as_array(tensor.detach().resolve_conj().clone())
    return array


def as_real(tensor: torch.Tensor) -> torch.Tensor:
    """Return a complex tensor with real and imaginary parts alternating on its last axis, and any other as it is.

    The number of axes stays, because it tells weights from biases.
    """
    if not tensor.is_complex():
        return tensor
    return torch.view_as_real(tensor.resolve_conj()).reshape(*tensor.shape[:-1], -1)


def as_complex(values: torch.Tensor, shape: torch.Size) -> torch.Tensor:
    """Undo `as_real`. The result is a view, unless `values` lack the alignment that complex kernels assume."""
    if values.data_ptr() % (2 * values.itemsize):
        values = values.clone()
    return torch.view_as_complex(values.view(*shape, 2))
