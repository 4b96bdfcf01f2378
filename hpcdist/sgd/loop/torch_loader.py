"""Continue a PyTorch `DataLoader` in mid-epoch without reading the earlier samples.

A copy of the loader gets a sampler that starts at the stored position. Each batch's indices seed the process that reads
them, so the data set needs no wrapper, and the number of workers does not matter.
"""

from __future__ import annotations

import copy
import inspect
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sized
from contextlib import contextmanager
from itertools import chain, islice
from numbers import Integral
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
from torch.utils import data

from hpcdist.errors import ArgumentError
from hpcdist.sgd.loop.batches import UNSEEDED_WORKERS, BatchSource, Drawn, Epoch, LoaderData, Sampled, fingerprint
from hpcdist.sgd.loop.migration import may_repeat_first_order
from hpcdist.sgd.loop.notes import diagnostic
from hpcdist.sgd.loop.samples import sample_of_tensor
from hpcdist.sgd.loop.seeds import is_generator, seeded
from hpcdist.sgd.sampler import DistributedSampler
from hpcdist.util.child_processes import OnArrival

MOST_SUBSETS = 64
MOST_INDICES = 4096


class Loaders:
    """Makes the sources for a run's DataLoaders, and keeps their persistent workers from epoch to epoch."""

    def __init__(self) -> None:
        self._original: Any = None
        self._copy: Any = None
        self._requests = _Requests()

    def source_of(self, loader: data.DataLoader, epoch: Epoch) -> BatchSource:
        """Return the source of an epoch's batches."""
        batcher = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        owners = {"loader": loader, "batcher": batcher, "sampler": getattr(batcher, "sampler", None)}
        generators = {name: getattr(owner, "generator", None) for name, owner in owners.items()}
        generators["accelerate"] = getattr(loader, "synchronized_generator", None)
        for name, generator in generators.items():
            if is_generator(generator):
                epoch.seeds.add(name, generator)
        is_unordered = loader.num_workers and not getattr(loader, "in_order", True)
        if is_unordered:
            raise ArgumentError("a DataLoader with in_order=False has no position to resume from; leave that out")
        if isinstance(loader.dataset, data.IterableDataset) or type(loader).__iter__ is not data.DataLoader.__iter__:
            if loader.persistent_workers:
                epoch.warn("persistent workers of a stream make a resume inexact if they draw random numbers")
            return Streamed(loader, epoch)
        return _Loaded(self._copied(loader, epoch), epoch, self._order_of(batcher, epoch), self._requests)

    @staticmethod
    @diagnostic("the loaders", bool)
    def is_hidden_in(iterable: Any) -> bool:
        """Return whether `iterable` is a progress bar or a generator around one DataLoader."""
        held = [getattr(iterable, "iterable", None)]
        if inspect.isgenerator(iterable):
            held = [*inspect.getgeneratorlocals(iterable).values()]
        return sum(isinstance(each, data.DataLoader) for each in held) == 1

    def _order_of(self, batcher: Any, epoch: Epoch) -> BatchSource:
        if isinstance(batcher, DistributedSampler):
            return _Filled(batcher, epoch)
        is_plain = type(batcher) is data.BatchSampler
        if not is_plain or getattr(type(batcher.sampler), "__iter__", None) is not data.DistributedSampler.__iter__:
            return _AnyOrder(batcher, epoch)
        return _DistributedOrder(batcher, epoch)

    def _copied(self, loader: data.DataLoader, epoch: Epoch) -> data.DataLoader:
        workers = getattr(self._copy, "_iterator", None) if loader is self._original else None
        self._original = loader
        self._copy = copy.copy(loader)
        replaced = "sampler" if loader.batch_sampler is None else "batch_sampler"
        vars(self._copy).update({replaced: self._requests, "_iterator": workers})  # `setattr` refuses a new sampler
        self._copy.worker_init_fn = epoch.seeds.for_workers(loader.worker_init_fn)
        return self._copy


