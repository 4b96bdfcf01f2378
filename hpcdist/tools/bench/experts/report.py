"""Command definition, result types and report tables of `hpcdist bench experts`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from msgspec import field

from hpcdist.tools.bench.harness import options, page, saved
from hpcdist.tools.bench.harness.draft import ReportKind
from hpcdist.tools.bench.harness.jobs import run_jobs_with_torch
from hpcdist.tools.bench.harness.peers import GLOO
from hpcdist.util.sampling import Spread

# Dispatch methods and placement strategies, as stored in the JSON report.
OURS, MESSAGES, PLAIN, PIECES = "hpcdist", "hpcdist, in messages", "MPI_Alltoallv", "MPI_Alltoallv, in pieces"
PRIVATE, GLOO_PIECES = "hpcdist, ordinary arrays", "Gloo, in pieces"
WAYS = (OURS, PRIVATE, MESSAGES, PLAIN, PIECES, GLOO, GLOO_PIECES)
STALE, REPAIRED, ANEW = "as they lie", "repaired", "placed anew"
NEVER = "never balanced"
# Display labels of those names.
LABELS = {
    PRIVATE: "hpcdist, private arrays",
    MESSAGES: "hpcdist, messages only",
    PIECES: "MPI_Alltoallv, not regrouped",
    GLOO_PIECES: "Gloo, not regrouped",
    STALE: "unchanged",
    ANEW: "recomputed",
}

EXPLANATION = """\
This benchmark dispatches tokens to their selected experts and combines the results into one weighted sum per token. The
experts return their input unchanged. Times are those of the slowest rank and include the exchange of routing metadata.
Figures are medians over rounds, with the 10th to 90th percentile in parentheses.

- **hpcdist** sends a token once per node and keeps the experts' inputs in shared memory (`Batch.shared`). With
  **private arrays**, the inputs are in ordinary arrays. With **messages only**, it sends a token once per rank.
- **MPI_Alltoallv** and **Gloo** send one copy per selected expert, reorder rows with `numpy.take`, and compute the sums
  with hpcdist's kernels. Each expert gets its tokens contiguously, as a matrix product needs them. In the **not
  regrouped** variants, it gets one block per source rank, which saves two copies.
- **Copies sent per token** lists, in column order, how many copies of a token leave its rank in messages during
  dispatch. hpcdist adds 8 bytes per selected expert to each copy.
