"""The driver of `hpcdist train --preset`: asynchronous training with parameter servers and workers."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from mpi4py import MPI
from rich.console import Console
from threadpoolctl import threadpool_limits

from hpcdist.asynchrony.event_loop import run_event_loop
from hpcdist.asynchrony.local_steps import Delays
from hpcdist.asynchrony.log import DecisionLog
from hpcdist.asynchrony.messages import Line, Snapshot, Stop
from hpcdist.asynchrony.server import Server
from hpcdist.asynchrony.worker_pool import WorkerPool
from hpcdist.checkpoint import Fence
from hpcdist.checkpoint import read as read_checkpoint
from hpcdist.checkpoint.extra_state import encode_supported
from hpcdist.checkpoint.writer import claim
from hpcdist.data.dataset import Dataset, as_note
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.faults.resilient import Resilient
from hpcdist.models import Model
from hpcdist.mpi.collective_errors import format_ranks, on_all, on_root
from hpcdist.mpi.failures import survives
from hpcdist.train.accuracy import Evaluator
from hpcdist.train.asynchronous.recorder import LINES, MERGES, RunRecorder
from hpcdist.train.asynchronous.roles import RoleAssignment, RoleFactory
from hpcdist.train.asynchronous.startup import Start, begin
from hpcdist.train.config import Config
from hpcdist.train.config_warnings import setting_warnings
from hpcdist.train.inputs import open_data
from hpcdist.train.loop import Outcome
from hpcdist.train.models import model_of
from hpcdist.train.progress import print_line
from hpcdist.train.results import Results
from hpcdist.train.setup import check_folders, open_store
from hpcdist.train.signals import StopRequest
from hpcdist.train.state import load_model_metadata, model_metadata
from hpcdist.train.threads import threads_per_rank
from hpcdist.train.training_state import Execution
from hpcdist.transport.messenger import MpiMessenger
from hpcdist.transport.mpi import transport_of
from hpcdist.util import interfaces

T = TypeVar("T")


class RemoteRecorder:
    """Forwards a parameter server's log lines and state snapshots to rank 0, which writes all output files.

    Every parameter server except rank 0 uses one.
    """

    complete = True

    def __init__(self, send: Callable[[int, Any], None]) -> None:
        self._send = send

    def take(self, message: Line | Snapshot) -> None:
        """Send rank 0 a snapshot of a server's parameters, or a log line about which updates the server merged."""
        self._send(0, message)

    def learnt(self, part: int, updates: object) -> None:
        """Do nothing: only the server on rank 0 logs the loss and accuracy that workers send with their updates."""


class RetryGroup:
    """Runs collective operations on all ranks and, under `hpcdist run --survive`, retries them after a failure."""

    def __init__(self, comm: MPI.Intracomm) -> None:
        self._comm, self._world = comm, Resilient(comm) if survives() else None

    def together(self, work: Callable[[MPI.Intracomm], T]) -> T:
        """Return `work(comm)`, calling it again on the surviving ranks if a rank fails meanwhile. Collective."""
        if self._world is None:
            return work(self._comm)
        world, found = self._world, list[T]()

        def attempt() -> None:
            found[:] = [work(world.comm)]

        world.run_with_retry(attempt)
        return found[0]


@dataclass
class RankContext:
    """One rank's state in asynchronous training. `recorder` writes the logs and checkpoints, on rank 0 only."""

    config: Config
    data: Dataset
    role: Server | WorkerPool
    messenger: MpiMessenger
    threads: int
    recorder: RunRecorder | None

    def live(self, stop: StopRequest) -> None:
        """Run this rank's server or worker event loop until training completes or any rank is asked to stop."""
        asked = False

        def poll_stop() -> None:
            nonlocal asked
            if not asked and (stop.requested or (self.recorder and self.recorder.error)):
                asked = True
                for rank in range(self.config.servers):
                    self.messenger.send(rank, Stop())

        with threadpool_limits(self.threads, "blas"):
            run_event_loop(self.role, self.messenger, poll_stop)

    def end(self, errors: list[str], nbytes: int, traffic: dict[str, Any]) -> Outcome | str | None:
        """Close this rank's files and, on rank 0, write the final results.

        Returns:
            On rank 0, the outcome or an error message. None on other ranks.
        """
        try:
            if not self.recorder:
                return None
            well = self.recorder.complete and not self.recorder.error
            outcome = self.recorder.end({"sent_bytes": nbytes, "network": traffic}) if well else None
            return errors[0] if errors else outcome
        except (OSError, AgreedError) as error:
            return str(error)
        finally:
            self.data.close()
            if self.recorder:
                self.recorder.close()