@contextmanager
def watching_other_loaders(open_step: Callable[[], int], parts: Collection[Any]) -> Iterator[Callable[[], list[str]]]:
    """Note if the steps of a loop take turns at a DataLoader's iterator, whose position a run cannot restore.

    Yields a function for a save: it returns those problems, and any for an iterator that a step has left open.
    """
    kind = getattr(data.dataloader, "_BaseDataLoaderIter", None)
    if kind is None:  # `check_private_names` has reported that
        yield list
        return
    original = kind.__next__
    latest: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
    found: set[str | None] = set()

    @diagnostic("the loaders", lambda: None)
    def note(iterator: Any, has_drawn: bool) -> None:
        earlier = latest.pop(iterator, None)
        if has_drawn and (step := open_step()):
            continues = getattr(iterator, "_num_yielded", 0) > 1
            if continues and earlier != step and (problem := _problem_of_drawing(iterator, parts)):
                found.add(problem)
            latest[iterator] = step

    def draw(iterator: Any) -> Any:
        try:
            batch = original(iterator)
        except StopIteration:
            note(iterator, has_drawn=False)
            raise
        note(iterator, has_drawn=True)
        return batch

    @diagnostic("the loaders", list)
    def problems() -> list[str]:
        left_open = (each for each in latest if not getattr(each, "_persistent_workers", True))  # its loader keeps that
        return sorted(filter(None, {*found, *(_problem_of_drawing(each, parts) for each in left_open)}))

    kind.__next__ = draw
    try:
        yield problems
    finally:
        kind.__next__ = original


def _problem_of_drawing(iterator: Any, parts: Collection[Any]) -> str | None:
    has_workers = getattr(iterator, "_num_workers", 0)
    if hasattr(iterator, "state_dict"):
        return UNSEEDED_WORKERS if has_workers else None
    if any(getattr(iterator, "_dataset", ()) is part for part in parts):
        problem = "a DataLoader's workers read copies of a part, which are not saved; give it num_workers=0"
        return problem if has_workers else None
    return (
        "the loop calls next() on a DataLoader, which starts over after a resume; iterate over it with "
        "run.enumerate(loader), or over several with run.enumerate(zip(first, second)). For a batch of a shuffled "
        "validation loader, call next(iter(loader))"
    )


@diagnostic("the split of the data set", list)
def subsets_in(value: Any) -> list[tuple[int, str]]:
    """Return the `BatchSource.split` of a loader or a data set, and nothing for any other object."""
    if not issubclass(type(value), (data.DataLoader, data.Dataset)):  # `isinstance` would wake a lazy object
        return []
    return [*islice(_subsets(value.dataset if isinstance(value, data.DataLoader) else value), MOST_SUBSETS)]


def _subsets(dataset: Any, depth: int = 4) -> Iterator[tuple[int, str]]:
    """Yield the number and a checksum of the first indices of each `Subset` within a data set."""
    if isinstance(dataset, data.Subset):
        indices = dataset.indices[:MOST_INDICES]
        yield len(indices), fingerprint(np.asarray(indices))
    for held in getattr(dataset, "__dict__", {}).values() if depth else ():
        for inner in (
            held[:MOST_SUBSETS] if isinstance(held, list) and isinstance(dataset, data.ConcatDataset) else [held]
        ):
            if isinstance(inner, data.Dataset):
                yield from _subsets(inner, depth - 1)


@diagnostic("the data set", lambda: None)
def data_of(value: Any) -> LoaderData | None:
    """Return the `BatchSource.data` of a loader, and None for any other object."""
    if not issubclass(type(value), data.DataLoader):
        return None
    dataset = value.dataset
    if isinstance(dataset, data.IterableDataset) or not isinstance(dataset, Sized):
        return None
    whole = dataset.dataset if isinstance(dataset, data.Subset) else dataset
    tensors = whole.tensors if isinstance(whole, data.TensorDataset) else ()
    return LoaderData(len(dataset), value.batch_size, fingerprint([*map(sample_of_tensor, tensors)]))


