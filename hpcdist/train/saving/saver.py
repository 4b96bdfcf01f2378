"""Periodic checkpoints during training. The training log is flushed first, so that it covers every saved step."""

from __future__ import annotations

import shutil
import sys
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any

from mpi4py import MPI

from hpcdist.checkpoint import Fence, Store, committed
from hpcdist.checkpoint.fence import lock
from hpcdist.checkpoint.layout import step_of
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.mpi.collective_errors import on_all, on_root
from hpcdist.sgd.reduction.codec_state import only_reading
from hpcdist.train.method import CheckpointState, RunState
from hpcdist.train.output.results import Results
from hpcdist.train.settings.config import BACKGROUND, Config
from hpcdist.util.heartbeat import SECOND_CTRL_C
from hpcdist.util.recorder import RECORDER, SAVING
from hpcdist.util.stop_request import is_stop_requested

if TYPE_CHECKING:
    from hpcdist.checkpoint.partner import PartnerCopies

TURNS = ".failed-ranks"  # the folder in whose lock the ranks of `save_alone` take turns
LONGEST_SAVE = 3600.0  # seconds


def open_store(comm: MPI.Intracomm, config: Config, fence: Fence) -> Store:
    """Open the run's checkpoint store. Collective over `comm`."""
    return Store(
        comm,
        config.checkpoints,
        config.keep,
        layout=config.checkpoint_layout,
        writers=min(config.checkpoint_writers, comm.size),
        background=config.checkpoint_mode == BACKGROUND,
        compression=config.checkpoint_compression,
        rate=config.checkpoint_rate,
        fence=fence,
        compare=False,  # the replicas are equal by construction
        local=config.local_checkpoints,
    )


