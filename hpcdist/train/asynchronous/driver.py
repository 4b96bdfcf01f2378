"""`hpcdist train --preset`: ranks that serve the parameters, ranks that learn, and who waits for whom is a setting."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from mpi4py import MPI
from rich.console import Console
from threadpoolctl import threadpool_limits

from hpcdist.asynchrony.event_loop import live
from hpcdist.asynchrony.local_steps import Delays
from hpcdist.asynchrony.log import Record
from hpcdist.asynchrony.messages import Line, Snapshot, Stop
from hpcdist.asynchrony.server import Server
from hpcdist.asynchrony.worker_pool import WorkerPool
from hpcdist.checkpoint import Fence
from hpcdist.checkpoint import read as read_checkpoint
from hpcdist.checkpoint.writer import claim
from hpcdist.data.dataset import Dataset
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.faults.resilient import Resilient
from hpcdist.mpi.collective_errors import naming, on_all, on_root
from hpcdist.mpi.failures import survives
from hpcdist.train.asynchronous.recorder import LINES, MERGES, RunRecorder
from hpcdist.train.asynchronous.roles import RoleAssignment, RoleFactory
from hpcdist.train.asynchronous.startup import Start, begin
from hpcdist.train.config import Config
from hpcdist.train.config_warnings import doubts
from hpcdist.train.loop import Outcome
from hpcdist.train.models import model_for
from hpcdist.train.results import Results
from hpcdist.train.setup import open_data, open_store
from hpcdist.train.signals import StopRequest
from hpcdist.train.threads import share
from hpcdist.train.trainer import Execution
from hpcdist.transport.messenger import MpiMessenger
from hpcdist.transport.mpi import transport_of
from hpcdist.util import interfaces

T = TypeVar("T")


class RemoteRecorder:
    """What servers but the first have for a keeper: that of the first."""

    complete = True

    def __init__(self, send: Callable[[int, Any], None]) -> None:
        self._send = send

    def take(self, message: Line | Snapshot) -> None:
        """See `asynchrony.server.RunRecorder`."""
        self._send(0, message)

    def learnt(self, part: int, updates: object) -> None:
        """See `asynchrony.server.RunRecorder`; the first part, which stands for all, is the first server's."""


class RetryGroup:
    """All ranks, of which some may die where MPI lets the others go on."""

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm, self._world = comm, Resilient(comm) if survives() else None

    def together(self, work: Callable[[MPI.Intracomm], T]) -> T:
        """Do something collective, again if ranks are lost meanwhile; what it returns."""
        if self._world is None:
            return work(self._comm)
        world, found = self._world, list[T]()

        def attempt() -> None:
            found[:] = [work(world.comm)]

        world.run_with_retry(attempt)
        return found[0]


@dataclass
class RankContext:
    """What one rank has in a run."""

    config: Config
    data: Dataset
    role: Server | WorkerPool
    messenger: MpiMessenger
    threads: int
    keeper: RunRecorder | None

    def live(self, stop: StopRequest) -> None:
        """Do its part until the run is complete, or a rank was asked to stop."""
        asked = False

        def look() -> None:
            nonlocal asked
            if not asked and (stop.requested or (self.keeper and self.keeper.trouble)):
                asked = True
                for rank in range(self.config.servers):
                    self.messenger.send(rank, Stop())

        with threadpool_limits(self.threads, "blas"):
            live(self.role, self.messenger, look)

    def end(self, troubles: list[str], nbytes: int, traffic: dict[str, Any]) -> Outcome | str | None:
        """Write the last results, on the first server; how the run ended, or why it failed."""
        try:
            if not self.keeper:
                return None
            well = self.keeper.complete and not self.keeper.trouble
            outcome = self.keeper.end({"sent_bytes": nbytes, "network": traffic}) if well else None
            return troubles[0] if troubles else outcome
        except (OSError, AgreedError) as error:
            return str(error)
        finally:
            self.data.close()
            if self.keeper:
                self.keeper.close()


def train(
    comm: MPI.Intracomm,
    settings: dict[str, Any],
    console: Console | None = None,
    stop: StopRequest | None = None,
    delays: Delays | None = None,
) -> Outcome:
    """Train with a preset on all ranks of `comm`. Collective; see `loop.train`.

    Args:
        comm: All ranks.
        settings: Fields of `Config` that are not to have their defaults; the same on all ranks.
        console: Where the first rank reports.
        stop: Asks to stop after a checkpoint; by default nothing does.
        delays: What the workers of this rank wait for besides.

    Raises:
        AgreedError: on all ranks that are left, whatever went wrong on any.
    """
    team, traffic = RetryGroup(comm), interfaces.traffic()
    party = team.together(lambda comm: prepare(comm, settings, console or Console(quiet=True), delays or Delays()))
    party.live(stop or StopRequest())
    own = party.role.trouble or (party.keeper.trouble if party.keeper else ""), party.messenger.nbytes
    told = team.together(lambda comm: comm.allgather(own))
    troubles = [trouble for trouble, _ in told if trouble]
    ending = party.end(troubles, sum(nbytes for _, nbytes in told), interfaces.since(traffic))
    endings = team.together(lambda comm: comm.allgather(ending))
    found = next(
        (each for each in endings if each), troubles[0] if troubles else "rank 0, which kept the results, is lost"
    )
    if isinstance(found, str):
        raise AgreedError(found)
    return found


