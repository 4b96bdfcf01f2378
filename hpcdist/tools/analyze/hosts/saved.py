"""Compare the hosts in saved logs, for `hpcdist analyze`."""

from __future__ import annotations

from collections.abc import Sequence

from hpcdist.sweep.record import grouped
from hpcdist.tools.analyze.hosts.diagnosis import diagnose
from hpcdist.tools.analyze.hosts.report import Comparison
from hpcdist.tools.analyze.hosts.results import compared, kind, runs_of, slow_times
from hpcdist.tools.analyze.logs.curve import Curve
from hpcdist.util.hostlist import is_name, natural

Table = tuple[str, Curve]  # (name of the log, table)


def are_comparable(tables: Sequence[Table]) -> bool:
    """Return whether the tables repeat a test on different hosts: on two sets in several logs, or on three in one."""
    curves = [curve for _, curve in tables if _names_hosts(curve)]
    failed = [curve for curve in curves if not curve.points]
    least = 2 if len({log for log, _ in tables}) > 1 else 3
    for same in grouped((curve for curve in curves if curve.points), kind).values():
        peers = [*same, *(curve for curve in failed if len(curve.host_names) == len(same[0].host_names))]
        if len({frozenset(curve.host_names) for curve in peers}) >= least:
            return True
    return False


def compare(tables: Sequence[Table], unread: Sequence[str] = ()) -> Comparison:
    """Compare the hosts of `tables`. `unread` has the errors of logs that could not be read."""
    sourced = [(f"{log}, line {curve.start or curve.line}", curve) for log, curve in tables]
    runs = runs_of(table for table in sourced if _names_hosts(table[1]))
    results, baselines = compared(runs)
    used = {result.source for result in results}
    skipped = [*unread, *(f"{source}: not all hosts are named" for source, curve in sourced if not _names_hosts(curve))]
    skipped += [f"{run.source}: no other hosts ran this test at its sizes" for run in runs if run.source not in used]
    hosts = sorted({host for result in results for host in result.hosts}, key=natural)
    diagnosis = diagnose(hosts, results)
    bad = {run.source: what for run, what in slow_times(runs)}
    bad |= {result.source: result.problem for result in results if result.problem}
    doubts = [] if diagnosis.faults else [f"{source}: {what}; repeat this test" for source, what in bad.items()]
    return Comparison(results, baselines, diagnosis, skipped=skipped, doubts=doubts)


def _names_hosts(curve: Curve) -> bool:
    """Return whether the log lists all hosts of a table, with names that are safe to print in a command."""
    names = curve.host_names
    return len(names) >= max(1, curve.hosts) and all(map(is_name, names))
