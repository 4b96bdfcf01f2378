"""What the ranks do: all-reduces on virtual hosts, beside the same programs in virtual time."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from time import sleep
from typing import Any

import numpy as np
from mpi4py import MPI

import hpcdist
from hpcdist.bench import findings
from hpcdist.bench.findings import Findings
from hpcdist.bench.sampling import rounds, slowest, until
from hpcdist.bench.simulator.report import Found, Part
from hpcdist.cluster import plan
from hpcdist.cluster.topology import topology_of
from hpcdist.collectives.plan import Plan
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.lower import lower
from hpcdist.simulate.network import Network
from hpcdist.simulate.topology import Topology
from hpcdist.simulate.virtual_time import play
from hpcdist.sweep.measure import collector_paused, sample
from hpcdist.sweep.model import fit, fit_latencies
from hpcdist.transport.mpi import transport_of
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes

CALLS = 0.25  # seconds of calls in a row, about, ...
FEWEST, MOST = 2, 20  # ... and so many at least and at most
LEAST = 3  # rounds
FITTED = 768 << 10  # bytes of the largest message that prices are fitted to: no power of two, as those tested are
LATENCIES = "latencies"  # a case of each round, for the speed of shared cores drifts within seconds


def work(
    found: Findings[Part],
    sizes: tuple[int, ...],
    names: tuple[str, ...],
    rate: int,
    racks: int,
    rack_rate: int | None,
    lossless: bool,
    most: int,
    seconds: float,
) -> None:
    """All algorithms at all sizes, by prices that were fitted to messages of other sizes."""
    comm, network = found.comm, plan.network(found.comm.size, rate, racks, rack_rate, lossless=lossless)
    prices, eager = fit(comm, found.topology, FITTED), transport_of(comm).sent_at_once or 0
    lull = 8 * plan.BUCKET / min(rate, rack_rate or rate)

    def measure(nbytes: int, _: int) -> list[Found]:
        array = np.zeros(nbytes // 4, np.float32)
        plans = {name: hpcdist.plan(comm, array, algorithm=name) for name in names}
        calls = max(FEWEST, min(MOST, math.ceil(CALLS * rate / (16 * nbytes))))  # each sends about twice its bytes
        cases: dict[str, Any] = {name: partial(_measured, comm, each, calls, lull) for name, each in plans.items()}
        cases[LATENCIES] = partial(fit_latencies, comm)
        samples = rounds(cases, until(comm, LEAST, most, seconds / len(sizes)))
        alpha, gap = np.median([(each.alpha, each.gap or 0.0) for each in samples[LATENCIES]], axis=0).tolist()
        topology = replace(topology_of(network, replace(prices, alpha=alpha, gap=gap)), eager=eager)
        rows = []
        for name in names if comm.rank == 0 else ():
            as_packets, as_flows = _simulated(plans[name], nbytes, topology, calls)
            rows.append(Found(f"{name}, {format_bytes(nbytes)}", as_packets, Spread.of(samples[name]), flows=as_flows))
        sleeping_barrier(comm)
        for each in plans.values():
            each.close()
        return rows

    found.sizes(sizes, measure)


def _measured(comm: MPI.Intracomm, called: Plan, calls: int, lull: float) -> float:
    """Seconds of a call, of so many in a row on the slowest rank, after a lull in which buckets fill. Collective."""
    sleep(lull)
    return slowest(comm, sample(comm, called, calls))[0]


def _simulated(called: Plan, nbytes: int, topology: Topology, calls: int) -> list[float]:
    """The same in virtual time, with the programs of all ranks: as packets, and as flows."""
    schedule, segment = called.schedule, called.segment_nbytes // 4
    chunk_map = ChunkMap.near_equal(schedule, nbytes // 4)
    programs = [lower(schedule, rank, chunk_map, segment) for rank in range(schedule.size)]
    networks = Network(topology), Network(replace(topology, window=0))
    with collector_paused():
        return [play(programs, network, runs=calls).seconds / calls for network in networks]


if __name__ == "__main__":
    findings.main(work, Part)
