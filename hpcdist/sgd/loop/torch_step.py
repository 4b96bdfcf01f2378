"""The state of a PyTorch step outside the state dicts, and the checks that no part is missing."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from itertools import chain
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import unserializable_hook

from hpcdist.checkpoint import nested
from hpcdist.checkpoint.finite import memory_of
from hpcdist.checkpoint.layout import ArrayEntry
from hpcdist.checkpoint.shards import WHOLE_SHAPE
from hpcdist.checkpoint.state_dicts import inner
from hpcdist.sgd.loop.frames import callers, stored_names
from hpcdist.sgd.loop.layers import Attribute, attributes_in, forward_pass
from hpcdist.sgd.loop.notes import Problems, diagnostic
from hpcdist.sgd.loop.parts import Part
from hpcdist.sgd.loop.private_names import has_private_names
from hpcdist.sgd.loop.torch_parts import Module, Scheduler, filled, is_sharded, parameters_of, stored_like

APPLIED = "_hpcdist_applied"  # an attribute of a gradient: its version when an optimizer last used it
BUCKETS = "rebuilt_per_bucket_param_indices"  # in DDP's logging data
RATES_OF_SCHEDULERS = ("base_lrs", "max_lrs", "_last_lr")
NUMBERS = (int, float, np.float64)
ZEROS = "zeros"  # stands for a gradient whose values no longer matter; unlike None, it lets the parameter decay


class StepState(Part):
    """The gradients that no optimizer has applied yet, the layers' modes and settings, `requires_grad`, DDP's buckets.

    Args:
        parts: The run's other parts.
        warn: Reports a reason why a resume may not be exact.

    Attributes:
        updates: The number of steps that the optimizers have taken in this process.
        optimizers: The parts that have parameter groups.
        model: The name of the part that an export writes by default.
        reads_ahead: Whether the loop has asked for its second batch before it had trained on the first.
        unfrozen: The parameters that the script freezes and a resume has unfrozen, until the run has checked them.
    """

    must_be_finite = False  # a loss scaler recovers from an overflow

    def __init__(self, parts: Mapping[str, Part], warn: Callable[[str], None]) -> None:
        super().__init__(None)
        self._parts = dict(parts)
        self._warn = warn
        self._modules = {name: part for name, part in parts.items() if isinstance(part, Module)}
        self.optimizers = {name: part.given for name, part in parts.items() if hasattr(part.given, "param_groups")}
        layers = (layer for part in self._modules.values() for layer in part.given.modules())
        self._wrappers = [*dict.fromkeys(layer for layer in layers if isinstance(layer, DistributedDataParallel))]
        self._wrappers = [ddp for ddp in self._wrappers if has_private_names(ddp, warn)]
        self._buckets: dict[int, list[list[int]]] = {}  # of each wrapper that has laid them out for good
        self._bucket_views: dict[torch.Tensor, Any] = {}
        self._batch = 0
        self._stepped: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()  # with its first batch
        self._lasting: weakref.WeakSet[Any] = weakref.WeakSet()  # those that have stepped in several batches
        self._checked: int | None = None  # the size of both when the parts were last checked
        self._probes: list[Any] = []  # hooks that show whether the first batch had a backward pass
        self._has_run_backward = False
        self.settings = {  # as the script gives them, before any restore or step
            f"{key} of {name}": [group.get(f"initial_{key}", group.get(key)) for group in optimizer.param_groups]
            for name, optimizer in self.optimizers.items()
            for key in ("lr", "weight_decay")
            if all(isinstance(group.get(key), int | float) for group in optimizer.param_groups)
        }
        self._stored_settings: dict[str, list[float]] = {}
        self._scripts_flags: dict[str, bool] = {}  # `requires_grad` when the loop began
        self._scripts_attributes: dict[str, Any] | None = None  # of the layers, at that time
        self.unfrozen: list[str] = []
        self.reads_ahead = False
        self.updates = 0
        self.model = "model" if "model" in self._modules else next(iter(self._modules), None)
        self._check_experts()

    def _check_experts(self) -> None:
        """Refuse an optimizer with only this rank's experts, whose state dict would have other keys on each rank."""
        for name, optimizer in self.optimizers.items():
            optimized = set(parameters_of(optimizer)) if isinstance(optimizer, torch.optim.Optimizer) else set()
            for part in self._modules.values():
                experts = [
                    each for each in part.given.parameters() if hasattr(each, WHOLE_SHAPE) and each.requires_grad
                ]
                own = {each for each in experts if each.numel()}
                if own and len(own) < len(experts) and optimized.intersection(experts) == own:
                    raise ValueError(f"{name} has only this rank's experts; give it the empty parameters too")

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Follow the steps of all optimizers within the block."""
        self._note_scripts_values()
        with register_optimizer_step_post_hook(self._after_step):
            try:
                yield
            finally:
                self._remove_probes()

    def has_pending_gradients(self) -> bool:
        """Return whether a gradient of the optimizers waits to be applied. This may wait for a GPU."""
        parameters = {parameter for optimizer in self.optimizers.values() for parameter in parameters_of(optimizer)}
        gradients = (parameter.grad for parameter in parameters - self._applied() if parameter.grad is not None)
        return any(each.is_sparse or (each.to_local() if is_sharded(each) else each).any() for each in gradients)

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling():
            torch.compiler.disable(self._note_step)(optimizer)
        else:
            self._note_step(optimizer)

    def _note_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Mark one gradient. While that is unchanged, the loop has yet to clear all those of this optimizer."""
        self.updates += 1
        if self._stepped.setdefault(optimizer, self._batch) != self._batch:
            self._lasting.add(optimizer)
        for group in optimizer.param_groups:
            for parameter in reversed(group["params"]):
                if (gradient := parameter.grad) is not None:
                    setattr(gradient, APPLIED, gradient._version)
                    return

    def _applied(self) -> set[torch.Tensor]:
        """Return the parameters whose gradients have served their optimizer's step."""
        applied = set()
        for parameters in map(parameters_of, self._stepped):
            gradients = (parameter.grad for parameter in parameters if parameter.grad is not None)
            if any(getattr(gradient, APPLIED, None) == gradient._version for gradient in gradients):
                applied.update(parameters)
        return applied

    def _parameters(self) -> dict[str, torch.Tensor]:
        """Return each parameter of the modules and the optimizers once, by name."""
        names: dict[torch.Tensor, str] = {}
        for name, part in self._modules.items():
            for key, parameter in part.plain.named_parameters():
                names.setdefault(parameter, f"{name}.{key}")
        for name, optimizer in self.optimizers.items():
            for index, parameter in enumerate(parameters_of(optimizer)):
                names.setdefault(parameter, f"{name}.{index}")
        return {name: parameter for parameter, name in names.items()}

    def _flags(self) -> dict[str, bool]:
        return {name: parameter.requires_grad for name, parameter in self._parameters().items()}

    def _layers(self) -> dict[str, torch.nn.Module]:
        layers = {
            key: layer for name, part in self._modules.items() for key, layer in part.plain.named_modules(None, name)
        }
        return layers | {f"{name} as given": part.given for name, part in self._modules.items()}

    def _plain_attributes(self) -> Iterator[tuple[str, Module, Attribute]]:
        """Yield the path, the part and the place of each attribute of the layers that is a number, a text or None."""
        for name, part in self._modules.items():
            for path, attribute in attributes_in(part.plain, name):
                if isinstance(attribute.value, int | float | str | None) and attribute.names:
                    yield path, part, attribute

    def _note_scripts_values(self) -> None:
        self._scripts_flags = self._scripts_flags or self._flags()
        if self._scripts_attributes is None:
            self._scripts_attributes = {path: each.value for path, _, each in self._plain_attributes()}

    def _changed_attributes(self) -> dict[str, Any]:
        """Return the layers' changed floats and counters, and the other settings that the loop has assigned itself.

        Any other integer or flag may describe something that a resume loses, such as a cache.
        """
        changed = {}
        pass_of = cache(forward_pass)
        for path, part, attribute in self._plain_attributes():
            value = attribute.value
            first = (self._scripts_attributes or {}).get(path, value)
            if value == first or type(value) not in (*NUMBERS, bool, str, type(None)):
                continue
            forward = pass_of(part.plain)
            is_number = not attribute.names[1:] and all(type(each) in NUMBERS for each in (value, first))
            is_cached = {type(value), type(first)} == {int} and attribute.key not in forward.counters
            is_assigned = any(attribute.key in stored_names(frame.f_code, 0) for frame in callers())
            if (is_number and not (is_cached or attribute.is_item)) or (is_assigned and forward.is_setting(attribute)):
                changed[path] = float(value) if isinstance(value, float) else value
        return changed

    # --- saving and restoring ---

    def state(self) -> Any:
        """See `Part`. Collective over DDP's groups."""
        for index, ddp in enumerate(self._wrappers):
            if index not in self._buckets and (buckets := _final_buckets(ddp)):
                self._buckets[index] = buckets
            is_hidden = index not in self._buckets and ddp._has_rebuilt_buckets and not ddp.static_graph
            if is_hidden and ddp.process_group.size() > 2:
                self._warn("this PyTorch does not show DDP's buckets, so a resume may round sums differently")
        gradients: dict[str, Any] = {}
        views = []
        applied = self._applied()
        for name, parameter in self._parameters().items():
            if (gradient := parameter.grad) is None:
                continue
            is_applied = parameter in applied
            if gradient._base is not None:
                views.append(name)
            if not gradient.is_sparse:
                is_partial = is_sharded(gradient) or hasattr(parameter, WHOLE_SHAPE)  # all ranks must decide alike
                is_pending = not is_applied and (is_partial or gradient.any())
                gradients[name] = stored_like(parameter, gradient) if is_pending else ZEROS
            elif not is_applied and gradient._nnz():
                gradients[name] = {"indices": gradient._indices(), "values": gradient._values()}
        return {
            "gradients": gradients,
            "views": views,
            "settings": self.settings,
            "evaluating": [name for name, layer in self._layers().items() if not layer.training],
            "requires grad": {
                name: flag for name, flag in self._flags().items() if flag != self._scripts_flags.get(name, flag)
            },
            **({"attributes": attributes} if (attributes := self._changed_attributes()) else {}),
            "buckets": [self._buckets.get(index) for index in range(len(self._wrappers))],
            "broadcasts buffers": [ddp.require_forward_param_sync for ddp in self._wrappers],
        }

    def to_verify(self, name: str) -> dict[str, Any]:
        """See `Part`. A resume turns applied gradients into zeros, so both are left out."""
        applied = self._applied()
        pending = {}
        for key, parameter in self._parameters().items():
            gradient: Any = parameter.grad
            if gradient is not None and parameter not in applied and not gradient.is_sparse:
                pending[key] = gradient.to_local() if is_sharded(gradient) else gradient
        return {"accumulated gradients": {key: gradient for key, gradient in pending.items() if gradient.any()}}

    def destination(self, entries: Mapping[str, ArrayEntry]) -> Any:
        """See `Part`."""
        pending = {name: parameter for name, parameter in self._parameters().items() if f"gradients/{name}" in entries}
        return {"gradients": {name: stored_like(weight, torch.empty_like(weight)) for name, weight in pending.items()}}

    def load(self, state: Any) -> None:
        """See `Part`. Collective over DDP's groups."""
        parameters = self._parameters()
        views = {parameters[name] for name in state["views"] if name in parameters}
        existing = {parameter: parameter.grad for parameter in parameters.values()}
        for ddp, buckets in zip(self._wrappers, state["buckets"], strict=False):
            self._restore_buckets(ddp, buckets, views)
        self._note_scripts_values()
        if "requires grad" in state:
            self._restore_flags(state["requires grad"])
        attributes = state.get("attributes", {})
        for path, _, attribute in [*self._plain_attributes()]:
            if path in attributes:
                attribute.holder[attribute.key] = attributes[path]
        for ddp, broadcasts in zip(self._wrappers, state["broadcasts buffers"], strict=False):
            ddp.require_forward_param_sync = broadcasts
            if ddp.find_unused_parameters and not broadcasts:
                _mark_as_used(ddp, {each: state["gradients"].get(name) for name, each in parameters.items()})
        for name, parameter in parameters.items():
            gradient = inner(state["gradients"].get(name))
            if isinstance(gradient, str):
                gradient = torch.zeros_like(parameter)
            elif isinstance(gradient, dict):
                gradient = torch.sparse_coo_tensor(
                    **gradient, size=parameter.shape, device=parameter.device, check_invariants=True
                )
            target = (
                self._bucket_views.get(parameter, existing[parameter]) if parameter in views else existing[parameter]
            )
            is_alike = target is not None and (target._base is not None) == (parameter in views)
            parameter.grad = filled(target, gradient) if is_alike else gradient
        self._stored_settings = state["settings"]
        evaluating = set(state["evaluating"])
        for name, layer in self._layers().items():
            layer.training = name not in evaluating

    def _restore_flags(self, changed: Mapping[str, bool]) -> None:
        """Repeat the loop's changes to `requires_grad`. The other parameters follow the script, which may be edited."""
        for name, parameter in self._parameters().items():
            flag = changed.get(name, self._scripts_flags.get(name, parameter.requires_grad))
            if flag != parameter.requires_grad:
                parameter.requires_grad_(flag)
        self.unfrozen = [name for name, flag in self._scripts_flags.items() if changed.get(name) and not flag]

    def apply_edits(self) -> Problems:
        """Scale the restored rates and decays as the script's have changed, and return those that cannot be."""
        problems = {}
        for setting, first in self._stored_settings.items():
            if (now := self.settings.get(setting, first)) == first:
                continue
            key, _, name = setting.partition(" of ")
            optimizer = self.optimizers[name]
            parts = (part.given for part in self._parts.values() if isinstance(part, Scheduler))
            schedulers = [each for each in parts if each.optimizer is optimizer and key == "lr"]
            is_scheduled = f"initial_{key}" in optimizer.param_groups[0]
            if is_scheduled and not (schedulers and all(first)):
                problems[f"the script sets {setting} to {now}, but its schedule began with {first}"] = "schedule"
                continue
            for scheduler in schedulers:
                schedulers += getattr(scheduler, "_schedulers", ())
            for index, (group, old, new) in enumerate(zip(optimizer.param_groups, first, now, strict=True)):
                for each in group.keys() & {key, f"initial_{key}", f"max_{key}", f"min_{key}"}:
                    group[each] = new * (group[each] / old) if old else new
                for rates in (vars(each).get(kind) for each in schedulers for kind in RATES_OF_SCHEDULERS):
                    if rates and old:
                        rates[index] = new * (rates[index] / old)
        self._stored_settings = {}
        return problems

    def _restore_buckets(self, ddp: DistributedDataParallel, buckets: list[list[int]] | None, views: set[Any]) -> None:
        """Lay out a wrapper's buckets. DDP rounds the mean differently for a gradient that is one of their `views`."""
        lacks_views = ddp.gradient_as_bucket_view and views.intersection(ddp.parameters()) - self._bucket_views.keys()
        if not ddp.static_graph and (lacks_views or (buckets and not _final_buckets(ddp))):
            _lay_out(ddp, buckets)
            _final_buckets(ddp)
            if ddp.gradient_as_bucket_view:
                self._bucket_views |= {parameter: parameter.grad for parameter in ddp.parameters()}
        is_alike = not ddp.static_graph and (not buckets or sorted(_final_buckets(ddp) or []) == sorted(buckets))
        if not is_alike and ddp.process_group.size() > 2:  # a sum of two does not depend on their order
            why = "static_graph=True" if ddp.static_graph else "other settings"
            self._warn(f"with {why}, DDP's buckets differ after a resume, which can change the rounding of sums")

    def can_copy(self, path: str) -> bool:
        """See `Part`."""
        return True

    # --- checks ---

    @diagnostic("the first batch", lambda: None)
    def before_batch(self, number: int, has_data: bool) -> None:
        """Check the loop before this process's batch `number`, counted from 0. Without `has_data`, it counts steps."""
        self._batch = number
        if number == 0 and has_data:
            trained = (parameter for parameter in self._parameters().values() if parameter.requires_grad)
            self._probes = [parameter.register_hook(self._note_backward) for parameter in trained]
        elif number == 1:
            self._check_first_batch()

    @unserializable_hook
    def _note_backward(self, gradient: torch.Tensor) -> None:
        self._has_run_backward = True

    def _remove_probes(self) -> None:
        while self._probes:
            self._probes.pop().remove()

    def _check_first_batch(self) -> None:
        is_visible = self._probes and self.optimizers and not any(map(is_sharded, self._parameters().values()))
        self._remove_probes()
        self.reads_ahead = bool(is_visible and not (self._has_run_backward or self.updates))

    def newly_missing_parts(self) -> Problems:
        """Return `missing_parts` in the first call, and again whenever another optimizer has begun to step."""
        checked, self._checked = self._checked, len(self._stepped) + len(self._lasting)
        return {} if checked == self._checked else self.missing_parts({})

    @diagnostic("that no part is missing", dict)
    def missing_parts(self, state: Mapping[str, Any]) -> Problems:
        """Return the optimizers, schedulers and parameters that are neither parts nor within their `state`."""
        given = [part.given for part in self._parts.values()]
        has_opaque_part = any(type(part) is Part and _may_hold_others(part.given) for part in self._parts.values())
        if has_opaque_part:
            return {}
        leaves: dict[str, Any] = {}
        nested.walk(dict(state), leaves.__setitem__)
        members = [member for each in given for member in (each, *getattr(each, "__dict__", {}).values())]
        modules = (each for each in members if isinstance(each, torch.nn.Module))
        saved = {memory_of(each) for each in chain(leaves.values(), *(module.parameters() for module in modules))}
        wrappers = (each for each in given if not isinstance(each, torch.optim.lr_scheduler.LRScheduler))
        known = {id(member) for each in wrappers for member in (each, *getattr(each, "__dict__", {}).values())}
        scheduled = [each.optimizer for each in members if hasattr(getattr(each, "optimizer", None), "param_groups")]
        rated = {parameter for optimizer in scheduled for parameter in parameters_of(optimizer)}
        has_other_schedule = any(path.endswith("/last_epoch") for path in leaves) and not scheduled
        problems = {}
        for optimizer in [*self.optimizers.values(), *self._stepped]:
            name = f"the optimizer {type(optimizer).__name__}"
            parameters = parameters_of(optimizer)
            is_part = optimizer in self.optimizers.values()
            is_extra = self._batch and self.optimizers and not is_part and saved.isdisjoint(map(memory_of, parameters))
            if is_extra and optimizer not in self._lasting:
                continue  # it may serve only one batch, as in a search for adversarial inputs
            moments = [each for own in getattr(optimizer, "state", {}).values() for each in dict(own).values()]
            is_within = any(memory_of(each) in saved for each in moments if torch.is_tensor(each) and each.ndim)
            has_scheduler = any(hasattr(optimizer.step, mark) for mark in ("_wrapped_by_lr_sched", "_with_counter"))
            has_rate = any(path.endswith("param_groups/0/lr") for path in leaves) and not self.optimizers
            if (moments or has_scheduler) and id(optimizer) not in known and not (is_within or has_rate):
                problems[f"the loop steps {name}, which is not saved; add `optimizer=optimizer` to Run"] = "optimizer"
            if has_scheduler and not rated.issuperset(parameters) and not has_other_schedule:
                problems[f"{name} has a scheduler that is not saved; add `scheduler=scheduler` to Run"] = "scheduler"
            trained = (each for each in parameters if is_part or isinstance(each, torch.nn.Parameter))
            if any(memory_of(each) not in saved for each in trained if each.requires_grad and not is_sharded(each)):
                problems[f"{name} updates parameters that are not saved; add `model=model` to Run"] = "model"
        optimized = {parameter for optimizer in self.optimizers.values() for parameter in parameters_of(optimizer)}
        is_parallel = self._wrappers or any(map(is_sharded, optimized))
        if self._modules and not is_parallel and dist.is_initialized() and dist.get_world_size() > 2:
            self._warn(
                "if the model is wrapped in DDP, pass the wrapper to Run, or a resume may round sums differently"
            )
        return problems

    @diagnostic("that no codec is missing", dict)
    def missing_codecs(self, state: Mapping[str, Any]) -> Problems:
        """Return a problem if DDP has a `CompressionState` that must be saved, and the parts' `state` has none."""
        hook_states = (each for ddp in self._wrappers for _, each in ddp._comm_hooks)
        if not any(getattr(each, "must_be_saved", False) for each in hook_states):
            return {}
        leaves: dict[str, Any] = {}
        nested.walk(dict(state), leaves.__setitem__)
        if any(path.endswith("/codec") for path in leaves):
            return {}
        return {"the CompressionState of DDP's hook is not saved; add `codec=state` to Run, and start anew": "codec"}


