"""The results of a training study: its table, its raw rounds, its figure and the closing summary."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import fmean, median
from typing import Any

from hpcdist.errors import SettingError
from hpcdist.sweep import kinds
from hpcdist.sweep.record import (
    FASTEST,
    SLOWER,
    TIE,
    UNDECIDED,
    figure_paths,
    grouped,
    outcome,
    short_names,
    verdicts,
)
from hpcdist.sweep.timing import LEAST_SAMPLES
from hpcdist.train.output.results import LOG
from hpcdist.util import atomic_files, typed_json
from hpcdist.util.atomic_files import numbered_folders
from hpcdist.util.sampling import Spread, digits
from hpcdist.util.sizes import plural
from hpcdist.util.storage import exists
from hpcdist.util.text_files import printable_lines

TABLE = "training.csv"
RAW = "training.json"
FIGURES = [path.name for path in figure_paths(Path("training"))]
FILES = TABLE, *FIGURES, RAW
VERSION = 1  # of `RAW`
COLUMNS = (
    *("ranks", "nodes", "algorithm", "step_s", "step_s_low", "step_s_high", "samples_per_s", "efficiency"),
    *("over_fastest", "verdict", "rounds", "batch_per_rank", "runs", "settings"),
    *("step_s_median", "steps", "loading_s", "path", "overlap", "kind", "slowdown"),
)
EFFICIENCY = "Efficiency is against one rank, which was timed in other rounds"
OVERLAP = {True: "yes", False: "no", None: ""}
NO_OVERLAP: dict[str, Any] = {
    "label": "no overlap with the backward pass",
    "linestyle": "none",
    "marker": "s",
    "markersize": 13,
    "markerfacecolor": "none",
    "markeredgecolor": "0.45",
}
TITLE_WIDTH = 120  # characters
ROW = "{:>5}  {:>5}  {:<{width}}  {:>24}  {:>10}  {:>10}  {}"
# The shares of a step from which loading is the limit. A loader that reads ahead and keeps up takes almost none.
LOADING_AHEAD = 0.1
LOADING_IN_STEP = 1 / 3


@dataclass
class Turn:
    """The seconds of each timed step of a round, their longest waits for samples, and the steps before them."""

    seconds: list[float]
    loading: list[float]
    untimed: list[float]


@dataclass
class StudyPoint:
    """An algorithm on some ranks.

    Attributes:
        turns: Its steps in each round.
        runs: The algorithms of its buckets.
        path: Their data path.
        overlaps: Whether they are reduced during the backward pass, or None on one rank.
        reads_ahead: Whether its loader works during the steps.
        skipped: Why it has not run, or "".
    """

    ranks: int
    nodes: int
    algorithm: str
    turns: list[Turn] = field(default_factory=list)
    runs: str = ""
    path: str = ""
    overlaps: bool | None = None
    reads_ahead: bool = False
    skipped: str = ""

    @property
    def spread(self) -> Spread:
        """The mean seconds of all timed steps, and their confidence interval."""
        return Spread.of_totals([sum(turn.seconds) for turn in self.turns], [len(turn.seconds) for turn in self.turns])

    @property
    def loading(self) -> float:
        """The mean seconds of a timed step in which a rank waits for its samples."""
        return fmean(seconds for turn in self.turns for seconds in turn.loading)

    @property
    def is_limited_by_loading(self) -> bool:
        """Whether a faster loader would clearly shorten the steps."""
        return self.loading >= (LOADING_AHEAD if self.reads_ahead else LOADING_IN_STEP) * self.spread.median


@dataclass
class StudyResults:
    """The points of a study with `batch` samples per rank, and the user's `settings`. The first is that of one rank.

    Attributes:
        title: The model, its gradients and the devices.
        header: The entries of `RAW` that describe the job.
        limits: What a reader must know, such as that ranks share a GPU.
    """

    folder: Path
    batch: int
    settings: str
    title: str = ""
    points: list[StudyPoint] = field(default_factory=list)
    header: dict[str, Any] = field(default_factory=dict)
    limits: list[str] = field(default_factory=list)

    def prepare(self, label: str) -> str:
        """Make room for the files, in the subfolder `label` if there is one. Return notes on where files are."""
        if exists(self.folder / LOG):
            raise SettingError(f"--study {self.folder} holds a run, which has its own figure; name another folder")
        notes = []
        if label:
            notes.append(f"note: another job is using {self.folder}, so this one writes into {self.folder / label}")
            self.folder /= label
            self.folder.mkdir(exist_ok=True)
        if earlier := [name for name in FILES if exists(self.folder / name)]:
            place = numbered_folders(self.folder)[-1]
            place.mkdir()
            for name in earlier:
                (self.folder / name).rename(place / name)
            notes.append(f"note: the earlier study was moved to {place}")
        return printable_lines(*notes)

    @property
    def _measured(self) -> list[StudyPoint]:
        """The points with times. An algorithm that ran nowhere else does not share those of one rank."""
        absent = {point.algorithm for point in self.points if point.skipped}
        absent -= {point.algorithm for point in self.points if point.turns and point.ranks > 1}
        measured = (point for point in self.points if point.turns and point.algorithm not in absent)
        return sorted(measured, key=lambda point: point.ranks)

    @property
    def has_comparison(self) -> bool:
        """Whether anything has been measured on several ranks."""
        return any(point.ranks > 1 for point in self._measured)

    def _rankings(self, ranks: int) -> dict[str, list[StudyPoint]]:
        """Return the rivals of each kind on `ranks` ranks, the fastest first."""
        points = [point for point in self._measured if point.ranks == ranks]
        return kinds.by_kind(sorted(points, key=lambda point: point.spread.median))

    def _rivals(self, point: StudyPoint) -> list[StudyPoint]:
        """Return the ranking that judges `point`. For a library, that is the first."""
        return next(ranking for ranking in self._rankings(point.ranks).values() if point in ranking)

    @staticmethod
    def _verdicts(ranking: list[StudyPoint]) -> dict[str, str]:
        """Return the verdict on each algorithm of a `ranking`."""
        names = [point.algorithm for point in ranking]
        if len(ranking) < 2 or ranking[0].ranks == 1 or len(ranking[0].turns) < LEAST_SAMPLES:
            return dict.fromkeys(names, UNDECIDED)
        return dict(zip(names, verdicts(ranking), strict=True))

    def _rows(self, ranks: int) -> dict[str, dict[str, Any]]:
        """Return the table's rows for `ranks` ranks by algorithm, in the user's order."""
        return {point.algorithm: self._row(point) for point in self._measured if point.ranks == ranks}

    def _row(self, point: StudyPoint) -> dict[str, Any]:
        rivals = self._rivals(point)
        step = point.spread
        steps = [seconds for turn in point.turns for seconds in turn.seconds]
        return {
            "ranks": point.ranks,
            "nodes": point.nodes,
            "algorithm": point.algorithm,
            "step_s": step.median,
            "step_s_low": step.low,
            "step_s_high": step.high,
            "samples_per_s": point.ranks * self.batch / step.median,
            "efficiency": self.points[0].spread.median / step.median,
            "over_fastest": step.median / rivals[0].spread.median,
            "verdict": self._verdicts(rivals)[point.algorithm],
            "rounds": step.count,
            "batch_per_rank": self.batch,
            "runs": point.runs,
            "settings": self.settings,
            "step_s_median": median(steps),
            "steps": len(steps),
            "loading_s": point.loading,
            "path": point.path,
            "overlap": OVERLAP[point.overlaps],
            "kind": kinds.kind_of(point.algorithm),
            "slowdown": self.header.get("machine", {}).get("slowdown", 1.0) if point.nodes > 1 else 1.0,
        }

    @property
    def _nodes(self) -> dict[int, int]:
        """The number of nodes of each measured rank count."""
        return {point.ranks: point.nodes for point in self._measured}

    def save(self) -> None:
        """Write the table and the raw rounds."""
        rows = [row for ranks in self._nodes for row in self._rows(ranks).values()]
        atomic_files.write_csv(self.folder / TABLE, COLUMNS, rows)
        raw = {
            "version": VERSION,
            **self.header,
            "title": self.title,
            "notes": self._notes(),
            "points": [*map(asdict, self.points)],
        }
        atomic_files.write_text(self.folder / RAW, typed_json.text(raw))

    def verdict(self, ranks: int) -> str:
        """Return a line that names the fastest algorithm of each kind on `ranks` ranks, or those that none beats."""
        outcomes = {kind: self._outcome(ranking) for kind, ranking in self._rankings(ranks).items()}
        if ranks == 1 or kinds.PLAIN not in outcomes:
            return f"{plural(ranks, 'rank')}: {next(iter(outcomes.values()))}"
        return f"{ranks} ranks: {'; '.join(f'{kinds.WHERE[kind]}, {text}' for kind, text in outcomes.items())}"

    def _outcome(self, ranking: list[StudyPoint]) -> str:
        if not ranking or len(ranking[0].turns) < LEAST_SAMPLES:
            return "no result"
        step = f"{digits(1e3 * ranking[0].spread.median)} ms per step"
        if ranking[0].ranks == 1:
            return step
        names = ", ".join(name for name, verdict in self._verdicts(ranking).items() if verdict != SLOWER)
        if len(ranking) == 1:
            return f"only {names} was measured, with {step}"
        lines = {
            FASTEST: f"{names} is the fastest, with {step}",
            TIE: f"{names} tie, with {step}",
            UNDECIDED: f"undecided between {names}, from {step}; more --rounds may decide",
        }
        return lines[outcome(ranking)]

    @property
    def _baseline(self) -> str:
        choice = "forced or tuned" if self.header["machine"]["mpi_is_tuned"] else "default"
        return f"mpi is the library's {choice} algorithm"

    def _notes(self) -> list[str]:
        """Return the `limits`, and where loading is one."""
        limited = [point for point in self._measured if point.is_limited_by_loading]
        if not limited:
            return self.limits
        counts = ", ".join(str(ranks) for ranks in dict.fromkeys(point.ranks for point in limited))
        share = max(point.loading / point.spread.median for point in limited)
        where = "1 rank" if counts == "1" else f"{counts} ranks"
        return [*self.limits, f"loading is the limit on {where}: it takes up to {min(share, 1):.0%} of a step"]

    def summary(self) -> Iterator[str]:
        """Yield a table of all points, the skipped ones included."""
        width = max((len(point.algorithm) for point in self.points), default=0) + 5
        yield ROW.format(
            "ranks",
            "nodes",
            "algorithm",
            "mean ms per step (90 %)",
            "samples/s",
            "efficiency",
            "over the fastest",
            width=width,
        )
        names = [point.algorithm for point in self._measured]
        rows = {ranks: self._rows(ranks) for ranks in self._nodes}
        for point in sorted(self.points, key=lambda point: point.ranks):
            if not point.turns:
                why = point.skipped or "stopped"
                yield f"{point.ranks:5}  {point.nodes:5}  {point.algorithm:{width}}  skipped: {why}"
            elif point.ranks > 1 or point in self._measured[:1]:
                row = rows[point.ranks][point.algorithm]
                step = "{} ({}-{})".format(
                    *(digits(1e3 * row[name]) for name in ("step_s", "step_s_low", "step_s_high"))
                )
                result = f"{row['over_fastest']:.2f} {row['verdict']}" if point.ranks > 1 else ""
                if point.ranks > 1 and (mark := kinds.mark(point.algorithm, names)):
                    result = (result if len(self._rivals(point)) > 1 else "no rival") + mark
                if point.overlaps is False:
                    result += ", no overlap"
                if point.algorithm == "auto" and point.runs:
                    result += f", runs {point.runs}"
                name = point.algorithm if point.ranks > 1 else "any"
                rates = digits(row["samples_per_s"]), f"{row['efficiency']:.0%}"
                yield ROW.format(point.ranks, point.nodes, name, step, *rates, result, width=width).rstrip()
        yield "Times are means, stalls included. A tie is within 5 %; a larger lead within the spread is undecided."
        yield f"{EFFICIENCY}."
        if why := kinds.explanation(names):
            yield why
        if any(point.runs == "mpi" for point in self._measured):
            yield f"{self._baseline}; another of its algorithms may be faster."
        if any(point.overlaps is False for point in self._measured):
            yield (
                "To overlap the backward pass, an all-reduce needs several buckets, and several nodes or GPUs. "
                "Your own function also needs FUNCTION.overlaps = True."
            )
        for note in self._notes():
            yield f"note: {note}"
        if any(point.is_limited_by_loading for point in self._measured):
            yield "More --data-workers may remove that limit."
        if not self.has_comparison:
            yield "Nothing was compared, because nothing was timed on several ranks."
        if self._measured:
            yield f"The results are in {self.folder}: {', '.join(FILES)}"

    def draw(self) -> None:
        """Write the figure: throughput and efficiency over ranks, with a ring around each clear winner."""
        if not self._measured:
            return
        from hpcdist.sweep.figure import RING, logarithmic, over_counts  # only rank 0 needs Matplotlib
        from hpcdist.sweep.styles import styles_of
        from hpcdist.util import charts

        title = "\n".join(textwrap.fill(line, TITLE_WIDTH) for line in self._title_lines())
        ((throughput, efficiency),) = charts.panels(2, (4.4, 3.6), (2.4, 0.4 * title.count("\n")))
        alone = self.points[0].spread.median
        curves = grouped(self._measured, lambda point: point.algorithm)
        styles = styles_of(curves)
        counts = sorted({point.ranks for point in self.points})
        for name, short in short_names(curves).items():
            points = curves[name]
            label = short + kinds.mark(name, curves)
            if any(point.skipped for point in self.points if point.algorithm == name):
                label += " (partly skipped)"
            if {point.overlaps for point in points} - {None} == {False}:
                label += " (no overlap)"
            rates = {point.ranks: point.spread.rate(point.ranks * self.batch) for point in points}
            over_counts(throughput, counts, rates, label=label, **styles[name])
            shares = {point.ranks: point.spread.rate(100 * alone) for point in points}
            over_counts(efficiency, counts, shares, **styles[name])
        nodes = self._nodes
        if serial := [point for point in self._measured if point.overlaps is False]:
            values = [100 * alone / point.spread.median for point in serial]
            efficiency.plot([point.ranks for point in serial], values, **NO_OVERLAP)
        for ranking in (ranking for ranks in nodes for ranking in self._rankings(ranks).values()):
            if FASTEST in self._verdicts(ranking).values():
                efficiency.plot(ranking[0].ranks, 100 * alone / ranking[0].spread.median, **RING)
        if max(nodes) > charts.MOST_LINEAR:
            logarithmic(throughput, "throughput [samples/s]")
        else:
            throughput.set(ylabel="throughput [samples/s]", ylim=(0, 1.15 * throughput.dataLim.ymax))
        ideal = [ranks * self.batch / alone for ranks in nodes]
        throughput.plot([*nodes], ideal, color="0.5", linestyle=":", label="linear scaling")
        efficiency.set(ylabel="efficiency [%]", ylim=(0, None))
        is_virtual = self.header["machine"]["network"]["virtual"]
        for axes in (throughput, efficiency):
            charts.over_ranks(axes, nodes, "virtual hosts" if is_virtual else "nodes")
        figure = charts.finish(throughput.figure, title)
        charts.save(figure, [self.folder / name for name in FIGURES], bbox_inches="tight")

    def _title_lines(self) -> Iterator[str]:
        yield self.title
        software = [f"hpcdist {self.header['machine']['versions']['hpcdist']}", self.header["machine"]["mpi"]]
        if any(point.runs == "mpi" for point in self._measured):
            software.append(self._baseline)
        if paths := sorted({point.path for point in self._measured} - {"", "host"}):
            software.append(f"paths: {'; '.join(paths)}")
        yield ", ".join(software)
        yield f"Bands show 90 % confidence intervals. {EFFICIENCY}"
        if len(kinds.by_kind(self._measured)) > 1:
            yield kinds.CAPTION
        for note in self._notes():
            yield f"Note: {note}"
