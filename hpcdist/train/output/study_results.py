"""The results of a training study: training.csv, training.png and the closing summary."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

from hpcdist.errors import SettingError
from hpcdist.sweep.record import grouped, leaders, short_names
from hpcdist.sweep.timing import LEAST_SAMPLES
from hpcdist.train.output.results import LOG
from hpcdist.util import atomic_files
from hpcdist.util.sampling import Spread, digits
from hpcdist.util.sizes import plural
from hpcdist.util.storage import exists

TABLE = "training.csv"
FIGURE = "training.png"
COLUMNS = (
    *("ranks", "nodes", "algorithm", "step_s", "step_s_low", "step_s_high", "samples_per_s", "efficiency"),
    *("over_fastest", "verdict", "rounds", "batch_per_rank", "runs", "settings"),
)
EFFICIENCY = "Efficiency is against one rank, which was timed in other rounds"
ROW = "{:>5}  {:>5}  {:<{width}}  {:>24}  {:>10}  {:>10}  {}"


@dataclass
class Point:
    """An algorithm on some ranks: the seconds per step of each round, what it `runs` if it is "auto", or why not."""

    ranks: int
    nodes: int
    algorithm: str
    seconds: list[float] = field(default_factory=list)
    runs: str = ""
    skipped: str = ""

    @property
    def spread(self) -> Spread:
        """The median of `seconds`, and their spread."""
        return Spread.central(self.seconds)


@dataclass
class StudyResults:
    """The points of a study with `batch` samples per rank, and the user's `settings`. The first is that of one rank."""

    folder: Path
    batch: int
    settings: str
    title: str = ""
    points: list[Point] = field(default_factory=list)

    def prepare(self) -> str:
        """Create the folder. Return a note if an earlier study has been moved out of the way."""
        if exists(self.folder / LOG):
            raise SettingError(f"--study {self.folder} holds a run, which has its own {FIGURE}; name another folder")
        note = ""
        if earlier := [name for name in (TABLE, FIGURE) if exists(self.folder / name)]:
            place = next(path for number in count(1) if not exists(path := self.folder / f"previous-{number}"))
            place.mkdir()
            for name in earlier:
                (self.folder / name).rename(place / name)
            note = f"note: the earlier study was moved to {place}"
        self.folder.mkdir(parents=True, exist_ok=True)
        return note

    @property
    def _measured(self) -> list[Point]:
        """The points with times. An algorithm that ran nowhere else does not share those of one rank."""
        absent = {point.algorithm for point in self.points if point.skipped}
        absent -= {point.algorithm for point in self.points if point.seconds and point.ranks > 1}
        measured = (point for point in self.points if point.seconds and point.algorithm not in absent)
        return sorted(measured, key=lambda point: point.ranks)

    @property
    def has_comparison(self) -> bool:
        """Whether anything has been measured on several ranks."""
        return any(point.ranks > 1 for point in self._measured)

    def _ranking(self, ranks: int) -> list[Point]:
        return sorted(
            (point for point in self._measured if point.ranks == ranks), key=lambda point: point.spread.median
        )

    def _row(self, point: Point) -> dict[str, Any]:
        step = point.spread
        fastest = leaders(self._ranking(point.ranks))
        if point.ranks == 1 or step.count < LEAST_SAMPLES or len(self._ranking(point.ranks)) == 1:
            verdict = "undecided"
        elif point in fastest:
            verdict = "fastest" if len(fastest) == 1 else "tie"
        else:
            verdict = "slower"
        return {
            "ranks": point.ranks,
            "nodes": point.nodes,
            "algorithm": point.algorithm,
            "step_s": step.median,
            "step_s_low": step.low,
            "step_s_high": step.high,
            "samples_per_s": point.ranks * self.batch / step.median,
            "efficiency": self.points[0].spread.median / step.median,
            "over_fastest": step.median / fastest[0].spread.median,
            "verdict": verdict,
            "rounds": step.count,
            "batch_per_rank": self.batch,
            "runs": point.runs,
            "settings": self.settings,
        }

    def save(self) -> None:
        """Write the table."""
        atomic_files.write_csv(self.folder / TABLE, COLUMNS, [*map(self._row, self._measured)])

    def verdict(self, ranks: int) -> str:
        """Return a line that names the fastest algorithm on `ranks` ranks, or those that tie."""
        fastest = leaders(self._ranking(ranks))
        if not fastest or fastest[0].spread.count < LEAST_SAMPLES:
            return f"{plural(ranks, 'rank')}: no result"
        step = f"{digits(1e3 * fastest[0].spread.median)} ms per step"
        if ranks == 1:
            return f"1 rank: {step}"
        names = ", ".join(point.algorithm for point in fastest)
        if len(self._ranking(ranks)) == 1:
            return f"{ranks} ranks: only {names} was measured, with {step}"
        return f"{ranks} ranks: {names} {'is the fastest' if len(fastest) == 1 else 'tie'}, with {step}"

    def summary(self) -> Iterator[str]:
        """Yield a table of all points, the skipped ones included."""
        width = max((len(point.algorithm) for point in self.points), default=0) + 5
        yield ROW.format(
            "ranks",
            "nodes",
            "algorithm",
            "ms per step (spread)",
            "samples/s",
            "efficiency",
            "over the fastest",
            width=width,
        )
        for point in sorted(self.points, key=lambda point: point.ranks):
            if not point.seconds:
                why = point.skipped or "stopped"
                yield f"{point.ranks:5}  {point.nodes:5}  {point.algorithm:{width}}  skipped: {why}"
            elif point.ranks > 1 or point in self._measured[:1]:
                row = self._row(point)
                step = "{} ({}-{})".format(
                    *(digits(1e3 * row[name]) for name in ("step_s", "step_s_low", "step_s_high"))
                )
                result = f"{row['over_fastest']:.2f} {row['verdict']}" if point.ranks > 1 else ""
                if point.algorithm == "auto" and point.runs:
                    result += f", runs {point.runs}"
                name = point.algorithm if point.ranks > 1 else "any"
                rates = digits(row["samples_per_s"]), f"{row['efficiency']:.0%}"
                yield ROW.format(point.ranks, point.nodes, name, step, *rates, result, width=width).rstrip()
        yield f"A tie is a lead within the spread or 5 %. {EFFICIENCY}."
        if not self.has_comparison:
            yield "Nothing was compared, because nothing was timed on several ranks."
        if self._measured:
            yield f"The results are in {self.folder}: {TABLE}, {FIGURE}"

    def draw(self) -> None:
        """Write the figure: throughput and efficiency over ranks, with a ring around each clear winner."""
        if not self._measured:
            return
        from hpcdist.sweep.figure import RING, logarithmic  # only rank 0 needs Matplotlib
        from hpcdist.sweep.styles import styles_of
        from hpcdist.util import charts

        ((throughput, efficiency),) = charts.panels(2, (4.4, 3.6), (2.4, 0.7))
        alone = self.points[0].spread.median
        curves = grouped(self._measured, lambda point: point.algorithm)
        styles = styles_of(curves)
        for name, label in short_names(curves).items():
            points = curves[name]
            if any(point.skipped for point in self.points if point.algorithm == name):
                label += " (partly skipped)"
            counts = [point.ranks for point in points]
            rates = [point.spread.rate(point.ranks * self.batch) for point in points]
            charts.with_band(throughput, counts, rates, label=label, **styles[name])
            charts.with_band(efficiency, counts, [point.spread.rate(100 * alone) for point in points], **styles[name])
        nodes = {point.ranks: point.nodes for point in self._measured}
        for ranks in nodes:
            if len(fastest := leaders(self._ranking(ranks))) == 1 < len(self._ranking(ranks)):
                efficiency.plot(ranks, 100 * alone / fastest[0].spread.median, **RING | {"label": "clearly fastest"})
        if max(nodes) > charts.MOST_LINEAR:
            logarithmic(throughput, "throughput [samples/s]")
        else:
            throughput.set(ylabel="throughput [samples/s]", ylim=(0, 1.15 * throughput.dataLim.ymax))
        ideal = [ranks * self.batch / alone for ranks in nodes]
        throughput.plot([*nodes], ideal, color="0.5", linestyle=":", label="linear scaling")
        efficiency.set(ylabel="efficiency [%]", ylim=(0, None))
        for axes in (throughput, efficiency):
            charts.over_ranks(axes, nodes, "nodes")
        title = f"{self.title}\nBands show the spread of the rounds. {EFFICIENCY}"
        charts.save(charts.finish(throughput.figure, title), [self.folder / FIGURE], bbox_inches="tight")
