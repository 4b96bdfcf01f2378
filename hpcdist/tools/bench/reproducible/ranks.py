"""MPI program of `hpcdist bench reproducible`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

import numpy as np
from mpi4py import MPI
from threadpoolctl import threadpool_limits

from hpcdist.algorithms import REPRODUCIBLE
from hpcdist.collectives.call.calls import allreduce
from hpcdist.collectives.call.global_sum import global_sum
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import rounds, together, until
from hpcdist.tools.bench.reproducible.report import Cost, Part
from hpcdist.train.inputs import open_data
from hpcdist.train.models import model_of
from hpcdist.train.resuming.reduction_order import execution
from hpcdist.train.settings.config import Config
from hpcdist.train.step.trainer import Trainer
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes

SAMPLE_SECONDS = 0.02  # the least; calls are repeated to fill it
LEAST_ROUNDS = 5

Call = Callable[[], object]
Pair = tuple[str, Call, Call]  # the operation's name, and its usual and reproducible versions


def _compare(comm: MPI.Intracomm, pair: Pair, most: int, seconds: float) -> Cost:
    name, *calls = pair
    once = min(together(comm, call) for call in calls * 3)
    repeats = range(max(1, min(1000, int(SAMPLE_SECONDS / once))))

    def sample(call: Call) -> float:
        return together(comm, lambda: [call() for _ in repeats]) / len(repeats)

    cases = {str(number): partial(sample, call) for number, call in enumerate(calls)}
    usual, ordered = rounds(cases, until(comm, min(most, LEAST_ROUNDS), most, seconds)).values()
    return Cost(name, Spread.of(usual), Spread.of(ordered), Spread.of(np.divide(ordered, usual).tolist()))


def _on_one_node(comm: MPI.Intracomm, settings: dict[str, Any]) -> Iterator[Pair]:
    x = np.random.default_rng(comm.rank).standard_normal(10**6)
    yield "`global_sum`", lambda: allreduce(comm, x.sum(keepdims=True)), partial(global_sum, comm, x)
    if Config.micro_batches % comm.size:
        return
    with ExitStack() as stack:
        steps, settings = [], settings | {"batch": 16 * Config.micro_batches, "epochs": 10**6}
        for config in (
            Config(accumulate=Config.micro_batches // comm.size, **settings),
            Config(reproducible=True, **settings),
        ):
            data = stack.enter_context(open_data(comm, config))
            trainer = Trainer(comm, config, model_of(config, data), data, execution(config, comm.size, 1, None))
            steps.append(stack.enter_context(closing(trainer)).step)
        stack.enter_context(threadpool_limits(1, "blas"))
        yield "a training step", steps[0], steps[1]


def work(found: ResultCollector[Part], sizes: Sequence[int], rounds: int, seconds: float, **settings: Any) -> None:
    """Compare the operations, and save the results after each. `settings` are those of the training step."""
    comm = found.comm

    def pairs() -> Iterator[Pair]:
        for nbytes in sizes:
            call = partial(allreduce, comm, np.zeros(max(1, nbytes // 4), np.float32), "sum")
            yield f"all-reduce, {format_bytes(nbytes)}", partial(call, "auto"), partial(call, REPRODUCIBLE)
        yield from _on_one_node(comm, settings) if len(set(found.topology)) == 1 else ()

    for pair in pairs():
        found.part.rows.append(_compare(comm, pair, rounds, seconds))
        found.write()


if __name__ == "__main__":
    rank_results.main(work, Part)
