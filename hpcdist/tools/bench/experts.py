"""`hpcdist bench experts`: dispatch and combine against all-to-all, and the load with and without rebalancing."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from hpcdist.kernels.rows import Sums, sum_rows
from hpcdist.sweep.timing import paired
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.jobs import measure_on
from hpcdist.tools.bench.harness.report import PAIRED, Report, Row, benchmark, milliseconds, ratio

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.parallel.experts import Dispatcher

EXPERTS = 16
TOP_K = 4
WIDTH = 1024
HEATS = {"balanced": 1.0, "hot rank": 8.0}  # how much likelier a token is to choose an expert of rank 0
INTERVAL = 25  # steps between two placements
OURS = "hpcdist"
METHOD = f"""{PAIRED}

A call sends each token of {WIDTH} float32 to {TOP_K} of {EXPERTS} experts, which return it unchanged, and forms its
weighted sum. It includes the exchange of the routing. With a **hot rank**, the experts of rank 0 are
{HEATS["hot rank"]:g} times as likely as the others.

- **hpcdist** sends a token once per node, and keeps the experts' inputs in shared memory (`Batch.shared`). With
  **private arrays**, they are in ordinary arrays. With **messages only**, it sends a token once per rank.
- **MPI_Alltoallv** sends one copy per chosen expert, reorders rows with `numpy.take`, and sums with hpcdist's kernels.
  Each expert gets its tokens contiguously, as a matrix product needs them. **Not regrouped**, it gets one block per
  source rank, which saves two copies.

