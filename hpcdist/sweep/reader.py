"""Read and validate the JSON file of a sweep."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from hpcdist.sweep import migration
from hpcdist.sweep.record import VERSION, Record
from hpcdist.util import typed_json
from hpcdist.util.formats import refuse_newer
from hpcdist.util.text_files import parse_json, read_text

INVALID_FILE = "not a valid result file of `hpcdist sweep --json`"


def read_json(path: Path) -> tuple[dict[str, Any], list[Record]]:
    """Read a sweep's JSON file, and return its header (all keys except `results`) and its records.

    Raises:
        OSError: If the file cannot be read.
        ValueError: If the file is not a sweep result in a supported format.
    """
    return from_json(parse_json(read_text(path), f"{path}: {INVALID_FILE}"), path)


def from_json(report: Any, path: Path) -> tuple[dict[str, Any], list[Record]]:
    """Validate the parsed content of a sweep's JSON file, and return its header and its records; see `read_json`."""
    where = f"{path}: {INVALID_FILE}"
    if not isinstance(report, dict) or "version" not in report:
        raise ValueError(f"{where}: it has no key 'version'")
    refuse_newer(report["version"], VERSION, str(path))
    if report["version"] != VERSION:
        raise ValueError(f"{path}: unsupported sweep format version {report['version']!r:.60}; expected {VERSION}")
    if "results" not in report:
        raise ValueError(f"{where}: it has no key 'results'")
    stored = typed_json.convert_exactly(report["results"], list[Record], f"{where}: results")
    head, records = migration.upgraded(report, stored, where)
    for number, record in enumerate(records):
        for name, problem in record.problems():
            raise ValueError(f"{where}: results[{number}].{name}: {problem}")
    return head, records
