"""`hpcdist train --study`: time real training steps with several all-reduce algorithms, on several rank counts.

Each algorithm has a trainer of its own, built as for a run. The trainers take turns in rounds, so that drift in the
machine's speed affects all of them equally.
"""

from __future__ import annotations

import gc
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click
from mpi4py import MPI
from threadpoolctl import threadpool_limits

from hpcdist.algorithms.custom import MAIN, is_explicit
from hpcdist.algorithms.table import canonical_name
from hpcdist.collectives.explicit_code import WrongFunctionError, functions_of
from hpcdist.collectives.tuning.choice import LIBRARY, NCCL
from hpcdist.data.dataset import Dataset, as_note
from hpcdist.device.clock import clock_of
from hpcdist.device.host import CPU
from hpcdist.errors import ArgumentError
from hpcdist.mpi.collective_errors import on_all, on_root, plain_message
from hpcdist.mpi.library import probed_awareness
from hpcdist.mpi.threads import threads_per_rank
from hpcdist.sweep.interrupt import Interrupt, StoppedError
from hpcdist.sweep.shapes import Shape, run_on, shapes_of
from hpcdist.sweep.timing import LONG_CALL, SamplingBudget, sample
from hpcdist.train.inputs import open_data
from hpcdist.train.output.study_results import Point, StudyResults
from hpcdist.train.resuming.recovery import RecoveryState
from hpcdist.train.resuming.situation import Start
from hpcdist.train.settings.combinations import Feature
from hpcdist.train.settings.config import AUTO, Config, ConfigError, blaming, flag
from hpcdist.train.step.batches import check_batch_size
from hpcdist.train.step.trainer import Trainer
from hpcdist.train.synchronous import Synchronous
from hpcdist.transport.mpi import transport_of
from hpcdist.util.display import Progress
from hpcdist.util.sampling import order
from hpcdist.util.sizes import format_bytes, plural
from hpcdist.util.stop_request import StopRequest
from hpcdist.util.text_files import printable

BUDGET = SamplingBudget(samples=9, iterations=20, seconds=2.0, warmup=3)  # every round is run, however long it takes
# Every batch is full, and the run outlasts the study.
FIXED = {"drop_last": True, "policy": "constant", "steps": 1 << 30}
REFUSED = "preset", "pp", "ep", "dp", "shadow", "spares", "reproducible", "replay", "profile"


def configs_of(settings: dict[str, Any]) -> dict[str, Config]:
    """Return the configuration of each algorithm on one rank. A repeated name gets a number, as in "ring#2"."""
    common = Config.for_new_run({**settings, "algorithm": AUTO})
    refused = [flag(name) for name in REFUSED if Feature(name).is_used_by(common)]
    if common.resume not in (AUTO, "never"):
        refused.append("--resume PATH")
    if refused:
        raise ConfigError(f"--study times new data-parallel runs, and cannot be combined with {' or '.join(refused)}")
    names = [*MAIN, LIBRARY] if common.device == CPU else [*MAIN, LIBRARY, NCCL]
    if "algorithm" in settings:
        names = [canonical_name(name.strip()) for name in settings["algorithm"].split(",")]
    configs = {}
    for index, name in enumerate(names):
        earlier = names[:index].count(name)
        configs[f"{name}#{earlier + 1}" if earlier else name] = Config.for_new_run(
            {**settings, **FIXED, "algorithm": name}
        )
        if is_explicit(name):
            with blaming("--algorithm"):
                functions_of(name)
    return configs


def _as_option(shapes: Sequence[Shape]) -> str:
    return f"--ranks {','.join(str(shape.ranks) for shape in shapes)}"


