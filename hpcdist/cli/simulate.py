"""`hpcdist simulate`: predict the time of a collective or a training step on a simulated cluster."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from hpcdist.cli.schedules import load_cost_model
from hpcdist.cluster import plan, state
from hpcdist.cluster.topology import slow_links, topology_of
from hpcdist.errors import ScheduleError
from hpcdist.parallel.language_model import MODELS
from hpcdist.parallel.language_model import model as model_of
from hpcdist.parallel.pipeline.schedules import NAMES
from hpcdist.parallel.training_step import ParallelDegrees, TrainingStep
from hpcdist.simulate import topology_file
from hpcdist.simulate.cost import DEFAULT, Model
from hpcdist.simulate.network import ROUTING, SPREAD, Network
from hpcdist.simulate.request import COLLECTIVES, IN_NETWORK, CollectiveRequest, SimulationResult
from hpcdist.simulate.timeline import write_chrome_trace
from hpcdist.simulate.topology import PRESETS, Topology, fitted, from_cost_model, named
from hpcdist.simulate.virtual_time import MOST_PACKETS
from hpcdist.util import atomic_files
from hpcdist.util.parameters import Parsed, options, reported
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import BYTES, format_bytes
from hpcdist.util.text_files import printable

LAYERED = "hierarchical"  # compared by default only if hosts have several ranks
VIRTUAL, VIRTUAL_RATE = "virtual", 200 * 10**6  # lossless hosts of `hpcdist cluster up`, and their bit/s
TOPOLOGIES = ", ".join([*PRESETS, VIRTUAL])
PARTS = 6  # number of critical-path entries to print
FILE = click.Path(dir_okay=False, path_type=Path)
FOLDER = click.Path(file_okay=False, path_type=Path)


class _Finite(click.FloatRange):
    """A click type for floats in a range. Unlike `click.FloatRange`, it rejects NaN and infinity."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse one command-line value."""
        number = super().convert(value, param, ctx)
        if not math.isfinite(number):
            self.fail(f"{number} is not a finite number.", param, ctx)
        return number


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
    click.option(
        "--nbytes",
        type=BYTES,
        default="64MiB",
        show_default=True,
        help="Buffer size of the collective in bytes, such as 64MiB.",
    ),
    click.option(
        "--calls",
        type=click.IntRange(1, MOST_PACKETS),
        default=1,
        help="Simulate this many consecutive calls of the collective and report the mean time. Needs packet-level "
        "simulation, as with --topology virtual or --cluster.",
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
        help="With --algorithm in_network: how many of the --groups can reduce in the switches at once. The other "
        "groups use halving_doubling.",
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
        help="Micro-batches per data-parallel replica and training step.",
    ),
    click.option(
        "--skew",
        type=_Finite(0, 5),
        default=0.3,
        show_default=True,
        help="Load imbalance between the experts of a mixture-of-experts model, as the sigma of a log-normal "
        "distribution. With 0, all experts get the same number of tokens.",
    ),
)
_files = options(
    click.option(
        "--json",
        "out",
        type=click.Path(dir_okay=False, allow_dash=True),
        help="Write the results as JSON to this file. Give - to print the JSON to stdout instead of the report.",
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
        help="Write one MLCommons Chakra execution trace per rank to this directory, as input for ASTRA-sim.",
    ),
)
_where = options(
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
    click.option("--alpha", type=_Finite(0, 1e6), help="Latency in seconds per message.  [default: 5e-6]"),
    click.option("--beta", type=_Finite(0, 1e6), help="Transfer time in seconds per byte.  [default: 8e-11]"),
    click.option("--gamma", type=_Finite(0, 1e6), help="Reduction time in seconds per byte.  [default: 5e-12]"),
    click.option(
        "--routing",
        type=click.Choice(ROUTING),
        default=SPREAD,
        show_default=True,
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
        type=_Finite(0, 0.99),
        default=0.0,
        help="Fraction of the bandwidth between switches that background traffic uses.",
    ),
    click.option(
        "--jitter",
        type=_Finite(0, 2),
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

    def _virtual(self, size: int) -> plan.Network | None:
        """Return the network of virtual hosts selected by --cluster or --topology virtual, or None."""
        if not self.cluster and self.topology != VIRTUAL:
            return None
        if self.cluster and self.topology:
            raise ValueError("give either --topology or --cluster, not both")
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
    others["seed"] %= 1 << 64  # NumPy needs an unsigned seed
    place = _ClusterOptions(**{name: others.pop(name) for name in _ClusterOptions.__dataclass_fields__})
    if (kind is None) == (model is None):
        raise ValueError("give either --collective, or --model for a training step")
    if traces and (model is not None or IN_NETWORK in names):
        raise ValueError("--chakra needs a --collective and an algorithm other than in_network")
    if model is not None:
        found = [_step(model, place, **others)]
    elif ranks is None:
        raise ValueError("--collective needs the number of ranks, -n")
    elif ranks % groups or ranks == groups:
        raise ValueError(f"{ranks} ranks cannot be split into {groups} equal --groups of at least 2 ranks")
    else:
        topology = place.of(ranks)
        wanted = names or [name for name in COLLECTIVES[str(kind)][1] if name != LAYERED or topology.ranks > 1]
        asked = CollectiveRequest(str(kind), ranks, nbytes, calls, groups, trees)
        if len(wanted) > 1 and (timeline or traces):
            raise ValueError("--timeline and --chakra need exactly one --algorithm")
        if traces:
            asked.check_chakra(wanted[0], topology)
        asked.check(wanted, topology)
        play = asked.as_packets if topology.window else asked.as_flows
        found = [play(name, place.network(topology)) for name in wanted]
        if traces:
            asked.write_chakra(wanted[0], topology, traces)
    figures = [each.figures() for each in sorted(found, key=lambda each: each.seconds)]
    if timeline:
        _write_timeline(found[0], timeline)
    if out != "-":
        _print_results(f"{kind} of {format_bytes(nbytes)} on {ranks} ranks" if kind else found[0].name, figures)
    text = json.dumps(figures if len(figures) > 1 else figures[0], indent=1)
    if out == "-":
        click.echo(text)
    elif out:
        atomic_files.write_text(Path(out), text + "\n")


def _step(
    name: str, place: _ClusterOptions, dp: int, pp: int, ep: int, schedule: str, micro_batches: int, skew: float
) -> SimulationResult:
    """Simulate one training step of the model `name`. Only one data-parallel replica is simulated, as all are equal."""
    split = ParallelDegrees(dp, pp, ep)
    step = TrainingStep(model_of(name), split, schedule, micro_batches, skew, place.seed)
    step.check()
    topology = place.of(split.size)
    if not topology.flops:
        raise ValueError("a training step needs a --topology that sets flops (the FLOP/s of one rank), such as h100")
    outcome = step.simulate(place.network(topology.of(pp * ep)))
    more = {"ranks": split.size, "tokens_per_s": step.tokens / outcome.seconds}
    return SimulationResult(f"{name}, {schedule}, {dp} x {pp} x {ep} GPUs", outcome.seconds, outcome, more)


def _write_timeline(result: SimulationResult, path: Path) -> None:
    """Write the simulated timeline of the first 64 ranks to `path`: a Chrome trace for .json, otherwise a figure."""
    events = [*result.outcome.events()]
    if path.suffix.lower() == ".json":
        write_chrome_trace(events, path)
    else:
        from hpcdist.simulate.draw_timeline import draw  # matplotlib takes long to import

        draw(events, path, printable(result.name))


def _print_results(title: str, found: Sequence[dict[str, Any]]) -> None:
    """Print a comparison table for several results, or the critical-path breakdown of a single result."""
    if len(found) > 1:
        grid = Table("algorithm", Column(Text("time [us]"), justify="right"), "bottleneck")
        for each in found:
            bottleneck = "".join(f"{part['share']:.0%} {part['limit']}" for part in each["parts"][:1])
            grid.add_row(Text(printable(each["name"])), digits(each["time_s"] * 1e6), bottleneck)
        Console(width=100).print(grid)
        click.echo(title)
        return
    (one,) = found
    more = f", {digits(one['tokens_per_s'])} tokens/s" if "tokens_per_s" in one else ""
    click.echo(f"{printable(title)}: {digits(one['time_s'] * 1e3)} ms{more}")
    click.echo("Critical path:")
    for part in one["parts"][:PARTS]:
        most = f", mostly {part['most']}" if part["most"] and part["most"] != part["limit"] else ""
        click.echo(f"{part['share']:7.1%}  {printable(part['what'])}: {part['limit']}{most}")
    busy = ", ".join(f"{name} {share:.0%}" for name, share in one["busiest"].items() if share >= 0.005)
    click.echo(f"Utilization of the busiest resource of each kind: {busy}")
