"""Training runs on virtual hosts in which a rank or a whole host is killed periodically."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import click

from hpcdist.faults.injection.injector import ranks_of
from hpcdist.tools.bench.harness.launch import Hosts
from hpcdist.tools.bench.harness.processes import HPCDIST, Process, ProcessError, temporary_folder
from hpcdist.tools.cluster import hosts

NOBODY, RANK, HOST = "nobody", "a rank, and the others go on", "a host, and the job is started again"
TRAIN = ("train", "--data", "teacher", "--model", "convnet", "--epochs", "2", "--batch", "128")


def runs(place: Hosts, seeds: int, period: float) -> Iterator[tuple[str, float]]:
    """Train on the virtual hosts `place` without failures, with rank failures and with host failures, for each seed.

    A failure is injected every `period` seconds. Yields a description of the failures and the test accuracy of each
    run.
    """
    for seed in range(seeds):
        for case, lose in ((NOBODY, None), (RANK, _lose_rank), (HOST, _lose_host)):
            click.echo(f"training, seed {seed}, failing component: {case} ...", err=True)
            with temporary_folder() as folder:
                out = folder / "run"
                lost = _train(place, seed, out, period, lose)
                summary = json.loads((out / "summary.json").read_text())
            yield f"{case}: {lost} times" if lose else case, summary["test_accuracy"]


def _train(place: Hosts, seed: int, out: Path, period: float, lose: Callable[[Hosts, int, int], None] | None) -> int:
    """Train to completion despite injected failures, and return the number of failures.

    `lose` is called every `period` seconds to kill a rank or a host. The job is restarted whenever it aborts.
    """
    count, lost = len(place.network.hosts), 0
    train = [*HPCDIST, *TRAIN, "--checkpoint-every", "20", "--seed", str(seed), "--out", str(out), "--resume", "auto"]
    command = [*HPCDIST, "cluster", "run", "--name", place.cluster, "-n", str(count), "--survive", "--", *train]
    for _ in range(2 * count):  # more launches than failures are injected
        with Process(command).running() as job:
            due = time.monotonic() + period
            while job.poll() is None:
                if lose and time.monotonic() > due and lost < count - 1:
                    lost += 1
                    lose(place, job.pid, lost)
                    due = time.monotonic() + period
                time.sleep(0.1)
        if (out / "summary.json").exists():
            return lost
    raise ProcessError(f"training did not complete in {2 * count} launches of: {' '.join(train)}")


def _lose_rank(place: Hosts, job: int, number: int) -> None:
    """Kill one of the job's surviving ranks."""
    found = ranks_of(job)
    found[sorted(found)[number % len(found)]].kill()


def _lose_host(place: Hosts, job: int, number: int) -> None:
    """Kill a virtual host and bring up a replacement."""
    name = place.network.hosts[number].name
    hosts.kill(place.cluster, name)
    time.sleep(1)  # give the launcher time to notice the failure
    hosts.heal(place.cluster, name)
