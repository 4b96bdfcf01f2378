"""Command, result rows, step-time lower bound and tables of `hpcdist bench gradients`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from hpcdist.tools.bench.harness import jobs, options, page, saved
from hpcdist.tools.bench.harness.draft import ReportKind
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes

APART, BUCKETS, SPLIT = "one after the other", "buckets", "split"  # overlap strategies
SLEEPS, COMPUTES = "sleeps", "matrix products"  # stand-ins for the model's computation
BACKWARD = (1.0, 0.5)  # backward time relative to communication time; forward takes half as long as backward

EXPLANATION = """\
A step runs a forward pass and a backward pass, and all-reduces float32 gradients. The computation is either a sleep,
which leaves the CPU core free for communication as a GPU would, or matrix products, which compete for the cores.
Figures are medians over rounds, with the 10th to 90th percentile in parentheses.

- **Backward / communication** is the duration of the backward pass relative to the communication time alone, which is
  given in parentheses.
- **No overlap** is the step time when all gradients are sent after the backward pass.
- **Bucketed** is the step time when each bucket is sent as soon as its layers are ready.
- **Overlap achieved** is the time that bucketing saves, as a fraction of the most that it could save with this number
  of buckets. The last bucket can never be overlapped.
- **Sharded** is the step time when gradients are reduce-scattered during the backward pass and parameters are
  all-gathered during the next forward pass.
"""


class GradientOverlapResult(saved.Row):
    """Training step times with and without overlapping gradient communication, for one simulated workload.

    Attributes:
        model: How the computation is simulated: "sleeps" or "matrix products".
        backward: Duration of the backward pass relative to the communication time.
        nbytes: Gradient size in bytes.
        buckets: Number of gradient buckets.
        messages: Seconds of communication alone.
        seconds: Step time on the slowest rank, by overlap strategy.
        hidden: Time saved by bucketing as a fraction of the maximum possible saving, paired by round.
        faster: Bucketed step time divided by sharded step time, paired by round.
        wrong: Number of incorrect elements, summed over all ranks.
    """

    model: str
    backward: float
    nbytes: int
    buckets: int
    messages: float
    seconds: dict[str, Spread]
    hidden: Spread
    faster: Spread
    wrong: int

    def problems(self) -> list[str]:
        """Return an error message if any result element was incorrect."""
        return [f"{self.model}: {self.wrong} wrong elements"] if self.wrong else []


Part = saved.ReportPart[GradientOverlapResult]


def least(forward: float, backward: float, messages: float, buckets: int) -> float:
    """Return the minimum step time in seconds if each bucket is sent as soon as its gradients are ready.

    `forward`, `backward` and `messages` are the seconds of the two passes and of communication alone.
    """
    end = 0.0
    for number in range(1, buckets + 1):
        end = max(end, number * backward / buckets) + messages / buckets
    return forward + end


HEAD = (
    "computation",
    "backward / communication",
    "no overlap",
    "bucketed",
    "overlap achieved",
    "sharded",
    "bucketed / sharded",
)


def _section(name: str, part: Part) -> Iterator[str]:
    yield from [f"## {name}: {format_bytes(part.rows[0].nbytes)} in {part.rows[0].buckets} buckets", ""]
    yield from page.rows(HEAD, _lines(part.rows))


def _lines(rows: Sequence[GradientOverlapResult]) -> Iterator[list[str]]:
    for row in rows:
        took = {variant: f"{1e3 * spread.median:.4g} ms" for variant, spread in row.seconds.items()}
        lengths = f"{row.backward:g} ({1e3 * row.messages:.4g} ms)"
        yield [
            row.model,
            lengths,
            took[APART],
            took[BUCKETS],
            page.percent(row.hidden),
            took[SPLIT],
            page.ratio(row.faster),
        ]


text = page.by_part(
    "Overlap of gradient communication and computation", EXPLANATION, _section, "All results were correct."
)
KIND = ReportKind("gradients", "gradients", Part, text)

command = jobs.job_subcommand(
    KIND,
    "hpcdist.tools.bench.gradients.ranks",
    "Measure how much gradient communication overlaps with computation, bucketed and with a sharded optimizer.",
    options.size("--nbytes", "8MiB", "Total gradient size in bytes, split into 16 layers."),
    options.size("--bucket-bytes", "1MiB", "Minimum size of a gradient bucket, in bytes."),
    options.local_ranks("0"),
    options.virtual_hosts("4"),
    options.rate("200mbit"),
    options.rounds(9, "Maximum number of timing rounds per simulated workload."),
    options.seconds(60, "Approximate seconds of measurement for each value of --ranks and --hosts."),
    options.NAME,
)
