"""`hpcdist merge`: combine the JSON results of sweeps. It does not need MPI."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict
from datetime import datetime
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

import click

from hpcdist.collectives.choose.table import Rule, Selection
from hpcdist.schedule import cost
from hpcdist.sweep import report, speedups, tune
from hpcdist.sweep.headers import check_header
from hpcdist.sweep.reader import INVALID_FILE, read_json
from hpcdist.sweep.record import (
    VERSION,
    Record,
    gpus_of,
    grouped,
    labelled,
    on_default_route,
    point,
    point_as_run,
    write_csv,
)
from hpcdist.util import atomic_files, typed_json
from hpcdist.util.parameters import comparison_options, reported
from hpcdist.util.sizes import plural
from hpcdist.util.text_files import printable

FILE = click.Path(dir_okay=False, path_type=Path)
REPORT = click.Path(exists=True, dir_okay=False, path_type=Path)
ONLY_WHOLE_NODES = "note: the table has rules only for whole nodes, and none from a study's other rank counts"


@click.command()
@click.argument("sweeps", nargs=-1, required=True, type=REPORT)
@click.option("--json", "json_", type=FILE, help="Write the merged results to this JSON file.")
@click.option("--csv", type=FILE, help="Write the merged results to this CSV file.")
@click.option(
    "--figure",
    "figure_",
    type=FILE,
    help="Plot bus bandwidth against size, one panel per rank count, to this .png, .svg or .pdf file. "
    "Without a suffix, .png and .svg.",
)
@click.option(
    "--ratios",
    type=FILE,
    help="Plot the speed-up of hpcdist over the MPI library to this file, as for --figure.",
)
@click.option(
    "--scaling",
    type=FILE,
    help="Plot bandwidth and latency against ranks, and the fastest algorithm by size and rank count, to this file, "
    "as for --figure.",
)
@click.option("--tune", "table", type=FILE, help='Write a selection table for algorithm="auto" to this file.')
@comparison_options
@click.option(
    "--speedup",
    "speedup_files",
    type=FILE,
    multiple=True,
    help="Write the speed-ups over --baseline to this file: a figure for .png, .svg or .pdf, and a table for .md or "
    ".tex. Repeat this for each file.",
)
@reported(OSError, ValueError)
def merge(
    sweeps: tuple[Path, ...],
    json_: Path | None,
    csv: Path | None,
    figure_: Path | None,
    ratios: Path | None,
    scaling: Path | None,
    table: Path | None,
    baseline: str | None,
    labels: tuple[tuple[str, str], ...],
    speedup_files: tuple[Path, ...],
) -> None:
    """Merge the files that several sweeps wrote with --json.

        hpcdist merge sweep-*-nodes.json --figure busbw --tune selection.json

    If several sweeps contain the same measurement, the latest is used; to draw both, plot their --csv files yourself.
    Measurements with the default segment size count as the same, even if releases chose different sizes. The exit code
    is 1 if any sweep recorded a wrong result.
    """
    if speedup_files and not baseline:
        raise ValueError("--speedup needs --baseline")
    for file in speedup_files:
        if file.suffix not in speedups.SUFFIXES:
            raise ValueError(f"--speedup must end in one of {', '.join(speedups.SUFFIXES)}; got {file}")
    heads, records, owners = collect(sweeps)
    speedups.require_known(baseline, labels, {record.algorithm for record in records})
    for head in heads:
        remark = ", interrupted: the results are incomplete" if head["interrupted"] else ""
        click.echo(printable(f"{head['file']}: {head['machine']['ranks']} ranks, {head['start_time']}{remark}"))
    outputs = Outputs(json_, csv, table, figure_, ratios, scaling, baseline=baseline, speedups=speedup_files)
    rules = outputs.write_tables(heads, records, owners)
    if table and any(map(_splits_node, heads)):
        click.echo(ONLY_WHOLE_NODES)
    with labelled(dict(labels)):
        notes = outputs.draw(heads, records)
    for line in (*report.fastest_summary(records), *report.format_rules(rules), *notes):
        click.echo(printable(line))
    sys.exit(int(any(record.wrong for record in records)))


class Outputs(NamedTuple):
    """The files for merged results. The methods take the results of `collect`, and skip the files that are None."""

    json: Path | None = None
    csv: Path | None = None
    table: Path | None = None
    figure: Path | None = None
    ratios: Path | None = None
    scaling: Path | None = None
    has_all_paths: bool = True  # in the figures over sizes
    baseline: str | None = None
    speedups: Sequence[Path] = ()  # over the baseline

    def write_tables(self, heads: list[dict[str, Any]], records: list[Record], owners: list[int]) -> Sequence[Rule]:
        """Write the JSON file, the CSV file and the selection table, and return the rules that were written."""
        if self.json:
            _write_json(self.json, heads, records, owners)
        if self.csv:
            write_csv(self.csv, records)
        if not self.table:
            return ()
        # A rule from part of a node would also apply to jobs that have as many ranks in another layout.
        whole = [head for head in heads if not _splits_node(head)] or heads
        rules = tune.rules(_for_table(heads, records, owners), tune.links_of(whole[-1]["machine"]))
        _write_table(self.table, whole, rules)
        return rules

    def draw(self, heads: list[dict[str, Any]], records: list[Record]) -> list[str]:
        """Write the figures and the speed-ups. Return a comment on each figure without data, and the speed-ups."""
        from hpcdist.sweep import figure, scaling  # in a study, only rank 0 needs Matplotlib

        notes = scaling.write(records, heads[-1], self.scaling) if self.scaling else []
        machines = [head["machine"] for head in heads]
        shown = records if self.has_all_paths else on_default_route(records)
        notes += figure.write(shown, self.figure, self.ratios, gpus_of(machines))
        if self.baseline:
            notes += speedups.write(records, self.baseline, self.speedups, machines)
        return notes


def _print_note(note: str) -> None:
    click.echo(printable(note), err=True)


def collect(
    paths: tuple[Path, ...], note: Callable[[str], object] = _print_note
) -> tuple[list[dict[str, Any]], list[Record], list[int]]:
    """Read the JSON result files of sweeps, and return (headers, records, index of each record's header).

    A header describes one sweep, and a record is one measurement.

    The headers are sorted by rank count and then by start time. Of duplicate measurements, only the latest is kept.
    `note` is told of that, and of results that are hard to compare.

    Raises:
        OSError: If a file cannot be read.
        ValueError: If a file is not a sweep result.
    """
    reports = [sweep for path in paths for sweep in _reports(path)]
    reports.sort(key=lambda report: _merge_order(report[0]))
    latest = {point(record): (record, number) for number, (_, records) in enumerate(reports) for record in records}
    newest = {point_as_run(record): number for record, number in sorted(latest.values(), key=itemgetter(1))}
    latest = {key: pair for key, pair in latest.items() if newest[point_as_run(pair[0])] == pair[1]}
    records = [record for record, _ in latest.values()]
    kept = set(records)
    for head, own in reports:
        if replaced := sum(record not in kept for record in own):
            note(
                f"note: {replaced} of the {len(own)} results of {head['file']} are left out, for those of a later sweep"
            )
    for key, what in (("mpi", "MPI libraries"), ("cpu", "processors"), ("link_rate", "link rates in bytes/s")):
        if len(kinds := {str(head["machine"][key]) for head, _ in reports if head["machine"].get(key)}) > 1:
            note(f"warning: the sweeps have different {what}: {'; '.join(sorted(kinds))}")
    if len(slowdowns := {record.slowdown for record in records if record.nodes > 1}) > 1:
        note(f"warning: the sweeps have different slowdowns: {'; '.join(f'{each:g}' for each in sorted(slowdowns))}")
    rivals = grouped(latest.values(), lambda pair: _comparison(pair[0])).values()
    if mixed := sum(len({owner for _, owner in pairs}) > 1 for pairs in rivals):
        note(f"warning: at {plural(mixed, 'size')}, the algorithms are from different sweeps, so drift may decide")
    return [head for head, _ in reports], records, [owner for _, owner in latest.values()]


def _comparison(record: Record) -> tuple:
    return record.collective, record.ranks, record.nodes, record.memory, record.dtype, record.op, record.nbytes


def _splits_node(head: dict[str, Any]) -> bool:
    return bool(head.get("config", {}).get("splits_node"))


def _merge_order(head: dict[str, Any]) -> tuple[int, float]:
    return head["machine"]["ranks"], datetime.fromisoformat(head["start_time"]).timestamp()


def _reports(path: Path) -> list[tuple[dict[str, Any], list[Record]]]:
    """Return (header, records) for each sweep in a file; a merged file contains several."""
    head, records = read_json(path)
    check_header(head, len(records), f"{path}: {INVALID_FILE}")
    if "sweeps" not in head:
        return [({"file": str(path), **head}, records)]
    owners = head["owners"]
    return [
        (
            {"file": str(path), **each},
            [record for record, owner in zip(records, owners, strict=True) if owner == number],
        )
        for number, each in enumerate(head["sweeps"])
    ]


def _write_json(path: Path, heads: list[dict[str, Any]], records: list[Record], owners: list[int]) -> None:
    latest = {head["machine"]["ranks"]: number for number, head in enumerate(heads)}
    in_force = {*owners, *latest.values()}  # the other sweeps have been measured again
    document = {
        "version": VERSION,
        "model": _model(heads),
        "interrupted": any(heads[number]["interrupted"] for number in in_force),
        "sweeps": heads,
        "owners": owners,  # for each result, its index in "sweeps"
        "results": [asdict(record) for record in records],
    }
    atomic_files.write_text(path, typed_json.text(document))


def _for_table(heads: list[dict[str, Any]], records: list[Record], owners: list[int]) -> list[Record]:
    """Return the records of whole nodes, with the path that each one's sweep has stored for a FILE.py:FUNCTION."""
    return [
        tune.with_paths([record], heads[owner].get("config", {}), f"{heads[owner]['file']}: config")[0]
        for record, owner in zip(records, owners, strict=True)
        if not _splits_node(heads[owner])
    ]


def _write_table(path: Path, heads: list[dict[str, Any]], rules: Sequence[Rule]) -> None:
    provenance = {"sweeps": [{name: head[name] for name in ("file", "command", "start_time")} for head in heads]}
    Selection(tuple(rules), cost.Model.from_dict(_model(heads)), provenance, str(path)).write(path)


def _model(heads: list[dict[str, Any]]) -> dict[str, Any]:
    """Choose the cost model for merged results: the one fitted by the sweep with the most ranks.

    The model is used for rank counts that were not measured, and those are usually larger.
    """
    return heads[-1]["model"]
