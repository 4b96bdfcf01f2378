"""Fit a topology to the measured times, so that `hpcdist simulate` reproduces them."""

from __future__ import annotations

import math
from dataclasses import replace
from statistics import fmean

from hpcdist.simulate.nccl import reaches_nics_through_cpu
from hpcdist.simulate.topology import Topology
from hpcdist.tools.analyze.machine import Machine, with_nics
from hpcdist.tools.analyze.verdict import Analysis

FACTORS = (2.0, 1.3, 1.1, 1.03)  # step sizes of the search
MOST_STEPS = 12  # per property and step size
LEAST_GAIN = 1e-3  # in the mean logarithmic error; a property that the log does not determine stays as it is


def fitted_topology(found: Analysis, machine: Machine) -> Topology:
    """Return the machine's topology with its latency fitted to all sizes, and its bottleneck's rate to the largest."""

    def error(topology: Topology, sizes: slice) -> float:
        through_cpu = reaches_nics_through_cpu(topology)  # as `simulate` will read the file
        expected = replace(machine, topology=topology, through_cpu=through_cpu).expect(found.curve)
        pairs = list(zip(found.curve.points, expected, strict=True))[sizes]
        return fmean(abs(math.log(max(each.seconds, 1e-12) / point.seconds)) for point, each in pairs)

    best = found.faults[0].topology if found.faults else machine.topology
    limit = machine.expect(found.curve, best)[-1].limit
    rate = _nic if limit.startswith(("NIC", "link")) else _memory if limit == "memory" else _inside
    latency = _latency if machine.uses_network else _inside_latency
    for factor in FACTORS:
        for change, sizes in ((latency, slice(None)), (rate, slice(-1, None))):
            least = error(best, sizes)
            for step in (factor, 1 / factor):
                for _ in range(MOST_STEPS):
                    if (tried := error(changed := change(best, step), sizes)) > least - LEAST_GAIN:
                        break
                    best, least = changed, tried
    return best


def _nic(topology: Topology, factor: float) -> Topology:
    return with_nics(topology, topology.nics, topology.nic * factor)


def _memory(topology: Topology, factor: float) -> Topology:
    return replace(topology, memory=topology.memory * factor)


def _inside(topology: Topology, factor: float) -> Topology:
    return replace(topology, inside=topology.inside * factor, sharp=topology.sharp * factor)


def _latency(topology: Topology, factor: float) -> Topology:
    return replace(
        topology, latency=topology.latency * factor, overhead=min(topology.overhead, topology.latency * factor)
    )


def _inside_latency(topology: Topology, factor: float) -> Topology:
    return replace(topology, inside_latency=topology.inside_latency * factor)
