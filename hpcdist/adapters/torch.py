"""Data-parallel training of PyTorch models in mpi4py programs, without `torch.distributed`."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

import torch
from mpi4py import MPI
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from hpcdist.adapters.backend.engine import Engine
from hpcdist.adapters.backend.mpi_link import MpiLink
from hpcdist.adapters.gradient_averager import NO_RANK, GradientAverager, Status, in_backward
from hpcdist.adapters.replication import broadcast_optimizer, broadcast_tensors, check_alike
from hpcdist.collectives.run.host.programs import identity_of
from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import agree_on
from hpcdist.mpi.world import guard
from hpcdist.sgd.reduction.buckets import DEFAULT

Parameters = dict[str, torch.nn.Parameter]

_OPEN: list[weakref.ref[Distributed]] = []  # in the order of construction, which is the same on all ranks


class Distributed:
    """Data-parallel training for a PyTorch model: gradients are averaged over all ranks, as by DDP.

    Construction and every optimizer step are collective over `comm`. Construction broadcasts rank 0's parameters,
    buffers and optimizer state. Give each rank its own samples. If the local batches have equal size, the averaged
    gradient is the gradient of the mean loss of the global batch.

        model, optimizer = ...
        distributed = Distributed(MPI.COMM_WORLD, model, optimizer)

    The all-reduce overlaps with the backward pass and may outlast it. The first use of any `.grad` waits for it, so
    clipping, `GradScaler` and further optimizers see final gradients. A rank with an empty batch must still call
    `optimizer.step()`. See docs/existing-programs.md.

    Several backward passes or optimizers, unused or added parameters, and sparse gradients all work.

    Each step broadcasts the buffers of the lowest rank that had a batch, except those whose shapes differ between
    ranks. The ranks' learning rates must be equal, and no optimizer may step inside the backward pass.

    Args:
        comm: The data-parallel ranks.
        model: The model, on the CPU. Its structure must be the same on all ranks.
        optimizer: An optimizer of the model's parameters. Its other parameters, if any, are averaged too.
        bucket_bytes: The size in bytes of the gradient buckets that are all-reduced together; 0 for a single bucket.
        algorithm: The all-reduce algorithm; see `hpcdist.plan`.
        blocking: Whether `backward()` itself waits for the all-reduce, as in DDP. It does so anyway if the program
            has kept a gradient, or a view of one, from an earlier step.
        broadcast_buffers: Whether each step makes the buffers, such as BatchNorm statistics, equal on all ranks.

    Raises:
        AgreedError: On all ranks, if the models differ between ranks, or a tensor is not on the CPU or has a dtype
            that the all-reduce does not support.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        model: torch.nn.Module,
        optimizer: Optimizer,
        *,
        bucket_bytes: int = DEFAULT,
        algorithm: str = "auto",
        blocking: bool = False,
        broadcast_buffers: bool = True,
    ) -> None:
        guard(comm)
        self._model, self._optimizer, self._broadcasts_buffers = model, optimizer, broadcast_buffers
        self._parameters: Parameters = {}
        self._forms: dict[int, tuple[object, ...]] = {}  # by the id of each parameter
        self._ceded: dict[int, torch.Tensor] = {}  # parameters that a later Distributed has taken over, by id
        self._bucketed: set[int] = set()  # ids
        self._stepped: set[int] = set()  # ids of the optimizers that have used the current gradients
        check_alike(comm, {**dict(model.named_parameters()), **dict(model.named_buffers())})
        check_alike(comm, parameters := self._find_parameters())
        for other in _instances():
            other._cede(comm, model)
        link = MpiLink(getattr(comm, "unwrapped", comm).Dup())
        self._engine = Engine(link, algorithm=algorithm, has_thread=MPI.Query_thread() == MPI.THREAD_MULTIPLE)
        weakref.finalize(self, self._engine.close).atexit = False
        self._averager = GradientAverager(self._engine, bucket_bytes, blocking)
        broadcast_tensors(self._engine, [*parameters.values(), *model.buffers()])
        broadcast_optimizer(self._engine, optimizer)
        self._attach(parameters)
        for holder in (optimizer, *model.modules()):
            holder.__dict__.setdefault("_hpcdist_references", _References()).append(self)
        _hook_optimizers()
        _OPEN.append(weakref.ref(self))

    # --- the public interface ---

    def wait(self) -> None:
        """Block until the gradients are averaged over all ranks. Further calls before `optimizer.step()` do nothing.

        A rank that ran a backward pass need not call this, because any use of a `.grad` waits by itself.
        """
        if not self._averager.is_averaged:
            self._meet(Status(is_waiting=True), None)
            self._averager.mark_read()

    @contextmanager
    def accumulating(self) -> Iterator[None]:
        """Return a context manager in which backward passes accumulate gradients without communication.

        Use it for all backward passes of a step except the last, like `DistributedDataParallel.no_sync()`.
        """
        before, self._averager.accumulating = self._averager.accumulating, True
        try:
            yield
        finally:
            self._averager.accumulating = before

    def close(self) -> None:
        """Remove the hooks from the model, and free the MPI resources. Collective.

        Afterwards each rank trains independently.
        """
        self._attach({})
        _OPEN[:] = [each for each in _OPEN if each() not in (None, self)]
        self._engine.free()

    # --- the set of parameters ---

    def _find_parameters(self) -> Parameters:
        """Return the model's parameters, and those of the optimizer that belong to no other `Distributed`."""
        found = {id(each): (name, each) for name, each in self._model.named_parameters()}
        for number, group in enumerate(self._optimizer.param_groups):
            for index, each in enumerate(group["params"]):
                if id(each) not in found and not any(o is not self and id(each) in o._forms for o in _instances()):
                    found[id(each)] = f"optimizer.param_groups[{number}]['params'][{index}]", each
        return dict(pair for key, pair in found.items() if key not in self._ceded)

    def _attach(self, parameters: Parameters) -> None:
        self._parameters, self._forms = parameters, _forms_of(parameters)
        sparse = {id(each.weight) for each in self._model.modules() if _has_sparse_gradient(each)}
        self._bucketed = {id(p) for p in parameters.values() if p.requires_grad or id(p) in self._bucketed}
        dense = self._bucketed - sparse
        self._averager.attach(parameters, [i for i, each in enumerate(parameters.values()) if id(each) in dense])

    def _cede(self, comm: MPI.Intracomm, model: torch.nn.Module) -> None:
        """Leave the parameters of `model` to a new `Distributed` over `comm`."""
        if shared := {id(each): each for each in model.parameters() if id(each) in self._forms}:
            if comm.Compare(self._engine.link.comm) == MPI.UNEQUAL:
                raise ValueError("the model already belongs to a Distributed over other ranks; close() that one first")
            self._ceded |= shared
            self._attach({name: each for name, each in self._parameters.items() if id(each) not in shared})

    def _restructure(self, parameters: Parameters, status: Status) -> None:
        """Adopt parameters that were added, converted or unfrozen since the last step. Collective."""
        check_alike(self._engine.link.comm, parameters)
        new = {name: each for name, each in parameters.items() if self._forms.get(id(each)) != _form_of(each)}
        broadcast_tensors(self._engine, list(new.values()))
        self._attach(parameters)
        if new and status.lowest_reader != NO_RANK:
            raise AgreedError(
                f"{', '.join(new)} appeared after Distributed was created, and the gradients were used before these "
                "were averaged; call wait() on all ranks right after you add or convert parameters"
            )
        if new:
            self._averager.mark_local()

    # --- optimizer steps ---

    def _meet(self, own: Status, optimizer: Optimizer | None) -> Status:
        """Average all gradients. At a step of `optimizer`, also wait until all ranks are at theirs. Collective."""
        if in_backward():
            raise RuntimeError("Distributed does not support optimizer steps or wait() inside the backward pass")
        buffers = dict(self._model.named_buffers()) if optimizer and self._broadcasts_buffers else {}
        shapes = {name: _form_of(each) for name, each in buffers.items()}
        rates = [float(group.get("lr") or 0) for group in optimizer.param_groups] if optimizer else []
        parameters = self._find_parameters()
        while True:
            is_thawed = any(each.requires_grad and id(each) not in self._bucketed for each in parameters.values())
            own = own._replace(restructured=is_thawed or _forms_of(parameters) != self._forms)
            hashes = float(identity_of(shapes)), float(identity_of(rates))
            repeats = not optimizer or not self._stepped or id(optimizer) in self._stepped
            status, (same_shapes, same_rates) = self._averager.meet(own, hashes, repeats=repeats)
            if status.restructured:
                self._restructure(parameters, status)
            elif not optimizer:
                return status
            elif not status.is_waiting:
                break
        if not same_rates:
            agree_on(self._engine.link.comm, {"the optimizer's learning rate (is every scheduler in step?)": rates})
        if not same_shapes:  # caches whose size depends on a rank's input are not replicas
            everywhere = self._engine.link.comm.allgather(shapes)
            buffers = {name: buffers[name] for name in shapes if all(e.get(name) == shapes[name] for e in everywhere)}
        root = 0 if status.lowest_busy == NO_RANK else int(-status.lowest_busy)
        broadcast_tensors(self._engine, list(buffers.values()), root)
        return status

    def _serves(self, optimizer: Optimizer) -> bool:
        is_mine = any(id(each) in self._forms for group in optimizer.param_groups for each in group["params"])
        return is_mine or (optimizer is self._optimizer and bool(self._forms))

    def _evaluate(self, optimizer: Optimizer, closure: Callable[[], Any] | None) -> Any:
        """Call a step's closure, if any, and average the gradients and the closure's loss. Collective.

        Optimizers such as L-BFGS branch on the loss, so it must be the same on all ranks.
        """
        loss = None
        if closure:
            if self._averager.is_averaged:
                self._averager.begin_step()
                self._stepped.clear()
            loss = closure()
        is_tensor = isinstance(loss, torch.Tensor) and loss.numel() == 1 and loss.is_floating_point()
        has_loss = is_tensor or isinstance(loss, float)
        if not self._meet(Status(has_loss=has_loss), optimizer).has_loss:
            return loss
        value: Any = loss.detach() if is_tensor else loss  # type: ignore[union-attr]
        total = torch.tensor([float(value), 1] if has_loss else [0, 0], dtype=torch.float64, device="cpu")
        self._engine.run(partial(self._engine.collectives.allreduce, total, "sum"))
        mean = (total[0] / total[1]).item()
        return torch.full_like(value, mean) if is_tensor else mean if has_loss or loss is None else loss

    def _end_step(self, optimizer: Optimizer) -> None:
        if self._averager.rounds:
            self._stepped.clear()
        self._stepped.add(id(optimizer))
        self._averager.begin_step()


