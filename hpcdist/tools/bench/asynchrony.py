"""`hpcdist bench asynchrony`: the accuracy of the asynchronous presets, and the time to an accuracy on a slow link."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click
import numpy as np

from hpcdist.sgd.reduction.methods import METHODS
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.jobs import Measure, measure_on, rows_of
from hpcdist.tools.bench.harness.launch import cluster, place_of
from hpcdist.tools.bench.harness.peers import Peer
from hpcdist.tools.bench.harness.processes import HPCDIST, Process, temporary_folder
from hpcdist.tools.bench.harness.report import Report, Row, benchmark, figure
from hpcdist.tools.bench.harness.timed_kernels import Device
from hpcdist.tools.bench.harness.training_runs import ACCURACY, accuracy_columns, run_folder
from hpcdist.tools.cluster import plan
from hpcdist.train.asynchrony.delays import Delays
from hpcdist.train.asynchrony.presets import PRESETS
from hpcdist.train.output import log
from hpcdist.util.parameters import Chosen, reported

if TYPE_CHECKING:
    from mpi4py import MPI

BATCH = 128
METHOD = f"""Each way trains the built-in `mlp` with a batch of {BATCH} and one thread per rank, once with each seed.
The first way is the baseline. {ACCURACY}

- Rank 0 is the parameter server, and the others are workers. Each virtual host has one worker, and the first also has
  the server. No worker is slow or fails.
- A preset's steps are padded by a sleep, so that they add up to at least `--seconds` on any processor.
- `all-reduce` is ordinary data-parallel training on the workers, with the codec that its name gives. It is not padded.
- **Time to target** comes from the run's log, and includes four evaluations per epoch, between which it is
  interpolated. It is the median over the seeds, with the 10th to 90th percentile in parentheses.
- **Less traffic by** is the factor by which the first host sends and receives fewer bytes per sample than in the
  baseline."""

WAYS: dict[str, Mapping[str, Any]] = {
    **{name: {"preset": name} for name in PRESETS},
    "all-reduce": {},
    **{f"all-reduce-{codec}": {"codec": codec} for codec in METHODS},
}


@dataclass(frozen=True)
class Experiment:
    """The options of the command that apply to each run."""

    ways: Sequence[str]
    data: str
    epochs: int
    seeds: int
    learning_rate: float
    seconds: float
    target: float | None


class Trained(NamedTuple):
    """The seconds and the test accuracy at each evaluation of a run, and the first host's bytes per sample."""

    curve: Sequence[tuple[float, float]]
    nbytes: float

    def seconds_to(self, target: float) -> float | None:
        """Return when the run has reached the accuracy `target`, interpolated linearly, or None if it has not."""
        earlier_seconds, earlier_accuracy = 0.0, 0.0
        for seconds, accuracy in self.curve:
            if accuracy >= target:
                return float(np.interp(target, (earlier_accuracy, accuracy), (earlier_seconds, seconds)))
            earlier_seconds, earlier_accuracy = seconds, accuracy
        return None


