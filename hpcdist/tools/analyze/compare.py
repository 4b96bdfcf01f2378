"""`hpcdist compare`: find the differences between two sweeps or two benchmark logs."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import geometric_mean
from typing import Any

import click

from hpcdist.device.paths import AUTO
from hpcdist.sweep.collectives import ALLREDUCE, OF_NCCL
from hpcdist.sweep.merge import REPORT, collect
from hpcdist.sweep.record import UNDECIDED, Record, grouped, is_schedule, point, point_as_run, segment_name
from hpcdist.tools.analyze import logs
from hpcdist.tools.analyze.logs import comparison
from hpcdist.tools.analyze.logs.curve import OSU, Curve
from hpcdist.tools.analyze.logs.sweeps import blames, failures_of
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
    times must differ by more than 10 %, in place or out of place. The slowest of several cycles or runs may take 50 %
    longer. The exit code is 1 if any measurement is slower, or if AFTER has wrong results, failed or did not finish.

    OSU prints no last line, so its log counts as unfinished if it lacks the largest sizes of BEFORE.
    """
    if not (logs.is_sweep_json(before) and logs.is_sweep_json(after)):
        sys.exit(_compare_logs(before, after))
    old_heads, old, old_owners = collect((before,))
    new_heads, new, new_owners = collect((after,))
    _print_problems(before, _sweep_problems(old_heads, old, old_owners))
    has_failed = _print_problems(after, _sweep_problems(new_heads, new, new_owners))
    names_no_path = all(head.get("config", {}).get("path") == [AUTO] for head in (*old_heads, *new_heads))
    pairs = _pairs(old, new, names_no_path)
    if not pairs:
        raise click.ClickException(
            f"{before} and {after} have no case in common; compare sweeps with the same ranks, algorithms, sizes "
            "and dtypes"
        )
    failures = [failure for owner in set(new_owners) for failure in failures_of(new_heads[owner])]
    wrong = {_name(record) for record in new if record.wrong or blames(failures, record.algorithm)}
    for line in text([pair for pair in pairs if _name(pair[1]) not in wrong]):
        click.echo(printable(line))
    alone = len(old) + len(new) - 2 * len(pairs)
    if alone:
        click.echo(f"{alone} cases appear in only one of the two sweeps")
    sys.exit(int(has_failed or any(verdict(*pair) == "slower" for pair in pairs)))


def _print_problems(path: Path, problems: Iterable[str]) -> bool:
    """Print what is wrong with the runs in a file, and return whether anything is."""
    distinct = dict.fromkeys(problems)
    for problem in distinct:
        click.echo(printable(f"{path}: {problem}"))
    return bool(distinct)


def _sweep_problems(heads: Sequence[dict[str, Any]], records: Sequence[Record], owners: Sequence[int]) -> Iterator[str]:
    if wrong := sorted({_name(record) for record in records if record.wrong}):
        yield f"WRONG results of {', '.join(wrong)}"
    for owner in sorted({*owners, len(heads) - 1}):  # the other sweeps of a merged file were measured again
        yield from failures_of(heads[owner])


def _is_cut_off(pairs: Sequence[comparison.Pair]) -> bool:
    return any(old.tool == new.tool and old.end and not new.end for old, new, _ in pairs)


def _missing_sizes(pairs: Sequence[comparison.Pair]) -> Iterator[str]:
    """Describe the OSU tables that end earlier than before. OSU prints no last line that would rule out a hang."""
    last_runs = {id(old): (old, new) for old, new, _ in pairs if old.tool == new.tool == OSU}
    for old, new in last_runs.values():
        before, after = max(old.points).size, max(new.points).size
        if after < before:
            yield (
                f"{new.title} ends after {format_bytes(after)} instead of {format_bytes(before)}: the run hung or was "
                "killed, or it had a smaller -m; in that case, compare runs with the same -m"
            )


def _log_problems(curves: Iterable[Curve]) -> Iterator[str]:
    for curve in curves:
        for problem in curve.problems:  # all tables of a run share its failures, which name their line
            yield problem if problem.endswith(curve.failures) else f"{curve.title}: {problem}"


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
    old, new = logs.read(before), logs.read(after)
    pairs, alone = comparison.paired(old, new)
    problems = [*_log_problems(new)]
    if alone and not problems and _is_cut_off(pairs):
        problems.append("the log lacks measurements and the benchmark's last line; the run hung or was killed")
    problems = problems or [*_missing_sizes(pairs)]
    _print_problems(before, _log_problems(old))
    has_failed = _print_problems(after, problems)
    if not pairs:
        raise click.ClickException(
            f"{before} and {after} have no case in common; compare logs with the same collective, ranks and sizes"
        )
    if alone:
        click.echo(f"{alone} cases appear in only one of the two logs")
    for _, curve, changes in pairs:
        for line in () if curve.wrong else comparison.text(curve, changes):
            click.echo(printable(line))
    return int(has_failed or any(change.verdict == "slower" for pair in pairs for change in pair.changes))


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
    if new.range[1] > comparison.UNSTEADY * old.scatter * old.time_us_p50:  # new noise excuses only so much
        return "slower"
    noise = max(old.scatter, new.scatter)
    change = ratio(old, new)
    if 1 / (1 + LEAST) <= change <= 1 + LEAST:
        return "even"
    if 1 / noise <= change <= noise:
        return UNDECIDED
    return "slower" if change > 1 else "faster"