class _References(list[Distributed]):
    """Keeps `Distributed` objects alive as long as their model or optimizer is. A copy or a pickle of it is empty."""

    def __reduce_ex__(self, protocol: object) -> tuple[type, tuple[()]]:
        return list, ()


def _instances() -> list[Distributed]:
    return [instance for each in _OPEN if (instance := each())]


@cache
def _hook_optimizers() -> None:
    """Hook the steps of all optimizers, because a model can have several, and later ones."""

    @torch._disable_dynamo
    def before(optimizer: Optimizer, given: tuple[Any, ...], named: dict[str, Any]) -> Any:
        serving = [each for each in _instances() if each._serves(optimizer)]
        closure = given[1] if len(given) > 1 else named.get("closure")
        if not (serving and callable(closure)):
            for instance in serving:
                instance._evaluate(optimizer, None)
            return None
        for instance in serving:
            closure = partial(instance._evaluate, optimizer, closure)
        return ((given[0], closure, *given[2:]), named) if len(given) > 1 else (given, {**named, "closure": closure})

    @torch._disable_dynamo
    def after(optimizer: Optimizer, *_: object) -> None:
        for instance in _instances():
            if instance._serves(optimizer):
                instance._end_step(optimizer)

    register_optimizer_step_pre_hook(before)
    register_optimizer_step_post_hook(after)


def _form_of(tensor: torch.Tensor) -> tuple[object, ...]:
    return tensor.dtype, tensor.shape


def _forms_of(parameters: Parameters) -> dict[int, tuple[object, ...]]:
    return {id(each): _form_of(each) for each in parameters.values()}


def _has_sparse_gradient(module: torch.nn.Module) -> bool:
    return isinstance(module, torch.nn.Embedding | torch.nn.EmbeddingBag) and bool(module.sparse)
