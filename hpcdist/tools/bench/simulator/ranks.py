"""MPI program of `hpcdist bench simulator`: time all-reduces on virtual hosts and simulate the same programs."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from time import sleep
from typing import Any

import numpy as np
from mpi4py import MPI

import hpcdist
from hpcdist.collectives.plan.plan import Plan
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.schedule.cost import Model
from hpcdist.simulate.network import Network
from hpcdist.simulate.topology import Topology, fitted
from hpcdist.simulate.virtual_time import simulate_plan
from hpcdist.sweep.model import fit, fit_burst, fit_latencies
from hpcdist.sweep.timing import collector_paused, sample
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import rounds, slowest, until
from hpcdist.tools.bench.simulator.report import Part, SimulatorResult
from hpcdist.tools.cluster import plan
from hpcdist.tools.cluster.topology import topology_of
from hpcdist.transport.mpi import transport_of
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes

CALLS = 0.25  # target seconds of consecutive calls per sample
FEWEST, MOST = 2, 20  # minimum and maximum number of calls per sample
LEAST, SOME = 3, 12  # minimum rounds for long cases and for short ones, where three may agree by chance
PRECISE = 0.025  # stop sampling a case when the relative standard error of its median is below this
FITTED = 192 << 10  # largest calibration message in bytes; unlike the tested sizes, not a power of two
PRICES = "prices"  # calibration case; it runs in every round because CPU speed drifts within seconds


def work(
    found: ResultCollector[Part],
    sizes: tuple[int, ...],
    names: tuple[str, ...],
    rate: int,
    racks: int,
    rack_rate: int | None,
    lossless: bool,
    most: int,
    seconds: float,
) -> None:
    """Time each all-reduce algorithm at each buffer size, and compare the time with its simulation. Collective.

    The simulator's cost model is calibrated on message sizes other than those being tested.
    """
    comm, network = found.comm, plan.network(found.comm.size, rate, racks, rack_rate, lossless=lossless)
    links = replace(topology_of(network), eager=transport_of(comm).eager_limit or 0)
    gamma = fit(comm, found.topology, FITTED).gamma
    beta = 8 / min(rate, rack_rate or rate)
    lull = beta * plan.BUCKET

    def measure(nbytes: int, _: int) -> list[SimulatorResult]:
        array = np.zeros(nbytes // 4, np.float32)
        plans = {name: hpcdist.plan(comm, array, algorithm=name) for name in names}
        calls = max(FEWEST, min(MOST, math.ceil(CALLS * rate / (16 * nbytes))))  # each sends about twice its bytes
        cases = {name: partial(_measured, comm, each, calls, lull) for name, each in plans.items()}
        samples = _sampled(cases, partial(_calibrate, comm, beta), until(comm, LEAST, most, seconds))
        alpha, gap, copying = np.median(samples[PRICES], axis=0).tolist()
        topology = fitted(links, Model(alpha, gamma=gamma, gap=gap, burst_beta=copying))
        rows: list[SimulatorResult] = []
        parameters = f"alpha {1e6 * alpha:.0f} us, gap {1e6 * gap:.0f} us, copying {1e9 * copying:.2f} ns/B"
        for name in names if comm.rank == 0 else ():
            as_packets, as_flows = _simulated(plans[name], nbytes, topology, calls)
            case, measured = f"{name}, {format_bytes(nbytes)}", Spread.of(samples[name])
            rows.append(SimulatorResult(case, as_packets, measured, note="" if rows else parameters, flows=as_flows))
        sleeping_barrier(comm)
        for each in plans.values():
            each.close()
        return rows

    found.sizes(sizes, measure)


def _sampled(cases: dict[str, Any], calibrate: Callable[[], object], numbers: Iterable[int]) -> dict[str, list]:
    """Call each timing function in `cases` once per round until its median is precise, and return the samples.

    `calibrate` also runs in every round, because CPU speed drifts.
    """
    samples: dict[str, list] = defaultdict(list)
    for number in numbers:
        for name, one in rounds({**cases, PRICES: calibrate}, [number]).items():
            samples[name] += one
        if not (cases := {name: case for name, case in cases.items() if not _is_precise(samples[name])}):
            break
    return samples


def _is_precise(seconds: list[float]) -> bool:
    low, median, high = np.percentile(seconds, [10, 50, 90]).tolist()
    error = (high - low) / 2 / math.sqrt(len(seconds))  # assumes normality; percentiles ignore outliers
    return len(seconds) >= (SOME if median < CALLS else LEAST) and error < PRECISE * median


def _calibrate(comm: MPI.Intracomm, beta: float) -> tuple[float, float, float]:
    """Measure the cost model's current latency (alpha), gap between messages and copy time per byte (burst_beta).

    `beta` is the link's seconds per byte. Collective over `comm`.
    """
    small = fit_latencies(comm)
    return small.alpha, small.gap or 0.0, fit_burst(comm, small.alpha, beta, FITTED)[1]


def _measured(comm: MPI.Intracomm, called: Plan, calls: int, lull: float) -> float:
    """Return the seconds per call over `calls` consecutive calls on the slowest rank. Collective over `comm`.

    The function first sleeps for `lull` seconds, so that the links' token buckets are full.
    """
    sleep(lull)
    return slowest(comm, sample(comm, called, calls))[0]


def _simulated(called: Plan, nbytes: int, topology: Topology, calls: int) -> list[float]:
    """Return the simulated seconds per all-reduce of the plan `called`, at packet level and at flow level."""
    networks = Network(topology), Network(replace(topology, window=0))
    with collector_paused():
        return [simulate_plan(called.schedule, nbytes, network, calls).seconds / calls for network in networks]


if __name__ == "__main__":
    rank_results.main(work, Part)
