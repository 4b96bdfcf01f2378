"""`hpcdist simulate`: predict the time of a collective or a training step on a simulated cluster."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import click
import numpy as np
from rich.console import Console
from rich.markup import escape
from rich.table import Column, Table

from hpcdist import algorithms
from hpcdist.algorithms.in_network import in_network, pieces_of
from hpcdist.cli.schedules import load_cost_model
from hpcdist.cluster import plan, state
from hpcdist.cluster.topology import slow_links, topology_of
from hpcdist.errors import ScheduleError
from hpcdist.parallel.language_model import MODELS
from hpcdist.parallel.language_model import model as model_of
from hpcdist.parallel.pipeline.schedules import NAMES
from hpcdist.parallel.training_step import ParallelDegrees, TrainingStep
from hpcdist.schedule.ir import Ints, Schedule
from hpcdist.simulate import chakra, collective
from hpcdist.simulate.cost import DEFAULT, Model
from hpcdist.simulate.network import ROUTING, SPREAD, Network
from hpcdist.simulate.timeline import write_chrome_trace
from hpcdist.simulate.topology import PRESETS, Topology, fitted, from_cost_model, named, read
from hpcdist.simulate.virtual_time import programs_of, simulate_plan
from hpcdist.simulate.workload import Outcome
from hpcdist.util import atomic_files
from hpcdist.util.parameters import Parsed, options, reported
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import BYTES, format_bytes

COLLECTIVES = {
    "allreduce": (algorithms.allreduce, algorithms.ALLREDUCE),
    "reduce_scatter": (algorithms.reduce_scatter, tuple(algorithms.SCATTER_REDUCE)),
    "allgather": (algorithms.allgather, tuple(algorithms.ALL_GATHER)),
    "alltoall": (lambda name, size: algorithms.pairwise(size), ("pairwise",)),
}
IN_NETWORK = in_network.__name__  # exists only in the simulator
FALLBACK = "halving_doubling"  # for groups beyond the --trees limit
LAYERED = "hierarchical"  # compared by default only if hosts have several ranks
VIRTUAL, VIRTUAL_RATE = "virtual", 200 * 10**6  # lossless hosts of `hpcdist cluster up`, and their bit/s
TOPOLOGIES = ", ".join([*PRESETS, VIRTUAL])
PARTS = 6  # number of critical-path entries to print
FILE = click.Path(dir_okay=False, path_type=Path)
FOLDER = click.Path(file_okay=False, path_type=Path)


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
_what = options(
    click.option("--collective", "kind", type=click.Choice([*COLLECTIVES]), help="The collective to simulate."),
    click.option(
        "--algorithm",
        "names",
        multiple=True,
        help="Algorithm for the collective, or in_network for reduction in switches. Repeat to compare "
        "several.  [default: all]",
    ),
    click.option("-n", "--ranks", type=click.IntRange(2, 1 << 20), help="Number of ranks in the collective."),
    click.option("--nbytes", type=BYTES, default="64MiB", show_default=True, help="Buffer size of the collective."),
    click.option(
        "--calls",
        type=click.IntRange(1),
        default=1,
        help="Simulate this many consecutive calls and report the mean time (packet-level simulation only).",
    ),
    click.option(
        "--groups",
        type=click.IntRange(1),
        default=1,
        help="Split the ranks round-robin into this many groups that run the collective concurrently.",
    ),
    click.option(
        "--trees",
        type=click.IntRange(0),
        default=1,
        help="Number of groups that can use in_network at once; the others fall back to halving_doubling.",
    ),
    click.option("--model", help=f"Simulate a training step of this model: {', '.join(MODELS)} or FILE.toml."),
    click.option("--dp", type=click.IntRange(1), default=1, show_default=True, help="Data-parallel degree."),
    click.option("--pp", type=click.IntRange(1), default=1, show_default=True, help="Pipeline-parallel degree."),
    click.option("--ep", type=click.IntRange(1), default=1, show_default=True, help="Expert-parallel degree."),
    click.option("--schedule", default="1f1b", show_default=True, help=f"Pipeline schedule: {', '.join(NAMES)}."),
    click.option(
        "--micro-batches",
        type=click.IntRange(1),
        default=32,
        show_default=True,
        help="Micro-batches per data-parallel replica and step.",
    ),
    click.option(
        "--skew",
        type=click.FloatRange(0, 5),
        default=0.3,
        show_default=True,
        help="Imbalance of the token load across experts; 0 is uniform.",
    ),
)
_files = options(
    click.option(
        "--json",
        "out",
        type=click.Path(dir_okay=False, allow_dash=True),
        help="Write the results as JSON to this file; - prints only the JSON to stdout.",
    ),
    click.option(
        "--timeline",
        type=FILE,
        help="Write a Chrome trace (.json) or a figure (.png, .svg) of the first 64 ranks to this file.",
    ),
    click.option(
        "--chakra",
        "traces",
        type=FOLDER,
        help="Write one Chakra execution trace per rank to this directory, for ASTRA-sim.",
    ),
)
_where = options(
    click.option(
        "--topology",
        help=f"Cluster to simulate: {TOPOLOGIES}, or a topology file.  [default: a flat network described by "
        "--alpha, --beta and --gamma]",
    ),
    click.option("--cluster", help="Simulate the running virtual cluster with this name instead of a --topology."),
    click.option(
        "--sweep",
        type=click.Path(exists=True, path_type=Path),
        help="Read the fitted cost model from this sweep result (JSON).",
    ),
    click.option("--alpha", type=click.FloatRange(0), help="Latency in seconds per message.  [default: 5e-6]"),
    click.option("--beta", type=click.FloatRange(0), help="Transfer time in seconds per byte.  [default: 8e-11]"),
    click.option("--gamma", type=click.FloatRange(0), help="Reduction time in seconds per byte.  [default: 5e-12]"),
    click.option(
        "--routing",
        type=click.Choice(ROUTING),
        default=SPREAD,
        show_default=True,
        help="Routing between switches: spread over all links, or one link per pair of ranks by a hash (ecmp).",
    ),
    click.option(
        "--straggler",
        "stragglers",
        type=_SHARE,
        multiple=True,
        help="Make a rank compute at this fraction of its speed, such as 5=0.7. Repeatable.",
    ),
    click.option(
        "--slow-link",
        "slow",
        type=_SHARE,
        multiple=True,
        help="Limit a rank's NIC to this fraction of its bandwidth, such as 5=0.5; 0 is a failed link. Repeatable.",
    ),
    click.option(
        "--background",
        type=click.FloatRange(0, 0.99),
        default=0.0,
        help="Fraction of the bandwidth between switches that background traffic uses.",
    ),
    click.option(
        "--jitter",
        type=click.FloatRange(0, 2),
        default=0.0,
        help="Random variation of task durations, as the sigma of a log-normal factor.",
    ),
    click.option(
        "--seed", type=int, default=0, show_default=True, help="Random seed for jitter, ECMP routing and expert load."
    ),
)


@dataclass(frozen=True)
class _ClusterOptions:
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
        """Build the topology for `size` ranks."""
        prices = {name: getattr(self, name) for name in ("alpha", "beta", "gamma") if getattr(self, name) is not None}
        model = Model.from_dict((load_cost_model(self.sweep)[0] if self.sweep else DEFAULT).as_dict() | prices)
        if hosts := self._virtual(size):
            return fitted(topology_of(hosts), model).of(size)
        if self.topology is None:
            return from_cost_model(model, size)
        if prices or self.sweep:
            raise ValueError("--alpha, --beta, --gamma and --sweep apply only to virtual hosts or without a --topology")
        if self.topology in PRESETS:
            return named(self.topology, size)
        if not Path(self.topology).is_file():
            raise ValueError(f"there is no topology {self.topology}; choose from {TOPOLOGIES}, or name a file")
        return read(Path(self.topology).read_text()).of(size)

    def _virtual(self, size: int) -> plan.Network | None:
        """Return the network of virtual hosts selected by --cluster or --topology virtual, or None."""
        if not self.cluster and self.topology != VIRTUAL:
            return None
        if self.cluster and self.topology:
            raise ValueError("give either --topology or --cluster")
        if self.beta is not None:
            raise ValueError("--beta does not apply to virtual hosts, whose links have a configured bandwidth")
        return state.load(self.cluster).network if self.cluster else plan.network(size, VIRTUAL_RATE, lossless=True)

    def network(self, topology: Topology) -> Network:
        """Build the network for `topology`, and apply stragglers, slow links and background traffic."""
        network = Network(topology, self.routing, self.seed, self.jitter)
        for rank, _ in (*self.stragglers, *self.slow):
            if rank >= topology.size:
                raise ValueError(
                    f"there is no rank {rank}: --straggler and --slow-link need a rank below {topology.size} (a "
                    "training step simulates only one data-parallel replica)"
                )
        for rank, share in self.stragglers:
            network.slow([network.processors], rank, share)
        own = slow_links(state.load(self.cluster).network) if self.cluster else []
        for rank, share in (*self.slow, *(link for link in own if link[0] < topology.size)):
            network.slow(network.nics, int(network.nic_of(rank)), share)
        network.share_links(self.background)
        return network


class _Result(NamedTuple):
    """One simulation: its name, predicted time in seconds, detailed outcome and extra JSON fields."""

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


@click.command()
@_what
@_where
@_files
@reported(state.StateError, ScheduleError, OSError, ModuleNotFoundError)
def simulate(
    kind: str | None,
    names: tuple[str, ...],
    ranks: int | None,
    nbytes: int,
    calls: int,
    groups: int,
    trees: int,
    model: str | None,
    out: str | None,
    timeline: Path | None,
    traces: Path | None,
    **others: Any,
) -> None:
    """Simulate a collective or a training step on a modelled cluster (experimental).

    Runs the schedules of `hpcdist show` and `hpcdist pipeline show` in virtual time, and reports the total time and the
    critical path. Concurrent messages share links fairly; on virtual hosts they are queued as packets.

    The simulator was validated on virtual hosts only. Against published measurements of real GPU and CPU clusters, its
    median error is 63 %. For collectives, it does not model multiple NCCL channels, reduction fused with the transfer,
    overlap of NVLink and NIC phases, NVLS, a fixed cost per call or shared memory bandwidth. For training, it does not
    model GPU memory, tensor or context parallelism, FSDP, recomputation, overlapped gradient reduction or FP8 compute.

        hpcdist simulate --collective allreduce -n 1024 --topology h100

        hpcdist simulate --model deepseek-v3 --dp 16 --pp 16 --ep 64 --schedule dualpipe --topology h800
    """
    place = _ClusterOptions(**{name: others.pop(name) for name in _ClusterOptions.__dataclass_fields__})
    if (kind is None) == (model is None):
        raise ValueError("give either --collective, or --model for a training step")
    if model:
        found = [_step(model, place, **others)]
    elif ranks is None:
        raise ValueError("--collective needs the number of ranks, -n")
    elif ranks % groups or ranks == groups:
        raise ValueError(f"{ranks} ranks cannot be split into {groups} equal --groups of at least 2 ranks")
    else:
        topology = place.of(ranks)
        wanted = names or [name for name in COLLECTIVES[str(kind)][1] if name != LAYERED or topology.ranks > 1]
        asked = _Collective(str(kind), ranks, nbytes, calls, groups, trees)
        play = asked.as_packets if topology.window else asked.as_flows
        found = [play(name, place.network(topology)) for name in wanted]
    if len(found) > 1 and (timeline or traces):
        raise ValueError("--timeline and --chakra need exactly one --algorithm")
    figures = [each.figures() for each in sorted(found, key=lambda each: each.seconds)]
    if timeline:
        _write_timeline(found[0], timeline)
    if traces:
        _write_chakra(kind, names, ranks, nbytes, place, traces)
    if out != "-":
        _print_results(f"{kind} of {format_bytes(nbytes)} on {ranks} ranks" if kind else found[0].name, figures)
    text = json.dumps(figures if len(figures) > 1 else figures[0], indent=1)
    if out == "-":
        click.echo(text)
    elif out:
        atomic_files.write_text(Path(out), text + "\n")


def _schedule(kind: str, name: str, members: Ints, topology: Topology) -> Schedule:
    """Build the schedule of collective `kind` with algorithm `name` for the ranks in `members`."""
    hosts = (members // topology.ranks).tolist()
    return COLLECTIVES[kind][0](name, len(members), *([hosts] if kind == "allreduce" else []))


class _Collective(NamedTuple):
    """The command-line options that describe the collective to simulate."""

    kind: str
    ranks: int
    nbytes: int
    calls: int
    groups: int
    trees: int

    def as_flows(self, name: str, network: Network) -> _Result:
        """Simulate algorithm `name` at flow level, in all groups concurrently."""
        if self.calls > 1:
            raise ValueError("--calls needs packet-level simulation: use virtual hosts or a topology with a window")
        parts = []
        for group in range(self.groups):
            members = np.arange(group, self.ranks, self.groups)
            if name == IN_NETWORK and group < self.trees:
                schedule = in_network(len(members), network.leaves[members].tolist(), pieces_of(self.nbytes))
                parts.append((schedule, np.concatenate([members, network.switches_of(members)])))
            else:
                by_ranks = FALLBACK if name == IN_NETWORK else name
                parts.append((_schedule(self.kind, by_ranks, members, network.topology), members))
        made = collective.together(parts, self.nbytes, network)
        return _Result(name, made.seconds, made.outcome, {"ranks": self.ranks, "nbytes": self.nbytes})

    def as_packets(self, name: str, network: Network) -> _Result:
        """Simulate the per-rank programs of algorithm `name` at packet level."""
        if self.groups > 1 or name == IN_NETWORK:
            raise ValueError(f"--groups and {IN_NETWORK} need flow-level simulation: use a topology without a window")
        schedule = _schedule(self.kind, name, np.arange(self.ranks), network.topology)
        outcome = simulate_plan(schedule, self.nbytes, network, self.calls)
        return _Result(name, outcome.seconds / self.calls, outcome, {"ranks": self.ranks, "nbytes": self.nbytes})


def _step(
    name: str, place: _ClusterOptions, dp: int, pp: int, ep: int, schedule: str, micro_batches: int, skew: float
) -> _Result:
    """Simulate a training step. One data-parallel replica is simulated and represents all of them."""
    split = ParallelDegrees(dp, pp, ep)
    step = TrainingStep(model_of(name), split, schedule, micro_batches, skew, place.seed)
    topology = place.of(split.size)
    if not topology.flops:
        raise ValueError("a training step needs a --topology that sets flops, such as h100")
    outcome = step.play(place.network(topology.of(pp * ep)))
    more = {"ranks": split.size, "tokens_per_s": step.tokens / outcome.seconds}
    return _Result(f"{name}, {schedule}, {dp} x {pp} x {ep} GPUs", outcome.seconds, outcome, more)


def _write_timeline(result: _Result, path: Path) -> None:
    """Write the events of the first ranks as a Chrome trace or a figure, depending on the file extension."""
    events = [*result.outcome.events()]
    if path.suffix == ".json":
        write_chrome_trace(events, path)
    else:
        from hpcdist.simulate.draw_timeline import draw  # matplotlib takes long to import

        draw(events, path, result.name)


def _write_chakra(
    kind: str | None, names: tuple[str, ...], ranks: int | None, nbytes: int, place: _ClusterOptions, folder: Path
) -> None:
    """Write the per-rank programs of a collective as Chakra traces."""
    if not kind or not ranks or names == (IN_NETWORK,):
        raise ValueError("--chakra needs a --collective and an algorithm other than in_network")
    topology = place.of(ranks)
    schedule = _schedule(kind, names[0], np.arange(ranks), topology)
    chakra.write(programs_of(schedule, nbytes, nbytes), folder, reducing=topology.reducing)


def _print_results(title: str, found: Sequence[dict[str, Any]]) -> None:
    """Print a comparison table for several results, or the critical-path breakdown of a single result."""
    if len(found) > 1:
        grid = Table("algorithm", Column(escape("time [us]"), justify="right"), "bottleneck")
        for each in found:
            first = each["parts"][0]
            grid.add_row(each["name"], digits(each["time_s"] * 1e6), f"{first['share']:.0%} {first['limit']}")
        Console(width=100).print(grid)
        click.echo(title)
        return
    (one,) = found
    more = f", {digits(one['tokens_per_s'])} tokens/s" if "tokens_per_s" in one else ""
    click.echo(f"{title}: {digits(one['time_s'] * 1e3)} ms{more}")
    click.echo("Critical path:")
    for part in one["parts"][:PARTS]:
        most = f", mostly {part['most']}" if part["most"] and part["most"] != part["limit"] else ""
        click.echo(f"{part['share']:7.1%}  {part['what']}: {part['limit']}{most}")
    busy = ", ".join(f"{name} {share:.0%}" for name, share in one["busiest"].items() if share >= 0.005)
    click.echo(f"Utilization of the busiest resource of each kind: {busy}")