class Saver:
    """Saves the state of a training run. All but `failed`, `due` and `save_alone` is collective.

    Args:
        state: The model in training.
        contents: What a checkpoint stores of it.
        store: The checkpoints on disk.
        copies: The checkpoints in memory, if there are any.
        results: The output files on rank 0, and None on other ranks.
    """

    def __init__(
        self,
        state: RunState,
        contents: CheckpointState,
        store: Store,
        copies: PartnerCopies | None = None,
        results: Results | None = None,
    ) -> None:
        self._state = state
        self._contents = contents
        self._store = store
        self._copies = copies
        self._results = results
        config, step = state.config, state.completed_steps
        on_disk = on_root(state.comm, lambda: committed(store.directory))
        self._newest = step_of(on_disk[-1].name) if on_disk else 0
        self._saved_samples = state.samples_seen if self._newest >= step else 0
        self._copied = step - step % config.partner_every if copies else 0
        self._per_rank: dict[str, Any] = {}
        state.frequency.begin(step)

    @property
    def failed(self) -> bool:
        """Whether this rank failed to write the log or a checkpoint. The next `save` or `wait` raises the error."""
        return self._store.failed or bool(self._results and self._results.failed)

    def due(self) -> bool:
        """Return whether a checkpoint is scheduled after the current step."""
        return self._state.frequency.due(self._state.completed_steps)

    @property
    def _is_saved(self) -> bool:
        return self._state.samples_seen == self._saved_samples

    def after_step(self, stopping: bool, finished: bool) -> None:
        """Write the checkpoints that are due, or that `stopping` early or having `finished` calls for."""
        must_save = (stopping or finished) and not self._is_saved
        is_requested = self._is_copy_due() or (self.due() and self._state.config.checkpoint_every)
        if (must_save or self.due()) and not is_requested:
            self._per_rank = self._contents.per_rank_state()
        if self._is_copy_due() or (stopping and self._state.completed_steps > self._copied):
            self.copy()
        if must_save and stopping and self._results and is_stop_requested():
            step = self._state.completed_steps
            self._results.note(f"saving step {step} to {self._store.directory} before the stop; {SECOND_CTRL_C}")
        if must_save or self.due():
            self.save(last=stopping or finished, retries=stopping)

    def _is_copy_due(self) -> bool:
        return bool(self._copies) and self._state.completed_steps >= self._copied + self._state.config.partner_every

    def finish(self) -> None:
        """Wait for the most recent checkpoint, and save the current state unless that checkpoint holds it.

        Raises:
            AgreedError: On all ranks, if a save failed on any rank.
        """
        self.wait()
        if not self._is_saved:
            self.save(last=True)
            self.wait()

    @RECORDER.spanning(SAVING)
    def save(self, last: bool = False, retries: bool = False) -> None:
        """Flush the training log to disk, then save a checkpoint.

        Args:
            last: Whether no step follows. The save then blocks, and needs no copy of the state.
            retries: Whether to ignore a failure of the previous background save.

        Raises:
            AgreedError: On all ranks, if this save or the previous one failed on any rank.
        """
        if retries:
            with suppress(AgreedError):
                self._store.wait()
        state = self._state
        with state.frequency.saving(state.completed_steps, self._store):
            self._prepare()
            with only_reading() if self._per_rank else nullcontext():
                arrays = self._contents.shards() | self._per_rank
            self._per_rank = {}
            self._store.save(self._take_number(), arrays, self._contents.metadata(), wait=last)

    def save_alone(self) -> None:
        """Save without the other ranks, which may be stuck. Of those that call this, only the first writes.

        Raises:
            AgreedError: If the state is not finite, or the save fails.
            OSError: If this rank cannot use the directory.
        """
        state, directory = self._state, self._store.directory
        if self._is_saved:
            return
        if self._results:
            self._results.secure()
        self._contents.check_state(alone=True)
        number = self._take_number()
        (directory / TURNS).mkdir(exist_ok=True)
        with lock(directory / TURNS, LONGEST_SAVE):
            if all(step_of(path.name) != number for path in committed(directory)):
                store = open_store(MPI.COMM_SELF, state.config, self._store.fence)
                store.keep = sys.maxsize  # the earlier sums may have been wrong too
                store.save(number, self._contents.state_dict(), self._contents.metadata(), wait=True)
                store.close()
        shutil.rmtree(directory / TURNS, ignore_errors=True)

    def _take_number(self) -> int:
        """Return the step that names the checkpoint of the current state, which counts as saved from now on."""
        state = self._state
        self._newest = max(state.completed_steps, self._newest + 1)  # an asynchronous run can end within a step
        self._saved_samples = state.samples_seen
        return self._newest

    def wait(self) -> None:
        """Wait until the most recent checkpoint is committed.

        Raises:
            AgreedError: On all ranks, if the save failed on any rank.
        """
        self._store.wait()

    def copy(self) -> None:
        """Write an in-memory checkpoint, replicated on a partner node, if `--partner-every` is set.

        A failed copy (for example, out of memory) only produces a note. The previous copies are kept, and the next copy
        is attempted as scheduled.
        """
        if not self._copies:
            return
        state = self._state
        self._prepare()
        self._copied = state.completed_steps
        try:
            self._copies.save(state.completed_steps, self._contents.state_dict(), self._contents.metadata())
        except ArgumentError:
            raise
        except AgreedError as error:
            if self._results:
                self._results.note(f"partner copies of step {state.completed_steps} failed: {error}")

    def _prepare(self) -> None:
        """Check that the state is worth saving, and flush the log."""
        results = self._results
        self._contents.check_state()
        on_all(self._state.comm, lambda: results.secure() if results else None)


class ShadowSaver(Saver):
    """The `Saver` of `--shadow`: the last rank writes the checkpoints alone, while the others go on training.

    Each rank passes a store of its own. An error on the last rank makes `failed` true there, which stops training, and
    `wait` then raises it on all ranks.
    """

    _error: AgreedError | None = None

    @property
    def failed(self) -> bool:
        """See `Saver.failed`."""
        return super().failed or self._error is not None

    def save(self, last: bool = False, retries: bool = False) -> None:
        """See `Saver.save`. This does not communicate."""
        state = self._state
        number = self._take_number()
        with state.frequency.saving(state.completed_steps, self._store):
            if state.comm.rank == state.comm.size - 1 and not self._error:
                try:
                    self._contents.check_state(alone=True)
                    self._store.save(number, self._contents.state_dict(), self._contents.metadata(), wait=last)
                except AgreedError as error:
                    self._error = error

    def wait(self) -> None:
        """See `Saver.wait`."""

        def wait_alone() -> None:
            if self._error:
                raise self._error
            self._store.wait()

        on_all(self._state.comm, wait_alone)
