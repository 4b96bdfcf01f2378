"""`hpcdist bench reproducible`: the cost of reproducible sums and training steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
from threadpoolctl import threadpool_limits

import hpcdist
from hpcdist.sweep.timing import paired
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.jobs import measure_on
from hpcdist.tools.bench.harness.report import PAIRED, Report, Row, benchmark, milliseconds, ratio
from hpcdist.util.sizes import format_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

METHOD = f"""{PAIRED}

- **All-reduce** is a blocking call on float32, with `algorithm="reproducible"` and with `"auto"`.
- **`global_sum`** adds a million doubles per rank, and is compared with `np.sum` and an all-reduce of its result.
- **A training step** of `convnet` on `digits` has 8 micro-batches of 16 samples and one thread per rank, with
  `--reproducible` and with `--accumulate`. The last two run only on one node."""

Pair = tuple[str, Callable[[], object], Callable[[], object]]  # a name, the usual call and the reproducible one


def rows(comm: MPI.Intracomm, sizes: Sequence[int], rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row for each operation."""
    for name, usual, reproducible in _pairs(comm, sizes):
        times = paired(comm, {"usual": usual, "reproducible": reproducible}, rounds, seconds)
        columns = {case: milliseconds(each) for case, each in times.items()}
        yield {"operation": name, **columns, "ratio": ratio(times["reproducible"], times["usual"])}


def _pairs(comm: MPI.Intracomm, sizes: Sequence[int]) -> Iterator[Pair]:
    from hpcdist.mpi.world import topology_of

    for nbytes in sizes:
        call = partial(hpcdist.allreduce, comm, np.zeros(nbytes // 4, np.float32), "sum")
        yield f"all-reduce, {format_bytes(nbytes)}", partial(call, "auto"), partial(call, "reproducible")
    if len(set(topology_of(comm))) == 1:
        x = np.random.default_rng(comm.rank).standard_normal(10**6)
        yield (
            "`global_sum`",
            lambda: hpcdist.allreduce(comm, x.sum(keepdims=True)),
            partial(hpcdist.global_sum, comm, x),
        )
        yield from _training_steps(comm)


def _training_steps(comm: MPI.Intracomm) -> Iterator[Pair]:
    from hpcdist.train.inputs import open_data
    from hpcdist.train.models import model_of
    from hpcdist.train.resuming.reduction_order import execution
    from hpcdist.train.settings.config import Config
    from hpcdist.train.step.trainer import Trainer

    if Config.micro_batches % comm.size:
        return
    settings = partial(Config, model="convnet", data="digits", batch=16 * Config.micro_batches, epochs=10**6)
    with ExitStack() as stack, threadpool_limits(1, "blas"):
        steps = []
        for config in (settings(accumulate=Config.micro_batches // comm.size), settings(reproducible=True)):
            data = stack.enter_context(open_data(comm, config))
            trainer = Trainer(comm, config, model_of(config, data), data, execution(config, comm.size, 1, None))
            steps.append(stack.enter_context(closing(trainer)).step)
        yield "a training step", steps[0], steps[1]


@benchmark("reproducible", "reproducible", "The cost of reproducible results", METHOD)
@options.sizes("4,256,4KiB,16KiB,64KiB,256KiB,1MiB,4MiB,16MiB")
@options.local_ranks("2")
@options.virtual_hosts("6")
@options.rate("200mbit")
@options.rounds(41)
@options.seconds(8, "Approximate time for each operation, in seconds.")
def command(
    report: Report,
    sizes: Sequence[int],
    ranks: Sequence[int],
    hosts: Sequence[int],
    rate: int,
    rounds: int,
    seconds: float,
) -> None:
    """Compare reproducible all-reduces, sums and training steps with the usual ones."""
    measure_on(report, partial(rows, sizes=sizes, rounds=rounds, seconds=seconds), ranks, hosts, rate)
