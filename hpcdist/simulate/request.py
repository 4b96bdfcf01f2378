"""Validate and run a request of `hpcdist simulate --collective`: a collective, its algorithm, ranks and size."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcdist import algorithms
from hpcdist.algorithms import multi_channel
from hpcdist.algorithms.custom import is_compiled
from hpcdist.algorithms.in_network import in_network, pieces_of
from hpcdist.algorithms.table import Trait, family_of
from hpcdist.schedule.ir import Ints, Schedule
from hpcdist.simulate import chakra, collective
from hpcdist.simulate.message_counts import fewest_messages
from hpcdist.simulate.network import Network
from hpcdist.simulate.topology import Topology
from hpcdist.simulate.virtual_time import MOST_PACKETS, check_packets, programs_of, simulate_plan
from hpcdist.simulate.workload import Outcome
from hpcdist.util.text_files import printable


def _alltoall(name: str, size: int) -> Schedule:
    if name != "pairwise":
        raise ValueError(f"there is no all-to-all called {name!r}; choose from pairwise.")
    return algorithms.pairwise(size)


COLLECTIVES = {
    "allreduce": (algorithms.allreduce, algorithms.ALLREDUCE),
    "reduce_scatter": (algorithms.reduce_scatter, tuple(algorithms.SCATTER_REDUCE)),
    "allgather": (algorithms.allgather, tuple(algorithms.ALL_GATHER)),
    "alltoall": (_alltoall, ("pairwise",)),
}
_RING_PHASES = {"reduce_scatter": multi_channel.scatter_reduce, "allgather": multi_channel.all_gather}
IN_NETWORK = in_network.__name__  # exists only in the simulator
LAYERED = "hierarchical"  # compared by default only if hosts have several ranks
FALLBACK = "halving_doubling"  # for groups beyond the --trees limit
MAX_MESSAGES = collective.MAX_TASKS // 2  # at flow level after extrapolation, and in Chakra traces
MAX_STEPS = 500_000  # summed over the groups
MAX_TRACES = 1 << 14  # ranks, each of which gets a file


class SimulationResult(NamedTuple):
    """The result of one simulation: its name, predicted time in seconds, task timings and extra fields for JSON."""

    name: str
    seconds: float
    outcome: Outcome
    more: dict[str, Any]

    def figures(self) -> dict[str, Any]:
        """Return the result as a JSON-serialisable dictionary."""
        parts = [{**part._asdict(), "share": part.seconds / self.outcome.seconds} for part in self.outcome.parts()]
        return {
            "name": self.name,
            "time_s": self.seconds,
            **self.more,
            "parts": parts,
            "busiest": self.outcome.shares(),
        }


def _schedule(kind: str, name: str, members: Ints, topology: Topology) -> Schedule:
    """Build the schedule of collective `kind` with algorithm `name` for the ranks in `members`."""
    hosts = (members // topology.ranks).tolist()
    if Trait.MULTI_NIC in family_of(name).traits:  # their paths follow the fast fabric
        hosts = (members // topology.domain_ranks).tolist()
    if family_of(name).name == algorithms.MULTI_RING and kind in _RING_PHASES:
        return _RING_PHASES[kind](algorithms.channels_of(name, len(members), hosts))
    return COLLECTIVES[kind][0](name, len(members), *([hosts] if kind == "allreduce" else []))


class CollectiveRequest(NamedTuple):
    """A collective to simulate. The fields are the options of `hpcdist simulate`."""

    kind: str
    ranks: int
    nbytes: int
    calls: int
    groups: int
    trees: int
    compile: Callable[[str, Sequence[int], int], Schedule] | None = None  # of a name, the nodes and the bytes

    def _schedule(self, name: str, members: Ints, topology: Topology) -> Schedule:
        if self.compile and self.kind == "allreduce" and is_compiled(name):
            return self.compile(
                name, np.unique(members // topology.ranks, return_inverse=True)[1].tolist(), self.nbytes
            )
        return _schedule(self.kind, name, members, topology)

    def check(self, names: Sequence[str], topology: Topology) -> None:
        """Raise a `ValueError` if any of the algorithms `names` is unknown, or too large to simulate."""
        if IN_NETWORK in names and self.kind != "allreduce":
            raise ValueError(f"{IN_NETWORK} is an all-reduce; choose another --algorithm for {self.kind}")
        if topology.window and (self.groups > 1 or IN_NETWORK in names):
            raise ValueError(
                f"--groups and {IN_NETWORK} need flow-level simulation, which virtual hosts do not support: use "
                "another --topology, without the `window` key"
            )
        if not topology.window and self.calls > 1:
            raise ValueError(
                "--calls needs packet-level simulation: use --topology virtual, --cluster, or a topology file that "
                "sets `window` (bytes in flight per connection)"
            )
        members = np.arange(0, self.ranks, self.groups)  # the first group stands for all
        if topology.window:
            for name in names:
                messages = self.calls * self._fewest_messages(name, members, topology, None)
                self._limit(
                    name,
                    messages,
                    MOST_PACKETS,
                    "packets",
                    "ranks or calls, or flow-level simulation (a topology that is not virtual and sets no `window`)",
                )
            for name in names:
                check_packets(self._schedule(name, members, topology), self.nbytes, topology.eager, self.calls)
            return
        advice = "ranks, or another --algorithm"
        for name in names:
            self._limit(name, self._fewest_of_all_groups(name, members, topology), MAX_MESSAGES, "messages", advice)
        for name in names:
            messages, steps = self._simulated_size(name, members, topology)
            self._limit(name, messages, MAX_MESSAGES, "messages", advice)
            self._limit(name, steps, MAX_STEPS, "steps", "--groups")

    def check_chakra(self, name: str, topology: Topology) -> None:
        """Raise a `ValueError` if exporting algorithm `name` as Chakra execution traces would exceed a size limit."""
        if self.ranks > MAX_TRACES:
            raise ValueError(f"--chakra writes one file per rank, for at most {MAX_TRACES:,} ranks, got {self.ranks:,}")
        messages = self._fewest_messages(name, np.arange(self.ranks), topology, None)
        self._limit(name, messages, MAX_MESSAGES, "messages to trace", "ranks with --chakra")

    def _limit(self, name: str, count: int, most: int, what: str, advice: str) -> None:
        if count > most:
            raise ValueError(
                f"{printable(name)} on {self.ranks:,} ranks has at least {count:,} {what}, but the limit is {most:,}; "
                f"use fewer {advice}"
            )

    def _fewest_messages(self, name: str, members: Ints, topology: Topology, longest_run: int | None) -> int:
        per_host = topology.domain_ranks if Trait.MULTI_NIC in family_of(name).traits else topology.ranks
        hosts = len(np.unique(members // per_host))
        return fewest_messages(name, len(members), hosts, 2 if self.kind == "allreduce" else 1, longest_run)

    def _split_groups(self, name: str) -> tuple[int, int, str]:
        """Decide how many of the concurrent rank groups (--groups) use in-network reduction, which switches limit.

        Return (groups that reduce in switches, remaining groups, algorithm of the remaining groups).
        """
        trees = min(self.trees, self.groups) if name == IN_NETWORK else 0
        return trees, self.groups - trees, FALLBACK if name == IN_NETWORK else name

    def _fewest_of_all_groups(self, name: str, members: Ints, topology: Topology) -> int:
        """Return a lower bound on the messages to simulate, summed over the concurrent rank groups (--groups).

        No schedule is built, so an oversized request can be rejected quickly.
        """
        trees, others, by_ranks = self._split_groups(name)
        in_switches = trees * 2 * len(members) * pieces_of(self.nbytes)
        return in_switches + others * self._fewest_messages(by_ranks, members, topology, collective.WARMUP_STEPS)

    def _simulated_size(self, name: str, members: Ints, topology: Topology) -> tuple[int, int]:
        """Return the numbers of (messages, steps) to simulate, summed over the concurrent rank groups (--groups).

        Only the schedule of the group with the ranks `members` is built; the other groups are assumed to be equal.
        """
        trees, others, by_ranks = self._split_groups(name)
        messages, steps = collective.simulated_size(self._schedule(by_ranks, members, topology)) if others else (0, 0)
        return others * messages, others * steps + trees * (pieces_of(self.nbytes) + 1)

    def write_chakra(self, name: str, topology: Topology, folder: Path) -> None:
        """Export algorithm `name` to `folder` as Chakra execution traces (the input of ASTRA-sim), one per rank."""
        schedule = self._schedule(name, np.arange(self.ranks), topology)
        chakra.write(programs_of(schedule, self.nbytes, self.nbytes), folder, reducing=topology.reducing)

    def as_flows(self, name: str, network: Network) -> SimulationResult:
        """Simulate the collective with algorithm `name`, modelling messages as flows that share links fairly.

        If the ranks are split into groups (--groups), all groups run the collective concurrently.
        """
        parts = []
        for group in range(self.groups):
            members = np.arange(group, self.ranks, self.groups)
            if name == IN_NETWORK and group < self.trees:
                leaves = None if network.reduces_over_nvlink(members) else network.leaves[members].tolist()
                schedule = in_network(len(members), leaves, pieces_of(self.nbytes))
                parts.append((schedule, np.concatenate([members, network.switches_of(members)])))
            else:
                by_ranks = FALLBACK if name == IN_NETWORK else name
                parts.append((self._schedule(by_ranks, members, network.topology), members))
        made = collective.together(parts, self.nbytes, network)
        return SimulationResult(name, made.seconds, made.outcome, {"ranks": self.ranks, "nbytes": self.nbytes})

    def as_packets(self, name: str, network: Network) -> SimulationResult:
        """Simulate the collective with algorithm `name` packet by packet, and return the mean time per call."""
        schedule = self._schedule(name, np.arange(self.ranks), network.topology)
        outcome = simulate_plan(schedule, self.nbytes, network, self.calls)
        return SimulationResult(
            name, outcome.seconds / self.calls, outcome, {"ranks": self.ranks, "nbytes": self.nbytes}
        )


def compared(request: CollectiveRequest, topology: Topology) -> list[str]:
    """Return the algorithms that are compared by default, with those for several NICs if they are not too large."""
    names = [name for name in COLLECTIVES[request.kind][1] if name != LAYERED or topology.ranks > 1]
    if request.kind in _RING_PHASES:  # these must give each rank exactly one chunk
        halving = ("halving_doubling", "binary_blocks") * ((request.ranks // request.groups).bit_count() == 1)
        names = [name for name in names if name in ("ring", "circulant", "direct", *halving)]
    if topology.nics > 1 and request.ranks > topology.domain_ranks and request.kind != "alltoall":
        for name in algorithms.MULTI_NIC if request.kind == "allreduce" else [algorithms.MULTI_RING]:
            with suppress(ValueError):
                request.check([name], topology)
                names.append(name)
    return names
