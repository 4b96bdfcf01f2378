"""Bring a sweep file that an earlier release wrote into today's form."""

from __future__ import annotations

import shlex
from dataclasses import replace
from typing import Any

from hpcdist.device.paths import PEER
from hpcdist.sweep.headers import check_header
from hpcdist.sweep.record import Record, is_schedule


def upgraded(document: dict[str, Any], records: list[Record], where: str) -> tuple[dict[str, Any], list[Record]]:
    """Return the header of a parsed file and its `records`, with today's names and with the keys that it lacks.

    Raises:
        ValueError: If a missing key must be derived from a header that is invalid. The message starts with `where`.
    """
    head = {key: value for key, value in document.items() if key != "results"}
    records = [replace(record, path=PEER) if record.path == "direct" else record for record in records]
    if "sweeps" in head and head.get("owners") is None:  # a merged file of release ccea8a9
        check_header(head, len(records), where)
        head["owners"] = [_likely_owner(head["sweeps"], record) for record in records]
    if any("is_default_segment" not in row for row in document["results"]):  # a file of 0.9.0 or earlier
        check_header(head, len(records), where)
        sweeps = [head["sweeps"][owner] for owner in head["owners"]] if "sweeps" in head else [head] * len(records)
        records = [_with_default_marked(sweep, record) for sweep, record in zip(sweeps, records, strict=True)]
    return head, records


def _likely_owner(sweeps: list[dict[str, Any]], record: Record) -> int:
    """Return the index of the latest sweep with the record's number of ranks, preferably one with its command line."""
    fits = [
        (sweep["machine"]["ranks"] == record.ranks, shlex.join(sweep["command"]) == record.command, number)
        for number, sweep in enumerate(sweeps)
    ]
    return max(fits)[-1]


def _with_default_marked(sweep: dict[str, Any], record: Record) -> Record:
    """Set `is_default_segment` from the options of the record's sweep."""
    if sweep.get("config", {}).get("segment_bytes") != []:
        return record
    return replace(record, is_default_segment=bool(record.segment_nbytes) and is_schedule(record.algorithm))
