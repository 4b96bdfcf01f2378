"""The record of a run that has none: its run.json is missing or out of date."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from hpcdist.checkpoint.layout import PROVENANCE
from hpcdist.train.output import log
from hpcdist.train.output.record import FinalResult, LaunchEntry, RunRecord, Status, read_object
from hpcdist.train.output.results import LOG, STOPPED, SUMMARY
from hpcdist.train.resuming.identity import Saved, is_at, is_final
from hpcdist.util.storage import is_file


def derive_record(out: Path, checkpoint: Saved | None) -> RunRecord:
    """Return the record that the other files in `out` imply, with one entry for all earlier launches.

    Args:
        out: The run's output directory.
        checkpoint: The run's newest checkpoint, if it has one.
    """
    summary = read_summary(out)
    facts = (checkpoint.metadata if checkpoint else {}) | summary
    provenance = facts.get(PROVENANCE, {})
    code = provenance.get("code", {})
    data = facts.get("data", {}).get("digest", "")
    trained_by = provenance.get("trained_by")

    result = None
    if summary:
        step = summary["steps"]
        scores = summary["test_loss"], summary.get("test_accuracy"), summary.get("test_metric")
        result = FinalResult(trained_by, step, code, *scores)
    else:  # a job script may have deleted the summary
        rows = logged_rows(out)
        step = rows[-1].step if rows else 0
        for row in rows:
            if checkpoint and row.test_loss is not None and is_final(checkpoint) and is_at(checkpoint, row.step):
                result = FinalResult(trained_by, row.step, code, *row.scores["test"])

    outcome: Status = "killed"
    if is_file(out / SUMMARY) or (result and result.steps == step):
        outcome = "complete"
    elif is_file(out / STOPPED):
        outcome = "stopped"
    launch = LaunchEntry(data=data, code=code, first_step=0, last_step=step, outcome=outcome, result=result)
    return RunRecord(provenance.get("id", ""), outcome, step, data, code, launches=(launch,))


def read_summary(out: Path) -> dict[str, Any]:
    """Return the summary in `out`, or nothing if it is missing or damaged. The log then has the scores."""
    with suppress(ValueError):
        summary = read_object(out / SUMMARY) or {}
        if isinstance(summary.get("steps"), int) and isinstance(summary.get("test_loss"), int | float):
            return summary
    return {}


def logged_rows(out: Path) -> list[log.Row]:
    """Return the rows of the log in `out`, or none if it is damaged. A launch that needs the log reports that."""
    try:
        return [row for row in log.read(out / LOG) if row.step]
    except ValueError:
        return []
