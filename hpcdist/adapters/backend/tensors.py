"""Flat NumPy views of CPU tensors, and CuPy views of CUDA tensors.

`Tensor.numpy()` would make the storage unresizable for good, which breaks FSDP. These views wrap the address instead,
so the caller must keep the tensor alive.
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray

from hpcdist.device.cuda_tensors import cupy_view
from hpcdist.kernels.reduce import HOST_DTYPES

NUMPY_DTYPES = {getattr(torch, name): dtype for name, dtype in HOST_DTYPES.items()}
BYTE = np.dtype(np.uint8)

_PLAIN_TYPES = (torch.Tensor, torch.nn.Parameter)
_WRITABLE = 0x200  # PyBUF_WRITE
_memory = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)(
    ("PyMemoryView_FromMemory", ctypes.pythonapi)
)


def check_supported(tensors: Sequence[torch.Tensor], allow_sparse: bool = False) -> None:
    """Raise RuntimeError unless `tensors` are dense, or sparse COO if that is allowed, and on the CPU or one GPU."""
    for tensor in tensors:
        if not (tensor.is_cpu or tensor.is_cuda):
            raise RuntimeError(f"hpcdist's backend supports CPU and CUDA tensors, got one on {tensor.device}")
        if tensor is not tensors[0] and tensor.device != tensors[0].device:
            raise RuntimeError(
                f"the tensors of a call must be on one device, got {tensors[0].device} and {tensor.device}"
            )
        if tensor.layout is not torch.strided and not (allow_sparse and tensor.is_sparse):
            raise RuntimeError(f"this call does not support the layout {tensor.layout}; use to_dense() first")


def is_viewable(tensor: torch.Tensor, on_gpu: bool = False) -> bool:
    """Return whether the tensor's address has its values in C order, and is in host memory unless `on_gpu`."""
    return (
        (on_gpu or tensor.is_cpu)
        and (type(tensor) in _PLAIN_TYPES or tensor.data_ptr())  # a subclass that wraps another tensor has no address
        and tensor.is_contiguous()
        and not (tensor.is_conj() or tensor.is_neg())
    )


def readable(tensor: torch.Tensor, on_gpu: bool = False) -> torch.Tensor:
    """Return `tensor` if it can be viewed, and otherwise a copy that can. That is in host memory unless `on_gpu`."""
    return tensor if is_viewable(tensor, on_gpu) else _like(tensor, on_gpu).copy_(tensor.detach())


def writable(tensor: torch.Tensor, on_gpu: bool = False) -> torch.Tensor:
    """Return `tensor` if it can be viewed, and otherwise an uninitialized stand-in. See `readable` and `write`."""
    return tensor if is_viewable(tensor, on_gpu) else _like(tensor, on_gpu)


def has_read_only_pages(tensor: torch.Tensor) -> bool:
    """Return whether a viewable tensor wraps read-only memory, such as a mapped file. PyTorch does not record that."""
    if tensor.untyped_storage().resizable() or not (tensor.is_cpu and tensor.nbytes):  # resizable: PyTorch's own memory
        return False
    first_byte = _memory(tensor.data_ptr(), 1, _WRITABLE)
    reader, writer = os.pipe()
    try:  # the kernel writes the byte back, and returns an error where a store would crash
        os.write(writer, first_byte)
        os.readv(reader, [first_byte])
    except OSError as error:
        if error.errno != errno.EFAULT:
            raise
        return True
    finally:
        os.close(reader)
        os.close(writer)
    return False


def _like(tensor: torch.Tensor, on_gpu: bool) -> torch.Tensor:
    if on_gpu:
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device)
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=tensor.is_cuda)


def write(tensor: torch.Tensor, values: torch.Tensor) -> None:
    """Copy `values` into `tensor` unless they are the same object. As with Gloo, autograd does not notice."""
    if values is not tensor:
        with torch.inference_mode():  # the mode is per thread, and `tensor` may have been created in it
            tensor.data.copy_(values.view(tensor.shape))


def view(tensor: torch.Tensor, dtype: np.dtype = BYTE) -> NDArray:
    """Return the memory of a viewable tensor as a flat array of `dtype`."""
    nbytes = tensor.nbytes
    if tensor.is_cuda:
        array: NDArray = cupy_view(tensor, dtype)
        return array
    return np.frombuffer(_memory(tensor.data_ptr(), nbytes, _WRITABLE), dtype) if nbytes else np.empty(0, dtype)


def numpy_dtype(tensor: torch.Tensor) -> np.dtype:
    """Return the NumPy dtype in which `tensor` is reduced. Raise RuntimeError if there is none."""
    if tensor.dtype not in NUMPY_DTYPES:
        raise RuntimeError(
            f"hpcdist cannot reduce {tensor.dtype}; convert the tensor to one of {', '.join(HOST_DTYPES)}"
        )
    return NUMPY_DTYPES[tensor.dtype]