def train(
    comm: MPI.Intracomm,
    settings: dict[str, Any],
    console: Console | None = None,
    stop: StopRequest | None = None,
    delays: Delays | None = None,
) -> Outcome:
    """Train a model asynchronously, using the synchronization preset in `settings`. Collective over `comm`.

    Args:
        comm: All ranks: servers, workers and spares.
        settings: The `Config` fields to override. They must be the same on all ranks.
        console: The console that rank 0 reports progress to. By default nothing is printed.
        stop: When this is set on any rank, the run saves a checkpoint and stops.
        delays: Artificial delays for this rank's workers, used by benchmarks and tests.

    Returns:
        The number of steps taken and, if the run completed, its test loss and accuracy.

    Raises:
        AgreedError: On all surviving ranks, if the run fails on any rank.
    """
    team, traffic = RetryGroup(comm), interfaces.traffic()
    context = team.together(lambda comm: prepare(comm, settings, console or Console(quiet=True), delays or Delays()))
    context.live(stop or StopRequest())
    own = context.role.error or (context.recorder.error if context.recorder else ""), context.messenger.nbytes
    reports = team.together(lambda comm: comm.allgather(own))
    errors = [error for error, _ in reports if error]
    ending = context.end(errors, sum(nbytes for _, nbytes in reports), interfaces.since(traffic))
    endings = team.together(lambda comm: comm.allgather(ending))
    found = next(
        (each for each in endings if each), errors[0] if errors else "rank 0, which records the results, has failed"
    )
    if isinstance(found, str):
        raise AgreedError(found)
    return found


def prepare(comm: MPI.Intracomm, settings: dict[str, Any], console: Console, delays: Delays) -> RankContext:
    """Set up asynchronous training: open the data, load any checkpoint, and create this rank's server or workers.

    Collective over `comm`.
    """
    begun = on_root(comm, lambda: begin(settings))
    on_all(comm, lambda: RoleAssignment.of(begun.config, comm.size))  # validate before modifying any files
    if begun.config.spares and not survives():
        raise ArgumentError("--spares requires a fault-tolerant job; launch it with hpcdist run --survive")
    on_root(comm, lambda: check_folders(begun.config))
    with open_data(comm, begun.config, stored=begun.checkpoint.metadata if begun.checkpoint else None) as examined:
        model = on_all(comm, lambda: _checked_model(begun.config, examined, comm))
        fence = on_root(comm, lambda: claim(begun.config.checkpoints))
    start = on_root(comm, lambda: begin(settings, fence))
    config = start.config
    serves = comm.rank < config.servers
    arrays = on_all(comm, lambda: read_checkpoint(start.checkpoint) if start.checkpoint and serves else {})
    log = arrays.pop(LINES).tobytes().decode() if arrays else ""
    data = open_data(comm, config, examined, start.checkpoint.metadata if start.checkpoint else None)
    threads = start.record.heads[0]["threads"] if start.record else config.threads or threads_per_rank(comm)
    first = max(DecisionLog(log.splitlines()).ranks, default=-1) + 1 if log else 0
    cast = RoleAssignment.of(config, comm.size, comm.bcast(first))
    if start.record:  # a replay keeps the recorded worker count, which determines the data shards
        cast = replace(cast, workers=len(start.record.heads[0]["ranks"]))
    if start.checkpoint:
        load_model_metadata(model, start.checkpoint.metadata)
    model.use_threads(threads)
    transport_of(comm)  # lets the watchdog ask other ranks which one is causing a stall
    messenger = MpiMessenger(comm)
    factory = RoleFactory(cast, config, model, data, messenger.send, start.record, delays)
    if not serves:
        crew = on_all(comm, lambda: factory.crew(comm.rank))
        return RankContext(config, data, crew, messenger, threads, None)

    def serve() -> RankContext:
        merges = start.checkpoint.metadata[MERGES] if start.checkpoint else []
        recorder = None if comm.rank else _make_recorder(factory, start, fence, threads, console, merges, log)
        server = factory.server(comm.rank, recorder or RemoteRecorder(messenger.send), arrays, merges)
        return RankContext(config, data, server, messenger, threads, recorder)

    return on_all(comm, serve)


