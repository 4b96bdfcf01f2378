"""`hpcdist timeline`: explain a run that HPCDIST_TIMELINE has recorded."""

from __future__ import annotations

import json
import re
from pathlib import Path

import click

from hpcdist.timeline.clocks import align
from hpcdist.timeline.events import Timeline, read_record, shortened
from hpcdist.timeline.figure import draw
from hpcdist.timeline.summary import in_words, summarize
from hpcdist.timeline.trace import write_trace
from hpcdist.util.atomic_files import replacing
from hpcdist.util.parameters import reported
from hpcdist.util.recorder import VARIABLE

MOST_DETAILS = 4_000_000  # of all ranks together


def load(folder: Path) -> Timeline:
    """Return the aligned timeline in `folder`. Files that are damaged, or left from a larger job, are reported."""
    paths = [path for path in folder.iterdir() if re.fullmatch(r"rank-\d+\.npz", path.name)]
    records = {}
    for path in paths:
        try:
            record = read_record(path)
        except ValueError as error:
            click.echo(f"hpcdist: {error}", err=True)
        else:
            records[record.rank] = shortened(record, MOST_DETAILS // len(paths))
    current = [record for _, record in sorted(records.items()) if record.size == records[min(records)].size]
    if len(current) < len(records):
        click.echo(
            f"hpcdist: ignoring {len(records) - len(current)} of the files, which are from another job", err=True
        )
    if not any(len(record.events) for record in current):
        raise ValueError(f"{folder} has no recorded events; run a program that uses hpcdist with {VARIABLE}={folder}")
    result = Timeline(current)
    align(result)
    return result


@click.command()
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@reported(OSError)
def timeline(folder: Path) -> None:
    """Explain a run that was recorded with HPCDIST_TIMELINE=FOLDER.

    Writes timeline.json for Perfetto, timeline.png and summary.json to FOLDER.
    """
    recorded = load(folder)
    summary = summarize(recorded)
    click.echo("\n".join(in_words(summary)))
    path = folder / "summary.json"
    if path.exists() and b'"late_rank"' not in path.read_bytes():  # such as that of `hpcdist train`
        path = folder / "timeline-summary.json"
    with replacing(path) as draft:
        draft.write_text(json.dumps(summary, indent=1) + "\n")
    extent = "" if write_trace(recorded, folder / "timeline.json") else " (the latest events)"
    draw(recorded, folder / "timeline.png", summary["late_rank"])
    click.echo(f"Wrote timeline.json{extent}, timeline.png and {path.name} to {folder}")
