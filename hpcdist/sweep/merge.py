"""Sweeps of several jobs, without MPI: `hpcdist merge` makes one report of them, `hpcdist compare` compares two."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from statistics import geometric_mean
from typing import Any

import click

from hpcdist.simulate import cost
from hpcdist.sweep import figure, report, tune
from hpcdist.sweep.collectives import ALLREDUCE
from hpcdist.sweep.record import VERSION, Record, grouped, point, read_json, segment_name, write_csv
from hpcdist.tuning.table import Rule, Selection
from hpcdist.util import atomic_files, typed_json
from hpcdist.util.parameters import reported
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import format_bytes

FILE = click.Path(dir_okay=False, path_type=Path)
REPORT = click.Path(exists=True, dir_okay=False, path_type=Path)
LEAST = 0.05  # the least change of the median that is one, however quiet the samples were
ROW = "{:<30}  {:>9}  {:>12}  {:>12}  {:>7}  {}"


@click.command()
@click.argument("sweeps", nargs=-1, required=True, type=REPORT)
@click.option("--json", "json_", type=FILE, help="Write all results to this file.")
@click.option("--csv", type=FILE, help="Write all results to this file.")
@click.option("--figure", "figure_", type=FILE, help="Draw busbw over size, a panel for each number of ranks.")
@click.option(
    "--ratios",
    type=FILE,
    help="Draw the MPI library's time over ours, files as for --figure.",
)
@click.option("--tune", "table", type=FILE, help='Write the selection table that algorithm="auto" reads.')
@reported(OSError, ValueError)
def merge(
    sweeps: tuple[Path, ...],
    json_: Path | None,
    csv: Path | None,
    figure_: Path | None,
    ratios: Path | None,
    table: Path | None,
) -> None:
    """Put together what several sweeps wrote with --json.

        hpcdist merge sweep-*-nodes.json --figure busbw --tune selection.json

    A point that several of them measured counts as in the latest. The exit code is 1 if any element was wrong.
    """
    heads, records, owners = collect(sweeps)
    for head in heads:
        remark = ", interrupted: only its first sizes are there" if head["interrupted"] else ""
        click.echo(f"{head['file']}: {head['machine']['ranks']} ranks, {head['start_time']}{remark}")
    for line in report.answer(records):
        click.echo(line)
    if json_:
        _write_json(json_, heads, records, owners)
    if csv:
        write_csv(csv, records)
    if table:
        rules = tune.rules(records)
        _write_table(table, heads, rules)
        for line in report.in_words(rules):
            click.echo(line)
    for line in figure.write(records, figure_, ratios):
        click.echo(line)
    sys.exit(int(any(record.wrong for record in records)))


def collect(paths: tuple[Path, ...]) -> tuple[list[dict[str, Any]], list[Record], list[int]]:
    """The heads of all reports, by number of ranks and then by time; their records without repetitions; whose each is.

    Raises:
        OSError, ValueError: if a file cannot be read or is no report of a sweep.
    """
    reports = [report for path in paths for report in _reports(path)]
    reports.sort(key=lambda report: (report[0]["machine"]["ranks"], datetime.fromisoformat(report[0]["start_time"])))
    latest = {point(record): (record, number) for number, (_, records) in enumerate(reports) for record in records}
    return [head for head, _ in reports], [record for record, _ in latest.values()], [own for _, own in latest.values()]


def _reports(path: Path) -> list[tuple[dict[str, Any], list[Record]]]:
    """The head and the records of a sweep, or of all that were merged into a file."""
    head, records = read_json(path)
    if "sweeps" not in head:
        return [({"file": str(path), **head}, records)]
    owners = head["owners"] if "owners" in head else _guess_owners(head["sweeps"], records)
    return [
        (each, [record for record, owner in zip(records, owners, strict=True) if owner == number])
        for number, each in enumerate(head["sweeps"])
    ]


def _guess_owners(heads: list[dict[str, Any]], records: list[Record]) -> list[int]:
    """Return the index of each record's sweep, which merged files of release ccea8a9 do not store.

    It is the latest sweep with the record's number of ranks, preferably one with the record's command.
    """

    def owner(record: Record) -> int:
        fits = [
            (head["machine"]["ranks"] == record.ranks, shlex.join(head["command"]) == record.command, number)
            for number, head in enumerate(heads)
        ]
        return max(fits)[-1]

    return [owner(record) for record in records]


def _write_json(path: Path, heads: list[dict[str, Any]], records: list[Record], owners: list[int]) -> None:
    document = {
        "version": VERSION,
        "model": _model(heads),
        "interrupted": any(head["interrupted"] for head in heads),
        "sweeps": heads,
        "owners": owners,  # of each result, its sweep
        "results": [asdict(record) for record in records],
    }
    atomic_files.write_text(path, typed_json.text(document))


def _write_table(path: Path, heads: list[dict[str, Any]], rules: Sequence[Rule]) -> None:
    provenance = {"sweeps": [{name: head[name] for name in ("file", "command", "start_time")} for head in heads]}
    Selection(tuple(rules), cost.Model.from_dict(_model(heads)), provenance, str(path)).write(path)


def _model(heads: list[dict[str, Any]]) -> dict[str, Any]:
    """The prices that the sweep with most ranks found: numbers of ranks that nobody measured are mostly larger."""
    return heads[-1]["model"]


# --- two of them beside each other ---


@click.command()
@click.argument("before", type=REPORT)
@click.argument("after", type=REPORT)
@reported(OSError, ValueError)
def compare(before: Path, after: Path) -> None:
    """Set the sweep AFTER beside the sweep BEFORE, case by case.

    A case is faster or slower where the medians are further apart than 5 %, and further than the samples of both sweeps
    scatter: from their fastest to their median, or of sweeps with --repeat from run to run. The exit code is 1 if any
    case is slower.
    """
    (_, old, _), (_, new, _) = collect((before,)), collect((after,))
    known = {point(each): each for each in old}
    pairs = [(known[point(each)], each) for each in new if point(each) in known]
    if not pairs:
        raise click.ClickException(f"{before} and {after} have no case in common")
    for line in text(pairs):
        click.echo(line)
    alone = len(old) + len(new) - 2 * len(pairs)
    if alone:
        click.echo(f"{alone} cases are in one of the two only")
    sys.exit(int(any(verdict(*pair) == "slower" for pair in pairs)))


def text(pairs: Sequence[tuple[Record, Record]]) -> Iterator[str]:
    """A line for each case that differs, and what it comes to for each algorithm."""
    yield ROW.format("algorithm, segment", "size", "before (us)", "after (us)", "ratio", "")
    for old, new in pairs:
        if (said := verdict(old, new)) != "even":
            what = f"{_name(new)}, {segment_name(new.segment_nbytes)}"
            us = (each.time_us_p50 for each in (old, new))
            where = f"{said}: {new.ranks} ranks, {new.dtype}, {new.op}, {new.placement}"
            yield ROW.format(what, format_bytes(new.nbytes), *map(digits, us), f"{ratio(old, new):.2f}", where)
    for name, group in grouped(pairs, lambda pair: _name(pair[1])).items():
        mean = geometric_mean(ratio(*pair) for pair in group)
        verdicts = [verdict(*pair) for pair in group]
        counts = ", ".join(f"{verdicts.count(each)} {each}" for each in ("faster", "even", "slower"))
        yield f"{name}: {mean:.3f} of the time before, the geometric mean of {len(group)} cases: {counts}"


def _name(record: Record) -> str:
    """The algorithm, and of which collective it is where that is no all-reduce."""
    return record.algorithm if record.collective == ALLREDUCE else f"{record.collective} {record.algorithm}"


def ratio(old: Record, new: Record) -> float:
    """The median time after over that before."""
    return new.time_us_p50 / old.time_us_p50


def verdict(old: Record, new: Record) -> str:
    """Whether a case is faster, even or slower, given how its samples scatter."""
    noise = max(old.scatter, new.scatter)
    change = ratio(old, new)
    if 1 / max(noise, 1 + LEAST) <= change <= max(noise, 1 + LEAST):
        return "even"
    return "slower" if change > 1 else "faster"
