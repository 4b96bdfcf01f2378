"""Work on PyTorch's CUDA tensors: follow PyTorch's current stream, and share the GPU with its allocator.

Nothing here imports PyTorch. A program that has no tensors pays one dictionary lookup.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from typing import Any

import numpy as np

from hpcdist.kernels.device import cupy_with_gpu
from hpcdist.kernels.reduce import HOST_DTYPES


def is_cuda_tensor(value: object) -> bool:
    """Return whether `value` is a PyTorch tensor on a GPU."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.Tensor) and value.is_cuda


def gpu_of_tensors(*values: Any) -> int | None:
    """Return the index of the GPU that holds the first CUDA tensor among `values`, or None if there is none."""
    if "torch" not in sys.modules:
        return None
    return next((value.device.index for value in values if is_cuda_tensor(value)), None)


def on_torch_stream(gpu: int | None) -> AbstractContextManager[None]:
    """Return a context in which CuPy and hpcdist use the stream that is current in PyTorch on the GPU `gpu`.

    CuPy's allocations in it can take the memory that PyTorch has cached. The context does nothing if `gpu` is None, or
    is not this thread's current GPU, or CuPy is missing; the validation of the arguments reports the last two.
    """
    if gpu is None or gpu != sys.modules["torch"].cuda.current_device():
        return nullcontext()
    try:
        return _on_torch_stream(cupy_with_gpu(), gpu)
    except RuntimeError:
        return nullcontext()


@contextmanager
def _on_torch_stream(cupy: Any, gpu: int) -> Iterator[None]:
    from hpcdist.device.cuda import accelerator

    device = accelerator(gpu)
    stream = device.foreign_stream(sys.modules["torch"].cuda.current_stream(gpu).cuda_stream)
    with stream.made_current(), cupy.cuda.using_allocator(device.malloc):
        yield


def cupy_view(tensor: Any, dtype: np.dtype | None = None) -> Any:
    """Return the memory of a contiguous CUDA tensor as a flat CuPy array. Unlike DLPack, this orders no streams."""
    cupy = cupy_with_gpu()
    if dtype is None:
        dtype = _numpy_dtype(tensor.dtype)
    memory = cupy.cuda.UnownedMemory(tensor.data_ptr(), tensor.nbytes, tensor, tensor.get_device())
    return cupy.ndarray(memory.size // dtype.itemsize, dtype, cupy.cuda.MemoryPointer(memory, 0))


@cache
def _numpy_dtype(of_torch: object) -> np.dtype:
    return HOST_DTYPES[str(of_torch).removeprefix("torch.")]


def why_not_viewable(name: str, tensor: Any) -> str:
    """Return why CuPy cannot view the CUDA tensor that is the argument `name`."""
    torch = sys.modules["torch"]
    if tensor.layout is not torch.strided:
        return f"{name} has the layout {tensor.layout}; pass {name}.to_dense()"
    if str(tensor.dtype).removeprefix("torch.") not in HOST_DTYPES:
        return (
            f"{name} has dtype {tensor.dtype}; supported are {', '.join(HOST_DTYPES)}. To move it without a reduction, "
            f"pass {name}.view(torch.uint8)"
        )
    if tensor.is_conj() or tensor.is_neg():
        return f"{name} is a lazily conjugated or negated view; pass {name}.resolve_conj().resolve_neg()"
    if (gpu := tensor.device.index) != (current := torch.cuda.current_device()):
        remedy = f"move it there, or call torch.cuda.set_device({gpu})"
        return f"{name} is on GPU {gpu}, but this thread's current GPU is {current}; {remedy}"
    try:
        cupy_with_gpu()
    except RuntimeError as error:
        return f"{name} is a CUDA tensor, for which hpcdist needs CuPy: {error}"
    return f"{name} is a {type(tensor).__name__} that CuPy cannot view; pass a plain tensor"
