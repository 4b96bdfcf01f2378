"""The migration of a run's logs, log.csv and decisions.jsonl, from any release."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from hpcdist.train.settings.config import Config
from hpcdist.train.settings.migration import completed, corrections, ignored_settings

if TYPE_CHECKING:
    from hpcdist.train.output.log import Row


def current_row(batch: int, epoch_samples: int, row: Row) -> Row:
    """Return a row of log.csv with its batch size. The first release logged none, and had only a fixed `batch`."""
    if row.batch:
        return row
    steps_per_epoch = -(-epoch_samples // batch)
    return replace(row, batch=min(batch, epoch_samples - (row.step - 1) % steps_per_epoch * batch))


def current_head(head: dict[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return a header line of a decision log with complete settings, and a warning for each method that has changed.

    Format 1 has no key "format". Its settings show which methods the launch had.
    """
    stored = head["settings"]
    warnings = []
    if "format" not in head:
        warnings = corrections(stored, len(head["ranks"]))
        stored = stored | ignored_settings(stored)
    return {"device": Config.device, **head, "settings": completed(stored, Config().lasting())}, warnings