class TrainingStudy:
    """One run of `hpcdist train --study`. The constructor and `run` are collective, and only rank 0 prints."""

    def __init__(
        self,
        comm: MPI.Intracomm,
        settings: dict[str, Any],
        folder: Path,
        nodes: Sequence[int] = (),
        ranks: Sequence[int] = (),
    ) -> None:
        self._comm = comm
        # A rank keeps its share of the cores when its neighbours are idle, or else one rank would have a whole node.
        threads = settings.get("threads") or threads_per_rank(comm)
        self._configs = on_all(comm, lambda: configs_of({**settings, "threads": threads}))
        self._config = config = replace(next(iter(self._configs.values())), algorithm=AUTO)
        topology = transport_of(comm).topology
        self._shapes = shapes_of(topology, (), [1])
        self._shapes += [shape for shape in shapes_of(topology, nodes, ranks) if shape.ranks > 1]
        given = {name: value for name, value in settings.items() if name not in (*FIXED, "algorithm", "out", "resume")}
        self._results = StudyResults(
            folder, config.batch, ", ".join(f"{name}={value}" for name, value in given.items())
        )
        self._has_wrong_function = False
        self._printed: set[str] = set()
        self._echo(
            f"training study of {', '.join(self._configs)} on {_as_option(self._shapes)}: "
            f"{BUDGET.samples} rounds after {BUDGET.warmup} steps of warm-up, whatever --steps and --epochs say"
        )
        if transport_of(comm).any_oversubscribed:
            self._echo("note: the ranks share cores, which lowers the efficiency")

    def run(self, stop: StopRequest) -> tuple[int, str]:
        """Measure all rank counts, or stop at a signal. Return the exit code and the closing summary."""
        comm = self._comm
        if self._config.device != CPU:
            probed_awareness(comm)
        left = [*self._shapes]
        with open_data(comm, self._config) as data, Interrupt(comm) as interrupt:
            if stop.requested:
                interrupt.number = signal.SIGUSR1
            on_all(comm, lambda: check_batch_size(self._config, data.sizes["train"], 1))
            self._echo(on_root(comm, self._results.prepare))
            with threadpool_limits(self._config.threads, "blas"), suppress(StoppedError):
                while left:
                    interrupt.poll()
                    if run_on(comm, left[0], partial(self._measure, left[0], data, interrupt)):
                        del left[0]
        lines = on_root(comm, lambda: [*self._results.summary()])
        if left:
            lines.append(f"stopped on request; not finished: {_as_option(left)}")
        has_failed = self._has_wrong_function or (len(self._shapes) > 1 and not self._results.has_comparison)
        return comm.bcast(interrupt.exit_code if left else int(has_failed)), "\n".join(lines)

    def _measure(self, shape: Shape, data: Dataset, interrupt: Interrupt, team: MPI.Intracomm) -> bool:
        """Time all algorithms on the ranks `team` of `shape`. Return False if a signal has stopped that."""
        points = {name: Point(shape.ranks, shape.nodes, name) for name in self._configs}
        self._results.points += points.values()
        configs = self._configs
        if team.size == 1:  # it sends nothing, so all algorithms share one measurement
            first = next(iter(points.values()))
            configs = {first.algorithm: self._config}
            for point in points.values():
                point.seconds = first.seconds
        trainers = {}
        is_complete = False
        with suppress(StoppedError):
            for name, config in configs.items():
                interrupt.poll(team)
                if trainer := self._build(team, replace(config, batch=config.batch * team.size), data, points[name]):
                    trainers[name] = trainer
            self._time(
                team, shape, [(trainers[name], points[name]) for name in trainers], partial(interrupt.poll, team)
            )
            is_complete = True
        trainer = None
        while trainers:
            trainers.popitem()[1].close()
        gc.collect()
        on_root(team, self._results.save)
        on_root(team, self._results.draw)
        self._echo(self._results.verdict(shape.ranks))
        return is_complete

    def _build(self, team: MPI.Intracomm, config: Config, data: Dataset, point: Point) -> Trainer | None:
        """Return the trainer of a point, or None after noting why it is skipped."""
        if config.batch > data.sizes["train"]:
            point.skipped = (
                f"a step needs {config.batch} samples, and the data has {data.sizes['train']}; lower --batch"
            )
            return None
        start = Start(config, None, [])
        try:
            method = Synchronous(team, start, data, RecoveryState())
        except ArgumentError as error:
            if team.size == 1:
                raise
            self._has_wrong_function |= isinstance(error, WrongFunctionError)
            point.skipped = plain_message(error)
            return None
        trainer = method.state
        if team.size == 1:
            gradients = format_bytes(trainer.gradients.local.nbytes)
            device = plural(config.threads, "thread") if config.device == CPU else trainer.device.name
            self._results.title = (
                f"{Path(config.model).name} on {Path(config.data).name}: {gradients} of gradients in "
                f"{plural(len(trainer.gradients.plans), 'bucket')}; each rank has {config.batch} samples and {device}"
            )
            if config.codec or config.split:
                self._results.title += f"; --codec {config.codec}" if config.codec else "; --shard-optimizer"
            self._echo(self._results.title)
        else:
            point.runs = trainer.execution.algorithm
        for note in (*data.notes, *trainer.model.notes, *trainer.notes):
            self._echo(as_note(note))
        return trainer

    def _time(
        self, team: MPI.Intracomm, shape: Shape, cases: Sequence[tuple[Trainer, Point]], poll: Callable[[], None]
    ) -> None:
        config = self._config
        warmup = BUDGET.warmup + (2 * config.warmup if config.codec else 0)  # a codec starts late
        # Where a step leaves work running, an untimed step must leave the same for the first timed one.
        leaves_work = config.split or config.device != CPU

        def seconds_of(trainer: Trainer, steps: int, warm: bool) -> float:
            poll()
            seconds = sample(team, trainer.step, steps, warm=warm)
            trainer.updater.settle()
            clock_of(trainer.device).synchronize()
            return max(team.allgather(seconds))

        with Progress(team.rank, [warmup, *[1] * BUDGET.samples]) as progress:
            progress.show(0, f"{shape}, warm-up")
            estimates = [min(seconds_of(trainer, 1, warm=False) for _ in range(warmup)) for trainer, _ in cases]
            longest = max(estimates, default=LONG_CALL)
            _, steps = BUDGET.divide(longest)
            for number in range(BUDGET.samples):
                progress.show(number + 1, f"{shape}, round {number + 1}")
                in_turn = order(cases, number)
                times = [seconds_of(trainer, steps, leaves_work or longest < LONG_CALL) for trainer, _ in in_turn]
                for (_, point), seconds in zip(in_turn, times, strict=True):  # only whole rounds count
                    point.seconds.append(seconds)
                on_root(team, self._results.save)

    def _echo(self, text: str) -> None:
        if self._comm.rank == 0 and text and text not in self._printed:
            self._printed.add(text)
            click.echo(printable(text))
