"""What follows the steps of any training run: the log, checkpoints, evaluations and the summary."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from mpi4py import MPI
from rich.console import Console

from hpcdist.checkpoint import Fence
from hpcdist.checkpoint.visibility import Visibility
from hpcdist.errors import AgreedError
from hpcdist.launch.restarts.reports import report_step
from hpcdist.mpi.collective_errors import Failure, on_all, on_root, plain_message
from hpcdist.mpi.network import Observation
from hpcdist.train.method import CheckpointState, Evaluation, Outcome, RunState
from hpcdist.train.output import log
from hpcdist.train.output.log import Row, Scores
from hpcdist.train.output.record import FinalResult, RecordWriter
from hpcdist.train.output.results import LOG, Results
from hpcdist.train.resuming.situation import Finished, Start
from hpcdist.train.saving.best import BestCheckpoint, Rescored
from hpcdist.train.saving.saver import Saver, ShadowSaver, open_store
from hpcdist.train.saving.state import model_metadata
from hpcdist.train.settings.config import Config
from hpcdist.train.settings.config_warnings import outcome_warnings
from hpcdist.train.step.accuracy import rmse_of
from hpcdist.train.step.user_errors import UserCodeError, extended
from hpcdist.util.heartbeat import heartbeat
from hpcdist.util.paths import GivenPath
from hpcdist.util.stop_request import StopRequest

if TYPE_CHECKING:
    from hpcdist.checkpoint.partner import PartnerCopies

SAME_LOSS = 1e-3  # the relative difference that rounding on other ranks or processors may cause


class Reporter:
    """Logs, saves and evaluates a run. The constructor and the methods are collective over `state.comm`.

    A checkpoint is saved before the evaluation that follows its step. It holds that step's log row, so that a resumed
    run can make up for an evaluation that a stop or a crash has cut short.

    Args:
        state: The model in training, restored if the run resumes.
        evaluation: Evaluates that model.
        checkpoint_state: What a checkpoint stores of it.
        start: Where the launch starts.
        settings: What config.toml is to hold.
        fence: This job's ownership of the checkpoint directory.
        record: The writer of run.json on rank 0, and None on other ranks.
        copies: The store of in-memory checkpoints, if there is one.
        console: Shows the progress.
        stop: This rank's stop request.
        observation: The network of all ranks of the run.
        figures: Gets the functions that draw on rank 0, for the caller to run after the last collective.
        rescored: See `BestCheckpoint`.
    """

    def __init__(
        self,
        state: RunState,
        evaluation: Evaluation,
        checkpoint_state: CheckpointState,
        start: Start,
        settings: Config,
        fence: Fence,
        record: RecordWriter | None,
        copies: PartnerCopies | None,
        console: Console,
        stop: StopRequest,
        observation: Observation,
        figures: list[Callable[[], None]],
        rescored: Rescored,
    ) -> None:
        comm, config = state.comm, state.config
        self.figures = figures
        self._state = state
        self._evaluation = evaluation
        self._checkpoint_state = checkpoint_state
        self._start = start
        self._record = record
        self._copies = copies
        self._stop = stop
        self._observation = observation
        self._step = start.finished.result.steps if start.finished else state.completed_steps  # of the newest row
        self._scores: dict[str, Scores] = {}  # of the latest evaluation
        self._is_interrupted = False
        self._unlogged = on_root(comm, self._unlogged_row)
        has_shadow = config.shadow and comm.size > 1
        self._store = open_store(MPI.COMM_SELF if has_shadow else comm, config, fence)
        if has_shadow and not self.is_finished:
            visibility = Visibility(comm, fence.directory, config.local_checkpoints)
            visibility.require([comm.size - 1], "with --shadow the last rank writes checkpoints")
        elif not self.is_finished:
            self._store.check_writers(lambda: checkpoint_state.per_rank_state() | checkpoint_state.shards())
        self._best = BestCheckpoint(state, checkpoint_state, fence, start.finished is not None, rescored)
        self._results = on_all(comm, lambda: self._open_results(settings, fence, record, console) if record else None)
        self.saver = (ShadowSaver if has_shadow else Saver)(state, checkpoint_state, self._store, copies, self._results)
        if self._best.warning:
            self.note(self._best.warning)
        if observation.network.warning:
            self.note(f"warning: {observation.network.warning}")

    def _unlogged_row(self) -> Row | None:
        """Return the row of the restored step if the log lacks it, or lacks its evaluation."""
        last = self._state.last
        if last is None or self._start.finished:
            return None
        logged = log.last_row(GivenPath(self._state.config.out) / LOG, last.step)
        if logged and logged.step == last.step:
            return logged if self._awaits_evaluation and not logged.scores else None
        return last if logged or last.step == 1 else None  # a new log begins after the restored step

    def _open_results(self, settings: Config, fence: Fence, record: RecordWriter, console: Console) -> Results:
        state = self._state
        logged_steps = self._step
        samples_left = state.config.total_samples(state.epoch_samples) - state.samples_seen
        if self._unlogged:
            logged_steps = min(logged_steps, self._unlogged.step - 1)
            samples_left += self._unlogged.batch
        results = Results(
            settings, fence, console, logged_steps, state.total_steps, samples_left, state.epoch_samples, record
        )
        results.keep_notes([note for note in self._start.notes if note.startswith("warning")])
        results.resumed_from = state.completed_steps
        return results

    @property
    def _awaits_evaluation(self) -> bool:
        last = self._state.last
        return last is not None and self._evaluation.is_evaluation_due and not last.scores

    @property
    def is_finished(self) -> bool:
        """Whether the last step has been taken."""
        return self._state.samples_seen >= self._state.config.total_samples(self._state.epoch_samples)

    @property
    def wants_stop(self) -> bool:
        """Whether this rank was asked to stop, or has failed to write the log or a checkpoint. Not collective."""
        return self._stop.requested or self.saver.failed

    def note(self, text: str) -> None:
        """Show a message if this is rank 0. Not collective."""
        if self._results:
            self._results.note(text)

    def progress(self, details: str = "") -> None:
        """Print a line about the latest step if this is rank 0. Not collective."""
        if self._results:
            self._results.progress(details)

    def log(self, row: Row) -> None:
        """Log a step after which nothing is saved or evaluated. Not collective."""
        self._step = row.step
        report_step(row.step)
        if self._results:
            self._results.add(row)

    def begin(self) -> bool:
        """Complete the restored step, and return whether a stop request has interrupted that."""
        report_step(self._state.completed_steps)
        if self._unlogged and self._awaits_evaluation:
            self._evaluate_and_log(self._unlogged)
        elif self._unlogged:
            self.log(self._unlogged)
        elif self._awaits_evaluation and self._state.model.runs_user_code and not self._start.finished:
            self._evaluate()  # it may have changed the model's buffers after the checkpoint
        return self._is_interrupted

    def after_step(self, row: Row | None, stopping: bool) -> bool:
        """Log a step, and save and evaluate the state after it if that is due. Return whether the run must stop.

        Args:
            row: The step's row, or None if it has been logged.
            stopping: Whether any rank has asked to stop.
        """
        finished = self.is_finished
        stopping = stopping and not finished
        if row and self._evaluation.is_evaluation_due:
            report_step(row.step)
            if not self._evaluation.evaluation_writes:
                if self._best.is_wanted:  # saving redistributes a codec's state, which must not depend on the scores
                    self._checkpoint_state.shards()
                self.saver.after_step(stopping, finished)
            self._evaluate_and_log(row)
            stopping |= self._is_interrupted
        elif row:
            self.log(row)
        self.saver.after_step(stopping, finished)
        if self._record:
            self._record.note_commit()
        return stopping

    def _evaluate(self) -> None:
        with heartbeat(f"evaluating step {self._state.completed_steps}" if self._results else ""):
            self._scores = self._evaluation.evaluate_splits(lambda: self._stop.requested)
        self._is_interrupted = not self._scores

    def _evaluate_and_log(self, row: Row) -> None:
        state = self._state
        try:
            self._evaluate()
        except UserCodeError:
            self.log(row)
            raise
        if self._scores:
            row = state.last = row.with_scores(self._scores)
            if warning := self._best.forget_if_lost():
                self.note(warning)
            saved = self._checkpoint_state
            self._best.consider(state.completed_steps, self._scores, lambda: (saved.shards(), saved.metadata()))
        self.log(row)

    def finish(self) -> Outcome:
        """Wait for the last checkpoint, and write `summary.json` or, if the run stopped early, `stopped.json`."""
        state, results = self._state, self._results
        self.saver.finish()
        finished = self._start.finished
        if finished:
            self._scores = {"test": self._stored_scores(finished)}
        elif self.is_finished and not (self._scores or self._is_interrupted):
            self._evaluate()
        if self._is_interrupted or not self.is_finished:
            stopped = Outcome(False, self._step, is_test_learned=state.data.is_test_learned)
            on_all(state.comm, lambda: results.stop(asdict(stopped)) if results else None)
            return stopped
        test = self._scores["test"]
        rmse = rmse_of(state.data, state.model, test.loss)
        outcome = Outcome(True, self._step, *test, rmse, state.data.is_test_learned)
        notes, entries = state.summarize()
        warnings = on_root(state.comm, lambda: [*outcome_warnings(state.config, state.data, test.loss, test.accuracy)])
        if results:
            best = [self._best.describe()] if self._best.record else []
            for note in (*best, *warnings, *notes):
                results.note(note)
        numbers = {**asdict(outcome), "best": self._best.record, **entries, **self._network_entries()}
        if finished:
            result = finished.result
        else:
            result = FinalResult(state.provenance["trained_by"], self._step, state.provenance["code"], *test)
        draw = on_all(
            state.comm,
            lambda: results.finish(result, numbers, self._metadata(), state.epoch_samples) if results else None,
        )
        if draw:
            self.figures.append(draw)
        if self._copies:  # deleted last, because they may be the only saved state until the summary is written
            self._copies.forget()
        return outcome

    def _network_entries(self) -> dict[str, Any]:
        """Return the summary's entries. Only this host's counters are read, because other ranks may have failed."""
        description = self._observation.network.to_json()
        del description["counters"]
        return {"network": self._observation.node_traffic(), "network_in_use": description}

    def _stored_scores(self, finished: Finished) -> Scores:
        """Return a finished run's scores, with a warning if they are evidently those of other code."""
        stored = finished.result.scores
        present = self._evaluation.evaluate_splits(lambda: False)["test"] if finished.has_unknown_code else stored
        if finished.has_unknown_code and not math.isclose(present.loss, stored.loss, rel_tol=SAME_LOSS):
            self.note(
                f"warning: the code seems to have changed since the run ended: the checkpoint now has the loss "
                f"{present.loss:.4f} instead of {stored.loss:.4f}. The run keeps its stored scores"
            )
        return stored

    def _metadata(self) -> dict[str, Any]:
        """Return the metadata for the summary. A finished run's says how it was trained, not how it was loaded."""
        metadata = self._checkpoint_state.metadata()
        if self._start.finished and self._start.stored:
            metadata["configuration"] |= self._start.finished.settings
            metadata["execution"] |= self._start.stored["execution"]
        return metadata

    def after_failure(self, error: UserCodeError) -> AgreedError:
        """Save the state, which an error of the user's code leaves intact, and return the error to raise."""
        state = self._state
        if not state.samples_seen:
            return extended(error, "nothing was saved, because no step was completed", UserCodeError)
        self._store.keep = sys.maxsize  # the failure may yet be a symptom of divergence
        try:
            on_all(state.comm, lambda: model_metadata(state.model))
            self.saver.after_step(stopping=True, finished=False)
            self.saver.finish()
        except AgreedError as failure:
            clause = f"step {state.completed_steps} could not be saved: {plain_message(failure)}"
            return extended(error, Failure.of(failure, clause))
        return extended(error, f"step {state.completed_steps} is saved for --resume auto", UserCodeError)

    def after_ended_wait(self, error: UserCodeError) -> Outcome:
        """Save the last completed step and stop, because a stop request has ended a wait for samples."""
        self.note(str(error))
        self._is_interrupted = True
        self.saver.after_step(stopping=True, finished=False)
        return self.finish()

    def close_files(self) -> None:
        """Close the log. Not collective."""
        if self._results:
            self._results.close()

    def close(self) -> None:
        """Free the checkpoint store."""
        self._store.close()
