"""`hpcdist bench training`: the test accuracy of large batches, half precision and codecs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcdist.errors import DivergedError
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.sgd.reduction.methods import METHODS
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.jobs import measure_on
from hpcdist.tools.bench.harness.report import PICTURE, Report, Row, benchmark, ratio
from hpcdist.tools.bench.harness.training_runs import ACCURACY, accuracy_columns, run_folder
from hpcdist.train.output import log

if TYPE_CHECKING:
    from mpi4py import MPI

BATCH = 128
METHOD = f"""Each case trains the built-in `mlp` for the same epochs, once with each seed. The baseline is SGD with
momentum and a batch of {BATCH}. {ACCURACY}

- The baseline's learning rate is tuned, and so is that of LARS for each batch: it is doubled or halved for as long as
  that improves the accuracy on a held-out tenth of the training set. The other cases take the baseline's rate.
- **Linear scaling** multiplies that rate by the batch over {BATCH}. **Batch growth** is `--lr-schedule seesaw`, up to
  the stated batch. Each **codec** has its default argument, and the baseline's momentum of 0.9.
- A run that diverges counts with the accuracy of guessing.
- **Relative time** is the sum of a run's step times in its log, over that of the baseline with the same seed: the
  median, with the 10th to 90th percentile in parentheses. The cases do not alternate, so it needs an idle machine."""

Settings = Mapping[str, Any]  # fields of the trainer's `Config`

BASELINE = "baseline"
LARGE_BATCHES = "large batches"
BATCHES = (512, 2048, 4096, 8192)
CURVES: dict[str, dict[int, Settings]] = {
    "linear scaling": {batch: {"batch": batch, "reference_batch": BATCH} for batch in BATCHES},
    "LARS": {batch: {"optimizer": "lars", "batch": batch} for batch in (BATCH, *BATCHES)},
    "batch growth": {batch: {"policy": "seesaw", "largest_batch": batch} for batch in BATCHES},
}
CASES: dict[str, dict[str, Settings]] = {
    LARGE_BATCHES: {
        f"{method}, batch {batch}": settings for method, curve in CURVES.items() for batch, settings in curve.items()
    },
    "precision": {name: {"precision": name} for name in ("float16", "bfloat16")},
    "codecs": {name: {"codec": name, "momentum": 0.9} for name in METHODS},
}


class Trained(NamedTuple):
    """The steps of a run, their seconds, its peak learning rate, and its final accuracy."""

    steps: int
    seconds: float
    rate: float
    accuracy: float


def rows(comm: MPI.Intracomm, only: Sequence[str], data: str, epochs: int, seeds: int, out: Path) -> Iterator[Row]:
    """Yield a row for the baseline and for each case of the groups `only`, and draw the large batches in `out`."""
    from hpcdist.mpi.collective_errors import on_root

    train = partial(_train, comm, out)
    usual = {"data": data, "epochs": epochs, "batch": BATCH, "optimizer": "momentum"}
    usual["learning_rate"] = tuned_rate(train, usual)
    baseline = [train({**usual, "seed": seed}) for seed in range(seeds)]
    for group in only:
        yield {group: BASELINE, **_columns(baseline, baseline)}
        runs = {BASELINE: baseline}
        for case, changes in CASES[group].items():
            settings = {**usual, **changes}
            if "optimizer" in changes:
                settings["learning_rate"] = tuned_rate(train, settings)
            runs[case] = [train({**settings, "seed": seed}) for seed in range(seeds)]
            yield {group: case, **_columns(runs[case], baseline)}
        if group == LARGE_BATCHES:
            picture = out / "large-batches.png"
            on_root(comm, partial(draw, runs, picture))
            yield {PICTURE: picture.name}


def _columns(runs: Sequence[Trained], baseline: Sequence[Trained]) -> Row:
    return {
        "steps": runs[0].steps,
        "learning rate": runs[0].rate,
        **accuracy_columns([run.accuracy for run in runs], [run.accuracy for run in baseline]),
        "relative time": ratio([run.seconds for run in runs], [run.seconds for run in baseline]),
    }


def tuned_rate(train: Callable[[Settings], Trained], settings: Settings) -> float:
    """Return a learning rate whose validation accuracy neither its double nor its half improves on."""

    @cache
    def accuracy(rate: float) -> float:
        return train({**settings, "learning_rate": rate, "validation": 0.1}).accuracy

    rate = OPTIMIZERS[settings["optimizer"]].rate
    for factor in (2.0, 0.5):
        while accuracy(factor * rate) > accuracy(rate):
            rate *= factor
    return rate


def _train(comm: MPI.Intracomm, parent: Path, settings: Settings) -> Trained:
    """Run a training. Its accuracy is that on the validation set if `settings` hold one out. Collective."""
    from hpcdist.mpi.collective_errors import on_root
    from hpcdist.train.inputs import open_data
    from hpcdist.train.output.results import LOG
    from hpcdist.train.run import train
    from hpcdist.train.settings.config import Config

    config = Config(**settings)
    with open_data(comm, config) as data:
        accuracy = 1 / data.classes
        rate = config.policy_for(data.sizes["train"]).rate
    with run_folder(comm, parent) as folder:
        try:
            train(comm, {**settings, "out": str(folder), "eval_every": 10**9, "checkpoint_only_at_end": True})
            has_diverged = False
        except DivergedError:
            has_diverged = True
        steps = on_root(comm, partial(log.read, folder / LOG))
    if not has_diverged:
        accuracy = steps[-1].scores["validation" if config.validation else "test"].accuracy
    return Trained(len(steps), sum(step.seconds for step in steps), rate, accuracy)


def draw(runs: Mapping[str, Sequence[Trained]], path: Path) -> None:
    """Draw the accuracy of the large batches by batch size and by steps."""
    from hpcdist.util import charts

    by_batch, by_steps = charts.panels(2, (3.8, 3.0), (1.6, 0.5), sharey=True).flat
    for number, (method, curve) in enumerate(CURVES.items()):
        points = {BATCH: runs[BASELINE]} | {batch: runs[f"{method}, batch {batch}"] for batch in curve}
        percents = np.array([[100 * run.accuracy for run in point] for point in points.values()])
        steps = [max(run.steps for run in point) for point in points.values()]
        style = charts.style(number)
        for axes, x in ((by_batch, [*points]), (by_steps, steps)):
            axes.plot(x, percents.mean(axis=1), label=method, **style)
            axes.vlines(x, percents.min(axis=1), percents.max(axis=1), color=style["color"], linewidth=1)
    for axes, label in ((by_batch, "largest batch [samples]"), (by_steps, "steps of the run")):
        axes.set_xscale("log", base=2)
        axes.xaxis.set_major_formatter("{x:.0f}")
        axes.set_xlabel(label)
        axes.grid(visible=True, color="0.9")
    by_batch.set_ylabel("test accuracy [%]")
    figure = charts.finish(by_batch.figure, "Large batches with equal epochs: mean and range over the seeds")
    charts.save(figure, [path])


@benchmark("training", "training", "The accuracy of training methods", METHOD)
@options.only(CASES, "Comma-separated groups of cases to compare with the baseline.")
@options.DATA
@options.integer("--epochs", 6, "Number of epochs of each run.")
@options.integer("--seeds", 5, "Number of runs of each case, with different seeds.")
@options.numbers("--ranks", "2", "Comma-separated rank counts to run on this machine.", least=1)
def command(report: Report, only: Sequence[str], data: str, epochs: int, seeds: int, ranks: Sequence[int]) -> None:
    """Compare the test accuracy of large batches, half precision and codecs with that of a tuned baseline."""
    measure_on(report, partial(rows, only=only, data=data, epochs=epochs, seeds=seeds, out=report.out), ranks)
