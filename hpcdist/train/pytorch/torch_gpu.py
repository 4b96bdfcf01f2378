"""GPU support for a PyTorch module in `hpcdist train`: its GPU, and copying batches there ahead of their step.

The passes, hpcdist's kernels and the optimizer all run on the default stream. Batches have a stream of their own.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, TypeGuard

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map

from hpcdist.errors import SettingError
from hpcdist.kernels.device import cupy_with_gpu


def share_current_gpu() -> torch.device:
    """Return this rank's GPU, and let CuPy take the memory that PyTorch has cached there when it is full.

    Raises:
        ValueError: PyTorch cannot use that GPU.
    """
    from hpcdist.device import cuda

    if not torch.cuda.is_available():
        why = "finds no GPU, perhaps because the driver is too old for it" if torch.version.cuda else "has no CUDA"
        raise SettingError(f"--device cuda needs a PyTorch that can use the GPU, but {torch.__version__} {why}")
    cupy = cupy_with_gpu()
    gpu = cuda.accelerator(cupy.cuda.runtime.getDevice())
    cupy.cuda.set_allocator(gpu.malloc)
    torch.cuda.set_device(gpu.number)
    return torch.device("cuda", gpu.number)


@contextmanager
def visiting(parts: Iterable[nn.Module], device: torch.device) -> Iterator[None]:
    """Keep each of `parts` on `device` only during its forward pass, for a module that may not fit there as a whole."""

    def arrive(part: nn.Module, *_: Any) -> None:
        part.to(device)

    def leave(part: nn.Module, *_: Any) -> None:
        part.cpu()

    with ExitStack() as hooks:
        for part in dict.fromkeys(parts):
            # A TorchScript module refuses these methods, but runs the hooks whenever Python calls it.
            hooks.enter_context(nn.Module.register_forward_pre_hook(part, arrive, prepend=True))
            hooks.enter_context(nn.Module.register_forward_hook(part, leave))
        yield


@dataclass(frozen=True)
class GpuBatch:
    """A batch whose tensors are on their way to the GPU. It takes the place of x.

    Attributes:
        samples: Number of samples.
        inputs: As in `Collated`.
        target: As in `Collated`.
        copied: Completes when they have arrived.
    """

    samples: int
    inputs: Mapping[str, Any] | tuple[Any, ...]
    target: Any
    copied: torch.cuda.Event

    def __len__(self) -> int:
        return self.samples


def _moves_itself(value: object) -> bool:
    """Return whether `value` is a tensor, or an object such as a `PackedSequence` or a graph that has `to(device)`."""
    return callable(getattr(value, "to", None))


class Uploader:
    """Copies batches to a GPU through pinned memory, without blocking the host or the stream of the passes."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.Stream(device)

    def start(self, samples: int, inputs: Any, target: Any) -> GpuBatch:
        """Start copying the tensors of a batch. Any thread may call this."""

        def copy(value: Any) -> Any:
            if not (isinstance(value, Tensor) and value.is_cpu and value.layout is torch.strided):
                return value
            pinned = torch.empty_like(value, pin_memory=True).copy_(value.detach())
            return pinned.to(self._device, non_blocking=True).requires_grad_(value.requires_grad)

        with torch.cuda.device(self._device), torch.cuda.stream(self._stream):
            inputs, target = tree_map(copy, (inputs, target), is_leaf=_moves_itself)
            return GpuBatch(samples, inputs, target, self._stream.record_event())

    @staticmethod
    def has_started(batch: object) -> TypeGuard[GpuBatch]:
        """Return whether `batch` is a result of `start`."""
        return isinstance(batch, GpuBatch)

    def take(self, batch: GpuBatch) -> tuple[Any, Any]:
        """Return copies of the inputs and the target for the current stream, which a module may change."""
        stream = torch.cuda.current_stream(self._device)
        stream.wait_event(batch.copied)
        for value in tree_leaves((batch.inputs, batch.target), is_leaf=_moves_itself):
            if isinstance(value, Tensor) and value.is_cuda:
                value.record_stream(stream)  # or the next batch could overwrite it before this stream has read it
        inputs, target = tree_map(self._copy_of, (batch.inputs, batch.target), is_leaf=_moves_itself)
        return inputs, target

    def _copy_of(self, value: Any) -> Any:
        if isinstance(value, Tensor):
            return value.to(self._device, copy=True)
        return value.to(self._device) if _moves_itself(value) else value
