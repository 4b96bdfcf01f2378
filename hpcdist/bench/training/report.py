"""`hpcdist bench training`: its options, its cases, its tables.

A case is judged by what it does better or worse than plain SGD with the same seed, so that lucky seeds cancel.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import click
import numpy as np

from hpcdist.bench.harness import jobs, options, page, saved
from hpcdist.bench.harness.draft import Kind
from hpcdist.gradients.methods import METHODS
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.policy import POLICIES
from hpcdist.util.sampling import margin

PLAIN, DENSE = "sgd", "momentum"
CODECS = "codecs, with momentum"
BATCH = 64
TECHNIQUES = {
    "algorithm": "binary_blocks",
    "precision": "float16",
    "optimizer": "lars",
    "batch": 256,
    "reference_batch": BATCH,
}
CASES: dict[str, dict[str, dict[str, Any]]] = {
    "optimizers": {name: {"optimizer": name} for name in OPTIMIZERS},
    "policies, with momentum": {name: {"policy": name} for name in POLICIES if name != "cosine"},
    "precision, with momentum": {name: {"precision": name} for name in ("float16", "bfloat16")},
    "ways to send, with momentum": {"split": {"split": True}, "accumulate 4": {"accumulate": 4}},
    "large batches": {
        f"{name}, batch {batch}": {"optimizer": name, "batch": batch, "reference_batch": BATCH * (name != "lamb")}
        for batch in (512, 2048)
        for name in ("momentum", "nesterov", "lars", "lamb")
    },
    CODECS: {
        **{name: {"codec": name} for name in METHODS},
        "dgc:0.01, rate 0.3": {"codec": "dgc:0.01", "learning_rate": 0.3},
        "all techniques at once": {"codec": "dgc", **TECHNIQUES},
        "the same without a codec": TECHNIQUES,
    },
}
BESIDE = {CODECS: DENSE}  # what the cases of a group are compared with, if not with plain SGD


class Trained(saved.Row):
    """A run: its case, its seed, and what came of it; `accuracy` is that on the test set."""

    case: str
    seed: int
    steps: int
    accuracy: float
    seconds: float


Part = saved.Part[Trained]


EXPLANATION = f"""\
Test accuracy, the mean over seeds. Beside another case: the mean difference between runs of one seed, and next to it a
lower bound that holds with 95 % (Student's t). Batches of {BATCH} samples unless said; rates as the optimizers have
them, and scaled with large batches but for LAMB.
"""


def head(beside: str) -> tuple[str, ...]:
    """Of a table whose cases are compared with another."""
    return "case", "steps", "accuracy", f"beside {beside}", "at least", f"time of a run, over that with {beside}"


def lines(rows: Sequence[Trained], cases: Sequence[str], beside: str = PLAIN) -> Iterator[list[str]]:
    """A line for each case that was measured."""
    plain = {row.seed: row for row in rows if row.case == beside}
    for case in cases:
        pairs = [(row, plain[row.seed]) for row in rows if row.case == case and row.seed in plain]
        if pairs:
            better = np.array([100 * (row.accuracy - beside.accuracy) for row, beside in pairs])
            time = np.median([row.seconds / beside.seconds for row, beside in pairs])
            accuracy = np.mean([100 * row.accuracy for row, _ in pairs])
            least = f"{better.mean() - margin(better):+.2f}" if len(pairs) > 1 else "-"
            steps = str(pairs[0][0].steps)
            yield [case, steps, f"{accuracy:.2f} %", f"{better.mean():+.2f}", least, f"{time:.2f}"]


def _section(name: str, part: Part) -> Iterator[str]:
    for title, cases in CASES.items():
        if found := [*lines(part.rows, [*cases], BESIDE.get(title, PLAIN))]:
            yield from [f"## {name}: {title}", ""]
            yield from page.rows(head(BESIDE.get(title, PLAIN)), found)


text = page.by_part("Ways to train", EXPLANATION, _section)
KIND = Kind("training", "training", Part, text)

command = jobs.verb(
    KIND,
    "hpcdist.bench.training.ranks",
    "Optimizers, policies, precision and large batches beside plain SGD on one task.",
    click.option("--data", default="teacher", show_default=True, help="Data set, as for hpcdist train."),
    click.option("--epochs", type=click.IntRange(min=1), default=6, show_default=True, help="Of each run."),
    click.option("--seeds", type=click.IntRange(min=1), default=5, show_default=True, help="Runs of each case."),
    click.option(
        "--only",
        type=click.Choice(["all", *(title.partition(",")[0] for title in CASES)]),
        default="all",
        show_default=True,
        help="One group of cases, and what they are compared with.",
    ),
    options.numbers("--ranks", "2", "Numbers of ranks on this machine.", least=1),
)
