"""MPI program of `hpcdist bench overhead`: time the same number of training steps with and without checkpoints.

Each round trains three times: without checkpoints, with sharded background checkpoints, and with blocking single-writer
checkpoints. Their order is rotated and reversed between rounds.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import h5py
import numpy as np
from mpi4py import MPI
from threadpoolctl import threadpool_limits

from hpcdist.checkpoint import Store
from hpcdist.data import dataset
from hpcdist.models.mlp import MLP
from hpcdist.mpi.collective_errors import on_root
from hpcdist.mpi.threads import threads_per_rank
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import slowest
from hpcdist.tools.bench.overhead.report import BACKGROUND, KINDS, SINGLE, OverheadSection, Period
from hpcdist.train.resuming.reduction_order import execution
from hpcdist.train.saving.saver import Saver
from hpcdist.train.settings.config import Config
from hpcdist.train.step.trainer import Trainer
from hpcdist.util.sampling import order

FEATURES, CLASSES, SAMPLES = 64, 10, 1024  # shape of the random data set
WEIGHTS = FEATURES + 1 + CLASSES  # parameters per hidden unit
# The tiny learning rate keeps this wide model from diverging. The weight decay still changes every parameter in every
# step, which matters because incremental checkpoints skip unchanged data.
STEADY: dict[str, Any] = {"learning_rate": 1e-6, "weight_decay": 1.0, "policy": "constant", "warmup": 0}
WARM_UP = 3  # steps


def hidden_units(nbytes: int) -> int:
    """Return the hidden-layer width at which float32 parameters and momentum take at least `nbytes` bytes."""
    return math.ceil((nbytes / 8 - CLASSES) / WEIGHTS)


def save_after(steps: int, count: int) -> list[int]:
    """Return the steps after which to checkpoint, so that `count` checkpoints are spread evenly over `steps` steps.

    The first checkpoint comes after half an interval.
    """
    return [max(1, round((number + 0.5) * steps / count)) for number in range(count)]


class Bench:
    """A benchmark of training with no, background or blocking checkpoints. All methods are collective."""

    def __init__(self, trainer: Trainer, stores: dict[str, Store]) -> None:
        self.trainer, self.stores = trainer, stores
        self.savers = {kind: Saver(trainer, store) for kind, store in stores.items()}

    def seconds_per_step(self) -> float:
        """Return the seconds per training step after a warm-up, as measured by rank 0."""
        for _ in range(WARM_UP):
            self.trainer.step()
        began = time.perf_counter()
        for _ in range(WARM_UP):
            self.trainer.step()
        return self.trainer.comm.bcast((time.perf_counter() - began) / WARM_UP)

    def period(self, kind: str, steps: int, saves: int) -> Period:
        """Time `steps` training steps that write `saves` checkpoints in the checkpointing mode `kind`.

        The time includes waiting for the last checkpoint to be committed.
        """
        comm, saver = self.trainer.comm, self.savers.get(kind)
        after = save_after(steps, saves) if saver else []
        blocking = []
        comm.Barrier()
        began = time.perf_counter()
        for step in range(1, steps + 1):
            self.trainer.step()
            if saver and step in after:
                saved = time.perf_counter()
                saver.save()
                blocking.append(time.perf_counter() - saved)
        if kind in self.stores:
            self.stores[kind].wait()
        seconds, *blocking = slowest(comm, time.perf_counter() - began, *blocking)
        return Period(kind, seconds, blocking)


def work(
    found: ResultCollector[OverheadSection],
    state: int,
    batch: int,
    every: float,
    seconds: float,
    rounds: int,
    scratch: str,
) -> None:
    """Train for about `seconds` in each checkpointing mode, `rounds` times, and record the times. Collective."""
    with _bench(found.comm, state, batch, Path(found.comm.bcast(scratch))) as bench:
        part, per_step = found.part, bench.seconds_per_step()
        part.seconds_per_step, part.state = (
            per_step,
            sum(values.nbytes for values in bench.trainer.state_dict().values()),
        )
        part.steps, part.saves = max(1, math.ceil(seconds / per_step)), max(1, round(seconds / every))
        for number in range(rounds):
            part.rows += [bench.period(kind, part.steps, part.saves) for kind in order(KINDS, number)]
            found.write()


@contextmanager
def _bench(comm: MPI.Intracomm, nbytes: int, batch: int, folder: Path) -> Iterator[Bench]:
    """Set up the benchmark: a model with about `nbytes` of state, and random data and checkpoints under `folder`."""
    config = Config(data=str(folder / "noise.h5"), batch=batch, epochs=10**6, **STEADY)
    on_root(comm, lambda: _write_noise(Path(config.data)))
    with dataset.Dataset(Path(config.data)) as data:
        model = MLP(data.sample_shape, data.classes, hidden=hidden_units(nbytes))
        trainer = Trainer(comm, config, model, data, execution(config, comm.size, threads_per_rank(comm), None))
        stores = {
            BACKGROUND: Store(comm, folder / "background"),
            SINGLE: Store(comm, folder / "single", layout="single", background=False),
        }
        with threadpool_limits(trainer.execution.threads, "blas"):
            yield Bench(trainer, stores)
        for store in stores.values():  # skipped on error: close is collective, and only this rank may have failed
            store.close()
        trainer.close()


def _write_noise(path: Path) -> None:
    generator = np.random.default_rng(0)
    samples = generator.standard_normal((SAMPLES, FEATURES), np.float32), generator.integers(0, CLASSES, SAMPLES)
    with h5py.File(path, "w") as file:
        dataset.write(file, train=samples, test=(samples[0][:64], samples[1][:64]), classes=CLASSES)


if __name__ == "__main__":
    rank_results.main(work, OverheadSection)
