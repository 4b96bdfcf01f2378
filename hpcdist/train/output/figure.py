"""The training plot: loss and accuracy per epoch."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path

from matplotlib import rc_context
from matplotlib.figure import Figure

from hpcdist.train.output.log import EVALUATED, Row
from hpcdist.util.atomic_files import replacing
from hpcdist.util.storage import retried


@retried
def draw(rows: Sequence[Row], path: Path, *, title: str, samples: int) -> None:
    """Plot the log `rows` to `path`, whose suffix selects the image format. `samples` is the size of one epoch."""
    figure = Figure(figsize=(8, 3.4), layout="constrained")
    figure.suptitle(title, parse_math=False)  # a path may hold a $
    losses, accuracies = figure.subplots(1, 2)
    epochs = [seen / samples for seen in accumulate(row.batch for row in rows)]
    losses.plot(epochs, [row.loss for row in rows], linewidth=0.7, label="batch")
    accuracies.plot(epochs, [100 * row.accuracy for row in rows], linewidth=0.7, label="batch")
    for split in reversed(EVALUATED):
        if found := {epoch: row.scores[split] for epoch, row in zip(epochs, rows, strict=True) if split in row.scores}:
            losses.plot([*found], [each.loss for each in found.values()], "o-", label=f"{split} set")
            accuracies.plot([*found], [100 * each.accuracy for each in found.values()], "o-", label=f"{split} set")
    losses.set(xlabel="epoch", ylabel="loss", yscale="log" if any(row.loss > 0 for row in rows) else "linear")
    accuracies.set(xlabel="epoch", ylabel="accuracy [%]", ylim=(None, 100.5))
    for axes in (losses, accuracies):
        axes.grid(alpha=0.3)
        axes.legend()
    with replacing(path) as draft, rc_context({"text.usetex": False}):  # overrides the user's matplotlibrc
        figure.savefig(draft, dpi=150)