class Streamed(BatchSource):
    """A DataLoader that decides on its batches itself. Accelerate's counts its epochs, and may shuffle by that."""

    def split(self) -> list[tuple[int, str]]:
        """See `BatchSource`."""
        return subsets_in(self._loader)

    def mark(self, upcoming: Drawn | None) -> dict[str, Any]:
        """See `BatchSource`."""
        is_counting = hasattr(self._loader, "synchronized_generator") or hasattr(self._loader, "split_batches")
        return {"iteration": self._loader.iteration} if is_counting and hasattr(self._loader, "iteration") else {}

    def seek(self, index: int, samples: int, mark: dict[str, Any], is_resized: bool) -> bool:
        """See `BatchSource`."""
        if "iteration" in mark:
            self._loader.iteration = mark["iteration"]
        return super().seek(index, samples, mark, is_resized)


class _Requests:
    """The sampler of the copied loader. Persistent workers keep it, so each epoch replaces its content."""

    def __init__(self) -> None:
        self.upcoming: Iterator[Any] = iter(())

    def __iter__(self) -> Iterator[Any]:
        return self.upcoming


class _Loaded(BatchSource):
    """A DataLoader that reads the batches whose indices come from `order`."""

    def __init__(self, loader: data.DataLoader, epoch: Epoch, order: BatchSource, requests: _Requests) -> None:
        super().__init__(loader, epoch)
        self.is_global = order.is_global
        self._order = order
        self._requests = requests

    def split(self) -> list[tuple[int, str]]:
        return subsets_in(self._loader)

    def data(self) -> LoaderData | None:
        return data_of(self._loader)

    def mark(self, upcoming: Drawn | None) -> dict[str, Any]:
        return self._order.mark(upcoming)

    def seek(self, index: int, samples: int, mark: dict[str, Any], is_resized: bool) -> bool:
        continues = self._order.seek(index, samples, mark, is_resized)
        super().seek(self._order.index, self._order.samples, mark, is_resized)
        return continues

    def rewind(self) -> None:
        super().rewind()
        self._order.rewind()

    def remaining(self) -> int | None:
        return self._order.remaining()

    def batches(self) -> Iterator[Drawn]:
        requested: deque[Drawn] = deque()
        epoch = self._epoch
        self._requests.upcoming = _requests_for(self._order, epoch, bool(self._loader.num_workers), requested)
        epoch.seeds.apply("workers", epoch.number)
        for batch in self._loader:
            request = requested.popleft()
            yield Drawn(batch, request.samples, request.batch)


def _requests_for(order: BatchSource, epoch: Epoch, has_workers: bool, requested: deque[Drawn]) -> Iterator[Any]:
    for number, drawn in enumerate(order.batches(), order.index):
        requested.append(drawn)
        indices = drawn.batch
        first = indices[0] if isinstance(indices, list | np.ndarray) and len(indices) else indices
        # With the first index, ranks that were seeded alike augment different samples differently.
        seeds = epoch.seeds.for_batch(epoch.number, number, int(first) if isinstance(first, Integral) else None)
        yield OnArrival(seeded, *seeds, indices) if has_workers else seeded(*seeds, indices)


class _AnyOrder(BatchSource):
    """Any sampler, which may be endless. It continues by drawing the earlier indices again."""

    def __init__(self, batcher: Any, epoch: Epoch) -> None:
        super().__init__(batcher, epoch)
        self._upcoming = self._seeded(batcher)

    def mark(self, upcoming: Drawn | None) -> dict[str, Any]:
        return {"indices": self._fingerprint(upcoming.indices)} if upcoming else {}

    def _fingerprint(self, indices: Any) -> str:
        return fingerprint([indices, getattr(getattr(self._loader, "sampler", None), "weights", None)])

    def seek(self, index: int, samples: int, mark: dict[str, Any], is_resized: bool) -> bool:
        if not super().seek(index, samples, mark, is_resized):
            return False
        first = [*islice(self._upcoming, index, index + 1)]
        self._upcoming = chain(first, self._upcoming)
        return not mark or [*map(self._fingerprint, first)] == [mark.get("indices")]

    def rewind(self) -> None:
        super().rewind()
        self._upcoming = self._seeded(self._loader)

    def batches(self) -> Iterator[Drawn]:
        return map(Drawn, self._upcoming)


