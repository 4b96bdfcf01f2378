"""Run the rounds of an all-reduce benchmark, saving the report after each round.

A round runs one job per library. The order of the libraries is rotated and reversed between rounds.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from time import monotonic
from typing import Any

import click
import numpy as np

from hpcdist.tools.bench.allreduce.ratios import paired
from hpcdist.tools.bench.allreduce.record import AllreducePart, Row
from hpcdist.tools.bench.allreduce.task import Task
from hpcdist.tools.bench.harness.draft import Draft
from hpcdist.tools.bench.harness.launch import Place, start
from hpcdist.tools.bench.harness.peers import Peer
from hpcdist.tools.bench.harness.processes import temporary_folder
from hpcdist.util.sampling import order

FAILURES = 2  # consecutive failed jobs after which a library is dropped
STARTING = 4.0  # estimated start-up time of a job in seconds
LEAST_ROUNDS = 5  # confidence bounds of the median need at least 5 rounds
RANKS_HELP = "Comma-separated rank counts to run on this machine; 0 runs no local jobs."
ROUNDS_HELP = (
    "Measurement rounds per buffer size. A size stops early if it exceeds its share of --seconds, "
    f"but not before round {LEAST_ROUNDS}."
)
LONGEST = 1200.0  # timeout of a job in seconds


@dataclass(frozen=True)
class RoundSettings:
    """The rank count, number of rounds and time budget of one benchmark on one machine or virtual cluster.

    Attributes:
        part: Name of the benchmark, stored in each row.
        ranks: Number of ranks.
        rounds: Maximum rounds per size. Sizes that exceed their share of the time budget get fewer.
        least: Minimum rounds per size, regardless of the time budget.
        seconds: Approximate time budget for all rounds.
        pairs: Pairs of cases whose time ratios are computed within a job.
    """

    part: str
    ranks: int
    rounds: int
    least: int
    seconds: float
    pairs: tuple[tuple[str, str], ...]


class Rounds:
    """Runs one all-reduce benchmark on the local machine or a virtual cluster, in rounds of one job per library.

    Args:
        draft: Report to write after each round.
        part: Report part that receives the rows.
        place: Local machine or virtual cluster to run on.
        peers: Libraries to run, with one job per library and round.
        asked: Rank count, rounds and time budget.
        task: Template for each job's task; the per-job fields are filled in.
        cases: Returns the cases to measure for a library.
        tables: Path of hpcdist's selection table, by library name.
    """

    def __init__(
        self,
        draft: Draft[AllreducePart],
        part: AllreducePart,
        place: Place,
        peers: Sequence[Peer],
        asked: RoundSettings,
        task: Task,
        cases: Callable[[Peer], tuple[str, ...]],
        tables: dict[str, Path] | None = None,
    ) -> None:
        self.draft, self.part = draft, part
        self.place, self.asked, self.task = place, asked, task
        self.peers, self.cases, self.tables = list(peers), cases, tables or {}
        self.spent: dict[int, float] = defaultdict(float)  # size -> seconds
        self.failures: Counter[str] = Counter()
        self.models: dict[str, dict[str, float | None]] = {}  # library -> cost model fitted by its first job

    def run(self) -> None:
        """Run rounds until the requested number is reached or the time budget is spent."""
        for number in range(self.asked.rounds):
            sizes = self.sizes(number)
            if not sizes or not self.peers:
                return
            where = f"{self.asked.part}, {self.place.name}, {self.asked.ranks} ranks"
            click.echo(f"{where}: round {number + 1} of {self.asked.rounds}", err=True)
            for peer in order(self.peers, number):
                self._job(number, peer, sizes)
            self.draft.write()

    def sizes(self, number: int) -> tuple[int, ...]:
        """Return the buffer sizes to measure in round `number`.

        After the minimum number of rounds, a size is dropped if another round would exceed its share of the time
        budget.
        """
        share = self.asked.seconds / max(1, len(self.task.sizes))
        return tuple(
            size
            for size in self.task.sizes
            if number < self.asked.least or self.spent[size] * (number + 1) / number <= share
        )

    def _job(self, number: int, peer: Peer, sizes: tuple[int, ...]) -> None:
        """Run one job, and collect its partial results even if it fails or is interrupted."""
        began = monotonic()
        with temporary_folder() as folder:
            out, path = folder / "found.json", folder / "task.json"
            given = replace(self.task, sizes=sizes, cases=self.cases(peer), out=str(out), turn=number)
            replace(given, model=self.models.get(peer.name)).write(path)
            why = "interrupted"
            try:
                why = start(self.place, peer, self.asked.ranks, path, self.tables.get(peer.name), LONGEST)
            finally:
                self._collect(number, peer, sizes, out, why)
        self.part.seconds += monotonic() - began

    def _collect(self, number: int, peer: Peer, sizes: tuple[int, ...], out: Path, why: str) -> None:
        found = json.loads(out.read_text()) if out.exists() else {"machine": {}, "rows": [], "missing": []}
        self.part.machine = found["machine"] or self.part.machine
        if found.get("model"):
            self.part.model = self.models[peer.name] = found["model"]
        rows = [self._row(number, peer, each) for each in found["rows"]]
        self.part.rows += rows
        for each in found["rows"]:
            self.spent[each["nbytes"]] += each["seconds"]
        for what in found["missing"]:
            self.miss(f"{peer.name}, round {number + 1}: {what}")
        if not why:
            self.failures[peer.name] = 0
            return
        self.failures[peer.name] += 1
        lacking = len(sizes) - len(rows)
        self.miss(f"{peer.name}, round {number + 1}: {why} ({lacking} of {len(sizes)} sizes are missing)")
        if self.failures[peer.name] == FAILURES:
            self.peers.remove(peer)
            self.miss(f"{peer.name}: dropped after round {number + 1} because {FAILURES} consecutive jobs failed")

    def _row(self, number: int, peer: Peer, found: dict[str, Any]) -> Row:
        times = found["times"]
        return Row(
            part=self.asked.part,
            place=self.place.name,
            ranks=self.asked.ranks,
            round=number,
            peer=peer.name,
            nbytes=found["nbytes"],
            samples=found["samples"],
            us={case: short(1e6 * float(np.median(values))) for case, values in times.items()},
            ratios={name: short(value) for name, value in paired(times, self.asked.pairs).items()},
            wrong=found["wrong"],
            cores={case: short(value) for case, value in found["cores"].items()},
            refill={case: short(value) for case, value in found["refill"].items()},
            predicted={case: short(value) for case, value in found["predicted"].items()},
            chosen=found["chosen"],
            tuned=peer.name in self.tables,
        )

    def miss(self, what: str) -> None:
        """Record a failed or skipped measurement, prefixed with the rank count."""
        self.part.miss(f"{self.asked.ranks} ranks: {what}")


def short(value: float) -> float:
    """Round `value` to five significant digits."""
    return float(f"{value:.5g}")


def case_seconds(asked: RoundSettings, peers: int, sizes: int, cases: int) -> float:
    """Return the seconds that a job may spend timing one operation at one buffer size.

    The total time budget is divided evenly among rounds, libraries (`peers`), sizes and operations (`cases`), after
    subtracting job start-up time.
    """
    job = asked.seconds / (asked.rounds * max(1, peers)) - STARTING
    return max(0.002, job / max(1, sizes * cases))
