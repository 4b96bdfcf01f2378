"""`hpcdist compare`: find the differences between two sweeps or two benchmark logs."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import geometric_mean

import click

from hpcdist.device.paths import AUTO
from hpcdist.sweep.collectives import ALLREDUCE, OF_NCCL
from hpcdist.sweep.merge import REPORT, collect
from hpcdist.sweep.record import UNDECIDED, Record, grouped, is_schedule, point, point_as_run, segment_name
from hpcdist.tools.analyze import logs
from hpcdist.tools.analyze.logs import comparison
from hpcdist.util.parameters import reported
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import format_bytes
from hpcdist.util.text_files import printable

LEAST = 0.05  # smallest relative change of the median that is reported, even without noise
ROW = "{:<30}  {:>9}  {:>12}  {:>12}  {:>7}  {}"


@click.command()
@click.argument("before", type=REPORT)
@click.argument("after", type=REPORT)
@reported(OSError, ValueError)
def compare(before: Path, after: Path) -> None:
    """Compare the times in BEFORE and AFTER: results of `hpcdist sweep`, or logs of nccl-tests, OSU or IMB.

    Between two files of `hpcdist sweep --json`, a measurement counts as faster or slower if the medians differ by more
    than 5 % and by more than the noise of both sweeps. The noise is the ratio of the median to the fastest sample, or
    the run-to-run spread of a sweep with --repeat. A larger difference within the noise is undecided. In logs, the
    times must differ by more than 10 %. The exit code is 1 if any measurement is slower, or if the later sweep has
    wrong results.
    """
    if not (logs.is_sweep_json(before) and logs.is_sweep_json(after)):
        sys.exit(_compare_logs(before, after))
    old_heads, old, _ = collect((before,))
    new_heads, new, _ = collect((after,))
    names_no_path = all(head.get("config", {}).get("path") == [AUTO] for head in (*old_heads, *new_heads))
    pairs = _pairs(old, new, names_no_path)
    if not pairs:
        raise click.ClickException(
            f"{before} and {after} have no case in common; compare sweeps with the same ranks, algorithms, sizes "
            "and dtypes"
        )
    for line in text(pairs):
        click.echo(printable(line))
    for path, records in ((before, old), (after, new)):
        if wrong := sorted({_name(record) for record in records if record.wrong}):
            click.echo(printable(f"warning: {path} has WRONG results of {', '.join(wrong)}"))
    alone = len(old) + len(new) - 2 * len(pairs)
    if alone:
        click.echo(f"{alone} cases appear in only one of the two sweeps")
    sys.exit(int(any(record.wrong for record in new) or any(verdict(*pair) == "slower" for pair in pairs)))


def _pairs(old: Sequence[Record], new: Sequence[Record], names_no_path: bool = False) -> list[tuple[Record, Record]]:
    """Match the same measurements, also if a default has changed between the sweeps.

    The last resort ignores the data paths that the user has not chosen: those within a node, and NCCL's.
    """

    def loosely(record: Record) -> tuple:
        is_derived = record.algorithm in OF_NCCL or (names_no_path and is_schedule(record.algorithm))
        return point(replace(record, node_path=None, path="" if is_derived else record.path))

    partners: dict[Record, Record] = {}
    for key in (point, point_as_run, loosely):
        taken = set(partners.values())
        free = {key(each): each for each in old if each not in taken}
        for each in new:
            if each not in partners and key(each) in free:
                partners[each] = free.pop(key(each))
    return [(partners[each], each) for each in new if each in partners]


def _compare_logs(before: Path, after: Path) -> int:
    """Print the differences between two benchmark logs, and return the exit code."""
    if not (pairs := comparison.changes(logs.read(before), logs.read(after), lambda note: click.echo(printable(note)))):
        raise click.ClickException(
            f"{before} and {after} have no case in common; compare logs with the same collective, ranks and sizes"
        )
    for curve, changes in pairs:
        for line in comparison.text(curve, changes):
            click.echo(printable(line))
    return int(any(change.verdict == "slower" for _, changes in pairs for change in changes))


def text(pairs: Sequence[tuple[Record, Record]]) -> Iterator[str]:
    """Yield the output of `hpcdist compare`: a line per (before, after) pair that differs, then one per algorithm."""
    yield ROW.format("algorithm, segment", "size", "before (us)", "after (us)", "ratio", "")
    for old, new in pairs:
        if (change := verdict(old, new)) in ("faster", "slower"):
            what = f"{_name(new)}, {segment_name(new.segment_nbytes)}"
            us = (each.time_us_p50 for each in (old, new))
            where = f"{change}: {new.ranks} ranks, {new.dtype}, {new.op}, {new.placement}"
            yield ROW.format(what, format_bytes(new.nbytes), *map(digits, us), f"{ratio(old, new):.2f}", where)
    for name, group in grouped(pairs, lambda pair: _name(pair[1])).items():
        mean = geometric_mean(ratio(*pair) for pair in group)
        verdicts = [verdict(*pair) for pair in group]
        counts = ", ".join(f"{verdicts.count(each)} {each}" for each in ("faster", "even", "slower"))
        if UNDECIDED in verdicts:
            counts += f", {verdicts.count(UNDECIDED)} {UNDECIDED}"
        yield f"{name}: after / before = {mean:.3f} (geometric mean of {len(group)} cases): {counts}"


def _name(record: Record) -> str:
    """Return the algorithm's name, prefixed with the collective unless that is all-reduce."""
    return record.algorithm if record.collective == ALLREDUCE else f"{record.collective} {record.algorithm}"


def ratio(old: Record, new: Record) -> float:
    """Return the new median time divided by the old one."""
    return new.time_us_p50 / old.time_us_p50


def verdict(old: Record, new: Record) -> str:
    """Return whether `new` is "faster" or "slower" than `old`, "even", or "undecided" because of the noise."""
    noise = max(old.scatter, new.scatter)
    change = ratio(old, new)
    if 1 / (1 + LEAST) <= change <= 1 + LEAST:
        return "even"
    if 1 / noise <= change <= noise:
        return UNDECIDED
    return "slower" if change > 1 else "faster"