def _checked_model(config: Config, data: Dataset, comm: MPI.Intracomm) -> Model:
    """Build the model, and raise `ValueError` if it cannot be trained, evaluated or saved with these settings."""
    model = model_of(config, data)
    RoleFactory(RoleAssignment.of(config, comm.size), config, model, data, lambda rank, message: None).check()
    if comm.rank == 0:  # only this rank evaluates
        Evaluator(MPI.COMM_SELF, config, model, data).check()
    model_metadata(model)
    return model


def report_dry_run(comm: MPI.Intracomm, settings: dict[str, Any], console: Console) -> None:
    """Print the settings and the server and worker ranks of asynchronous training, without training. Collective."""
    start = on_root(comm, lambda: begin(settings))
    with open_data(comm, start.config) as data:
        threads = start.config.threads or threads_per_rank(comm)

        def describe() -> None:
            cast, model = (
                RoleAssignment.of(start.config, comm.size),
                _checked_model(start.config, data, comm),
            )
            _describe(RoleFactory(cast, start.config, model, data, lambda rank, message: None), start, console, threads)
            for line in start.config.to_toml().split("\n"):
                print_line(console, line)

        on_root(comm, describe)


def _make_recorder(
    factory: RoleFactory,
    start: Start,
    fence: Fence,
    threads: int,
    console: Console,
    merges: Sequence[Sequence[int]],
    log: str,
) -> RunRecorder:
    """Print a description of the training run, and create the object that writes its logs and checkpoints on rank 0."""
    config, cast, count = factory.config, factory.cast, factory.data.sizes["train"]
    _describe(factory, start, console, threads)
    seen = min((each[1] for each in merges), default=0)
    steps = -(-config.epochs * count // config.batch)
    results = Results(config, fence, console, seen // config.batch, steps, config.epochs * count - seen)
    store = open_store(MPI.COMM_SELF, config, fence)
    head = {
        "rules": str(config.waits),
        "settings": config.lasting(),
        "threads": threads,
        "data": factory.data.digest,
        "ranks": start.record.ranks if start.record else cast.ranks,
    }
    execution = Execution(cast.size, config.preset, (), (), threads)
    log += json.dumps(head) + "\n"
    return RunRecorder(config, factory.model, factory.data, execution, results, store, len(factory.parts), seen, log)


def _describe(factory: RoleFactory, start: Start, console: Console, threads: int) -> None:
    """Print the model size, worker count, synchronization rules and fault tolerance of asynchronous training."""
    config, cast, count = factory.config, factory.cast, factory.data.sizes["train"]
    steps = -(-config.epochs * count // config.batch)
    servers = format_ranks(range(cast.servers))
    notes = [*start.notes, *factory.data.notes, *factory.model.notes, *setting_warnings(config, steps, count)]
    if factory.model.extra_state():
        notes.append("warning: the workers' extra state is not merged, so checkpoints hold the module's initial one")
        notes += encode_supported(factory.model.extra_state())[1]
    notes.append(
        f"{servers} {'serves' if cast.servers == 1 else 'serve'} the parameters, and a server failure ends the run; "
        + ("worker failures are tolerated" if survives() else "use hpcdist run --survive to tolerate worker failures")
    )
    spared = f", {cast.spares} spare" if cast.spares else ""
    lines = [
        f"{config.model} of {factory.model.size} parameters on {config.data}: {steps} steps of {config.batch} samples "
        f"by {config.optimizer}, {cast.workers} workers on {len(cast.busy)} ranks of {threads} threads{spared}",
        f"{config.preset}: {config.waits}",
        *map(as_note, notes),
    ]
    for line in lines:
        print_line(console, line)
