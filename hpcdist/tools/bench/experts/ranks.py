"""MPI program of `hpcdist bench experts`: time token dispatch and combine with hpcdist, MPI_Alltoallv and Gloo."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from typing import NamedTuple

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.kernels.rows import Sums, sum_rows
from hpcdist.parallel.experts import Dispatcher
from hpcdist.parallel.experts.workspace import RowBuffer
from hpcdist.tools.bench.experts.placements import placements
from hpcdist.tools.bench.experts.report import (
    GLOO,
    GLOO_PIECES,
    MESSAGES,
    OURS,
    PIECES,
    PLAIN,
    PRIVATE,
    DispatchResult,
    ExpertsSection,
)
from hpcdist.tools.bench.experts.training import imbalances
from hpcdist.tools.bench.experts.workloads import WORKLOADS, chosen, owners
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.processes import temporary_folder
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import rounds, together, until
from hpcdist.util.sampling import Spread

LEAST = 3  # minimum number of rounds
STEPS = 4  # steps per workload; the time-varying workloads change from step to step
FLOAT = np.dtype(np.float32)
FACTORS = 5  # for verification, expert e multiplies its inputs by e % FACTORS + 1

Exchange = Callable[[NDArray, Sequence[int], NDArray, Sequence[int]], object]  # send rows, counts; receive rows, counts


class Micro(NamedTuple):
    """One rank's micro-batch: tokens `x` of shape [tokens, width], `experts` and `weights` of [tokens, top_k]."""

    x: NDArray[np.float32]
    experts: NDArray[np.int64]
    weights: NDArray[np.float32]


class HpcdistDispatch:
    """Mixture-of-experts token dispatch and combine with hpcdist, wrapped for benchmarking.

    The attribute `sent` holds the token bytes that this rank sent to other ranks in its last dispatch.
    """

    def __init__(
        self, comm: MPI.Intracomm, experts: int, width: int, topology: Sequence[int] | None = None, shared: bool = False
    ) -> None:
        self._dispatcher, self._shared = Dispatcher(comm, experts, width, topology=topology), shared
        self._rank, self._inputs, self._sums, self.sent = comm.rank, *(RowBuffer(width, FLOAT) for _ in range(2)), 0

    def __call__(self, micro: Micro, multiplied: bool = False) -> NDArray:
        """Send the tokens of micro-batch `micro` to their experts, and return each token's weighted sum. Collective.

        If `multiplied` is true, each expert scales its inputs, so that misrouted tokens change the result.
        """
        batch = self._dispatcher.route(micro.experts, micro.weights)
        inputs = batch.dispatch(micro.x, out=batch.shared() if self._shared else self._inputs.first(len(batch.experts)))
        if multiplied:
            inputs *= (batch.experts % FACTORS + 1)[:, None]
        tokens = sum(len(its) for peer, its in batch.sent.items() if peer != self._rank)
        self.sent = tokens * 4 * micro.x.shape[1]
        return batch.combine(inputs, out=self._sums.first(len(micro.x)))


