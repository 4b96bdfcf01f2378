"""MPI program of `hpcdist bench training`: train each configuration with several seeds and record its accuracy."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import cache
from typing import Any

from mpi4py import MPI
from threadpoolctl import threadpool_limits

from hpcdist.data.sample_source import SampleSource
from hpcdist.errors import AgreedError, DivergedError
from hpcdist.models import MODELS
from hpcdist.mpi.threads import threads_per_rank
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.training.report import BATCH, BESIDE, CASES, DENSE, PLAIN, TUNED, Part, Trained
from hpcdist.train.inputs import open_data
from hpcdist.train.resuming.reduction_order import execution
from hpcdist.train.settings.config import Config
from hpcdist.train.step.trainer import Trainer

HELD_OUT = 0.1  # the fraction of the training set on which learning rates are compared


def work(found: ResultCollector[Part], data: str, epochs: int, seeds: int, only: str) -> None:
    """Train each configuration in the group `only` (or "all") and its baseline, with `seeds` seeds each. Collective."""
    comm = found.comm
    groups = {title: cases for title, cases in CASES.items() if only in ("all", title.partition(",")[0])}
    cases: dict[str, dict[str, Any]] = {
        name: {"optimizer": name} for name in (BESIDE.get(title, PLAIN) for title in groups)
    }
    cases |= {name: settings for group in groups.values() for name, settings in group.items()}
    configs = {name: Config(**{"batch": BATCH, **each}, data=data, epochs=epochs) for name, each in cases.items()}
    with threadpool_limits(threads_per_rank(comm), "blas"):
        with open_data(comm, Config(data=data, validation=HELD_OUT)) as opened:
            rates = {name: tuned_rate(comm, configs[name], opened) for name in TUNED if name in configs}
        rates |= {name: rates[DENSE] for name, config in configs.items() if config.optimizer == DENSE}
        with open_data(comm, Config(data=data)) as opened:
            for seed in range(seeds):
                for name, config in configs.items():
                    seeded = replace(config, seed=seed, learning_rate=rates.get(name, 0.0))
                    try:
                        found.part.rows.append(train(comm, seeded, opened, name))
                    except AgreedError as error:
                        found.part.missing.append(f"{name}, seed {seed}: {error}")
                found.write()


def tuned_rate(comm: MPI.Intracomm, config: Config, data: SampleSource) -> float:
    """Return a learning rate whose validation accuracy neither its double nor its half improves on. Collective."""

    @cache
    def accuracy(rate: float) -> float:
        return train(comm, replace(config, learning_rate=rate), data, "", "validation").accuracy

    rate = OPTIMIZERS[config.optimizer].rate
    for factor in (2.0, 0.5):
        while accuracy(factor * rate) > accuracy(rate):
            rate *= factor
    return rate


def train(comm: MPI.Intracomm, config: Config, data: SampleSource, case: str, split: str = "test") -> Trained:
    """Train one configuration to completion and return its accuracy and run time. Collective over `comm`."""
    model = MODELS[config.model](data.sample_shape, data.classes)
    trainer = Trainer(comm, config, model, data, execution(config, comm.size, threads_per_rank(comm), None))
    began = time.perf_counter()
    try:
        while trainer.samples_seen < trainer.total_samples:
            trainer.step()
        seconds = time.perf_counter() - began
        accuracy = trainer.evaluate_splits()[split].accuracy
    except DivergedError:
        seconds = time.perf_counter() - began
        accuracy = 1 / data.classes
    finally:
        trainer.close()
    rate = config.policy_for(trainer.epoch_samples).rate
    return Trained(case, config.seed, trainer.completed_steps, accuracy, comm.bcast(seconds), rate)


if __name__ == "__main__":
    rank_results.main(work, Part)
