"""Launch asynchronous training runs, inject a straggler or repeated worker failures, and read the results."""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import psutil
from mpi4py import MPI

from hpcdist.faults.injection.injector import ranks_of
from hpcdist.tools.bench.harness.launch import Hosts
from hpcdist.tools.bench.harness.processes import HPCDIST, Process, temporary_folder
from hpcdist.train.asynchrony.log import read, staleness_histogram
from hpcdist.train.inputs import open_data
from hpcdist.train.output.log import read as read_rows
from hpcdist.train.output.results import DECISIONS, LOG, SUMMARY
from hpcdist.train.settings.config import Config

Row = TypeVar("Row")

SPARE = 1.3  # provide spare ranks for this multiple of the undisturbed run time
SLOW = 4.0  # slowdown factor of the straggler's steps


@dataclass(frozen=True)
class Trial:
    """Settings of one training run and the faults to inject into it.

    The first host also runs the parameter server. Each spare rank is placed on the host of the worker that it will
    replace.

    Attributes:
        settings: Training settings.
        hosts: Number of hosts, each running one worker.
        step: Duration of a worker step, in seconds.
        slow: Whether the last host is a straggler.
        period: Seconds between host failures, and until a failed host is replaced; 0 disables failures.
        seconds: Expected duration of the run without faults.
    """

    settings: Mapping[str, Any]
    hosts: int
    step: float
    slow: bool
    period: float
    seconds: float

    @property
    def has_server(self) -> bool:
        """Whether the run is asynchronous. Otherwise the workers all-reduce their gradients."""
        return "preset" in self.settings

    @property
    def spares(self) -> int:
        """Number of spare ranks to start as replacements for killed workers."""
        return math.ceil(SPARE * self.seconds / self.period) if self.period else 0

    def victim(self, number: int) -> int:
        """Return the index of the host whose worker is killed in failure `number`, counting from 0.

        It is never the first host, which runs the parameter server, or the last, which may be the straggler.
        """
        return 1 + number % (self.hosts - 2)

    @property
    def places(self) -> list[int]:
        """Host index of each rank, in rank order: the parameter server, then the workers, then the spare ranks."""
        servers = [0] if self.has_server else []
        return [*servers, *range(self.hosts), *map(self.victim, range(self.spares))]

    def working(self, host: int, deaths: int) -> int:
        """Return the rank that trains on `host` after `deaths` failures: its first worker or the latest replacement."""
        return next(
            (1 + self.hosts + number for number in reversed(range(deaths)) if self.victim(number) == host), 1 + host
        )

    def capacity(self, seconds: float, deaths: list[float]) -> float:
        """Return the number of steps that all hosts could have taken in `seconds`, given the failure times `deaths`."""
        away = sum(min(self.period, seconds - death) for death in deaths if death < seconds)
        return ((self.hosts - self.slow + self.slow / SLOW) * seconds - away) / self.step


def training_samples(data: str) -> int:
    """Return the size of the training set of `data`, a value of `--data`."""
    with open_data(MPI.COMM_SELF, Config(data=data)) as opened:
        return opened.sizes["train"]


def run(place: Hosts | None, trial: Trial, row: Callable[..., Row]) -> Row | str:
    """Run one asynchronous training job with the faults in `trial`, on the virtual hosts `place` or locally if None.

    Returns:
        An error message if the job failed. Otherwise, the result object that the constructor `row` builds from the
        job's measurements, such as its accuracy curve, goodput and staleness.
    """
    with temporary_folder() as folder:
        out, order, task = folder / "run", folder / "order", folder / "task.json"
        slow = {trial.hosts: SLOW} if trial.slow else {}
        settings = {**trial.settings, "out": str(out), "spares": trial.spares, "threads": 1}
        task.write_text(json.dumps({"settings": settings, "step_s": trial.step, "slow": slow, "late_s": trial.period}))
        subcommand = ["run"]
        if place:
            order.write_text("".join(f"{place.network.hosts[host].name}\n" for host in trial.places))
            subcommand = ["cluster", "run", "--name", place.cluster, "--order", str(order)]
        launch = [*HPCDIST, *subcommand, "-n", str(len(trial.places)), "--survive", "--"]
        program = [sys.executable, "-m", "hpcdist.tools.bench.asynchrony.ranks", str(task)]
        with (folder / "output").open("w") as output:
            deaths = _run_with_kills([*launch, *program], trial, out, output)
        if not (out / SUMMARY).exists():
            return (folder / "output").read_text().strip()[-500:] or "the run wrote no summary"
        cards = json.loads((out / SUMMARY).read_text())["network"].values() if place else ()
        return _read(out, trial, deaths, partial(row, nbytes=sum(card["sent"] + card["received"] for card in cards)))


def _run_with_kills(command: list[str], trial: Trial, out: Path, output: Any) -> list[float]:
    """Run the training job `command`, killing a worker every `trial.period` seconds, and return the kill times.

    Times are in seconds since the parameter server created its log of merge decisions in the directory `out`.
    """
    deaths: list[float] = []
    with Process(command).running(output) as job:
        launched = time.monotonic()
        began = None
        while job.poll() is None:
            time.sleep(0.05)
            if began is None and (out / DECISIONS).exists():
                began = time.monotonic()
            due = trial.period * (len(deaths) + 1) if trial.period and len(deaths) < trial.spares else math.inf
            if began and time.monotonic() - began >= due:
                rank = trial.working(trial.victim(len(deaths)), len(deaths))
                deaths.append(time.monotonic() - began)
                with suppress(KeyError, psutil.Error):  # the run has just ended
                    ranks_of(job.pid)[rank].kill()
            if time.monotonic() - (began or launched) > 20 * trial.seconds + 600:
                break
    return deaths


def _read(out: Path, trial: Trial, deaths: list[float], row: Callable[..., Row]) -> Row:
    rows = read_rows(out / LOG)
    samples, seconds = sum(each.batch for each in rows), rows[-1].elapsed or 0.0
    own = trial.settings["batch"] / trial.hosts  # samples per worker step
    curve = [(each.elapsed or 0.0, each.test_accuracy) for each in rows if each.test_accuracy is not None]
    steps = trial.capacity(seconds, deaths)
    merges, stale = len(rows), [len(rows)]
    if trial.has_server:
        decisions = read(out / DECISIONS).decisions[0]
        merges = sum(bool(decision.merged) for decision in decisions)
        found = staleness_histogram(decisions)
        stale = [found[versions] for versions in range(max(found) + 1)]
    return row(
        curve=curve,
        samples=samples,
        goodput=samples / (own * steps),
        capacity=steps * trial.step / (trial.hosts * seconds),
        merges=merges,
        behind=stale,
        deaths=len(deaths),
    )
