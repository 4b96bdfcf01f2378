"""`hpcdist bench commits`: compare all-reduce time between an earlier commit and the working tree."""

from __future__ import annotations

import io
import os
import shutil
import sys
import tarfile
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from hpcdist.kernels.extension import SWITCH
from hpcdist.tools.bench.allreduce.addresses import SIZES
from hpcdist.tools.bench.allreduce.compare import groups
from hpcdist.tools.bench.allreduce.node import fitting
from hpcdist.tools.bench.allreduce.peer_report import KIND, begin
from hpcdist.tools.bench.allreduce.record import AGAIN, COMMITS, AllreducePart
from hpcdist.tools.bench.allreduce.rounds import LEAST_ROUNDS, RANKS_HELP, ROUNDS_HELP, Rounds, RoundSettings
from hpcdist.tools.bench.allreduce.task import AUTO, Link, Samples, Task
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.checkout import ROOT, git
from hpcdist.tools.bench.harness.draft import Draft
from hpcdist.tools.bench.harness.launch import LocalMachine, Place
from hpcdist.tools.bench.harness.peers import NEW, OLD, Peer
from hpcdist.tools.bench.harness.processes import Process, temporary_folder
from hpcdist.tools.cluster import plan
from hpcdist.util.parameters import reported

PART = COMMITS
SECONDS = 300.0
MOST_ON_HOSTS = 16 << 20  # largest buffer on virtual hosts, in bytes
HERE, ON_HOSTS = (AUTO, "bfloat16"), (AUTO, "ring")  # cases to measure locally and on virtual hosts
CASE_SECONDS, SAMPLES = 0.5, Samples(3, 101, 50, 0)


def measure(
    draft: Draft[AllreducePart],
    old: str,
    sizes: tuple[int, ...],
    ranks: tuple[int, ...],
    hosts: tuple[int, ...],
    rate: int,
    rounds: int,
    seconds: float,
    name: str,
) -> None:
    """Compare the all-reduce time of the git commit `old` with that of the working tree.

    The comparison runs on this machine for each count in `ranks`, then on virtual hosts for each count in `hosts`.
    """
    with temporary_folder() as folder:
        both = commits(old, folder)
        parts = [begin(draft, each, both) for each in (AGAIN, PART)]
        asked = RoundSettings(PART, 0, rounds, min(LEAST_ROUNDS, rounds), seconds, ())
        task = Task(sizes, (), "", CASE_SECONDS, *SAMPLES, 0)
        for count in filter(None, ranks):
            some = replace(task, sizes=fitting(parts[1], sizes, count))
            _measure(draft, both, replace(asked, ranks=count), some, HERE, LocalMachine())
        small = tuple(size for size in sizes if size <= MOST_ON_HOSTS)
        for count in filter(None, hosts):
            some = replace(task, sizes=small, link=Link(rate))
            measure = partial(_measure, draft, both, replace(asked, ranks=count), some, ON_HOSTS)
            draft.on_hosts(parts[1], plan.network(count, rate), name, measure)


@reported(OSError)
def commits(old: str, folder: Path) -> list[Peer]:
    """Export the git commit `old` and a snapshot of the working tree into `folder`, as two libraries to benchmark.

    The snapshot keeps later edits from affecting the benchmark.

    Raises:
        click.ClickException: If git cannot resolve the commit, or its C extensions cannot be built.
    """
    commit = git("rev-parse", "--short", "--verify", "--end-of-options", f"{old}^{{commit}}").decode().strip()
    with tarfile.open(fileobj=io.BytesIO(git("archive", commit))) as archive:
        archive.extractall(folder / OLD, filter="data")
    if (folder / OLD / "setup.py").exists() and os.environ.get(SWITCH) != "0":
        _build_extensions(folder / OLD)
    shutil.copytree(ROOT / "hpcdist", folder / NEW / "hpcdist", ignore=shutil.ignore_patterns("__pycache__"))
    versions = {OLD: commit, NEW: git("describe", "--always", "--dirty", "--exclude=*").decode().strip()}
    return [Peer(name, Path(sys.executable), version, folder / name) for name, version in versions.items()]


def _build_extensions(source: Path) -> None:
    """Compile the C extensions of an exported commit in place, without installing it into this environment."""
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--ignore-installed"]
    command = [*pip, "--prefix", str(source / "build"), "--editable", str(source)]
    Process(command, {SWITCH: "1"}).output()


def _measure(
    draft: Draft[AllreducePart],
    both: list[Peer],
    asked: RoundSettings,
    task: Task,
    cases: tuple[str, ...],
    place: Place,
) -> None:
    """Time both commits on one machine or virtual cluster, then repeat the sizes at which the new one is slower."""
    parts = draft.report.parts
    Rounds(draft, parts[PART], place, both, asked, task, lambda peer: cases).run()
    found = (
        group for group in groups(parts[PART].rows, PART) if (group.place, group.ranks) == (place.name, asked.ranks)
    )
    slower = tuple(point.nbytes for group in found for point in group.points if point.slower)
    asked = replace(asked, part=AGAIN, seconds=asked.seconds * len(slower) / max(1, len(task.sizes)))
    task = replace(task, sizes=slower)
    Rounds(draft, parts[AGAIN], place, both, asked, task, lambda peer: cases).run()


command = options.subcommand(
    KIND,
    PART,
    "Compare all-reduce time between an earlier git commit of hpcdist and the working tree, on this machine and on "
    "virtual hosts. The operations are float32 plans, and on this machine also a bfloat16 plan with as many elements. "
    "Buffer sizes above 16 MiB are not measured on virtual hosts.",
    measure,
    click.option("--old", required=True, help="Baseline git commit to compare the working tree with."),
    options.sizes(SIZES),
    options.numbers("--ranks", "2,4", RANKS_HELP, none=True),
    options.numbers(
        "--hosts",
        "5,8",
        "Comma-separated numbers of virtual hosts to run on; 0 runs no jobs on virtual hosts.",
        none=True,
    ),
    options.rate("200mbit"),
    options.rounds(11, ROUNDS_HELP),
    options.seconds(
        SECONDS,
        "Approximate time budget in seconds per rank or host count. Sizes at which the working tree is slower are "
        "measured again, which can double the time.",
    ),
    options.NAME,
)
