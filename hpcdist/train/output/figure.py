"""The training plot: loss and accuracy per epoch."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from matplotlib import rc_context
from matplotlib.figure import Figure
from numpy.typing import NDArray

from hpcdist.train.output.log import EVALUATED, History
from hpcdist.util.atomic_files import replacing
from hpcdist.util.storage import retried

MOST_POINTS = 10_000  # of a curve; several for each pixel
MARGINS = {"left": 0.11, "right": 0.98, "bottom": 0.14, "top": 0.9, "wspace": 0.25}  # parts of the figure


@retried
def draw(history: History, path: Path, *, title: str, samples: int) -> None:
    """Plot the log to `path`, whose suffix selects the image format. `samples` is the size of one epoch."""
    figure = Figure(figsize=(8, 3.4))  # a layout engine would draw everything twice
    figure.suptitle(title, parse_math=False)  # a path may hold a $
    losses, accuracies = figure.subplots(1, 2, gridspec_kw=MARGINS)
    epochs = np.cumsum(history.batches) / samples
    loss = np.asarray(history.losses)
    losses.plot(*_outline(epochs, loss), linewidth=0.7, label="batch")
    accuracies.plot(*_outline(epochs, 100 * np.asarray(history.accuracies)), linewidth=0.7, label="batch")
    scores = {epochs[index]: row.scores for index, row in history.evaluations.items()}
    for split in reversed(EVALUATED):
        if found := {epoch: by_split[split] for epoch, by_split in scores.items() if split in by_split}:
            losses.plot([*found], [each.loss for each in found.values()], "o-", label=f"{split} set")
            accuracies.plot([*found], [100 * each.accuracy for each in found.values()], "o-", label=f"{split} set")
    losses.set(xlabel="epoch", ylabel="loss")
    if 0 < 100 * losses.dataLim.minposy < losses.dataLim.ymax:  # at least two powers of ten have a label
        losses.set_yscale("log", subs=())
        losses.yaxis.set_major_formatter("{x:g}")  # typesetting an exponent takes as long as the rest of the plot
    accuracies.set(xlabel="epoch", ylabel="accuracy [%]", ylim=(None, 100.5))
    for axes in (losses, accuracies):
        axes.grid(alpha=0.3)
        axes.legend()
    with replacing(path) as draft, rc_context({"text.usetex": False}):  # overrides the user's matplotlibrc
        figure.savefig(draft, dpi=150)


def _outline(epochs: NDArray, values: NDArray) -> tuple[NDArray, NDArray]:
    """Return a curve that looks the same. Of a long one, it has the least and the greatest value of each stretch."""
    if len(values) <= MOST_POINTS:
        return epochs, values
    starts = np.linspace(0, len(values), MOST_POINTS // 2, endpoint=False).astype(int)
    extremes = np.column_stack([np.fmin.reduceat(values, starts), np.fmax.reduceat(values, starts)])
    return epochs[starts].repeat(2), extremes.ravel()