class PaddedSteps(Delays):
    """Makes each step of a worker last at least `seconds`."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._device = Device()

    def step(self, seconds: float) -> None:
        """Sleep for the rest of a step whose computation has taken `seconds`."""
        self._device.compute(self._seconds - seconds)


def rows(comm: MPI.Intracomm, experiment: Experiment, out: Path) -> Iterator[Row]:
    """Yield a row for each way."""
    from hpcdist.mpi.world import sleeping_barrier, topology_of

    spans_hosts = len(set(topology_of(comm))) > 1
    workers: Any = comm.Split(comm.rank > 0, comm.rank)
    baseline: list[Trained] = []
    for way in experiment.ways:
        runs = []
        has_server = "preset" in WAYS[way]
        if has_server or comm.rank > 0:
            team = comm if has_server else workers
            runs = [_train(team, experiment, out, {**WAYS[way], "seed": seed}) for seed in range(experiment.seeds)]
        sleeping_barrier(comm, pause=0.1)  # an idle server must leave the cores to the workers
        runs = comm.bcast(runs, root=1)
        baseline = baseline or runs
        row = {"way": way, **accuracy_columns(*([run.curve[-1][1] for run in each] for each in (runs, baseline)))}
        if experiment.target is not None:
            times = [seconds for run in runs if (seconds := run.seconds_to(experiment.target)) is not None]
            row["time to target"] = figure(times, "s") if len(times) == len(runs) else "not reached"
        if spans_hosts:
            row["less traffic by"] = round(sum(run.nbytes for run in baseline) / sum(run.nbytes for run in runs), 2)
        yield row


def _train(comm: MPI.Intracomm, experiment: Experiment, parent: Path, changes: Mapping[str, Any]) -> Trained:
    """Run a training with the fields `changes` of its `Config`. Collective."""
    from hpcdist.mpi.collective_errors import on_root
    from hpcdist.train.inputs import open_data
    from hpcdist.train.run import train
    from hpcdist.train.settings.config import Config

    with open_data(comm, Config(data=experiment.data)) as data:
        epoch_steps = data.sizes["train"] / BATCH
    settings = {
        "data": experiment.data,
        "epochs": experiment.epochs,
        "learning_rate": experiment.learning_rate,
        "batch": BATCH,
        "threads": 1,
        "eval_every": 0 if experiment.target is None else max(1, int(epoch_steps / 4)),
    }
    delays = PaddedSteps(experiment.seconds / (experiment.epochs * epoch_steps))
    with run_folder(comm, parent) as folder:
        train(comm, {**settings, **changes, "out": str(folder)}, delays=delays)
        return on_root(comm, partial(_read, folder))


def _read(folder: Path) -> Trained:
    from hpcdist.train.output.results import LOG, SUMMARY

    steps = log.read(folder / LOG)
    curve = [(step.elapsed or 0.0, step.test_accuracy) for step in steps if step.test_accuracy is not None]
    cards = json.loads((folder / SUMMARY).read_text())["network"].values()
    nbytes = sum(card["sent"] + card["received"] for card in cards)
    return Trained(curve, nbytes / sum(step.batch for step in steps))


def _rows_on_hosts(measure: Measure, links: plan.Network) -> Iterator[Row]:
    """Yield the rows of a job on a temporary virtual cluster, whose first host has two ranks."""
    hosts = [links.hosts[0], *links.hosts]
    with cluster(f"bench{os.getpid()}", links) as place, temporary_folder() as folder:
        (folder / "order").write_text("".join(f"{host.name}\n" for host in hosts))

        def launch(peer: Peer, count: int, program: Sequence[str]) -> list[Process]:
            placement = ["--name", place.cluster, "--order", str(folder / "order"), "-n", str(count)]
            return [Process([*HPCDIST, "cluster", "run", *placement, "--", str(peer.python), *program])]

        yield from rows_of(measure, len(hosts), launch)


@benchmark("asynchrony", "asynchrony", "Asynchronous training", METHOD)
@click.option(
    "--ways",
    type=Chosen("names", "way", WAYS),
    default=",".join(PRESETS),
    help="Comma-separated presets, all-reduce and all-reduce-CODEC. The first is the baseline.",
)
@options.DATA
@options.integer("--epochs", 6, "Number of epochs of each run.")
@options.integer("--seeds", 1, "Number of runs of each way, with different seeds.")
@options.real("--learning-rate", 0.0, "Peak learning rate. 0 uses the optimizer's default.", least=0)
@options.seconds(5, "Seconds to which the steps of a preset's run are padded.")
@options.real("--target", None, "Test accuracy, such as 0.85, whose time is reported.", least=0, most=1)
@options.local_ranks("4")
@options.virtual_hosts("0")
@options.rate("200mbit")
def command(report: Report, ranks: Sequence[int], hosts: Sequence[int], rate: int, **experiment: Any) -> None:
    """Compare the accuracy, the time and the traffic of asynchronous presets with those of synchronous training."""
    measure = partial(rows, experiment=Experiment(**experiment), out=report.out)
    measure_on(report, measure, ranks)
    for count in filter(None, hosts):
        links = reported(ValueError)(plan.network)(count, rate)
        report.add(f"{count} hosts, {place_of(links)}", _rows_on_hosts(measure, links))