def prepare(comm: MPI.Intracomm, settings: dict[str, Any], console: Console, delays: Delays) -> RankContext:
    """Make all that a rank needs. Collective."""
    begun = on_root(comm, lambda: begin(settings))
    on_all(comm, lambda: RoleAssignment.of(begun.config, comm.size))  # before anything is changed on the disk
    if begun.config.spares and not survives():
        raise ArgumentError("spare ranks are of use only where a job outlives others: hpcdist run --survive")
    with open_data(comm, begun.config) as examined:
        fence = on_root(comm, lambda: claim(begun.config.checkpoints))
    start = on_root(comm, lambda: begin(settings, fence))
    config = start.config
    serves = comm.rank < config.servers
    arrays = on_all(comm, lambda: read_checkpoint(start.checkpoint) if start.checkpoint and serves else {})
    log = arrays.pop(LINES).tobytes().decode() if arrays else ""
    data = open_data(comm, config, examined)
    threads = start.record.heads[0]["threads"] if start.record else config.threads or share(comm)
    first = max(Record(log.splitlines()).ranks, default=-1) + 1 if log else 0
    cast = RoleAssignment.of(config, comm.size, comm.bcast(first))
    if start.record:  # whose workers share out the samples, on any number of ranks
        cast = replace(cast, workers=len(start.record.heads[0]["ranks"]))
    model = on_all(comm, lambda: model_for(config, data.sample_shape, data.classes))
    transport_of(comm)  # so that ranks can ask each other who keeps them waiting
    messenger = MpiMessenger(comm)
    making = RoleFactory(cast, config, model, data, messenger.send, start.record, delays)
    if not serves:
        crew = on_all(comm, lambda: making.crew(comm.rank))
        return RankContext(config, data, crew, messenger, threads, None)

    def serve() -> RankContext:
        merges = start.checkpoint.facts[MERGES] if start.checkpoint else []
        keeper = None if comm.rank else _keeper(making, start, fence, threads, console, merges, log)
        server = making.server(comm.rank, keeper or RemoteRecorder(messenger.send), arrays, merges)
        return RankContext(config, data, server, messenger, threads, keeper)

    return on_all(comm, serve)


def report_dry_run(comm: MPI.Intracomm, settings: dict[str, Any], console: Console) -> None:
    """Say what a run would be, and start nothing. Collective."""
    start = on_root(comm, lambda: begin(settings))
    with open_data(comm, start.config) as data:
        threads = start.config.threads or share(comm)

        def describe() -> None:
            cast, model = (
                RoleAssignment.of(start.config, comm.size),
                model_for(start.config, data.sample_shape, data.classes),
            )
            _describe(RoleFactory(cast, start.config, model, data, lambda rank, message: None), start, console, threads)
            console.print(start.config.to_toml(), highlight=False, soft_wrap=True, markup=False)

        on_root(comm, describe)


def _keeper(
    making: RoleFactory,
    start: Start,
    fence: Fence,
    threads: int,
    console: Console,
    merges: Sequence[Sequence[int]],
    log: str,
) -> RunRecorder:
    """What the first server keeps, after it has said what is about to run."""
    config, cast, count = making.config, making.cast, making.data.sizes["train"]
    _describe(making, start, console, threads)
    seen = min((each[1] for each in merges), default=0)
    steps = -(-config.epochs * count // config.batch)
    results = Results(config, fence, console, seen // config.batch, steps, config.epochs * count - seen)
    store = open_store(MPI.COMM_SELF, config, fence)
    head = {
        "rules": str(config.waits),
        "settings": config.lasting(),
        "threads": threads,
        "data": making.data.digest,
        "ranks": start.record.ranks if start.record else cast.ranks,
    }
    execution = Execution(cast.size, config.preset, (), (), threads)
    log += json.dumps(head) + "\n"
    return RunRecorder(config, making.model, making.data, execution, results, store, len(making.parts), seen, log)


def _describe(making: RoleFactory, start: Start, console: Console, threads: int) -> None:
    """Say what is about to run, who waits for whom, and whose death ends it."""
    config, cast, count = making.config, making.cast, making.data.sizes["train"]
    steps = -(-config.epochs * count // config.batch)
    servers = naming(range(cast.servers))
    notes = [*start.notes, *making.data.notes, *doubts(config, steps, count)]
    notes.append(
        f"{servers} {'serves' if cast.servers == 1 else 'serve'} the parameters, without which no other goes on; "
        + ("others may die" if survives() else "with hpcdist run --survive others may die")
    )
    spared = f", {cast.spares} spared" if cast.spares else ""
    lines = [
        f"{config.model} of {making.model.size} parameters on {config.data}: {steps} steps of {config.batch} samples "
        f"by {config.optimizer}, {cast.workers} workers on {len(cast.busy)} ranks of {threads} threads{spared}",
        f"{config.preset}: {config.waits}",
        *(f"note: {note}" for note in notes),
    ]
    for line in lines:
        console.print(line, highlight=False, soft_wrap=True, markup=False)