For the **load**, the built-in `moe` trains on `text` with {EXPERTS} experts, the routing bias and one seed. A figure is
the tokens of the busiest rank over the mean, in the worst block of each interval. Rebalancing follows every
{INTERVAL} steps."""


class Tokens(NamedTuple):
    """One rank's tokens `x` of shape [tokens, WIDTH], and their `experts` and `weights` of shape [tokens, TOP_K]."""

    x: NDArray[np.float32]
    experts: NDArray[np.int64]
    weights: NDArray[np.float32]

    @classmethod
    def drawn(cls, comm: MPI.Intracomm, count: int, heat: float) -> Tokens:
        """Return random tokens. Their values are small integers, so that sums are exact in any order."""
        rng = np.random.default_rng(comm.rank)
        logits = rng.gumbel(size=(count, EXPERTS))
        logits[:, : EXPERTS // comm.size] += np.log(heat)
        x = rng.integers(-99, 99, (count, WIDTH)).astype(np.float32)
        weights = rng.integers(1, 9, (count, TOP_K)).astype(np.float32)
        return cls(x, np.argsort(-logits, axis=1)[:, :TOP_K], weights)


# Returns each token's weighted sum. With the flag, expert e multiplies by e + 1, so that a misrouted token shows.
Exchange = Callable[[Tokens, bool], NDArray]


def _buffers(count: int) -> list[Callable[[int], NDArray]]:
    """Return functions that each give that many rows of a reused array."""
    from hpcdist.parallel.experts.workspace import RowBuffer

    return [RowBuffer(WIDTH, np.dtype(np.float32)).first for _ in range(count)]


def dispatching(dispatcher: Dispatcher, is_shared: bool) -> Exchange:
    """Return hpcdist's exchange."""
    private, sums = _buffers(2)

    def exchange(tokens: Tokens, multiplies: bool) -> NDArray:
        batch = dispatcher.route(tokens.experts, tokens.weights)
        inputs = batch.dispatch(tokens.x, out=batch.shared() if is_shared else private(len(batch.experts)))
        if multiplies:
            inputs *= batch.experts[:, None] + 1
        return batch.combine(inputs, out=sums(len(tokens.x)))

    return exchange


def all_to_all(comm: MPI.Intracomm, regroups: bool) -> Exchange:
    """Return the exchange by two calls of `MPI_Alltoallv`."""
    outgoing, incoming, regrouped, sums = _buffers(4)
    ends = np.arange(comm.size + 1) * EXPERTS // comm.size
    own = slice(ends[comm.rank], ends[comm.rank + 1])

    def exchange(tokens: Tokens, multiplies: bool) -> NDArray:
        choices = tokens.experts.reshape(-1)
        order = np.argsort(choices, kind="stable")
        counts = np.empty((comm.size, EXPERTS), np.int64)  # tokens by source rank and expert
        comm.Allgather(np.bincount(choices, minlength=EXPERTS), counts)
        sent_counts = (WIDTH * np.diff(np.cumsum([0, *counts[comm.rank]])[ends])).tolist()
        received_counts = (WIDTH * counts[:, own].sum(axis=1)).tolist()
        sent = np.take(tokens.x, order // TOP_K, axis=0, out=outgoing(len(order)), mode="clip")
        inputs = received = incoming(int(counts[:, own].sum()))
        comm.Alltoallv([sent, sent_counts], [received, received_counts])
        experts = np.tile(np.arange(EXPERTS)[own], comm.size).repeat(counts[:, own].reshape(-1))
        if regroups:
            by_expert = np.argsort(experts, kind="stable")
            experts = experts[by_expert]
            inputs = np.take(received, by_expert, axis=0, out=regrouped(len(received)), mode="clip")
        if multiplies:
            inputs *= experts[:, None] + 1
        if regroups:
            np.take(inputs, np.argsort(by_expert), axis=0, out=received, mode="clip")
        comm.Alltoallv([received, received_counts], [sent, sent_counts])
        result = sums(len(tokens.x))
        sum_rows(result, (sent, Sums(np.argsort(order), np.full(len(result), TOP_K), tokens.weights.reshape(-1))))
        return result

    return exchange


def rows(comm: MPI.Intracomm, count: int, rounds: int, seconds: float, steps: int) -> Iterator[Row]:
    """Yield a row for each routing and exchange of `count` tokens, and then one for each interval of a training."""
    from hpcdist.mpi.collective_errors import agree
    from hpcdist.parallel.experts import Dispatcher

    with ExitStack() as stack:

        def dispatcher(topology: Sequence[int] | None = None) -> Dispatcher:
            return stack.enter_context(closing(Dispatcher(comm, EXPERTS, WIDTH, topology=topology)))

        exchanges = {
            OURS: dispatching(dispatcher(), is_shared=True),
            "hpcdist, private arrays": dispatching(dispatcher(), is_shared=False),
            "hpcdist, messages only": dispatching(dispatcher(range(comm.size)), is_shared=False),
            "MPI_Alltoallv": all_to_all(comm, regroups=True),
            "MPI_Alltoallv, not regrouped": all_to_all(comm, regroups=False),
        }
        for routing, heat in HEATS.items():
            tokens = Tokens.drawn(comm, count, heat)
            expected = tokens.x * (tokens.weights * (tokens.experts + 1)).sum(axis=1, keepdims=True)
            for name, exchange in exchanges.items():
                agree(comm, np.array_equal(exchange(tokens, True), expected), f"{name} has a wrong result")
            cases = {name: partial(exchange, tokens, False) for name, exchange in exchanges.items()}
            times = paired(comm, cases, rounds, seconds / len(HEATS))
            for name, each in times.items():
                columns = {"time": milliseconds(each), f"relative to {OURS}": ratio(each, times[OURS])}
                yield {"routing": routing, "exchange": name, **columns}
    if steps:
        loads = [_loads(comm, steps, rebalances) for rebalances in (False, True)]
        for number, (fixed, rebalanced) in enumerate(zip(*loads, strict=True), 1):
            yield {"up to step": number * INTERVAL, "load": fixed, "load with rebalancing": rebalanced}


def _loads(comm: MPI.Intracomm, steps: int, rebalances: bool) -> list[float]:
    """Train, and return the load of each interval. The log of a run has only the last. Collective."""
    from hpcdist.parallel.mesh import Mesh
    from hpcdist.train.inputs import open_data
    from hpcdist.train.resuming.reduction_order import execution
    from hpcdist.train.settings.config import MOE, Config
    from hpcdist.train.step.model_parallel import ModelParallel, order_of
    from hpcdist.train.step.trainer import Trainer

    every = INTERVAL if rebalances else steps + 1
    config = Config(
        data="text", model=MOE, experts=EXPERTS, ep=comm.size, optimizer="adam", steps=steps, rebalance_every=every
    )
    mesh = Mesh.of(comm.size, comm.rank, config.pp, config.ep, config.dp)
    loads = []
    with open_data(comm, config) as data, threadpool_limits(1, "blas"):
        strategy = ModelParallel(comm, config, data, mesh, order_of(config))
        trainer = Trainer(comm, config, strategy.model, data, execution(config, comm.size, 1, None), strategy=strategy)
        assert trainer.rebalancer
        for _ in range(steps // INTERVAL):
            for _ in range(INTERVAL):
                trainer.step()
            if not rebalances:
                trainer.rebalancer.next_placement()  # ends the interval; the placement is not applied
            loads.append(round(trainer.rebalancer.imbalance, 2))
        trainer.close()
    return loads


@benchmark("experts", "experts", "Mixture of experts: dispatch and load", METHOD)
@options.numbers("--ranks", "2,4", "Comma-separated rank counts to run on this machine.", most=EXPERTS)
@options.integer("--tokens", 2048, "Number of tokens per rank.")
@options.rounds(15, "Maximum number of rounds for each routing.")
@options.seconds(60, "Approximate time for the exchanges of each rank count, in seconds.")
@options.integer("--steps", 0, "Length of the training that measures the load. 0 skips it.", least=0)
def command(report: Report, ranks: Sequence[int], tokens: int, rounds: int, seconds: float, steps: int) -> None:
    """Compare the experts' dispatch and combine with all-to-all, and their load with and without rebalancing."""
    measure_on(report, partial(rows, count=tokens, rounds=rounds, seconds=seconds, steps=steps), ranks)
