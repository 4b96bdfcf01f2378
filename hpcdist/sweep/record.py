"""One measured result, and the JSON and CSV files that hold them all.

Times are microseconds and bandwidths decimal GB/s, as nccl-tests prints them, since people read these files.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from hpcdist.compat.formats import refuse_newer
from hpcdist.device.paths import HOST, current_name
from hpcdist.sweep.collectives import ALLREDUCE, COLLECTIVES
from hpcdist.util import atomic_files, typed_json
from hpcdist.util.sizes import format_bytes

T = TypeVar("T")

VERSION = 1
WHOLE = 1 << 30  # bytes of a segment from which on messages are whole: no message is larger
LIBRARY = COLLECTIVES[ALLREDUCE].library  # the name under which the MPI library's own all-reduce stands beside ours
CALL = "MPI_"  # before the name of any of its calls
FIXED = "library:"  # and before the names of its algorithms, where each is measured by itself
FIGURES = (".png", ".svg")


TIMES = tuple(f"time_us_{what}" for what in ("min", "p50", "mean", "p95", "p99", "max"))


def statistics(seconds: NDArray[np.float64]) -> dict[str, Any]:
    """`TIMES` of a record, from its samples in seconds; a percentile is a sample that was really measured."""
    us = seconds * 1e6
    p50, p95, p99 = np.percentile(us, (50, 95, 99), method="inverted_cdf").tolist()
    return dict(zip(TIMES, (us.min().item(), p50, us.mean().item(), p95, p99, us.max().item()), strict=True))


@dataclass(frozen=True)
class Record:
    """One algorithm at one point in one placement on one path: how long it took, what it sent, whether it was right.

    `iterations` operations ran back to back in each of `samples` samples, of which the times tell [us], each that of
    the slowest rank; bandwidths are of the median time.
    `sent_bytes` is what a rank sends, the mean over ranks, and `sent_bytes_max` what the busiest one sends,
    both counted as if chunks were of equal length. These, the prediction and the segment are None for the MPI
    library, which does not tell; one of its own algorithms may have been given a segment, though. `wrong` counts
    elements over all ranks, and is None if nothing was checked. `memory` is where the buffers lie, "host" or the kind
    of device, and `path` how they travel, "host" for host memory; nothing is predicted for device memory. `executor` is
    who ran the plan, as "compiled" or "bounce_buffers"; None for the MPI library, which has none.

    Of several sweeps in a row there are `runs`, and each statistic is the median over them; the medians of the single
    runs are from `run_us_min` to `run_us_max` [us], None for one run.
    """

    algorithm: str
    nbytes: int
    count: int
    dtype: str
    op: str
    placement: str
    ranks: int
    nodes: int
    segment_nbytes: int | None
    timing: str
    samples: int
    iterations: int
    time_us_min: float
    time_us_p50: float
    time_us_mean: float
    time_us_p95: float
    time_us_p99: float
    time_us_max: float
    algbw: float
    busbw: float
    sent_bytes: float | None
    sent_bytes_max: float | None
    predicted_us: float | None
    wrong: int | None
    library: str
    host: str
    command: str
    memory: str = HOST
    path: str = HOST
    executor: str | None = None
    collective: str = ALLREDUCE
    runs: int = 1
    run_us_min: float | None = None
    run_us_max: float | None = None

    @classmethod
    def of_runs(cls, runs: Sequence[Record]) -> Record:
        """The record of a point that was measured in several runs; what was wrong in one of them stays so."""
        if len(runs) == 1:
            return runs[0]
        times: dict[str, Any] = {name: float(np.median([getattr(run, name) for run in runs])) for name in TIMES}
        medians, last = [run.time_us_p50 for run in runs], runs[-1]
        algbw, busbw = bandwidths(last.nbytes, times["time_us_p50"] * 1e-6, last.ranks, last.collective)
        return replace(
            last,
            **times,
            algbw=algbw,
            busbw=busbw,
            samples=sum(run.samples for run in runs),
            wrong=None if last.wrong is None else sum(run.wrong or 0 for run in runs),
            runs=len(runs),
            run_us_min=min(medians),
            run_us_max=max(medians),
        )

    @property
    def scatter(self) -> float:
        """How far a median may be off, as a factor: as runs differ, or in one run from the fastest sample."""
        p50, (low, high) = self.time_us_p50, self.range
        return max(p50 / low, high / p50) if self.runs > 1 else p50 / self.time_us_min

    @property
    def range(self) -> tuple[float, float]:
        """The lowest and the highest median of a run [us]."""
        return self.run_us_min or self.time_us_p50, self.run_us_max or self.time_us_p50


def of_library(algorithm: str) -> bool:
    """Whether this is the MPI library's own, by its own choice of algorithm or by a fixed one."""
    return algorithm.startswith((CALL, FIXED))


