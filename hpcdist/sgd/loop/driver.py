"""The two loops of a `Run`, and the position in them.

A run is saved just before the loop gets a batch, so a resumed inner loop is never empty, and its first batch can be
checked. The code above the inner loop then runs a second time, and its changes to the parts are undone.
"""

from __future__ import annotations

import atexit
import logging
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from numbers import Integral
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from mpi4py import MPI

from hpcdist._version import check_torch
from hpcdist.checkpoint.layout import LOOP
from hpcdist.checkpoint.restoring import or_argument_error
from hpcdist.errors import STOPPED, ArgumentError
from hpcdist.mpi.collective_errors import agree, agree_on
from hpcdist.mpi.world import guard
from hpcdist.sgd.loop.batches import Drawn, Epoch, Source, fingerprint, source_of
from hpcdist.sgd.loop.parts import Part, Scores, named_objects, part_of
from hpcdist.sgd.loop.saver import Poll, Saver, exiting_unless_polled
from hpcdist.sgd.loop.seeds import Seeds, is_generator
from hpcdist.sgd.loop.storage import STEP_STATE, RunStore
from hpcdist.sgd.optimizer import DistributedOptimizer

if TYPE_CHECKING:
    from hpcdist.sgd.loop.torch_loader import Loaders
    from hpcdist.sgd.loop.torch_step import StepState

logger = logging.getLogger(__name__)

T = TypeVar("T")


class Counted(Generic[T]):
    """An iterator with the length that a progress bar shows, if that is known."""

    def __init__(self, items: Iterator[T], length: int | None) -> None:
        self._items = items
        self._length = length

    def __iter__(self) -> Iterator[T]:
        return self._items

    def __next__(self) -> T:
        return next(self._items)

    def __len__(self) -> int:
        if self._length is None:
            raise TypeError("the loader has no length")
        return self._length


