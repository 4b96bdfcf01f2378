"""Keep the checkpoint with the best value of `--metric` on the validation set. The test set never selects one."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hpcdist.checkpoint import Checkpoint, Fence, Store, committed
from hpcdist.checkpoint.layout import PROVENANCE, step_of
from hpcdist.checkpoint.reader import newest_to_resume
from hpcdist.checkpoint.writer import claim, discard
from hpcdist.data.sample_source import VALIDATION
from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import on_root
from hpcdist.mpi.world import topology_of
from hpcdist.train.method import CheckpointState, RunState
from hpcdist.train.output.log import Scores
from hpcdist.train.settings.config import AUTO, BEST
from hpcdist.util.atomic_files import numbered_folders
from hpcdist.util.paths import GivenPath
from hpcdist.util.storage import make_folder, patiently
from hpcdist.util.user_code import names_code

SCORING_CODE = ("model", "loss", "collate", "eval_collate", "metric")
ONLY_LATER = "only later evaluations compete"

Rescored = Mapping[Path, Mapping[str, Scores]]  # by checkpoint and split


def has_other_code(stored: Checkpoint, code: Mapping[str, str]) -> bool:
    """Return whether `stored` was scored by other code than that with the digests `code`."""
    before = stored.metadata.get(PROVENANCE, {}).get("code", code)
    return any(before.get(name) != code.get(name) for name in SCORING_CODE)


class BestCheckpoint:
    """Saves the run's state to `best/` whenever an evaluation beats all earlier ones. All methods are collective.

    Args:
        state: The model in training, restored if the run resumes.
        checkpoint_state: What a checkpoint stores of it.
        fence: This job's ownership of the checkpoint directory. A job that has lost it leaves `best/` alone.
        only_reports: Whether the run is complete, so that `best/` stays as it is.
        rescored: The present code's scores of a best checkpoint that other code has scored.

    Attributes:
        is_wanted: Whether the run keeps such a checkpoint.
        record: The step, criterion and scores of the best checkpoint, or None.
        warning: Why an earlier best checkpoint was moved aside or scored again, or "".
    """

    def __init__(
        self, state: RunState, checkpoint_state: CheckpointState, fence: Fence, only_reports: bool, rescored: Rescored
    ) -> None:
        self._fence = fence
        self._comm = state.comm
        self._code = state.provenance["code"]
        self._config = config = state.config
        self._directory = GivenPath(config.out) / BEST
        self.is_wanted = VALIDATION in state.data.sizes
        self._field = "metric" if names_code(config.metric) else "loss" if config.metric == AUTO else config.metric
        self._sign = -1 if self._field == "loss" or config.minimize else 1
        function = f" {config.metric.rpartition(':')[2]}" if self._field == "metric" else ""
        self._criterion = f"{'highest' if self._sign > 0 else 'lowest'} {VALIDATION} {self._field}{function}"
        self.record, self.warning = on_root(state.comm, lambda: self._take_over(state, only_reports, rescored))
        if self.is_wanted and not only_reports and any(topology_of(state.comm)):
            with self._store() as store:
                store.check_writers(checkpoint_state.shards)

    def _take_over(self, state: RunState, only_reports: bool, rescored: Rescored) -> tuple[dict[str, Any] | None, str]:
        """Return the record of the stored best checkpoint, or move that aside and say why it does not count."""
        stored, damaged = newest_to_resume(self._directory)
        if stored is None or BEST not in stored.metadata:
            return None, f"warning: {damaged[0]}; {ONLY_LATER}" if damaged and self.is_wanted else ""
        if only_reports:
            return stored.metadata[BEST], ""
        if not self.is_wanted:
            return None, ""
        reason = self._why_incomparable(stored, state)
        if (
            not reason
            and has_other_code(stored, self._code)
            and not math.isfinite(self._value(rescored.get(stored.path)))
        ):
            reason = "was scored before the code was edited, and cannot be scored again"
        if reason:
            return (
                None,
                f"warning: {stored.path} {reason}; it was moved to {self._move_aside(stored)}, and {ONLY_LATER}",
            )
        if not has_other_code(stored, self._code):
            return stored.metadata[BEST], ""
        return self._record_of(stored.step, rescored[stored.path]), f"{stored.path} was scored again by the edited code"

    def _move_aside(self, stored: Checkpoint) -> Path:
        folder = numbered_folders(self._directory)[-1]
        make_folder(folder)
        patiently(lambda: committed(folder) or stored.path.rename(folder / stored.path.name))
        return folder

    def _why_incomparable(self, stored: Checkpoint, state: RunState) -> str:
        now = state.provenance
        before = stored.metadata.get(PROVENANCE, now)  # without an ID, it counts as this run's
        if before["id"] != now["id"]:
            return "belongs to another run"
        if not state.samples_seen:  # it may be all that a purge has left of the run
            return "was saved before the run began again"
        if (criterion := stored.metadata[BEST]["criterion"]) != self._criterion:
            return f"was chosen for the {criterion}"
        if stored.metadata["data"]["digest"] != state.data.digest:
            return "was scored on other data"
        return "lies beyond the run's new end" if stored.step > state.total_steps and not self._config.preset else ""

    def forget_if_lost(self) -> str:
        """Return a warning if the best checkpoint's files are gone, and let the next evaluation take its place."""
        if not self.record or on_root(self._comm, lambda: newest_to_resume(self._directory)[0] is not None):
            return ""
        step, self.record = self.record["step"], None
        return f"warning: the best checkpoint, of step {step}, is gone from {self._directory}; {ONLY_LATER}"

    def consider(
        self, step: int, scores: Mapping[str, Scores], state: Callable[[], tuple[Mapping[str, Any], dict[str, Any]]]
    ) -> None:
        """Save the arrays and metadata that `state` returns if the `scores` after `step` are the best yet."""
        value = self._value(scores)
        if not math.isfinite(value):
            return
        if self.record and self._sign * value <= self._sign * self.record["value"]:
            return
        record = self._record_of(step, scores)
        arrays, metadata = state()
        with self._store() as store:
            on_root(self._comm, lambda: self._remove_from(store.fence, step))
            store.save(step, arrays, metadata | {BEST: record})
        self.record = record

    def _value(self, scores: Mapping[str, Scores] | None) -> float:
        return getattr(scores[VALIDATION], self._field) if scores and self.is_wanted else math.nan

    def _record_of(self, step: int, scores: Mapping[str, Scores]) -> dict[str, Any]:
        results = {
            f"{split}_{name}": number
            for split, each in scores.items()
            for name, number in each._asdict().items()
            if number is not None and math.isfinite(number)
        }
        return {"step": step, "criterion": self._criterion, "value": self._value(scores), **results}

    @contextmanager
    def _store(self) -> Iterator[Store]:
        compression = self._config.checkpoint_compression
        fence = on_root(self._comm, lambda: self._fence.run(lambda: claim(self._directory), writes=False))
        store = Store(
            self._comm,
            self._directory,
            1,
            background=False,
            compression=compression,
            compare=False,
            fence=fence,
            local=self._config.local_checkpoints,
        )
        try:
            yield store
        except AgreedError:
            store.close()
            raise
        store.close()

    def _remove_from(self, fence: Fence, step: int) -> None:
        """Remove a worse checkpoint that a killed launch saved at this step or later, since a store cannot go back."""
        stored, _ = newest_to_resume(self._directory)
        if stored and has_other_code(stored, self._code):  # the edit may be undone, so it is kept
            self._move_aside(stored)
        discard(fence, [path for path in committed(self._directory) if step_of(path.name) >= step])

    def describe(self) -> str:
        """Return a note on the best checkpoint, which must exist."""
        assert self.record
        step, value = self.record["step"], self.record["value"]
        return f"{self._directory} holds step {step}, with the {self.record['criterion']}: {value:.6g}"
