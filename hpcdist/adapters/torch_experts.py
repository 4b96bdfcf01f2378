"""A PyTorch layer whose experts are sharded across the ranks, for use with DistributedDataParallel."""

from __future__ import annotations

from collections.abc import Iterable
from copy import deepcopy
from functools import cache
from itertools import chain
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
import torch.distributed as dist
from mpi4py import MPI
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from hpcdist.adapters.arrays import to_tensor
from hpcdist.adapters.expert_saves import Saves, refuse_incomplete_saves
from hpcdist.checkpoint.shards import WHOLE_SHAPE
from hpcdist.device.foreign import as_array
from hpcdist.errors import ArgumentError
from hpcdist.mpi.collective_errors import agree_on, waiting_for_all
from hpcdist.mpi.comm_cache import ranks_in
from hpcdist.mpi.out_of_band import OUT_OF_BAND
from hpcdist.mpi.world import guard
from hpcdist.parallel.experts.dispatch import Batch, Dispatcher
from hpcdist.sgd.loop.drift import WITH_EXPERTS
from hpcdist.util.backoff import is_check_due

__all__ = ["ShardedExperts", "clip_grad_norm_", "exclude_from_ddp"]

PASSES_PER_CHECK = 64
# For each DDP model: the layer that keeps samples of its replicated gradients, and the sampled parameters.
_SAMPLED: WeakKeyDictionary[nn.Module, tuple[ShardedExperts, list[nn.Parameter]]] = WeakKeyDictionary()