class Driver:
    """Implements `Run`, which documents the arguments and the methods."""

    def __init__(
        self,
        comm: MPI.Intracomm,
        directory: Path | str,
        save_every: int | None,
        keep: int,
        values: dict[str, Any],
        given: Mapping[str, Any],
    ) -> None:
        guard(comm)
        if "torch" in sys.modules:
            check_torch()
        self._comm = comm
        self._rank = comm.rank
        self._warned: set[str] = set()
        agree_on(comm, {"whether save_every is set": save_every is not None}, ArgumentError)
        self._every = 0 if save_every is None else self._agreed_count("save_every", save_every, 1)
        self._generators: dict[str, Any] = {}
        self._parts: dict[str, Part] = {}
        self._torch: StepState | None = None
        self._loaders: Loaders | None = None
        or_argument_error(comm, lambda: self._add_parts(given))
        self._parts["values"] = Scores(values)
        agree_on(comm, {"the names of the parts": [*self._parts]}, ArgumentError)
        self._optimizers = [part.given for part in self._parts.values() if isinstance(part.given, DistributedOptimizer)]
        with ExitStack() as hooks:
            self._poll = hooks.enter_context(Poll(comm))
            self._before_loop = hooks.enter_context(ExitStack())
            self._before_loop.enter_context(exiting_unless_polled())
            self._store = RunStore(comm, Path(directory), self._agreed_count("keep", keep, 1), self._parts, self._warn)
            self._resumed = self._store.restore_parts()  # the checkpoint, until the loop has reached its position
            self._hooks = hooks.pop_all()
        self._stored = self._resumed.metadata[LOOP] if self._resumed else {}
        self.step = self._first_step = self._resumed.step if self._resumed else 0
        self._epoch: int = self._stored.get("epoch", 0)
        self._index: int = self._stored.get("batch", 0)
        self._samples: int = self._stored.get("samples", 0)
        self._count: int | None = None  # the number of epochs; None for a run that has only the inner loop
        self._source: Source | None = None  # that of the current epoch
        self._open_step = 0  # the step whose batch the program is working on, if any
        self._has_begun = False
        self._is_in_epoch = False
        self._is_exhausted = False  # whether the inner loop of this epoch has reached its end
        self._is_closed = False

    def _agreed_count(self, name: str, value: Any, least: int) -> int:
        is_valid = isinstance(value, Integral) and int(value) >= least
        agree(self._comm, is_valid, f"{name} must be an integer of at least {least}, got {value!r:.60}", ArgumentError)
        agree_on(self._comm, {name: int(value)}, ArgumentError)
        return int(value)

    def _add_parts(self, given: Mapping[str, Any]) -> None:
        has_torch = "torch" in sys.modules
        if has_torch:
            from hpcdist.sgd.loop import torch_loader, torch_parts, torch_step

        for name, value in (pair for item in given.items() for pair in named_objects(*item)):
            if is_generator(value):
                self._generators[name] = value
            elif has_torch and (parts := torch_parts.parts_of(name, value)):
                self._parts |= parts
            elif value is not None:
                self._parts[name] = part_of(name, value)
        if has_torch:
            self._parts[STEP_STATE] = self._torch = torch_step.StepState(self._parts, self._warn)
            self._loaders = torch_loader.Loaders()

    def _note(self, text: str) -> None:
        if self._rank == 0 and text not in self._warned:
            self._warned.add(text)
            logger.warning("hpcdist: %s", text)

    def _warn(self, text: str) -> None:
        self._note(f"warning: {text}")

    # --- the outer loop ---

    def epochs(self, count: int) -> Iterator[int]:
        """See `Run`."""
        self._begin(self._agreed_count("the number of epochs", count, 0))
        end = self._epoch if self._stored.get("finished") == count else count
        return Counted(self._epochs(end), max(0, end - self._epoch))

    def _begin(self, count: int | None) -> None:
        if self._has_begun or self._is_closed:
            raise ArgumentError(
                "a Run has one loop: call run.epochs() once, and run.enumerate() within it. For another phase of "
                "training, create another Run with its own folder"
            )
        if count is None and self._stored.get("has epochs"):
            raise ArgumentError(
                f"the run in {self._store.directory} has epochs, so call run.enumerate() within run.epochs(); to "
                "evaluate it, iterate over the loader directly"
            )
        self._before_loop.close()
        self._has_begun = True
        self._count = count
        seeds: dict[str, int] = {}
        if self._resumed:
            record = self._store.record_of(self._resumed)
            for name in sorted(record["parts"].keys() - self._parts.keys() - {STEP_STATE}):
                self._warn(f"the checkpoint has a part {name} that Run was not given; later checkpoints lack it")
            seeds = {} if self._store.is_resized(self._resumed) else record["seeds"]
            self._store.undo_changes(self._resumed)
        self._seeds = Seeds(self._generators, seeds)
        self._saver = Saver(self._store, self._poll, self._every, self.step, self._updates)
        if self._torch:
            from hpcdist.sgd.loop.torch_loader import watching_other_loaders

            self._hooks.callback(self._torch.watch())
            self._hooks.enter_context(watching_other_loaders(lambda: self._open_step, self._warn))
        self._reminder = _Reminder(self._rank)

    def _updates(self) -> int | None:
        counts = [optimizer.steps for optimizer in self._optimizers]
        if self._torch and self._torch.optimizers:
            counts.append(self._torch.updates)
        return sum(counts) if counts else None

    def _epochs(self, end: int) -> Iterator[int]:
        with self._hooks:  # a `break` or an exception restores the signal handlers, which needs no other rank
            self._announce(is_complete=self._epoch >= end)
            if not self._stored.get("in epoch"):
                self._resumed = None
            while self._epoch < end and not self._is_closed:
                self._begin_epoch()
                yield self._epoch
                if self._is_in_epoch and self._end_epoch() and self._epoch < end:
                    self._save(None)
            self.finish()

    def _announce(self, is_complete: bool) -> None:
        if not is_complete:
            self._store.begin_training(self.step)
        if self._resumed and is_complete:
            longer = "run.enumerate() a longer loader" if self._count is None else "run.epochs() a larger count"
            self._note(f"the run ended with {self._resumed.path}, so its loop is skipped; to continue, give {longer}")
        elif self._resumed:
            self._note(
                f"resumed from {self._resumed.path}, at batch {self._index} of epoch {self._epoch}; local variables "
                "start anew, so keep sums, counters and whatever else outlasts a batch in run.values"
            )

    def _begin_epoch(self) -> None:
        self._is_in_epoch = True
        self._is_exhausted = False
        self._source = None
        self._step_at_epoch = self.step
        self._updates_at_epoch = self._updates() or 0
        self._seeds.begin_epoch(self._epoch)

    def _end_epoch(self) -> bool:
        """Move to the next epoch, and return whether to save now, because this one had no batch to save before."""
        is_empty = self.step == self._step_at_epoch
        if is_empty and (self._updates() or 0) > self._updates_at_epoch + 1:
            self._warn("without run.enumerate(loader) as the inner loop, the run can save and stop only between epochs")
        self._is_in_epoch = False
        self._resumed = None
        if self._count is not None:
            self.step += is_empty  # each checkpoint needs a step of its own
            self._epoch += 1
            self._index = self._samples = 0
            self._source = None
        if self._is_exhausted and not is_empty:
            return False
        return self._saver.must_save(self.step, has_batch=False) and is_empty

    # --- the inner loop ---

    def enumerate(self, loader: Any, start: int) -> Iterator[tuple[int, Any]]:
        """See `Run`."""
        if not self._is_in_epoch:
            self._begin(None)
            self._begin_epoch()
        elif self._source:
            raise ArgumentError("call run.enumerate() once in each epoch; iterate over a validation loader directly")
        elif self._resumed:
            self._store.undo_changes(self._resumed)
        self._seeds.follow_program()
        source = self._source = or_argument_error(self._comm, lambda: self._source_of(loader))
        if self._count is not None:
            expected = self._seek(source)
            return Counted(self._batches(source, expected, start), source.remaining())
        is_complete = self._is_complete(source)
        self._announce(is_complete)
        if is_complete:
            self.finish()
            return Counted(iter(()), 0)
        expected = self._seek(source)
        return Counted(self._only_loop(source, expected, start), source.remaining())

    def _source_of(self, loader: Any) -> Source:
        epoch = Epoch(None if self._count is None else self._epoch, self._count or 1, self._seeds, self._warn)
        if self._loaders and isinstance(loader, sys.modules["torch"].utils.data.DataLoader):
            source = self._loaders.source_of(loader, epoch)
        else:
            source = source_of(loader, epoch)
        streams = (loader, getattr(loader, "dataset", loader)) if type(source) is Source else ()
        for name, part in self._parts.items():
            if any(part.given is stream for stream in streams):
                raise ValueError(
                    f"the part {name} restores its own position, so run.enumerate() would skip batches twice; leave it "
                    "out of the parts, or draw from it within a loop over run.enumerate(range(steps))"
                )
        return source

    def _is_complete(self, source: Source) -> bool:
        """Return whether a run without epochs has ended, and its loader has not been made longer since."""
        self._length = self._comm.bcast(source.remaining() or 0)
        if not self._resumed or "finished" not in self._stored:
            return False
        depends_on_ranks = self._store.is_resized(self._resumed) and not source.is_global
        return depends_on_ranks or self._length <= self._stored["finished"]

    def _seek(self, source: Source) -> str | None:
        """Move `source` to the stored position, and return the checksum that its first batch should have."""
        checkpoint, self._resumed = self._resumed, None
        if checkpoint is None:
            return None
        record = self._store.record_of(checkpoint)
        is_resized = self._store.is_resized(checkpoint)
        continues = all(self._comm.allgather(source.seek(self._index, self._samples, record["data"], is_resized)))
        if not continues:
            source.rewind()
        if not continues and not is_resized:
            self._warn(
                f"the sampler's order differs from the stopped run's, so epoch {self._epoch} starts over and the run "
                "is not exact; the order should depend only on the epoch and the global generators"
            )
        elif not continues and self._index:
            self._warn(
                f"repeating epoch {self._epoch} from its start, because only a DistributedSampler can continue on "
                "another number of ranks"
            )
        is_alike = continues and not is_resized and source.index == self._index
        self._index = source.index
        self._samples = source.samples
        return record["next batch"] if is_alike else None

    def _only_loop(self, source: Source, expected: str | None, start: int) -> Iterator[tuple[int, Any]]:
        with self._hooks:
            yield from self._batches(source, expected, start)
            self.finish()

    def _batches(self, source: Source, expected: str | None, start: int) -> Iterator[tuple[int, Any]]:
        for drawn in source.batches():
            if self._is_closed:
                return
            if threading.current_thread() is not threading.main_thread():
                raise ArgumentError("iterate over run.enumerate() in the main thread; leave prefetching to the loader")
            must_save = self._saver.must_save(self.step, has_batch=True, begins_epoch=self._index == 0)
            if expected:
                self._compare(fingerprint(drawn.batch), expected)
                expected = None
            if self._torch:
                self._torch.before_batch(self.step - self._first_step)
            if must_save:
                self._save(drawn)
            self._seeds.apply("step", self.step)
            self.step += 1
            self._index += 1
            self._samples += drawn.samples
            self._open_step = self.step
            try:
                yield start + self._index - 1, drawn.batch
            finally:
                self._open_step = 0
        if not self._is_closed:
            self._saver.must_save(self.step, has_batch=False)
            if expected:
                self._compare("", expected)
            self._is_exhausted = True
            self._seeds.apply("after", self._epoch)

    def _compare(self, found: str, expected: str) -> None:
        if any(self._comm.allgather(found != expected)):
            self._warn(
                "the first batch differs from the one that the stopped run had loaded, so the run is not exact; the "
                "data has changed, or depends on a generator or a counter that Run was not given. If the loader has "
                "set_epoch(), call that in each epoch"
            )

    # --- saving ---

    def _save(self, upcoming: Drawn | None, is_final: bool = False) -> None:
        """Save the run as it is before the `upcoming` batch. Exit afterwards if a signal has asked for that."""
        position = {"epoch": self._epoch, "batch": self._index, "samples": self._samples, "in epoch": bool(upcoming)}
        shared: dict[str, Any] = {**position, "model": self._torch and self._torch.model}
        shared["has epochs"] = self._count is not None
        if is_final:
            shared["finished"] = self._length if self._count is None else self._count
        own = {
            "seeds": self._seeds.bases,
            "data": self._source.mark(upcoming) if self._source else {},
            "next batch": upcoming and fingerprint(upcoming.batch),
        }
        if self._torch:
            self._torch.check_parts()
        stops = self._saver.is_stopping and not is_final
        self._saver.save(self.step, shared, own, is_last=stops or is_final)
        if stops:
            self._note(f"stopped after step {self.step}, with a checkpoint; run the same command to continue")
            self._close()
            sys.exit(STOPPED)

    def finish(self) -> None:
        """See `Run`."""
        if self._is_closed:
            return
        if self._is_in_epoch:
            self._end_epoch()
        if self._has_begun:
            if self.step > self._saver.saved_step:
                self._save(None, is_final=True)
            self._seeds.begin_epoch(-1)  # for the code below the loop
        self._close()

    def _close(self) -> None:
        self._is_closed = True
        self._is_in_epoch = False
        self._source = self._loaders = None  # ends persistent workers
        if self._has_begun:
            atexit.unregister(self._reminder)
        self._store.close()
        self._hooks.close()


class _Reminder:
    """Warns at exit of a loop that was left early. It cannot save, because only this rank may have left."""

    def __init__(self, rank: int) -> None:
        if rank == 0:
            atexit.register(self)

    def __call__(self) -> None:
        if not hasattr(sys, "last_value"):  # an uncaught exception speaks for itself
            logger.warning(
                "hpcdist: warning: the loop was left early, so its last steps are not saved; after a break, call "
                "run.finish() on all ranks"
            )
