"""Find the lines with which a benchmark, an MPI library or a launcher reports a failure, and their runs."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable, Sequence

from hpcdist.sweep.record import grouped
from hpcdist.tools.analyze.logs.curve import Curve, Line, quoted

LAUNCHER = "launcher"  # the tool of a failure that is outside every run
_FAILURE = re.compile(
    r"""Test\ (?:(?:NCCL|CUDA|HIP|MPI)\ )?(?:failure|timeout)\b                  # nccl-tests
    | NCCL\ WARN\ .*(?:Got\ completion\ .*(?:error|status)|(?:Cuda|HIP)\ failure)
    | srun:\ error:\ .*(?:\ tasks?\ \d|Node\ failure|launch\ failed|Unable\ to)  # Slurm
    | \*\*\*\ (?:STEP|JOB)\ .*\ CANCELLED | \boom[-_]kill\ event
    | ^\#\ (?:FAILED:|interrupted:\ only)                                        # hpcdist sweep
    | PBS:\ job\ killed
    | (?:mpirun|mpiexec|prterun)\ (?:noticed|detected|has\ exited|was\ unable)   # Open MPI
    | Primary\ job\ +terminated\ normally | MPI_ABORT\ was\ invoked | An\ error\ occurred\ in\ MPI_
    | (?:ORTE|PRTE)\ (?:has\ lost\ communication|was\ unable)
    | BAD\ TERMINATION | Fatal\ error\ in\ (?:P?MPI_|internal_) | called\ MPI_Abort  # MPICH
    | \bUCX\s+(?:ERROR|FATAL)\b | Caught\ signal\ \d
    | Segmentation\ fault | Bus\ error | \(core\ dumped\)""",
    re.VERBOSE,
)
_WRONG_FUNCTION = re.compile(r"# warning: (\S+) is (?:unsafe|wrong for) ")  # a sweep's checks after its tables


def with_failures(curves: Sequence[Curve], lines: Iterable[Line]) -> list[Curve]:
    """Add each failure in `lines` to the tables of its run.

    Returns:
        `curves`, and a curve without points for the failures in each gap between runs, such as a failed launch.
    """
    runs = grouped(curves, lambda curve: curve.start or curve.line)
    starts = sorted(runs)
    gaps: dict[int, Curve] = {}
    for number, text in lines:
        if function := _WRONG_FUNCTION.match(text):
            for curve in curves:
                curve.wrong += curve.line < number and curve.variant.rpartition(",")[0] == function[1]
        if not _FAILURE.search(text):
            continue
        at = bisect_right(starts, number)
        run = runs[starts[at - 1]] if at else []
        # A benchmark that has found wrong results exits with an error after its last line.
        if not run or (0 < run[0].end < number and not any(curve.wrong for curve in run)):
            run = [gaps.setdefault(at, Curve(LAUNCHER, number))]
        for curve in run:
            curve.failures = (*curve.failures, quoted(number, text))[:5]
    return [*curves, *gaps.values()]
