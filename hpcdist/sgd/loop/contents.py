"""Everything that a program has given its run, sorted by what the run does with it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from itertools import chain, islice
from numbers import Real
from typing import TYPE_CHECKING, Any, cast

from mpi4py import MPI

from hpcdist.errors import ArgumentError
from hpcdist.mpi.collective_errors import agree_on
from hpcdist.sgd.loop.batches import ITEMS, BatchSource, Epoch, LoaderData, data_of_sampler, source_of
from hpcdist.sgd.loop.notes import diagnostic
from hpcdist.sgd.loop.parts import Absent, Part, ValuesPart, named_objects, part_of
from hpcdist.sgd.loop.private_names import check_private_names
from hpcdist.sgd.loop.schedule_settings import schedule_arguments
from hpcdist.sgd.loop.seeds import is_generator
from hpcdist.sgd.loop.storage import STEP_STATE
from hpcdist.sgd.optimizer import DistributedOptimizer

if TYPE_CHECKING:
    from hpcdist.sgd.loop.torch_loader import Loaders
    from hpcdist.sgd.loop.torch_parts import Module
    from hpcdist.sgd.loop.torch_step import StepState

# Settings of PyTorch's optimizers: the first two follow the script's edits, and the others choose an implementation.
NOT_COMPARED = ("lr", "weight_decay", "foreach", "fused", "capturable", "differentiable")


class RunContents:
    """The parts and generators of a run, and what it needs for PyTorch if the program has imported that.

    Args:
        given: The keyword arguments of `Run`.
        values: `Run.values`.
        warn: Reports a reason why a resume may not be exact.

    Attributes:
        parts: What is saved, by name.
        generators: What is seeded, by name.
        torch: The part for the state of PyTorch's step.
        loader_problems: Returns the warnings about the loaders that the loop draws from itself.
    """

    def __init__(self, given: Mapping[str, Any], values: dict[str, Any], warn: Callable[[str], None]) -> None:
        self._warn = warn
        self.parts: dict[str, Part] = {}
        self.generators: dict[str, Any] = {}
        self.torch: StepState | None = None
        self.loader_problems: Callable[[], list[str]] = list
        self._loaders: Loaders | None = None
        has_torch = "torch" in sys.modules
        if has_torch:
            from hpcdist.sgd.loop import torch_loader, torch_parts, torch_step
        check_private_names(warn)

        for name, value in (pair for item in given.items() for pair in named_objects(*item)):
            if is_generator(value):
                self.generators[name] = value
            elif has_torch and (parts := torch_parts.parts_of(name, value)):
                self.parts |= parts
            elif value is not None:
                self.parts[name] = part_of(name, value)
        if has_torch:
            self.parts[STEP_STATE] = self.torch = torch_step.StepState(self.parts, warn)
            self._loaders = torch_loader.Loaders()
        self.parts["values"] = ValuesPart(values)
        self._optimizers = [each for each in self.objects() if isinstance(each, DistributedOptimizer)]

    def agree_on_parts(self, comm: MPI.Intracomm) -> None:
        """Add a stand-in for each part that only other ranks have. Collective."""
        by_rank = comm.allgather([*self.parts])
        common = [name for name in self.parts if all(name in names for names in by_rank)]
        agree_on(comm, {"the order of the parts": common}, ArgumentError)  # their `state_dict` may communicate
        self.parts |= {name: Absent(None) for names in by_rank for name in names if name not in self.parts}

    def objects(self) -> list[Any]:
        """Return the program's objects that are saved."""
        return [part.given for part in self.parts.values()]

    def modules(self) -> dict[str, Any]:
        """Return PyTorch's modules among the parts by name, without their wrappers."""
        return {name: cast("Module", part).plain for name, part in self.parts.items() if part.is_module}

    def remember_rates(self) -> Callable[[], None]:
        """Return a function that gives the optimizers their present rates and other settings back."""
        optimizers = self.torch.optimizers.values() if self.torch else ()
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        settings = [(group, key, value) for group in groups for key, value in group.items() if isinstance(value, Real)]
        rates = [(optimizer, optimizer.learning_rate) for optimizer in self._optimizers]

        def put_back() -> None:
            for group, key, value in settings:
                group[key] = value
            for optimizer, rate in rates:
                if optimizer.learning_rate != rate:
                    optimizer.learning_rate = rate

        return put_back

    def scripts_settings(self) -> dict[str, str]:
        """Return the settings of the optimizers and schedulers before a restore, as texts by their descriptions."""
        own = ((name, part.given) for name, part in self.parts.items() if isinstance(part.given, DistributedOptimizer))
        settings = {f"{key} of {name}": value for name, optimizer in own for key, value in optimizer._method.items()}
        settings |= self.torch.settings if self.torch else {}
        for name, part in self.parts.items():
            if hasattr(part.given, "param_groups") or hasattr(part.given, "last_epoch"):
                settings[f"the class of {name}"] = type(part.given).__name__
        return {setting: str(value) for setting, value in settings.items()} | self.overridden_settings()

    def overridden_settings(self) -> dict[str, str]:
        """Return the present values of those `scripts_settings` that a restore may replace, even edited ones."""
        optimizers = self.torch.optimizers.items() if self.torch else ()
        settings = schedule_arguments(self.parts)
        for name, optimizer in optimizers:
            for key, default in getattr(optimizer, "defaults", {}).items():
                if key not in NOT_COMPARED and isinstance(default, int | float | str | tuple):
                    by_group = dict.fromkeys(str(group.get(key, default)) for group in optimizer.param_groups)
                    settings[f"{key} of {name}"] = " and ".join(by_group)
        return settings

    @diagnostic("the data sets", set)
    def subsets_among(self, objects: Iterable[Any]) -> set[tuple[int, str]]:
        """Return the `BatchSource.split` of all of PyTorch's data sets and loaders among `objects`."""
        if not self.torch:
            return set()
        from hpcdist.sgd.loop.torch_loader import subsets_in

        return {subset for each in objects for subset in subsets_in(each)}

    @diagnostic("the loaders", set)
    def loaders_among(self, objects: Iterable[Any]) -> set[LoaderData]:
        """Return the `BatchSource.data` of the loaders among `objects`, and in the small dicts among them."""
        readers = [data_of_sampler]
        if self.torch:
            from hpcdist.sgd.loop.torch_loader import data_of

            readers.append(data_of)
        groups = (islice(each.values(), ITEMS) if type(each) is dict else [each] for each in objects)
        return {found for each in chain.from_iterable(groups) for read in readers if (found := read(each))}

    def updates(self) -> int:
        """Return the number of steps that the optimizers have taken."""
        count = self.torch.updates if self.torch and self.torch.optimizers else 0
        for optimizer in self._optimizers:
            count += optimizer.steps
        return count

    def may_have_pending_gradients(self) -> bool:
        """Return whether gradients may be accumulating. For hpcdist's optimizer, only the program knows."""
        return bool(self._optimizers or (self.torch and self.torch.has_pending_gradients()))

    def watch(self, hooks: ExitStack, open_step: Callable[[], int]) -> None:
        """Follow PyTorch's optimizers and loaders until `hooks` is closed. `open_step` is 0 between the steps."""
        if self.torch:
            from hpcdist.sgd.loop.torch_loader import watching_other_loaders

            hooks.enter_context(self.torch.watching())
            self.loader_problems = hooks.enter_context(watching_other_loaders(open_step, self.objects()))

    def source_of(self, loader: Any, epoch: Epoch) -> BatchSource:
        """Return the source of an epoch's batches. Raise ValueError or TypeError if `loader` cannot be one."""
        if self._loaders and isinstance(loader, sys.modules["torch"].utils.data.DataLoader):
            source = self._loaders.source_of(loader, epoch)
        else:
            source = source_of(loader, epoch)
        streams = (loader, getattr(loader, "dataset", loader)) if source.is_stream else ()
        for name, part in self.parts.items():
            if any(part.given is stream for stream in streams):
                raise ValueError(
                    f"the part {name} restores its own position, so run.enumerate() would skip batches twice; leave it "
                    "out of the parts, or draw from it within a loop over run.enumerate(range(steps))"
                )
        if self._loaders and self._loaders.is_hidden_in(loader):
            self._warn(
                "run.enumerate() gets a wrapper around a DataLoader, so a resume must run it over the earlier batches "
                "again; if it only logs, as tqdm does, wrap run.enumerate(loader) instead"
            )
        return source

    def end_workers(self) -> None:
        """Let go of the loaders, which ends their persistent workers."""
        self._loaders = None