- **Time relative to hpcdist** lists the other methods in column order.
"""
TRAINED = """\
The built-in `moe` model trains on `text`. The table shows the tokens of the busiest rank divided by the mean, in the
worst block, for each interval of 25 steps. Rebalancing places the experts anew after each interval.
"""
IMBALANCE = ("interval", "without rebalancing", "with rebalancing")
PLACED = """\
Expert replicas were placed for one load, and then the load drifted. The table shows the load of the busiest GPU divided
by the mean load, averaged over layers, when the placement is left unchanged, repaired with a few changes, or recomputed
from scratch. The percentage of expert slots that change is in parentheses. **Never balanced** has the experts in order,
without replicas.
"""


class DispatchResult(saved.Row):
    """Time and traffic of mixture-of-experts dispatch and combine for one token-routing pattern.

    Every dictionary is keyed by the implementation measured, such as hpcdist or MPI_Alltoallv.

    Attributes:
        workload: Workload name.
        seconds: Time of dispatch plus combine.
        ratio: Time relative to hpcdist, paired by round.
        sent: Mean number of copies of a token that leave its rank during dispatch.
        least: Lower bound for `sent`: the mean number of other nodes or ranks that a token must reach.
        wrong: Number of incorrect result elements, summed over all ranks.
    """

    workload: str
    seconds: dict[str, Spread]
    ratio: dict[str, Spread]
    sent: dict[str, float]
    least: dict[str, float]
    wrong: dict[str, int]

    def problems(self) -> list[str]:
        """Return messages for incorrect results and for methods that sent more token copies than necessary."""
        wrong = [
            f"{self.workload}: {count} wrong elements with {method}" for method, count in self.wrong.items() if count
        ]
        many = [method for method, least in self.least.items() if self.sent[method] > least]
        return wrong + [
            f"{self.workload}: {method} sent too many copies per token: {self.sent[method]:.3f}" for method in many
        ]


class PlacementResult(saved.Row):
    """GPU load balance after the experts' loads have changed, for each strategy of placing experts on GPUs.

    Attributes:
        load: Name of the load distribution over experts.
        drift: Standard deviation of the logarithm of each expert's load change.
        busiest: Load of the busiest GPU divided by the mean, by placement strategy.
        changed: Fraction of expert replicas that are replaced by another expert, by placement strategy.
    """

    load: str
    drift: float
    busiest: dict[str, float]
    changed: dict[str, float]


class ExpertsSection(saved.ReportPart[DispatchResult]):
    """Report section for one number of ranks or virtual hosts: token dispatch times and expert load balance."""

    placed: list[PlacementResult] = field(default_factory=list)
    imbalances: list[list[float]] = field(default_factory=list)  # by interval, without and with rebalancing


def text(report: saved.Report[ExpertsSection], figures: Mapping[str, str]) -> str:
    """Render the report as Markdown."""
    body = [EXPLANATION]
    for name, part in report.parts.items():
        methods = [method for method in WAYS if part.rows and method in part.rows[0].seconds]
        columns = ["workload", *map(_label, methods), "copies sent per token", "time relative to hpcdist"]
        body += [f"## {name}", "", *page.rows(columns, _lines(part.rows, methods))]
        if part.imbalances:
            body += [f"## {name}: load in training", "", TRAINED, *page.rows(IMBALANCE, _imbalances(part.imbalances))]
    placed = next((part.placed for part in reversed(report.parts.values()) if part.placed), [])
    if placed:
        head = ("load", "drift", *map(_label, placed[0].busiest))
        body += ["## Expert placement under load drift", "", PLACED, *page.rows(head, _placed(placed))]
    return page.page("Mixture-of-experts dispatch and combine", report, body, "All results were correct.")


def _label(name: str) -> str:
    return LABELS.get(name, name)


def _lines(rows: Sequence[DispatchResult], methods: Sequence[str]) -> Iterator[list[str]]:
    for row in rows:
        took = [f"{page.milliseconds(row.seconds[method])} ms" for method in methods]
        others = [method for method in methods if method in row.ratio]
        sent = ", ".join(f"{row.sent[method]:.2f}" for method in methods)
        yield [row.workload, *took, sent, ", ".join(f"{row.ratio[method].median:.2f}" for method in others)]


def _imbalances(imbalances: Sequence[Sequence[float]]) -> Iterator[list[str]]:
    for number, pair in enumerate(zip(*imbalances, strict=True), 1):
        yield [str(number), *(f"{imbalance:.2f}" for imbalance in pair)]


def _placed(rows: Sequence[PlacementResult]) -> Iterator[list[str]]:
    for row in rows:
        changed = {method: f" ({100 * share:.1f} %)" for method, share in row.changed.items()}
        found = [f"{busiest:.3f}{changed.get(method, '')}" for method, busiest in row.busiest.items()]
        yield [row.load, f"{100 * row.drift:.0f} %", *found]


KIND = ReportKind("experts", "experts", ExpertsSection, text)
measure = partial(run_jobs_with_torch, "hpcdist.tools.bench.experts.ranks")

command = options.subcommand(
    KIND,
    "experts",
    "Compare mixture-of-experts dispatch and combine with all-to-all, and evaluate expert rebalancing.",
    measure,
    options.path("--torch", None, "Python interpreter with torch installed. If given, Gloo is measured too."),
    options.integer("--tokens", 2048, "Number of tokens per rank."),
    options.integer("--width", 1024, "Number of float32 elements per token."),
    options.integer("--experts", 16, "Total number of experts across all ranks."),
    options.integer("--top-k", 4, "Number of experts that each token is routed to."),
    options.local_ranks("2,4"),
    options.virtual_hosts("0"),
    options.rate("1gbit"),
    options.rounds(15, "Maximum number of timing rounds per token-routing pattern."),
    options.seconds(60, "Approximate seconds of measurement for each value of --ranks and --hosts."),
    options.integer("--steps", 0, "Train the built-in MoE model this long, with and without rebalancing.", least=0),
    options.NAME,
)
