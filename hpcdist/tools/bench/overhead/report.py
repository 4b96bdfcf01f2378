"""Command definition, result types and report tables of `hpcdist bench overhead`.

The benchmark measures how much checkpointing slows down training. It compares times from the same timing round only, so
that drift in machine performance cancels out.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from hpcdist.tools.bench.harness import jobs, options, page, saved
from hpcdist.tools.bench.harness.draft import ReportKind
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes

NONE, BACKGROUND, SINGLE = "no checkpoints", "background shards", "single writer, waiting"
KINDS = (NONE, BACKGROUND, SINGLE)
# Display labels of the mode names that are stored in the JSON report.
LABELS = {BACKGROUND: "sharded, asynchronous", SINGLE: "single writer, synchronous"}


class Period(saved.Row):
    """Timing of a fixed number of training steps in one checkpointing mode (`kind`), on the slowest rank.

    `seconds` is the total time, and `blocking` lists the seconds for which each checkpoint stopped training.
    """

    kind: str
    seconds: float
    blocking: list[float]


class OverheadSection(saved.ReportPart[Period]):
    """Checkpointing overhead for one rank count.

    Each timing round adds one period (a fixed number of training steps) per checkpointing mode.

    Attributes:
        state: Size of the parameters and momentum in bytes.
        steps: Steps per period.
        saves: Checkpoints per period.
        seconds_per_step: Step time measured before the first round.
    """

    state: int = 0
    steps: int = 0
    saves: int = 0
    seconds_per_step: float = 0.0


EXPLANATION = """\
Each round trains for one period without checkpoints and for one period with each checkpointing mode. **Blocking time**
is the time for which a checkpoint stops training. **Run time increase** compares a period with the checkpoint-free
period of the same round.

Figures are medians, with the 10th to 90th percentile in parentheses. They are taken over checkpoints in the first
numeric column and over rounds in the others.
"""


HEAD = ("checkpointing mode", "blocking time per checkpoint [ms]", "share of run time blocked", "run time increase")


def _section(name: str, part: OverheadSection) -> Iterator[str]:
    yield from [f"## {name}", ""]
    yield (
        f"The model is an MLP with {format_bytes(part.state)} of parameters and momentum, and a step takes "
        f"{part.seconds_per_step:.2f} s. Rounds: {len(part.rows) // len(KINDS)}. Steps per period: {part.steps}. "
        f"Checkpoints per period: {part.saves}.\n"
    )
    yield from page.rows(HEAD, costs(part.rows))


def costs(rows: Sequence[Period]) -> Iterator[list[str]]:
    """Yield a table row per checkpointing mode, with its blocking time and its slowdown of training.

    Each timing in `rows` is compared with the timing without checkpoints from the same round.
    """
    periods = {kind: [row for row in rows if row.kind == kind] for kind in KINDS}
    for kind in (BACKGROUND, SINGLE):
        pairs = list(zip(periods[kind], periods[NONE], strict=True))
        yield [
            LABELS[kind],
            page.milliseconds(Spread.of([seconds for row in periods[kind] for seconds in row.blocking])),
            page.percent(Spread.of([sum(row.blocking) / row.seconds for row in periods[kind]]), 2),
            page.percent(Spread.of([row.seconds / none.seconds - 1 for row, none in pairs]), 2),
        ]


text = page.by_part("Checkpointing overhead in training", EXPLANATION, _section)
KIND = ReportKind("overhead", "checkpoints", OverheadSection, text)

command = jobs.job_subcommand(
    KIND,
    "hpcdist.tools.bench.overhead.ranks",
    "Measure how much checkpointing slows down a data-parallel training run.",
    options.size(
        "--state",
        "512MiB",
        "Size in bytes of the training state to checkpoint (parameters and momentum). Sets the model size.",
    ),
    options.integer("--batch", 64, "Global batch size, in samples."),
    options.real("--every", 30, "Seconds between checkpoints.", least=0.1),
    options.numbers("--ranks", "4", "Comma-separated rank counts to run on this machine.", least=1),
    options.rounds(3, "Number of timing rounds. Each round trains for --seconds in every checkpointing mode."),
    options.seconds(90, "Approximate seconds of training per checkpointing mode and round."),
    options.scratch(),
)
