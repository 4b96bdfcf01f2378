"""Make PyTorch tensors and optimizer states equal on all ranks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from mpi4py import MPI
from torch.utils._pytree import tree_leaves, tree_map_only

from hpcdist.adapters.backend.engine import Engine
from hpcdist.adapters.backend.tensors import NUMPY_DTYPES
from hpcdist.errors import ArgumentError
from hpcdist.mpi.collective_errors import agree_on, raise_together

SMALL = 1 << 16  # bytes up to which tensors are copied together and broadcast at once


def check_alike(comm: MPI.Intracomm, tensors: Mapping[str, torch.Tensor]) -> None:
    """Raise AgreedError on all ranks unless their tensors are on the CPU and have the same form. Collective."""
    problems = (_problem_with(name, each) for name, each in tensors.items())
    raise_together(comm.allgather(next(filter(None, problems), None)), ArgumentError)
    forms = {name: (each.dtype, *each.shape, each.requires_grad) for name, each in tensors.items()}
    orders = {f"the memory format of {name}": each.dim_order() for name, each in tensors.items() if each.requires_grad}
    agree_on(comm, {"the number of parameters and buffers": len(tensors), **forms, **orders})


def _problem_with(name: str, tensor: torch.Tensor) -> str | None:
    if not tensor.is_cpu:
        return (
            f"{name} is not in host memory; Distributed supports only CPU models. On GPUs, use PyTorch's DDP "
            '(DistributedDataParallel) on the backend "hpcdist", with hpcdist.Run: see docs/own-loop.md'
        )
    if torch.nn.parameter.is_lazy(tensor):
        return f"{name} is not initialized yet; run one forward pass before you create Distributed"
    if tensor.requires_grad and (tensor.dtype not in NUMPY_DTYPES or tensor.layout is not torch.strided):
        return f"{name} is a {tensor.layout} tensor of {tensor.dtype}, whose gradient the all-reduce does not support"
    return None


def broadcast_tensors(engine: Engine, tensors: Sequence[torch.Tensor], root: int = 0) -> None:
    """Overwrite the dense ones of `tensors` with those of `root`. Collective."""
    dense = [each for each in tensors if each.layout is torch.strided and 0 not in each.stride()]
    if small := [each for each in dense if each.nbytes <= SMALL]:
        engine.run(partial(engine.collectives.broadcast_many, small, root))
    for each in dense:
        if each.nbytes > SMALL:
            engine.run(partial(engine.collectives.broadcast, each, root))


class _Blank:
    """Stands for a tensor in a pickled optimizer state, so that the data need not be pickled."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self.shape, self.dtype = tensor.shape, tensor.dtype

    def allocate(self) -> torch.Tensor:
        return torch.empty(self.shape, dtype=self.dtype, device="cpu")


def broadcast_optimizer(engine: Engine, optimizer: torch.optim.Optimizer) -> None:
    """Give all ranks the optimizer state and settings of rank 0, if any rank has a state. Collective."""
    comm, groups = engine.link.comm, optimizer.param_groups
    if not any(comm.allgather(any(optimizer.state.values()))):
        return
    agree_on(comm, {"the sizes of the optimizer's parameter groups": [len(group["params"]) for group in groups]})
    parameters = [each for group in groups for each in group["params"]]
    settings = [{key: value for key, value in group.items() if key != "params"} for group in groups]
    whole: Any = [optimizer.state.get(each, {}) for each in parameters], settings
    outline = comm.bcast(tree_map_only(_is_dense, _Blank, whole) if comm.rank == 0 else None)
    if comm.rank:
        whole = tree_map_only(_Blank, _Blank.allocate, outline)
        optimizer.state.clear()
        optimizer.state.update({each: state for each, state in zip(parameters, whole[0], strict=True) if state})
        for group, setting in zip(groups, whole[1], strict=True):
            group.update(setting)
    for tensor in filter(_is_dense, tree_leaves(whole)):
        engine.run(partial(engine.collectives.broadcast, tensor, 0))


def _is_dense(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.layout is torch.strided
