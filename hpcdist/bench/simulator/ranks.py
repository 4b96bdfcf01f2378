"""What the ranks do: all-reduces on virtual hosts, beside the same programs in virtual time."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from time import perf_counter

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
from hpcdist.sweep.model import fit
from hpcdist.transport.mpi import transport_of
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes

CALLS = 0.2  # seconds of calls in a row, about, ...
MOST = 16  # ... and so many at most
LEAST = 3  # rounds


def work(
    found: Findings[Part],
    sizes: tuple[int, ...],
    names: tuple[str, ...],
    rate: int,
    racks: int,
    rack_rate: int | None,
    most: int,
    seconds: float,
) -> None:
    """All algorithms at all sizes, by prices that were fitted to messages of other sizes."""
    comm = found.comm
    topology = topology_of(plan.network(comm.size, rate, racks, rack_rate), fit(comm, found.topology))
    topology = replace(topology, eager=transport_of(comm).sent_at_once or 0)

    def measure(nbytes: int, left: int) -> list[Found]:
        array = np.zeros(nbytes // 4, np.float32)
        plans = {name: hpcdist.plan(comm, array, algorithm=name) for name in names}
        calls = min(MOST, math.ceil(CALLS * rate / (16 * nbytes)))  # of which each sends about twice its bytes
        cases = {name: partial(_measured, comm, each, calls) for name, each in plans.items()}
        times = rounds(cases, until(comm, LEAST, most, seconds / left))
        rows = [
            Found(f"{name}, {format_bytes(nbytes)}", _simulated(each, nbytes, topology, calls), Spread.of(times[name]))
            for name, each in plans.items()
            if comm.rank == 0
        ]
        sleeping_barrier(comm)
        for each in plans.values():
            each.close()
        return rows

    found.sizes(sizes, measure)


def _warm_up(calls: int) -> int:
    """Calls that use up what idle links have saved, before so many count."""
    return 1 + calls // 4


def _measured(comm: MPI.Intracomm, called: Plan, calls: int) -> float:
    """Seconds of a call, from when all ranks have ended a warm-up until all have ended so many more. Collective."""
    comm.Barrier()
    for _ in range(_warm_up(calls)):
        called()
    first = perf_counter()  # virtual hosts share a clock
    for _ in range(calls):
        called()
    first, last = slowest(comm, first, perf_counter())
    return (last - first) / calls


def _simulated(called: Plan, nbytes: int, topology: Topology, calls: int) -> float:
    """The same in virtual time, with the programs of all ranks."""
    schedule, segment = called.schedule, called.segment_nbytes // 4
    chunk_map = ChunkMap.near_equal(schedule, nbytes // 4)
    programs = [lower(schedule, rank, chunk_map, segment) for rank in range(schedule.size)]
    first, last = (play(programs, Network(topology), runs=_warm_up(calls) + more).seconds for more in (0, calls))
    return (last - first) / calls


if __name__ == "__main__":
    findings.main(work, Part)