class ShardedExperts(nn.Module):
    """The experts of one mixture-of-experts layer. The constructor, the call and its backward pass are collective.

    The parameters of other ranks' experts become empty, so that a model and its optimizer have the same entries on any
    number of ranks. Gradients are those of the mean of the ranks' losses, as with DDP, and zero for an idle expert.

    - Initialize or load the experts before you pass them. The first pass refuses experts that a later initialization
      has made equal across the ranks.
    - Give the optimizer the empty parameters too; they keep their `ndim`. It must work element by element, as SGD and
      Adam do.
    - All ranks must call the layer equally often, also in evaluation. Give Transformers' `generate` `synced_gpus=True`.
    - Clip with this module's `clip_grad_norm_`, and use no `GradScaler`, which sees only one rank's experts. A pass
      refuses within 64 calls after the ranks have scaled DDP's gradients by different factors.
    - Call `exclude_from_ddp` on all ranks after the last change to the model.
    - `state_dict()` has only this rank's experts. `hpcdist.Run` saves all of them and resumes on any number of ranks,
      and `hpcdist checkpoint export` writes the state dict of the model with an `nn.ModuleList`. `save_pretrained` and
      `torch.distributed.checkpoint` are refused. A `torch.save` or safetensors' `save_file` on only some ranks, or of
      several ranks to one file, fails one of the next 64 calls, or else the job at its exit. So does a `pickle.dump` on
      only some ranks.
    - Keep an EMA as a deep copy of the module, such as `AveragedModel`. Plain tensors resume only on the same number of
      ranks.

    Args:
        experts: All experts, on every rank. Each maps [tokens, width] to the same shape, and has no buffers in its
            state dict.
        comm: All training ranks. Default: MPI.COMM_WORLD.

    Attributes:
        mine: The numbers of this rank's experts.

    Raises:
        ArgumentError: If the experts have buffers or share a parameter, or the ranks differ in their number.
    """

    def __init__(self, experts: Iterable[nn.Module], comm: MPI.Intracomm | None = None) -> None:
        super().__init__()
        self._comm = comm = comm or MPI.COMM_WORLD
        guard(comm)
        for number, expert in enumerate(experts):
            self.add_module(str(number), expert)  # the keys of an nn.ModuleList
        self._count = count = len(self._modules)
        agree_on(comm, {"the number of experts": count}, ArgumentError)
        self.mine = range(count * comm.rank // comm.size, count * (comm.rank + 1) // comm.size)
        self._dispatchers: dict[tuple[int, torch.dtype], Dispatcher] = {}
        self._checked: list[int] = []  # the latest pass's grad mode, and the IDs of DDP and the parameters
        self._shard(is_new=True)
        self._distinct = len({*chain(*comm.allgather(self._marks()))})
        self._was_loaded = False
        self._passes = 0
        OUT_OF_BAND.meet(comm.allgather(OUT_OF_BAND.peer_or_warning(MPI.COMM_WORLD.rank)))
        self._saves = Saves(comm, count)
        if comm.size > 1:
            self.register_state_dict_post_hook(_watch_state_dict)
        self._samples: dict[int, Tensor] = {}  # of the gradients in each optimizer step, by the pass before it

    def _shard(self, is_new: bool = False) -> None:
        """Leave each parameter that is not sharded yet only to the rank of its expert. Collective."""
        agree_on(self._comm, {"the names of the experts' parameters": [*self.state_dict()]}, ArgumentError)
        owners: dict[Tensor, int] = {}
        for number in range(self._count):
            expert = self.get_submodule(str(number))
            if not all(isinstance(entry, nn.Parameter) for entry in expert.state_dict(keep_vars=True).values()):
                raise ArgumentError(f"expert {number} has buffers or extra state; only parameters can be sharded")
            for name, parameter in expert.named_parameters():
                if parameter in owners or (is_new and hasattr(parameter, WHOLE_SHAPE)):
                    raise ArgumentError(f"expert {number} shares {name} with another; apply shared layers outside")
                owners[parameter] = number
        shapes = self._comm.allgather([tuple(each.shape) for each, number in owners.items() if number in self.mine])
        for (parameter, number), shape in zip(owners.items(), chain(*shapes), strict=True):
            if number not in self.mine:
                # Scripts choose the parameter groups by `ndim`, and those must be the same on all ranks.
                parameter.data = parameter.new_empty((0, *shape[1:]))
            elif not hasattr(parameter, WHOLE_SHAPE):  # a slice would keep the other experts' memory alive
                parameter.data = parameter.data.clone(memory_format=torch.contiguous_format)
            setattr(parameter, WHOLE_SHAPE, shape)

    def _marks(self) -> list[str]:
        """Return the first weights of each of this rank's experts."""
        own = (self.get_submodule(str(number)).parameters() for number in self.mine)
        return [str([id(each) if each.is_meta else each.flatten()[:8].tolist() for each in expert]) for expert in own]

    def _load_from_state_dict(self, *arguments: Any, **options: Any) -> None:
        self._was_loaded = True
        super()._load_from_state_dict(*arguments, **options)

    def _refuse_late_initialization(self) -> None:
        """Raise if the ranks have drawn the same random numbers for different experts. Collective."""
        marks, loaded = zip(*self._comm.allgather((self._marks(), self._was_loaded)), strict=True)
        is_deliberate = any(loaded) or any(len({*own}) < len(own) for own in marks)
        if len({*chain(*marks)}) < self._distinct and not is_deliberate:
            raise ArgumentError(
                "experts on different ranks have become equal, as happens if they are initialized after sharding; "
                "initialize them before ShardedExperts(experts), and leave them out of any later initialization"
            )

    def _check(self, parameters: list[nn.Parameter]) -> None:
        """Report changes to the model that would make training wrong. Collective in the first pass."""
        ddp = getattr(nn.parallel.DistributedDataParallel, "_active_ddp_module", None)
        checked = [torch.is_grad_enabled(), *map(id, (ddp, *parameters))]
        if checked == self._checked:
            return
        own = set(parameters)
        names = {name for name, each in ddp.module.named_parameters() if each in own} if ddp else set()
        if ddp and names & ddp.parameters_to_ignore:
            self._refuse_other_ranks(ddp.process_group)
        if self._comm.size == 1:
            self._checked = checked
            return
        remedy = "call exclude_from_ddp on the module that DDP wraps, after the last change to the model"
        if ddp and (mixed := names.difference(ddp.parameters_to_ignore)):
            raise ArgumentError(f"DDP mixes {min(mixed)} with the other ranks' experts; {remedy}")
        if torch.is_grad_enabled() and not all(hasattr(each, WHOLE_SHAPE) for each in parameters):
            raise ArgumentError(f"an expert has new parameters, which are not sharded; {remedy}, even without DDP")
        if not self._dispatchers:
            self._refuse_late_initialization()
        if ddp and (ddp not in _SAMPLED or _SAMPLED[ddp][0] is self):
            trained = (each for each in ddp.parameters() if each.requires_grad and not hasattr(each, WHOLE_SHAPE))
            _SAMPLED[ddp] = self, sorted(trained, key=Tensor.numel)[:4]
            _hook_optimizers()
        self._checked = checked

    def _refuse_other_ranks(self, group: dist.ProcessGroup) -> None:
        own = sorted(ranks_in(MPI.COMM_WORLD, self._comm))
        averaging = sorted(dist.get_process_group_ranks(group))
        has_same_numbers = dist.get_world_size() == MPI.COMM_WORLD.size
        if len(own) != len(averaging) or (has_same_numbers and own != averaging):
            raise ArgumentError(
                f"the {len(own)} ranks of the experts are not DDP's {len(averaging)} ranks, so the experts' replicas "
                "would train apart; give ShardedExperts a communicator of DDP's ranks"
            )

    def _compare_ranks(self) -> None:
        """Refuse what the ranks have done differently since the last comparison. Collective."""
        own = {key: (sample.tolist(), torch.finfo(sample.dtype).eps) for key, sample in self._samples.items()}
        self._samples.clear()
        own_files, self._saves.files = self._saves.files.copy(), {}
        has_saved = self._saves.has_own or not self.mine
        with waiting_for_all(self._comm, "call a layer of experts"):
            first = self._comm.bcast(own)
            has_drifted = any(_is_multiple(*own[key], first[key][0]) for key in own.keys() & first.keys())
            reports = self._comm.allgather((has_drifted, self._saves.has_gaps, has_saved, own_files))
        drifted, gaps, saved, files = zip(*reports, strict=True)
        refuse_incomplete_saves(gaps, saved, files)
        if any(drifted):
            raise ArgumentError(
                "the ranks have drifted apart, because they have scaled the same gradients by different factors. "
                f"{WITH_EXPERTS}"
            )

    def __deepcopy__(self, memo: dict[int, Any]) -> ShardedExperts:
        """Return a copy, such as an EMA, on the same communicator. PyTorch's own would drop the parameters' marks."""
        copied = memo[id(self)] = object.__new__(type(self))
        memo.update({id(shared): shared for shared in (self._comm, self._dispatchers)})
        copied.__setstate__(deepcopy(vars(self), memo))
        for original, parameter in zip(self.parameters(), copied.parameters(), strict=True):
            vars(parameter).update({key: mark for key, mark in vars(original).items() if key == WHOLE_SHAPE})
        return copied

    def forward(self, x: Tensor, chosen: Tensor, weights: Tensor) -> Tensor:
        """Return the weighted sum of each token's experts.

        Args:
            x: This rank's tokens, [..., width]. There may be none.
            chosen: The experts of each token, [..., top_k].
            weights: Their weights, [..., top_k]. They are applied in float32.
        """
        parameters = [*self.parameters()]
        self._check(parameters)
        self._passes += 1
        if self._comm.size > 1 and is_check_due(self._passes, PASSES_PER_CHECK):
            self._compare_ranks()
        tokens = x.flatten(0, -2)
        weights = weights.flatten(0, -2).float()
        if (key := (x.shape[-1], x.dtype)) not in self._dispatchers:
            self._dispatchers[key] = Dispatcher(self._comm, self._count, x.shape[-1], _array(tokens).dtype)
        batch = self._dispatchers[key].route(_array(chosen.flatten(0, -2)), _array(weights))
        inputs = _Dispatch.apply(batch, self._comm.size, tokens)
        parts = zip(self.mine, inputs.split([part.stop - part.start for _, part in batch.by_expert()]), strict=True)
        outputs = [self.get_submodule(str(number))(rows.clone()).to(x.dtype) for number, rows in parts if len(rows)]
        # The empty slice and the parameters keep every rank in the backward pass, even one without any token.
        combined = _Combine.apply(batch, self._comm.size, torch.cat([inputs[:0], *outputs]), weights, *parameters)
        return combined.view(x.shape)


def _watch_state_dict(layer: ShardedExperts, state: dict[str, Any], prefix: str, _: object) -> None:
    layer._saves.watch(layer.named_parameters(), state, prefix)


@cache
def _hook_optimizers() -> None:
    """Sample the gradients in each optimizer step. This cannot communicate: a scaler skips steps on some ranks."""

    @torch._disable_dynamo
    def sample(optimizer: Optimizer, *_: object) -> None:
        for layer, parameters in _SAMPLED.values():
            stepped = {id(each) for group in optimizer.param_groups for each in group["params"]}
            gradients = [each.grad for each in parameters if id(each) in stepped and each.grad is not None]
            if dense := [each.detach().flatten()[:16] for each in gradients if not each.is_sparse]:
                layer._samples.setdefault(layer._passes, torch.cat([each.to(dense[0].device) for each in dense]))

    register_optimizer_step_pre_hook(sample)


def _is_multiple(values: list[float], epsilon: float, others: list[float]) -> bool:
    """Return whether one factor other than 1 relates two gradients. Those of local SGD differ in direction too."""
    if len(values) != len(others) or len({*map(abs, others)}) < 8:  # too few values rule out no coincidence
        return False
    own, other = np.array(values), np.array(others)
    tolerance = max(2 * epsilon, 1e-5)
    with np.errstate(all="ignore"):  # an overflow is no evidence
        factor = np.linalg.norm(own) / np.linalg.norm(other)
        is_parallel = (abs(own - factor * other) <= tolerance * abs(own)).all()
    return bool(is_parallel and 0 < factor < np.inf and abs(factor - 1) > tolerance)


def _array(tensor: Tensor) -> Any:
    return as_array(tensor.detach().contiguous())


class _Dispatch(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, batch: Batch, ranks: int, tokens: Tensor) -> Tensor:
        context.batch, context.ranks = batch, ranks
        return to_tensor(batch.dispatch(_array(tokens)))

    @staticmethod
    @once_differentiable
    def backward(context: Any, slopes: Tensor) -> tuple[Tensor | None, ...]:
        # DDP averages the gradients of the layers before, so this undoes the division in `_Combine`.
        return None, None, to_tensor(context.batch.combine(_array(slopes), weighted=False)) * context.ranks


class _Combine(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, batch: Batch, ranks: int, outputs: Tensor, weights: Tensor, *trained: Tensor) -> Tensor:
        context.batch, context.ranks, context.trained = batch, ranks, trained
        context.save_for_backward(outputs)
        return to_tensor(batch.combine(_array(outputs)))

    @staticmethod
    @once_differentiable
    def backward(context: Any, slope: Tensor) -> tuple[Tensor | None, ...]:
        batch, (outputs,) = context.batch, context.saved_tensors
        slopes = to_tensor(batch.dispatch(_array(slope)))
        by_weights = to_tensor(batch.weight_gradient(_array((slopes.float() * outputs).sum(1).float())))
        factors = to_tensor(batch.weights / context.ranks).to(slopes.device)
        zeros = (parameter.new_zeros(()).expand_as(parameter) for parameter in context.trained)
        return None, None, slopes * factors[:, None], by_weights, *zeros


def exclude_from_ddp(model: nn.Module) -> nn.Module:
    """Make DistributedDataParallel leave the sharded experts of `model` alone, and return `model` for wrapping.

    Collective. It also shards the parameters that the experts have gained since their layer was built, such as LoRA's.
    """
    for layer in model.modules():
        if isinstance(layer, ShardedExperts):
            layer._shard()
    names = [
        name for name, parameter in model.named_parameters(remove_duplicate=False) if hasattr(parameter, WHOLE_SHAPE)
    ]
    earlier = getattr(model, "_ddp_params_and_buffers_to_ignore", ())
    nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, [*earlier, *names])
    return model


def clip_grad_norm_(
    parameters: Tensor | Iterable[Tensor], max_norm: float, norm_type: float = 2.0, *, comm: MPI.Intracomm | None = None
) -> Tensor:
    """Clip gradients by the norm of the whole model, and return that norm, as PyTorch's function does. Collective."""
    comm = comm or MPI.COMM_WORLD
    norm_type = float(norm_type)
    parameters = [parameters] if isinstance(parameters, Tensor) else parameters
    gradients = {parameter: parameter.grad for parameter in parameters if parameter.grad is not None}
    norms = [
        torch.linalg.vector_norm(gradient.float(), norm_type)
        for parameter, gradient in gradients.items()
        if gradient.numel() and (comm.rank == 0 or hasattr(parameter, WHOLE_SHAPE))
    ]
    own = float(torch.linalg.vector_norm(torch.stack(norms), norm_type)) if norms else 0.0
    norm = torch.linalg.vector_norm(torch.tensor(comm.allgather(own)), norm_type)
    if norm > max_norm:
        for gradient in gradients.values():
            gradient.mul_(max_norm / float(norm))
    return norm
