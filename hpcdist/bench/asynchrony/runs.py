"""Starts runs on virtual hosts, slows one down or kills one again and again, and reads what they have left."""

from __future__ import annotations

import json
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import psutil

from hpcdist.asynchrony.log import behind, read
from hpcdist.bench.harness.launch import CLI, Hosts
from hpcdist.faults.injection.injector import ranks_of
from hpcdist.train.asynchronous.recorder import DECISIONS
from hpcdist.train.log import read as read_rows
from hpcdist.train.results import LOG, SUMMARY

Row = TypeVar("Row")

SPARE = 1.3  # times the time that a run takes undisturbed, in which ranks may be killed
SLOW = 4.0  # times as long as others the slow host takes for a step


@dataclass(frozen=True)
class Trial:
    """A run, and what befalls it.

    The first host has the server, too. Each spare rank is on the host whose rank it will take the place of.

    Attributes:
        settings: Of the run.
        hosts: How many; each has a worker.
        step: Seconds of a step of a worker.
        slow: Whether the last host is slow.
        period: Seconds between deaths of hosts other than the first, and until each is back; 0 for none.
        seconds: That the run would take undisturbed.
    """

    settings: Mapping[str, Any]
    hosts: int
    step: float
    slow: bool
    period: float
    seconds: float

    @property
    def spares(self) -> int:
        """Ranks that may be needed."""
        return math.ceil(SPARE * self.seconds / self.period) if self.period else 0

    def victim(self, number: int) -> int:
        """The host whose rank is the next to die; not the first one, nor the last, which may be slow."""
        return 1 + number % (self.hosts - 2)

    @property
    def places(self) -> list[int]:
        """The host of each rank."""
        return [0, *range(self.hosts), *map(self.victim, range(self.spares))]

    def working(self, host: int, deaths: int) -> int:
        """The rank that works on a host after so many deaths."""
        return next(
            (1 + self.hosts + number for number in reversed(range(deaths)) if self.victim(number) == host), 1 + host
        )

    def capacity(self, seconds: float, deaths: list[float]) -> float:
        """Steps that all hosts could have taken in a time, each at its speed while it was alive."""
        away = sum(min(self.period, seconds - death) for death in deaths if death < seconds)
        return ((self.hosts - self.slow + self.slow / SLOW) * seconds - away) / self.step


def run(place: Hosts | None, trial: Trial, row: Callable[..., Row]) -> Row | str:
    """One trial, on hosts or else on this machine; the `row` of what came of it, or what went wrong."""
    with tempfile.TemporaryDirectory(prefix="hpcdist-asynchrony-") as name:
        folder = Path(name)
        out, order, task = folder / "run", folder / "order", folder / "task.json"
        slow = {trial.hosts: SLOW} if trial.slow else {}
        settings = {**trial.settings, "out": str(out), "spares": trial.spares, "threads": 1}
        task.write_text(json.dumps({"settings": settings, "step_s": trial.step, "slow": slow, "late_s": trial.period}))
        verb = ["run"]
        if place:
            order.write_text("".join(f"{place.network.hosts[host].name}\n" for host in trial.places))
            verb = ["cluster", "run", "--name", place.cluster, "--order", str(order)]
        launch = [sys.executable, *CLI, *verb, "-n", str(len(trial.places)), "--survive", "--"]
        program = [sys.executable, "-m", "hpcdist.bench.asynchrony.ranks", str(task)]
        with (folder / "said").open("w") as said:
            deaths = _play([*launch, *program], trial, out, said)
        if not (out / SUMMARY).exists():
            return (folder / "said").read_text().strip()[-500:] or "it left no summary"
        cards = json.loads((out / SUMMARY).read_text())["network"].values() if place else ()
        return _read(out, trial, deaths, partial(row, nbytes=sum(card["sent"] + card["received"] for card in cards)))


def _play(command: list[str], trial: Trial, out: Path, said: Any) -> list[float]:
    """Run a job to its end, and kill ranks meanwhile; when, in seconds since the first decision."""
    deaths: list[float] = []
    with subprocess.Popen(command, stdout=said, stderr=said) as job, ExitStack() as ending:
        ending.callback(job.terminate)  # if it takes too long, or we are interrupted
        began = None
        while job.poll() is None:
            time.sleep(0.05)
            if began is None and (out / DECISIONS).exists():
                began = time.monotonic()
            due = trial.period * (len(deaths) + 1) if trial.period and len(deaths) < trial.spares else math.inf
            if began and time.monotonic() - began >= due:
                rank = trial.working(trial.victim(len(deaths)), len(deaths))
                deaths.append(time.monotonic() - began)
                _kill(job.pid, rank)
            if time.monotonic() - (began or time.monotonic()) > 20 * trial.seconds + 600:
                break
    return deaths


def _kill(job: int, rank: int) -> None:
    try:
        ranks_of(job)[rank].kill()
    except (KeyError, psutil.Error):  # the run has just ended
        return


def _read(out: Path, trial: Trial, deaths: list[float], row: Callable[..., Row]) -> Row:
    rows, record = read_rows(out / LOG), read(out / DECISIONS)
    samples, seconds = sum(each.batch for each in rows), rows[-1].elapsed or 0.0
    own = trial.settings["batch"] / trial.hosts  # samples of a worker's step
    curve = [(each.elapsed or 0.0, each.test_accuracy) for each in rows if each.test_accuracy is not None]
    merges = sum(bool(decision.merged) for decision in record.decisions[0])
    steps = trial.capacity(seconds, deaths)
    found = behind(record.decisions[0])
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
