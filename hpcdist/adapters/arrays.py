"""Convert between NumPy arrays and CPU tensors, including bfloat16, which PyTorch's own conversions refuse."""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray

from hpcdist.device.host_arrays import as_numpy
from hpcdist.kernels.reduce import DTYPES


def to_tensor(array: NDArray) -> torch.Tensor:
    """Return a tensor with the values of `array`. It shares the memory if that is writable and contiguous."""
    array = np.require(array, requirements=("C", "W", "A"))
    if array.dtype == DTYPES["bfloat16"]:
        return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(array)


def to_numpy(tensor: torch.Tensor) -> NDArray:
    """Return a copy of a CPU tensor as an array."""
    if not tensor.is_cpu:
        raise ValueError(f"hpcdist's adapters support only CPU tensors, got one on {tensor.device}; call module.cpu()")
    array: NDArray = as_numpy(tensor.detach().resolve_conj().clone())
    return array