class _DistributedOrder(BatchSource):
    """PyTorch's DistributedSampler. The samples that remain can be divided among any number of ranks."""

    def __init__(self, batcher: data.BatchSampler, epoch: Epoch) -> None:
        super().__init__(batcher, epoch)
        self._sampler = batcher.sampler
        self._global_batch = batcher.batch_size * self._sampler.num_replicas
        self._shuffle()

    def _shuffle(self, follows_run: bool = True) -> None:
        """Draw the order. A sampler that is still at its epoch 0 follows the run, as if the loop had set that."""
        whole = copy.copy(self._sampler)
        if follows_run and not whole.epoch and self._epoch.epochs and self._epoch.number:
            whole.epoch = self._epoch.number - self._epoch.epochs.start
        size = len(whole.dataset)
        vars(whole).update(rank=0, num_replicas=1, num_samples=size, total_size=size)
        self._order = np.fromiter(whole, np.int64, size)
        self._mark = {"order": fingerprint(self._order), "epoch": int(self._sampler.epoch), "batch": self._global_batch}

    def mark(self, upcoming: Drawn | None) -> dict[str, Any]:
        return self._mark

    def seek(self, index: int, samples: int, mark: dict[str, Any], is_resized: bool) -> bool:
        super().seek(index, samples, mark, is_resized)
        if mark.get("epoch", self._sampler.epoch) != self._sampler.epoch:  # the loop sets it at the end of an epoch
            self._sampler.set_epoch(mark["epoch"])
            self._shuffle()
        if mark.get("order") != self._mark["order"] and may_repeat_first_order(mark):
            self._shuffle(follows_run=False)
        if mark.get("batch", self._global_batch) != self._global_batch:
            self.index = len(self._loader) - self.remaining()
            self._epoch.warn(
                f"the global batch has changed from {mark['batch']} to {self._global_batch} samples, and with it the "
                "steps per epoch, which a schedule such as OneCycleLR may count; to avoid that, scale the batch size"
            )
        return mark.get("order") == self._mark["order"]

    def rewind(self) -> None:
        super().rewind()
        self._shuffle()

    def _own(self) -> np.ndarray:
        """Return this rank's remaining indices, cut or padded as the sampler does it."""
        ranks = self._sampler.num_replicas
        if self.samples % ranks == 0:  # a subclass may have its own length
            rest = np.resize(self._order, self._sampler.total_size)[self.samples :]
        elif self._sampler.drop_last:
            rest = self._order[self.samples :]
            rest = rest[: len(rest) - len(rest) % ranks]
        else:
            rest = self._order[self.samples :]
            rest = np.concatenate([rest, np.resize(self._order, -len(rest) % ranks)])
        return rest[self._sampler.rank :: ranks]

    def remaining(self) -> int:
        return len(data.BatchSampler(self._own(), self._loader.batch_size, self._loader.drop_last))

    def batches(self) -> Iterator[Drawn]:
        for indices in data.BatchSampler(self._own().tolist(), self._loader.batch_size, self._loader.drop_last):
            yield Drawn(indices, len(indices) * self._sampler.num_replicas)


class _Filled(Sampled):
    """hpcdist's sampler as the batch sampler of a DataLoader, which cannot collate an empty batch."""

    def batches(self) -> Iterator[Drawn]:
        for drawn in super().batches():
            if 0 in self._loader.sizes:
                raise ArgumentError(
                    f"a batch has only {drawn.samples} samples for {len(self._loader.sizes)} ranks, and a DataLoader "
                    "cannot read an empty one; give the sampler drop_last=True or a larger batch"
                )
            yield Drawn(drawn.batch.tolist(), drawn.samples)