def point(record: Record) -> tuple:
    """What tells one measurement from another."""
    return (
        record.ranks, record.nodes, record.dtype, record.op, record.nbytes,
        record.algorithm, record.segment_nbytes, record.placement, record.timing, record.memory, record.path,
        record.collective,
    )  # fmt: skip


def grouped(records: Iterable[T], key: Callable[[T], Any]) -> dict[Any, list[T]]:
    """Records, or what else, by key, in the order in which the keys first appear."""
    groups: dict[Any, list[T]] = {}
    for record in records:
        groups.setdefault(key(record), []).append(record)
    return groups


def labels(records: Iterable[Record]) -> dict[tuple[str, int | None], str]:
    """A name for each (algorithm, segment): the algorithm's, with "/64KiB" where several segments were measured."""
    cases = dict.fromkeys((record.algorithm, record.segment_nbytes) for record in records)
    several = Counter(algorithm for algorithm, _ in cases)
    return {
        (algorithm, segment): f"{algorithm}/{segment_name(segment)}" if several[algorithm] > 1 else algorithm
        for algorithm, segment in cases
    }


def segment_name(segment_nbytes: int | None) -> str:
    """A segment for people: "64KiB", "whole" for none, "-" where nobody knows."""
    if segment_nbytes is None:
        return "-"
    return format_bytes(segment_nbytes).replace(" ", "") if 0 < segment_nbytes < WHOLE else "whole"


def bandwidths(nbytes: int, seconds: float, ranks: int, collective: str = ALLREDUCE) -> tuple[float, float]:
    """(algbw, busbw) in GB/s, by nccl-tests' definition: of an all-reduce busbw = algbw * 2(p-1)/p, 0 for a lone rank.

    busbw is what each link of a flat network must carry where nothing is wasted, so it can be compared with the link's
    speed for any number of ranks p.
    """
    algbw = nbytes / seconds / 1e9
    return algbw, algbw * COLLECTIVES[collective].carried(ranks)


@dataclass
class Report:
    """All that a sweep leaves behind, growing point by point: options, fitted prices, what took too long, results."""

    start_time: str
    command: list[str]
    machine: dict[str, Any]
    config: dict[str, Any]
    model: dict[str, float | None]
    interrupted: bool = False
    left_out: list[str] = field(default_factory=list)
    results: list[Record] = field(default_factory=list)


def figure_paths(path: Path) -> list[Path]:
    """The files to write for `--figure path`: that one, or a PNG and an SVG if it names neither."""
    return [path] if path.suffix in FIGURES else [path.with_name(path.name + suffix) for suffix in FIGURES]


def write_json(path: Path, report: Report) -> None:
    """Write the report as JSON, whose list `results` holds a row for each record; the file is whole or absent."""
    atomic_files.write_text(path, typed_json.text({"version": VERSION, **asdict(report)}))


FOREIGN = "not what `hpcdist sweep --json` writes"


def read_json(path: Path) -> tuple[dict[str, Any], list[Record]]:
    """What a sweep wrote: the head of its report, without `results`, and its records.

    Raises:
        OSError: if it cannot be read.
        ValueError: if it is no report of a sweep.
    """
    try:
        report = json.loads(path.read_text(encoding="utf-8"))
        refuse_newer(report["version"], VERSION, str(path))
        if report["version"] != VERSION:
            raise ValueError(f"{path}: version {report['version']} of a sweep's report; this hpcdist reads {VERSION}")
        results = report.pop("results")
    except (json.JSONDecodeError, UnicodeDecodeError, KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"{path}: {FOREIGN} ({type(error).__name__}: {error})") from None
    records = typed_json.convert(results, list[Record], f"{path}: {FOREIGN}")
    return report, [replace(record, path=current_name(record.path, warn=False)) for record in records]


def write_csv(path: Path, records: Sequence[Record]) -> None:
    """Write one row per record below a line of names; the file is whole or absent."""
    atomic_files.write_csv(path, [field.name for field in fields(Record)], map(asdict, records))
