"""`hpcdist bench network`: link utilization of hpcdist, MPI libraries, Gloo and raw TCP on virtual hosts."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import click

from hpcdist.sweep.record import Record
from hpcdist.tools.bench.allreduce import peer_report, tuning
from hpcdist.tools.bench.allreduce.peer_report import PeerSelection
from hpcdist.tools.bench.allreduce.record import NETWORK, AllreducePart, TuningAccuracy, part_of
from hpcdist.tools.bench.allreduce.rounds import Rounds, RoundSettings
from hpcdist.tools.bench.allreduce.task import AUTO, LIBRARY, RAW, Link, Task
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.draft import Draft
from hpcdist.tools.bench.harness.launch import Hosts
from hpcdist.tools.bench.harness.peers import NAMES, OPEN_MPI, Peer
from hpcdist.tools.bench.harness.processes import temporary_folder
from hpcdist.tools.cluster import plan

PART = NETWORK
SIZES = "8,128,2KiB,16KiB,64KiB,256KiB,1MiB,4MiB,16MiB,64MiB"
PAIRS = ((AUTO, LIBRARY), (AUTO, RAW), (LIBRARY, RAW))
SECONDS = 600.0
SEGMENTS = "60KiB,1MiB"  # below and above Open MPI's TCP eager limit
LEAST_ROUNDS = 3
LEAST, MOST, CASE_SECONDS = 1, 5, 0.5  # minimum and maximum samples per case, and their time budget
CALLS = 20  # maximum back-to-back calls per sample


def cases(peer: Peer) -> tuple[str, ...]:
    """Return the names of the operations to time with the library `peer`.

    Every library runs its own all-reduce, and MPI libraries also run hpcdist's. The raw TCP baseline runs only in the
    Open MPI jobs.
    """
    if peer.name == OPEN_MPI:
        return RAW, LIBRARY, AUTO
    return (LIBRARY, AUTO) if peer.mpi else (LIBRARY,)


def measure(
    draft: Draft[AllreducePart],
    asked: PeerSelection,
    sizes: tuple[int, ...],
    rates: tuple[int, ...],
    ranks: tuple[int, ...],
    rounds: int,
    seconds: float,
    tune_bytes: int,
    name: str,
) -> None:
    """Create a virtual cluster for each link rate and rank count, and benchmark all libraries on it."""
    for rate in rates:
        for count in ranks:
            part, found = asked.begin(draft, part_of(PART, plan.format_rate(rate), count), NAMES)
            effort = RoundSettings(PART, count, rounds, min(LEAST_ROUNDS, rounds), seconds, PAIRS)
            task = Task(sizes, (), "", CASE_SECONDS, LEAST, MOST, CALLS, 0, 0, Link(rate))
            point = ClusterBenchmark(draft, part, found, effort, task, tuning.Sweep(tune_bytes, 0.1, SEGMENTS))
            draft.on_hosts(part, plan.network(count, rate), name, point.measure)


class ClusterBenchmark:
    """Tunes hpcdist and compares it with other libraries on one virtual cluster of a given size and link rate."""

    def __init__(
        self,
        draft: Draft[AllreducePart],
        part: AllreducePart,
        found: Sequence[Peer],
        asked: RoundSettings,
        task: Task,
        sweep: tuning.Sweep,
    ) -> None:
        self.draft, self.part, self.found = draft, part, found
        self.asked, self.task, self.sweep = asked, task, sweep
        self.tuner = next((peer for peer in found if peer.name == OPEN_MPI), None)

    def measure(self, hosts: Hosts) -> None:
        """Tune a selection table on `hosts`, run the benchmark rounds, then validate the table with a new sweep."""
        self.hosts, self.name = hosts, part_of(PART, hosts.name, self.asked.ranks)
        with temporary_folder() as folder:
            table = folder / "table.json"
            self.part.judgement = self._tune(table)
            tables = {peer.name: table for peer in self.found if peer.mpi and self.part.judgement}
            Rounds(self.draft, self.part, hosts, self.found, self.asked, self.task, cases, tables).run()
            if self.part.judgement:
                self.part.judgement = self._judge_again(self.part.judgement, table)
        self.draft.write()

    def _tune(self, table: Path) -> TuningAccuracy | None:
        why = "tuning requires Open MPI, which is not available"
        if self.tuner:
            click.echo(f"{self.name}: tuning", err=True)
            records, why = tuning.tune(self.hosts, self.tuner, self.asked.ranks, self.sweep, table)
            if not why:
                return tuning.judge(self.hosts.name, self.asked.ranks, table, records)
        self.part.miss(f"tuning failed, so auto used the default cost model: {why}")
        return None

    def _judge_again(self, judgement: TuningAccuracy, table: Path) -> TuningAccuracy:
        assert self.tuner
        click.echo(f"{self.name}: validating the selection table", err=True)
        json = table.with_name("later.json")
        try:
            return tuning.validate_table(
                judgement, table, self._again(self.sweep, json), lambda duel: self._again(duel, json)
            )
        except RuntimeError as error:
            self.part.miss(f"the validation sweep failed: {error}")
            return judgement

    def _again(self, sweep: tuning.Sweep | tuning.Duel, json: Path) -> list[Record]:
        assert self.tuner
        records, why = tuning.again(self.hosts, self.tuner, self.asked.ranks, sweep, json)
        if why:
            raise RuntimeError(why)
        return records


command = peer_report.peer_subcommand(
    PART,
    "Compare the all-reduce link utilization of hpcdist, MPI libraries and Gloo on temporary virtual hosts. "
    "Requires root or user namespaces.",
    measure,
    options.sizes(SIZES),
    options.rates("200mbit,1gbit"),
    options.numbers("--ranks", "5,6,7,8", "Comma-separated rank counts, with one rank per virtual host."),
    options.rounds(11, "Measurement rounds per buffer size. A size stops early if it exceeds its share of --seconds."),
    options.seconds(SECONDS, "Approximate time budget in seconds per link rate and rank count, excluding tuning."),
    options.size(
        "--tune-bytes",
        "2MiB",
        "Largest buffer size in the sweeps that tune hpcdist's selection table before the benchmark.",
    ),
    options.NAME,
)
