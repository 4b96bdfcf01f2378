"""Data-parallel training of PyTorch models, with the gradient all-reduce overlapped with the backward pass.

Gradients are stored in one flat buffer per dtype. After the backward pass, each parameter's `.grad` is a view into it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import ml_dtypes
import numpy as np
import torch
from mpi4py import MPI

from hpcdist.gradients.buckets import DEFAULT, buckets_of
from hpcdist.gradients.reducer import Reducer
from hpcdist.mpi.collective_errors import agree_on, on_all
from hpcdist.optim.layers import layers_of

Parameters = dict[str, torch.nn.Parameter]


class Distributed:
    """Data-parallel training for a PyTorch model: the optimizer uses gradients averaged over all ranks.

    Construction and every optimizer step are collective over `comm`. Construction broadcasts rank 0's parameters and
    buffers, and installs hooks on the model and the optimizer. Give each rank its own samples. If the local batches
    have equal size, the averaged gradient is the gradient of the mean loss of the global batch.

        model, optimizer = ...
        distributed = Distributed(MPI.COMM_WORLD, model, optimizer)

    Unlike with DistributedDataParallel, gradients are not final when `backward()` returns. Call `wait()` before you
    read, clip or unscale them. `optimizer.step()` waits automatically, and also after each call of its closure. A rank
    with an empty batch must still call `optimizer.zero_grad()` and `optimizer.step()`. See docs/pytorch.md for the
    known limitations.

    Args:
        comm: The data-parallel ranks.
        model: The model, on the CPU. Its structure must be the same on all ranks.
        optimizer: The optimizer of the model's parameters.
        bucket_bytes: The size in bytes of the gradient buckets that are all-reduced together; 0 for a single bucket.
        algorithm: The all-reduce algorithm; see `hpcdist.plan`.

    Raises:
        AgreedError: On all ranks, if the models differ between ranks or a tensor is not on the CPU.
        ValueError: If a parameter has a dtype that the all-reduce does not support.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        bucket_bytes: int = DEFAULT,
        algorithm: str = "auto",
    ) -> None:
        whole = {**dict(model.named_parameters()), **dict(model.named_buffers())}
        on_all(comm, lambda: _check_on_cpu(whole))
        forms = {name: (each.dtype, *each.shape, each.requires_grad) for name, each in whole.items()}
        agree_on(comm, {"the number of parameters and buffers": len(whole), **forms})
        for values in whole.values():
            _broadcast_from_rank_0(comm, values)
        trained = {name: each for name, each in model.named_parameters() if each.requires_grad}
        self._parts = [
            _DtypeGroup(
                comm, {name: each for name, each in trained.items() if each.dtype == dtype}, bucket_bytes, algorithm
            )
            for dtype in dict.fromkeys(each.dtype for each in trained.values())
        ]
        self._averaged = False  # whether the current gradients have been averaged over all ranks
        self._accumulating = False
        self._hooks = [
            parameter.register_post_accumulate_grad_hook(self._hook(part, name))
            for part in self._parts
            for name, parameter in part.parameters.items()
        ]
        self._hooks.append(optimizer.register_step_pre_hook(self._before_step))

    def _hook(self, part: _DtypeGroup, name: str) -> Any:
        def ready(parameter: torch.nn.Parameter) -> None:
            self._averaged = False
            if not self._accumulating:
                part.send(name)

        return ready

    def _before_step(self, optimizer: torch.optim.Optimizer, given: Any, named: dict[str, Any]) -> Any:
        """Average the gradients over all ranks before an optimizer step uses them.

        If the step has a closure, wrap the closure so that the gradients are averaged after each call of it.
        """
        closure = given[1] if len(given) > 1 else named.get("closure")
        if closure is None:
            self.wait()
            self._averaged = False  # a rank must join the next all-reduce even if it runs no backward pass
            return None

        def averaged() -> Any:
            self._averaged = False
            loss = closure()
            self.wait()
            return loss

        return (given[0], averaged), {name: each for name, each in named.items() if name != "closure"}

    def wait(self) -> None:
        """Block until the gradients are averaged over all ranks. Further calls before `optimizer.step()` do nothing."""
        if not self._averaged:
            for part in self._parts:
                part.wait()
            self._averaged = True

    @contextmanager
    def accumulating(self) -> Iterator[None]:
        """Return a context manager in which backward passes accumulate gradients without communication.

        Use it for all backward passes of a step except the last, like `DistributedDataParallel.no_sync()`.
        """
        self._accumulating = True
        try:
            yield
        finally:
            self._accumulating = False

    def close(self) -> None:
        """Remove the hooks from the model and optimizer, and free the MPI resources. Collective.

        Afterwards each rank trains independently.
        """
        for hook in self._hooks:
            hook.remove()
        for part in self._parts:
            part.reducer.close()


