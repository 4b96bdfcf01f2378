"""The `hpcdist bench training` command, which compares the test accuracy of training configurations.

Each configuration is compared with a baseline run of the same seed, so that variation between seeds cancels out.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import click
import numpy as np

from hpcdist.bench.harness import jobs, options, page, saved
from hpcdist.bench.harness.draft import ReportKind
from hpcdist.gradients.methods import METHODS
from hpcdist.optim.choice import NORMALIZING, OPTIMIZERS
from hpcdist.optim.policy import POLICIES
from hpcdist.util.sampling import margin

PLAIN, DENSE = "sgd", "momentum"
CODECS = "codecs, with momentum"
BATCH = 64
RECIPE = "recipe, ingredient by ingredient"
LARGE, SCALED = {"batch": 256}, {"reference_batch": BATCH}
LARS = {"optimizer": "lars", **LARGE}
TECHNIQUES = {"algorithm": "binary_blocks", "precision": "float16", **LARS}
CASES: dict[str, dict[str, dict[str, Any]]] = {
    "optimizers": {name: {"optimizer": name} for name in OPTIMIZERS},
    "policies, with momentum": {name: {"policy": name} for name in POLICIES if name != "cosine"},
    "precision, with momentum": {name: {"precision": name} for name in ("float16", "bfloat16")},
    "ways to send, with momentum": {"split": {"split": True}, "accumulate 4": {"accumulate": 4}},
    "large batches": {
        f"{name}, batch {batch}": {"optimizer": name, "batch": batch, **({} if name in NORMALIZING else SCALED)}
        for batch in (512, 2048)
        for name in ("momentum", "nesterov", "lars", "lamb")
    },
    CODECS: {
        **{name: {"codec": name} for name in METHODS},
        "dgc:0.01, rate 0.3": {"codec": "dgc:0.01", "learning_rate": 0.3},
    },
    RECIPE: {
        "batch 256, rate x 4": LARGE | SCALED,
        "batch 256, LARS": LARS,
        "batch 256, LARS, dgc": LARS | {"codec": "dgc"},
        "batch 256, LARS, dgc, float16, binary_blocks": TECHNIQUES | {"codec": "dgc"},
        "the same without a codec": TECHNIQUES | SCALED,
        "all techniques at once": TECHNIQUES | SCALED | {"codec": "dgc"},
    },
}
BESIDE = {CODECS: DENSE, RECIPE: DENSE}  # baseline of each group that is not compared with plain SGD
# Display labels of group names, which are also values of --only, and of case names stored in the JSON report.
LABELS = {
    "policies, with momentum": "learning-rate policies, with momentum",
    "ways to send, with momentum": "optimizer sharding and gradient accumulation, with momentum",
    "split": "sharded optimizer",
    "all techniques at once": "batch 256, LARS, dgc, float16, binary_blocks, rate x 4",
    "the same without a codec": "batch 256, LARS, float16, binary_blocks, rate x 4",
}


class Trained(saved.Row):
    """Result of one training run: configuration name (`case`), seed, step count, final test accuracy and seconds."""

    case: str
    seed: int
    steps: int
    accuracy: float
    seconds: float


Part = saved.ReportPart[Trained]


EXPLANATION = f"""\
Each case trains the same model on the same data set with several seeds. **Accuracy** is the mean test accuracy. The
next column is the mean difference from the baseline run with the same seed, in percentage points, followed by its 95 %
lower confidence bound (Student's t).

The batch size is {BATCH} unless stated otherwise. Each optimizer uses its default learning rate, which is scaled for
large batches except with LARS and LAMB.
"""


def head(baseline: str) -> tuple[str, ...]:
    """Return the column titles of a table that compares training configurations with `baseline`."""
    return "case", "steps", "accuracy", f"difference from {baseline}", "lower bound", f"run time relative to {baseline}"


def lines(rows: Sequence[Trained], cases: Sequence[str], baseline: str = PLAIN) -> Iterator[list[str]]:
    """Yield a table row with the accuracy and run time of each training configuration named in `cases`.

    Each training run in `rows` is compared with the run of the configuration `baseline` that has the same seed.
    """
    plain = {row.seed: row for row in rows if row.case == baseline}
    for case in cases:
        pairs = [(row, plain[row.seed]) for row in rows if row.case == case and row.seed in plain]
        if pairs:
            better = np.array([100 * (row.accuracy - baseline.accuracy) for row, baseline in pairs])
            time = np.median([row.seconds / baseline.seconds for row, baseline in pairs])
            accuracy = np.mean([100 * row.accuracy for row, _ in pairs])
            least = f"{better.mean() - margin(better):+.2f}" if len(pairs) > 1 else "-"
            steps = str(pairs[0][0].steps)
            yield [LABELS.get(case, case), steps, f"{accuracy:.2f} %", f"{better.mean():+.2f}", least, f"{time:.2f}"]


def _section(name: str, part: Part) -> Iterator[str]:
    for title, cases in CASES.items():
        if found := [*lines(part.rows, [*cases], BESIDE.get(title, PLAIN))]:
            yield from [f"## {name}: {LABELS.get(title, title)}", ""]
            yield from page.rows(head(BESIDE.get(title, PLAIN)), found)


text = page.by_part("Accuracy of training configurations", EXPLANATION, _section)
KIND = ReportKind("training", "training", Part, text)

command = jobs.job_subcommand(
    KIND,
    "hpcdist.bench.training.ranks",
    "Compare the test accuracy of optimizers, learning-rate policies, precisions, batch sizes and compression codecs.",
    options.DATA,
    options.integer("--epochs", 6, "Number of epochs per training run."),
    options.integer("--seeds", 5, "Number of training runs per configuration, each with a different seed."),
    click.option(
        "--only",
        type=click.Choice(["all", *(title.partition(",")[0] for title in CASES)]),
        default="all",
        help="Train only this group of configurations, and the baseline that it is compared with.",
    ),
    options.numbers("--ranks", "2", "Comma-separated rank counts to run on this machine.", least=1),
)