def _may_hold_others(given: Any) -> bool:
    """Return whether an object of the program's, such as its trainer, may save an optimizer among other things."""
    attributes = getattr(given, "__dict__", {}).values()
    return all(any(isinstance(each, kind) for each in attributes) for kind in (torch.nn.Module, torch.optim.Optimizer))


def _final_buckets(ddp: DistributedDataParallel) -> list[list[int]] | None:
    """Return the parameters' numbers in each bucket, or None if DDP still has its initial buckets. Collective.

    DDP lays its buckets out once more after its first backward pass, and a sum's rounding depends on its place in them.
    """
    if ddp.static_graph or not hasattr(ddp, "reducer"):
        return None
    if not ddp._has_rebuilt_buckets:
        ddp._has_rebuilt_buckets = ddp.reducer._rebuild_buckets()  # as the next forward pass would
    if not ddp._has_rebuilt_buckets:
        return None
    if BUCKETS not in ddp._get_ddp_logging_data():
        ddp.logger.set_runtime_stats_and_log()  # as a later forward pass would
    listed = ddp._get_ddp_logging_data().get(BUCKETS)
    return [[*map(int, bucket.split())] for bucket in listed.split(",")] if listed else None


def _mark_as_used(ddp: DistributedDataParallel, gradients: Mapping[torch.Tensor, Any]) -> None:
    """Remind DDP of the parameters that `no_sync` has left unreduced, or it may skip them as unused."""
    for parameter in ddp.parameters():
        if parameter.requires_grad and torch.is_tensor(gradients[parameter]):
            parameter.backward(torch.zeros_like(parameter))


def _lay_out(ddp: DistributedDataParallel, buckets: list[list[int]] | None) -> None:
    """Give a new DDP these buckets, by a backward pass in which the gradients arrive in their order. Collective."""
    named = ddp.module.named_parameters()
    reduced = [each for name, each in named if each.requires_grad and name not in ddp.parameters_to_ignore]
    numbers = [number for bucket in buckets for number in bucket] if buckets else range(len(reduced))
    if len(numbers) != len(reduced):
        return
    order = [reduced[number] for number in numbers]
    tables = (layer for layer in ddp.modules() if isinstance(layer, torch.nn.Embedding | torch.nn.EmbeddingBag))
    sparse = {table.weight for table in tables if table.sparse}
    ddp.require_forward_param_sync = False
    ddp.zero_grad()
    with torch.enable_grad():
        ddp._pre_forward(0)
        terms = []
        for parameter in reversed(order):  # autograd runs the latest operation first
            if parameter in sparse:
                row = torch.zeros(1, dtype=torch.long, device=parameter.device)
                parameter = torch.nn.functional.embedding(row, parameter, sparse=True)
            terms.append(parameter.sum().real.to(order[0].device, torch.float32))
        ddp._post_forward(torch.stack(terms).sum() * 0).backward()
