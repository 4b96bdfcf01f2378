"""The JSON schema of the all-reduce benchmark report, bench.json."""

from __future__ import annotations

from collections.abc import Sequence
from math import nan

import msgspec
from msgspec import field

from hpcdist.tools.bench.harness import saved
from hpcdist.tools.bench.harness.launch import HERE
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes

NETWORK, ALGORITHMS, CALLS = "network", "algorithms", "calls"  # benchmarks that have one report part per cluster
COMMITS, AGAIN = "commits", "commits again"
WRONG = Spread(nan, nan, nan, 0)  # sentinel that replaces a statistic of incorrect results


class Row(saved.Row):
    """The results of one all-reduce benchmark job at one buffer size.

    A "case" is a timed operation, such as an hpcdist algorithm or the library's own all-reduce.

    Attributes:
        part: Benchmark: "calls", "node", "algorithms", "halves", "addresses", "commits", "commits again" or "network".
        place: `HERE` for the local machine, or a cluster name such as "200mbit, 2 racks, 100mbit to each".
        ranks: Number of ranks.
        round: Zero-based round in which the job ran.
        peer: Library that the job ran with.
        nbytes: Buffer size in bytes.
        samples: Number of samples per case.
        us: Microseconds per call by case: the median over samples of the slowest rank's time.
        ratios: Median of the per-sample time ratios, keyed by "case / other case".
        wrong: Number of incorrect elements by case, summed over ranks.
        cores: Fraction of all cores that was busy during the samples, by case. Virtual hosts only.
        refill: Median bytes in a link's token bucket at the start of a sample, by case. Virtual hosts only.
        predicted: Microseconds per call that the cost model predicts, by case, if a model was fitted.
        chosen: Algorithm that "auto" chose.
        tuned: Whether "auto" used a selection table tuned for these ranks.
    """

    part: str
    place: str
    ranks: int
    round: int
    peer: str
    nbytes: int
    samples: int
    us: dict[str, float]
    ratios: dict[str, float]
    wrong: dict[str, int]
    cores: dict[str, float] = field(default_factory=dict)
    refill: dict[str, float] = field(default_factory=dict)
    predicted: dict[str, float] = field(default_factory=dict)
    chosen: str = ""
    tuned: bool = False

    def problems(self) -> list[str]:
        """Return a message for each timed operation whose output had incorrect elements."""
        where = f"{self.place}, {self.ranks} ranks, {self.peer}"
        return [
            f"{where}, {case}, {format_bytes(self.nbytes)}, round {self.round + 1}: {number} incorrect elements"
            for case, number in self.wrong.items()
            if number
        ]


class TuningAccuracy(msgspec.Struct):
    """The accuracy of the cost model and the selection table on one virtual cluster.

    Attributes:
        place: Cluster name, as in `Row.place`.
        ranks: Number of ranks.
        model: Cost model parameters fitted by the tuning sweep.
        model_error: Median of |predicted - measured| / measured over all algorithms and sizes of that sweep.
        sizes: Number of sizes that the validation sweep measured.
        worse: Time of the table's choice over the fastest time, by size in bytes, where that exceeds 1.05.
    """

    place: str
    ranks: int
    model: dict[str, float | None]
    model_error: float
    sizes: int = 0
    worse: dict[str, float] = field(default_factory=dict)

    @property
    def near(self) -> float | None:
        """The fraction of buffer sizes at which the selection table's algorithm was within 5 % of the fastest one.

        None if the table was not validated.
        """
        return near([self])


def near(judgements: Sequence[TuningAccuracy]) -> float | None:
    """Return the fraction of buffer sizes at which a selection table's algorithm was within 5 % of the fastest one.

    The sizes of all clusters in `judgements` are pooled. Returns None if no table was validated.
    """
    sizes = sum(each.sizes for each in judgements)
    return 1 - sum(len(each.worse) for each in judgements) / sizes if sizes else None


class AllreducePart(saved.ReportPart):
    """One section of the all-reduce report: its results, the libraries compared, and the cost model used.

    Attributes:
        rows: One row per size and job.
        peers: Version information by library name.
        model: Cost model parameters, if they were fitted.
        judgement: Accuracy of the cluster's selection table, if one was tuned.
    """

    rows: list[Row] = field(default_factory=list)
    peers: dict[str, str] = field(default_factory=dict)
    model: dict[str, float | None] = field(default_factory=dict)
    judgement: TuningAccuracy | None = None

    def software(self) -> list[str]:
        """Return an empty list, because the all-reduce report lists software versions per library, not per section."""
        return []


Report = saved.Report[AllreducePart]


def place_label(place: str) -> str:
    """Return a readable label for where a benchmark ran, such as "one machine" or "virtual hosts, 200mbit links"."""
    if place == HERE:
        return "one machine"
    rate, comma, rest = place.partition(",")
    return f"virtual hosts, {rate} links{comma}{rest.replace(' to each', ' uplinks')}"


def part_of(name: str, place: str, ranks: int) -> str:
    """Return the name of the report section that holds the results of the benchmark `name`.

    On virtual hosts, `network`, `algorithms` and `calls` get one section per cluster (`place`) and rank count.
    """
    return f"{name}, {place}, {ranks} ranks" if name in (NETWORK, ALGORITHMS, CALLS) and place != HERE else name
