"""The options of `hpcdist simulate` that describe the simulated cluster and its faults."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import click

from hpcdist.schedule.cost import DEFAULT, Model
from hpcdist.schedule.ir import Ints
from hpcdist.simulate import topology_file
from hpcdist.simulate.network import ROUTING, SPREAD, Network
from hpcdist.simulate.topology import MAX_RESOURCES, PRESETS, Topology, fitted, from_cost_model, named
from hpcdist.sweep.model_file import load_cost_model
from hpcdist.tools.cluster import plan, state
from hpcdist.tools.cluster.topology import slow_links, topology_of
from hpcdist.util.parameters import Finite, Parsed, options
from hpcdist.util.text_files import printable

VIRTUAL, VIRTUAL_RATE = "virtual", 200 * 10**6  # lossless hosts of `hpcdist cluster up`, and their bit/s
TOPOLOGIES = ", ".join([*PRESETS, VIRTUAL])


def _rank_share(text: str) -> tuple[int, float]:
    """Parse RANK=SHARE, where SHARE is the fraction of its normal speed that the rank keeps."""
    rank, _, share = text.partition("=")
    try:
        found = int(rank), float(share)
    except ValueError:
        found = -1, -1.0
    if found[0] < 0 or not 0 <= found[1] <= 1:
        raise ValueError(f"expected RANK=SHARE with SHARE from 0 to 1, such as 3=0.5, got {text!r}")
    return found


_SHARE = Parsed("RANK=SHARE", _rank_share)
cluster_options = options(
    click.option(
        "--topology",
        help=f"Cluster to simulate: {TOPOLOGIES}, or a topology file.  [default: a flat network described by "
        "--alpha, --beta and --gamma]",
    ),
    click.option(
        "--cluster",
        help="Simulate the named virtual cluster, started with `hpcdist cluster up`, instead of a --topology.",
    ),
    click.option(
        "--sweep",
        type=click.Path(exists=True, path_type=Path),
        help="Take latency, transfer and reduction times from this JSON result file of `hpcdist sweep`.",
    ),
    click.option("--alpha", type=Finite(0, 1e6), help="Latency in seconds per message.  [default: 5e-6]"),
    click.option("--beta", type=Finite(0, 1e6), help="Transfer time in seconds per byte.  [default: 8e-11]"),
    click.option("--gamma", type=Finite(0, 1e6), help="Reduction time in seconds per byte.  [default: 5e-12]"),
    click.option(
        "--routing",
        type=click.Choice(ROUTING),
        default=SPREAD,
        help="Routing between switches: spread balances traffic over all links; ecmp hashes each pair of ranks to "
        "one link.",
    ),
    click.option(
        "--straggler",
        "stragglers",
        type=_SHARE,
        multiple=True,
        help="Slow down a rank's computation: 5=0.7 makes rank 5 compute at 70 % of its normal speed. Repeatable.",
    ),
    click.option(
        "--slow-link",
        "slow",
        type=_SHARE,
        multiple=True,
        help="Slow down a rank's NIC: 5=0.5 halves the bandwidth of rank 5, and 5=0 is a failed link. Repeatable.",
    ),
    click.option(
        "--background",
        type=Finite(0, 0.99),
        default=0.0,
        help="Fraction of the bandwidth between switches that background traffic uses.",
    ),
    click.option(
        "--jitter",
        type=Finite(0, 2),
        default=0.0,
        help="Random variation of task durations, as the sigma of a log-normal factor.",
    ),
    click.option("--seed", type=int, default=0, help="Random seed for jitter, ECMP routing and expert load."),
)


@dataclass(frozen=True)
class ClusterOptions:
    """The command-line options that describe the simulated cluster and its stragglers and slow links."""

    topology: str | None
    cluster: str | None
    sweep: Path | None
    alpha: float | None
    beta: float | None
    gamma: float | None
    routing: str
    stragglers: Sequence[tuple[int, float]]
    slow: Sequence[tuple[int, float]]
    background: float
    jitter: float
    seed: int

    def of(self, size: int) -> Topology:
        """Build the cluster topology that the command-line options describe, with enough hosts for `size` ranks."""
        prices = {name: getattr(self, name) for name in ("alpha", "beta", "gamma") if getattr(self, name) is not None}
        model = Model.from_dict((load_cost_model(self.sweep)[0] if self.sweep else DEFAULT).as_dict() | prices)
        if hosts := self._virtual(size):
            return fitted(topology_of(hosts), model).of(size)
        if self.topology is None:
            return from_cost_model(model, size)
        if prices or self.sweep:
            raise ValueError(
                "--alpha, --beta, --gamma and --sweep apply only to virtual hosts or without a --topology; "
                "remove them, or remove --topology"
            )
        if self.topology in PRESETS:
            return named(self.topology, size)
        if not Path(self.topology).exists() or Path(self.topology).is_dir():
            raise ValueError(
                f"there is no topology {printable(self.topology)}; choose from {TOPOLOGIES}, or name a file"
            )
        return topology_file.load(Path(self.topology)).of(size)

    def for_training(self, size: int) -> Topology:
        """Build the topology like `of`, and check that it states the speed of its GPUs."""
        topology = self.of(size)
        if not topology.flops:
            raise ValueError(
                "a training step needs a --topology that sets gpu or flops (the FLOP/s of one rank), such as h100"
            )
        return topology

    @property
    def capacity(self) -> int:
        """The number of ranks that the cluster can have: a topology file limits it, and a preset grows as needed."""
        from_file = self.topology and self.topology not in (*PRESETS, VIRTUAL)
        return topology_file.load(Path(str(self.topology))).size if from_file else MAX_RESOURCES

    def _virtual(self, size: int) -> plan.Network | None:
        """Return the network of virtual hosts selected by --cluster or --topology virtual, or None."""
        if not self.cluster and self.topology != VIRTUAL:
            return None
        if self.cluster and self.topology:
            raise ValueError("give either --topology or --cluster, not both")
        if self.beta is not None:
            raise ValueError("--beta does not apply to virtual hosts, whose links have a configured bandwidth")
        return state.load(self.cluster).network if self.cluster else plan.network(size, VIRTUAL_RATE, lossless=True)

    def network(self, topology: Topology, slots: Ints | None = None) -> Network:
        """Build the network for `topology`, and apply stragglers, slow links and background traffic.

        `slots` is the place of each rank. By default, the ranks fill the hosts in order.
        """
        places = range(topology.size) if slots is None else slots.tolist()
        network = Network(topology, self.routing, self.seed, self.jitter)
        for rank, _ in (*self.stragglers, *self.slow):
            if rank >= len(places):
                raise ValueError(
                    f"there is no rank {rank}: --straggler and --slow-link need a rank below {len(places)} (a "
                    "training step simulates only one data-parallel replica)"
                )
        for rank, share in self.stragglers:
            network.slow([network.processors], places[rank], share)
        own = slow_links(state.load(self.cluster).network) if self.cluster else []
        for rank, share in (*self.slow, *(link for link in own if link[0] < topology.size)):
            network.slow(network.nics, int(network.nic_of(places[rank])), share)
        network.share_links(self.background)
        return network