class AllToAll:
    """Baseline dispatch and combine with two all-to-alls that send one copy of a token per selected expert.

    Received tokens are regrouped by expert, unless `pieces` is true, in which case they stay grouped by source rank.
    """

    def __init__(self, comm: MPI.Intracomm, experts: int, width: int, exchange: Exchange, pieces: bool) -> None:
        self._comm, self._exchange, self._pieces = comm, exchange, pieces
        self._ends = np.arange(comm.size + 1) * experts // comm.size
        self._here, self._there, self._sums, self.sent = *(RowBuffer(width, FLOAT) for _ in range(3)), 0
        self._inputs = RowBuffer(width, FLOAT)

    def __call__(self, micro: Micro, multiplied: bool = False) -> NDArray:
        """Send the tokens of micro-batch `micro` to their experts, and return each token's weighted sum. Collective.

        If `multiplied` is true, each expert scales its inputs, so that misrouted tokens change the result.
        """
        comm, ends, top_k = self._comm, self._ends, micro.experts.shape[1]
        flat = micro.experts.reshape(-1)
        order = np.argsort(flat, kind="stable")
        counts = np.empty((comm.size, ends[-1]), np.int64)  # token counts by source rank and expert
        comm.Allgather(np.bincount(flat, minlength=ends[-1]), counts)
        mine = slice(*ends[comm.rank : comm.rank + 2])
        out, into = np.diff(np.cumsum([0, *counts[comm.rank]])[ends]), counts[:, mine].sum(axis=1)
        here, there = self._here.first(len(flat)), self._there.first(into.sum())
        np.take(micro.x, order // top_k, axis=0, out=here, mode="clip")
        self._exchange(here, out.tolist(), there, into.tolist())
        experts = np.tile(np.arange(ends[-1])[mine], comm.size).repeat(counts[:, mine].reshape(-1))
        inputs = there
        if not self._pieces:
            by_expert = np.argsort(experts, kind="stable")
            inputs, experts = self._inputs.first(len(there)), experts[by_expert]
            np.take(there, by_expert, axis=0, out=inputs, mode="clip")
        if multiplied:
            inputs *= (experts % FACTORS + 1)[:, None]
        if not self._pieces:
            np.take(inputs, np.argsort(by_expert), axis=0, out=there, mode="clip")
        self._exchange(there, into.tolist(), here, out.tolist())
        self.sent = 4 * micro.x.shape[1] * int(out.sum() - out[comm.rank])
        sums = self._sums.first(len(micro.x))
        sum_rows(sums, (here, Sums(np.argsort(order), np.full(len(sums), top_k), micro.weights.reshape(-1))))
        return sums


DispatchMethod = HpcdistDispatch | AllToAll


def by_mpi(comm: MPI.Intracomm, here: NDArray, out: Sequence[int], there: NDArray, into: Sequence[int]) -> None:
    """Send the rows of `here` and receive into `there` with MPI_Alltoallv. Collective over `comm`.

    `out` and `into` are the numbers of rows sent to and received from each rank.
    """
    width = here.shape[1]
    sends, receives = ([rows * width for rows in counts] for counts in (out, into))
    comm.Alltoallv([here, sends, MPI.FLOAT], [there, receives, MPI.FLOAT])


@contextmanager
def gloo(comm: MPI.Intracomm) -> Iterator[Exchange | None]:
    """Set up Gloo, and yield a function that exchanges array rows with its all-to-all. Collective over `comm`.

    Yields None if torch is not installed.
    """
    if not find_spec("torch"):
        yield None
        return
    import torch

    with temporary_folder() as folder:
        store = comm.bcast(folder / "store")
        torch.distributed.init_process_group("gloo", f"file://{store}", world_size=comm.size, rank=comm.rank)

        def exchange(here: NDArray, out: Sequence[int], there: NDArray, into: Sequence[int]) -> None:
            torch.distributed.all_to_all_single(torch.from_numpy(there), torch.from_numpy(here), [*into], [*out])

        yield exchange
        torch.distributed.destroy_process_group()


def micro_batches(comm: MPI.Intracomm, workload: str, tokens: int, width: int, experts: int, top_k: int) -> list[Micro]:
    """Generate this rank's micro-batch for each step. Values are small integers, so sums are exact in any order."""
    rng, found = np.random.default_rng(comm.rank), []
    for step in range(STEPS):
        choices = chosen(workload, step, comm.rank, comm.size, tokens, experts, top_k)
        x = rng.integers(-99, 99, (len(choices), width)).astype(np.float32)
        found.append(Micro(x, choices, rng.integers(1, 9, choices.shape).astype(np.float32)))
    return found


def min_bytes_sent(micro: Micro, part: NDArray, mine: int) -> int:
    """Return a lower bound on the bytes that this rank sends to dispatch a micro-batch.

    Each token must be sent once to every other rank (or node) that holds one of its experts.

    Args:
        micro: This rank's micro-batch.
        part: Location of each expert, as a rank or node index.
        mine: Location of this rank, in the same numbering.
    """
    parts = np.sort(part[micro.experts], axis=1)
    new = np.diff(parts, axis=1, prepend=-1) != 0
    return 4 * micro.x.shape[1] * int(np.count_nonzero(new & (parts != mine)))


def measure(
    found: ResultCollector[ExpertsSection],
    workload: str,
    methods: dict[str, DispatchMethod],
    micros: list[Micro],
    experts: int,
    most: int,
    seconds: float,
) -> DispatchResult:
    """Verify and time each dispatch implementation in `methods` on one token-routing pattern. Collective."""
    comm, owner = found.comm, owners(experts, found.comm.size)
    parts = {OURS: np.array(found.topology)[owner], MESSAGES: owner}
    own = {OURS: found.topology[comm.rank], MESSAGES: comm.rank}
    wrong, sent = (dict.fromkeys(methods, 0) for _ in range(2))
    for micro in micros:
        wanted = micro.x * (micro.weights * (micro.experts % FACTORS + 1)).sum(axis=1, keepdims=True)
        for name, method in methods.items():
            wrong[name] += int(np.count_nonzero(method(micro, multiplied=True) != wanted))
            sent[name] += method.sent
    least = {name: sum(min_bytes_sent(micro, part, own[name]) for micro in micros) for name, part in parts.items()}

    def sample(method: DispatchMethod) -> float:
        return sum(together(comm, partial(method, micro)) for micro in micros) / len(micros)

    cases = {name: partial(sample, method) for name, method in methods.items()}
    times = rounds(cases, until(comm, LEAST, most, seconds))
    nbytes = comm.allreduce(sum(micro.x.nbytes for micro in micros))
    return DispatchResult(
        workload,
        {name: Spread.of(values) for name, values in times.items()},
        {name: Spread.of(np.divide(values, times[OURS])) for name, values in times.items() if name != OURS},
        {name: comm.allreduce(count) / nbytes for name, count in sent.items()},
        {name: comm.allreduce(count) / nbytes for name, count in least.items()},
        {name: comm.allreduce(count) for name, count in wrong.items()},
    )


def work(
    found: ResultCollector[ExpertsSection],
    tokens: int,
    width: int,
    experts: int,
    top_k: int,
    rounds: int,
    seconds: float,
    steps: int = 0,
) -> None:
    """Time token dispatch for every routing pattern, then evaluate expert load balancing. Collective."""
    comm = found.comm
    with gloo(comm) as by_gloo:
        methods: dict[str, DispatchMethod] = {
            OURS: HpcdistDispatch(comm, experts, width, shared=True),
            PRIVATE: HpcdistDispatch(comm, experts, width),
            MESSAGES: HpcdistDispatch(comm, experts, width, range(comm.size)),
            PLAIN: AllToAll(comm, experts, width, partial(by_mpi, comm), pieces=False),
            PIECES: AllToAll(comm, experts, width, partial(by_mpi, comm), pieces=True),
        }
        if by_gloo:
            methods[GLOO] = AllToAll(comm, experts, width, by_gloo, pieces=False)
            methods[GLOO_PIECES] = AllToAll(comm, experts, width, by_gloo, pieces=True)
        for workload in WORKLOADS:
            micros = micro_batches(comm, workload, tokens, width, experts, top_k)
            found.part.rows.append(measure(found, workload, methods, micros, experts, rounds, seconds / len(WORKLOADS)))
            found.write()
    if steps:
        found.part.imbalances = [imbalances(comm, experts, steps, rebalances) for rebalances in (False, True)]
    if comm.rank == 0:
        found.part.placed.extend(placements())
    found.write()


if __name__ == "__main__":
    rank_results.main(work, ExpertsSection)
