"""MPI program of `hpcdist bench controller`: measure dispatch rates and scheduling, and run the MPI baselines."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import numpy as np
from mpi4py import MPI
from mpi4py.futures import MPICommExecutor
from numpy.typing import NDArray

from hpcdist import controller
from hpcdist.controller.client import Client
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.tools.bench.controller import tables
from hpcdist.tools.bench.controller.functions import DEVICE, add, add_all, rate, sleep
from hpcdist.tools.bench.controller.tables import ControllerResult, Part
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import rounds as in_rounds
from hpcdist.tools.bench.harness.sampling import timed
from hpcdist.tools.bench.standalone import clients
from hpcdist.tools.bench.standalone.clients import LONG
from hpcdist.util.sampling import Spread

PREPARE, COMPUTE = 0.04, 0.01  # seconds per stage for preparation and for computation
PARALLEL, SEQUENTIAL = "parallel dispatch", "sequential dispatch"
WEIGHTS, SLOTS = ((1, 1, 1, 1), (1, 2, 4, 8)), 150
ASKING = 1.0  # seconds for which the hosts are kept busy while all clients queue their calls
SMALL, CLIENTS = 0.0033, (1, 4, 8, 16)  # seconds per function in the multi-client test; client counts
FUNCTIONS = (1e-4, 3e-4, 1e-3, 3e-3, 1e-2, 3e-2)  # function durations in seconds


@controller.sharded(like=lambda x, _: x)
def note(x: NDArray, number: int) -> NDArray:
    """Record on this host that client `number` had a call executed, and return `x` unchanged.

    The fairness benchmark uses the recorded order to see how the scheduler divided the hosts among clients.
    """
    NOTED.append(number)
    return x


@controller.sharded
def noted(x: NDArray) -> NDArray:
    """Return which client made each of the first 150 calls recorded on this host by `note`, padded with -1."""
    return np.array([*NOTED, *[-1] * SLOTS][:SLOTS])


NOTED: list[int] = []

# --- dispatch rates ---


def _iterate(function: Callable[[Any], Any], x: Any, count: int) -> Any:
    """Apply `function` to `x` and then to each result, `count` times in all."""
    for _ in range(count):
        x = function(x)
    return x


def ours(comm: MPI.Intracomm, seconds: float) -> dict[str, float] | None:
    """Measure hpcdist.controller's computations per second when they are submitted singly, chained or fused.

    Returns the rates by submission pattern on the client rank, and None on host ranks.
    """

    def program(client: Client) -> dict[str, float]:
        hosts = comm.size - 1
        devices = client.allocate(hosts)
        start, one, summed = client.replicate(np.zeros(1), devices), add.on(devices), add_all.on(devices)

        def run(function: Callable[[Any], Any], count: int) -> None:
            _iterate(function, start, count).get()

        def chain(function: Callable[[Any], Any]) -> Callable[[Any], Any]:
            return client.program(lambda x: _iterate(function, x, LONG))

        variants = {
            tables.CALLS: (one, 1),
            tables.CHAIN: (chain(one), LONG),
            tables.FUSED: (lambda x: one(x, LONG), LONG),
            tables.SUMS: (lambda x: summed(x, hosts), 1),
            tables.SUM_CHAIN: (chain(lambda x: summed(x, hosts)), LONG),
        }
        return {what: rate(partial(run, function), inner, seconds) for what, (function, inner) in variants.items()}

    return controller.run(program, comm=comm)


def futures(comm: MPI.Intracomm, seconds: float) -> dict[str, float] | None:
    """Measure the computations per second of mpi4py.futures, as a baseline for the controller.

    The client waits for every result before it submits the next call. Returns None on worker ranks.
    """
    with MPICommExecutor(comm, root=0) as given:
        executor: Any = given
        if executor is None:
            return None

        def run(inner: int, count: int) -> None:
            x = [0.0] * (comm.size - 1)
            for _ in range(count):
                x = [each.result() for each in [executor.submit(clients.add, each, inner) for each in x]]

        return {
            what: rate(partial(run, inner), inner, seconds) for what, inner in ((tables.CALLS, 1), (tables.FUSED, LONG))
        }


def ranks_alone(comm: MPI.Intracomm, seconds: float, sleeps: float = 0.0) -> dict[str, float]:
    """Measure all-reduces per second in plain SPMD code, as a baseline without a controller.

    Each all-reduce follows `sleeps` seconds of simulated work. Rank 0, which is otherwise the client, stays idle.
    """
    hosts: Any = comm.Split(comm.rank == 0, comm.rank)
    count, x, total = 8, np.zeros(1), np.empty(1)
    found = 0.0
    if comm.rank:
        took = 0.0
        while took < seconds / 2:
            began = time.perf_counter()
            for _ in range(count):
                if sleeps:
                    DEVICE.compute(sleeps)
                hosts.Allreduce((x + 1) / hosts.size, total)
                x = total.copy()
            took = hosts.allreduce(time.perf_counter() - began, MPI.MAX)
            found, count = count / took, 2 * count
    hosts.Free()
    sleeping_barrier(comm)
    found = comm.allreduce(found, MPI.MAX)
    return {tables.SUMS: found}


# --- dispatch modes, fair sharing and concurrent clients ---


def stages(comm: MPI.Intracomm, rounds: int) -> dict[str, list[float]] | None:
    """Time a chain of dependent stages, one per host, dispatched all at once and dispatched one after another.

    Returns the seconds of each round by dispatch mode on the client rank, and None on host ranks.
    """

    def program(client: Client) -> dict[str, list[float]]:
        hosts = [client.allocate(1) for _ in range(comm.size - 1)]
        x, *tokens = (client.replicate(np.zeros(1), each) for each in (hosts[0], *hosts))

        def at_once(x: Any, tokens: list[Any]) -> Any:
            prepared = [sleep.on(host)(token, PREPARE) for host, token in zip(hosts, tokens, strict=True)]
            for host, each in zip(hosts, prepared, strict=True):
                x = sleep.on(host)(x, COMPUTE, each)
            return x

        def in_turn(x: Any, tokens: list[Any]) -> Any:
            for host, token in zip(hosts, tokens, strict=True):
                prepared = sleep.on(host)(token, PREPARE)
                prepared.wait()
                x = sleep.on(host)(x, COMPUTE, prepared)
            return x

        def seconds(call: Callable[..., Any]) -> float:
            began = time.perf_counter()
            call(x, tokens).get()
            return time.perf_counter() - began

        variants = {
            PARALLEL: partial(seconds, client.program(at_once)),
            SEQUENTIAL: partial(seconds, in_turn),
        }
        for variant in variants.values():
            variant()  # warm-up: sends the programs to the hosts
        return in_rounds(variants, range(rounds))

    return controller.run(program, comm=comm)


def shares(comm: MPI.Intracomm, weights: tuple[int, ...]) -> float | None:
    """Measure how fairly the scheduler serves clients with the given `weights` that all have calls waiting.

    Returns the largest difference between the number of calls that a client has had executed and its weighted share of
    all calls executed so far. Returns None on host ranks.
    """

    def program(client: Client) -> float:
        devices = client.allocate(comm.size - 1)
        x = client.replicate(np.zeros(1), devices)
        arrays = [client.new_client(weight).replicate(np.zeros(1), devices) for weight in weights]
        busy = sleep.on(devices)(x, ASKING)
        for _ in range(SLOTS // 2 + 50):
            last = [note.on(devices)(array, number) for number, array in enumerate(arrays)]
        busy.wait()
        for each in last:
            each.wait()
        order = noted.on(devices)(x).get()
        return max(
            abs((order[:slot] == number).sum() - slot * weight / sum(weights))
            for slot in range(SLOTS + 1)
            for number, weight in enumerate(weights)
        )

    NOTED.clear()
    return controller.run(program, comm=comm, policy="share", ahead=1)


def multi_client_utilization(comm: MPI.Intracomm, count: int, seconds: float, rounds: int) -> list[float] | None:
    """Return the percentage of time that hosts compute while `count` client threads submit 3.3 ms functions.

    The result has one value per round, and is None on host ranks.
    """
    calls = math.ceil(seconds / SMALL / count)

    def program(client: Client) -> list[float]:
        devices = client.allocate(comm.size - 1)

        def work(x: Any, calls: int = calls) -> None:
            for _ in range(calls):
                x = sleep.on(devices)(x, SMALL)
            x.wait()

        arrays = [client.new_client().replicate(np.zeros(1), devices) for _ in range(count)]
        for each in arrays:
            work(each, 1)  # warm-up: sends the programs to the hosts
        with ThreadPoolExecutor(count) as pool:
            return [100 * count * calls * SMALL / timed(lambda: [*pool.map(work, arrays)]) for _ in range(rounds)]

    return controller.run(program, comm=comm, policy="share")


def parity(comm: MPI.Intracomm, seconds: float, rounds: int = 1) -> Iterator[ControllerResult]:
    """Yield the controller's throughput as a percentage of plain SPMD code's, by the duration of a function."""

    def program(length: float, client: Client) -> float:
        hosts = comm.size - 1
        devices = client.allocate(hosts)
        start = client.replicate(np.zeros(1), devices)
        call = client.program(lambda x: add_all.on(devices)(sleep.on(devices)(x, length), hosts))
        return rate(lambda count: _iterate(call, start, count).get(), 1, seconds)

    def controlled(length: float) -> float:
        return comm.bcast(controller.run(partial(program, length), comm=comm))

    def plain(length: float) -> float:
        return ranks_alone(comm, seconds, length)[tables.SUMS]

    for length in FUNCTIONS:
        variants = {tables.OURS: partial(controlled, length), tables.RANKS: partial(plain, length)}
        rates = in_rounds(variants, range(rounds))
        percent = Spread.of(100 * np.divide(rates[tables.OURS], rates[tables.RANKS]))
        yield ControllerResult(tables.PARITY, "a call for each function and sum", f"{1e3 * length:g} ms", percent)


def work(found: ResultCollector[Part], seconds: float, rounds: int, only_overhead: bool = False) -> None:
    """Measure the controller's overhead, dispatch rate, parallel dispatch, fairness and utilization. Collective."""
    comm, rows = found.comm, found.part.rows
    rows += parity(comm, seconds, rounds)
    found.write()
    if only_overhead:
        return
    variants: dict[str, Callable[[], dict[str, float] | None]] = {
        tables.OURS: partial(ours, comm, seconds),
        tables.FUTURES: partial(futures, comm, seconds),
        tables.RANKS: partial(ranks_alone, comm, seconds),
    }
    for runtime, samples in in_rounds(variants, range(rounds)).items():
        there = [each for each in samples if each]
        rows += [
            ControllerResult(tables.RATES, what, runtime, Spread.of([each[what] for each in there]))
            for what in (there or [{}])[0]
        ]
    count, longest = comm.size - 1, max(PREPARE, COMPUTE)
    formulas = {PARALLEL: PREPARE + count * COMPUTE, SEQUENTIAL: PREPARE + (count - 1) * longest + COMPUTE}
    for variant, times in (stages(comm, rounds) or {}).items():
        rows.append(
            ControllerResult(
                tables.STAGES, f"S = {count}", variant, Spread.of(1e3 * np.array(times)), 1e3 * formulas[variant]
            )
        )
    found.write()
    for weights in WEIGHTS:
        if (away := shares(comm, weights)) is not None:
            rows.append(ControllerResult(tables.SHARES, "by weights", ":".join(map(str, weights)), Spread.of([away])))
    for number in CLIENTS:
        if busy := multi_client_utilization(comm, number, seconds, rounds):
            rows.append(ControllerResult(tables.BUSY, "by clients", str(number), Spread.of(busy)))
    found.write()


if __name__ == "__main__":
    rank_results.main(work, Part)