class _DtypeGroup:
    """The model parameters of one dtype, their flat gradient buffer, and the `Reducer` that all-reduces that buffer."""

    def __init__(self, comm: MPI.Intracomm, parameters: Parameters, bucket_bytes: int, algorithm: str) -> None:
        self.parameters = parameters
        self._sent: set[str] = set()  # parameters whose gradients were handed to the reducer
        layers = layers_of({name: tuple(each.shape) for name, each in parameters.items()})
        self.flat = torch.zeros(layers[-1].stop, dtype=next(iter(parameters.values())).dtype)
        places = {layer.name: self.flat[layer.start : layer.stop] for layer in layers}
        self._views = {name: places[name].view_as(parameter) for name, parameter in parameters.items()}
        buckets = buckets_of(layers, self.flat.element_size(), bucket_bytes)
        self.reducer = Reducer(comm, _as_numpy(self.flat), buckets, [{"algorithm": algorithm, "op": "avg"}])

    def send(self, name: str) -> None:
        """Mark the local gradient of parameter `name` as final, so that its bucket can be all-reduced."""
        parameter, view = self.parameters[name], self._views[name]
        if parameter.grad is not view:  # PyTorch allocates a new `.grad` after `zero_grad()`
            view.copy_(parameter.grad)
            parameter.grad = view
        self._sent.add(name)
        self.reducer.ready(name)

    def wait(self) -> None:
        """Block until all gradients are averaged over the ranks.

        This includes gradients accumulated without communication, and those of parameters that only other ranks used.
        """
        for name, parameter in self.parameters.items():
            if name not in self._sent and parameter.grad is not None:
                self.send(name)
        self.reducer.wait()
        self._sent.clear()
        for name, parameter in self.parameters.items():
            if parameter.grad is None:
                parameter.grad = self._views[name]


def _as_numpy(flat: torch.Tensor) -> np.ndarray:
    """Return a NumPy array that shares the tensor's memory."""
    if flat.dtype == torch.bfloat16:  # NumPy supports bfloat16 only through ml_dtypes
        return flat.view(torch.int16).numpy().view(ml_dtypes.bfloat16)
    return flat.numpy()


def _check_on_cpu(tensors: dict[str, torch.Tensor]) -> None:
    """Raise ValueError if any tensor is not on the CPU."""
    away = next((name for name, each in tensors.items() if each.device.type != "cpu"), None)
    if away:
        raise ValueError(f"{away} is not in host memory; Distributed supports only CPU models, so call model.cpu()")


def _broadcast_from_rank_0(comm: MPI.Intracomm, values: torch.Tensor) -> None:
    """Broadcast a tensor from rank 0 in place. Collective over `comm`."""
    with torch.no_grad():
        whole = values.detach().contiguous()
        raw = whole.reshape(-1).view(torch.uint8).numpy() if whole.numel() else np.empty(0, np.uint8)
        comm.Bcast([raw, MPI.BYTE])
        values.copy_(whole)
