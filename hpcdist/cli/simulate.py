"""`hpcdist simulate`: how long a collective, or a training step, takes on a cluster that is not at hand."""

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
from hpcdist.cli.schedules import model_in
from hpcdist.cluster import plan, state
from hpcdist.cluster.topology import slow_links, topology_of
from hpcdist.errors import ScheduleError
from hpcdist.parallel.language_model import MODELS
from hpcdist.parallel.language_model import model as model_of
from hpcdist.parallel.pipeline.schedules import NAMES
from hpcdist.parallel.training_step import Split, TrainingStep
from hpcdist.schedule.ir import Ints, Schedule
from hpcdist.simulate import chakra, collective
from hpcdist.simulate.cost import DEFAULT, Model
from hpcdist.simulate.network import ROUTING, SPREAD, Network
from hpcdist.simulate.timeline import write_chrome_trace
from hpcdist.simulate.topology import PRESETS, Topology, fitted, named, priced, read
from hpcdist.simulate.virtual_time import play_plan, programs_of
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
IN_NETWORK = in_network.__name__  # which no MPI runs
FALLBACK = "halving_doubling"  # of groups that no switches are left for
LAYERED = "hierarchical"  # where hosts have several ranks
VIRTUAL, VIRTUAL_RATE = "virtual", 200 * 10**6  # lossless hosts of `hpcdist cluster up`, with so many bit/s
TOPOLOGIES = ", ".join([*PRESETS, VIRTUAL])
PARTS = 6  # of the time, that are told
FILE = click.Path(dir_okay=False, path_type=Path)
FOLDER = click.Path(file_okay=False, path_type=Path)


def _part(text: str) -> tuple[int, float]:
    """RANK=SHARE."""
    rank, _, share = text.partition("=")
    try:
        found = int(rank), float(share)
    except ValueError:
        found = -1, -1.0
    if found[0] < 0 or not 0 <= found[1] <= 1:
        raise ValueError(f"{text!r} is no rank with a share of its speed, such as 3=0.5")
    return found


_SHARE = Parsed("RANK=SHARE", _part)
_what = options(
    click.option("--collective", "kind", type=click.Choice([*COLLECTIVES]), help="What ranks do together."),
    click.option(
        "--algorithm", "names", multiple=True, help="Of the collective, also in_network; several are compared."
    ),
    click.option("-n", "--ranks", type=click.IntRange(2, 1 << 20), help="How many take part."),
    click.option("--nbytes", type=BYTES, default="64MiB", show_default=True, help="Of the buffer."),
    click.option("--calls", type=click.IntRange(1), default=1, help="In a row, as packets; the time is their mean."),
    click.option(
        "--groups",
        type=click.IntRange(1),
        default=1,
        help="Of ranks that do so at the same time, in turn: 0 1 2 0 1 2.",
    ),
    click.option(
        "--trees", type=click.IntRange(0), default=1, help="Groups that switches can add for; the others fall back."
    ),
    click.option("--model", help=f"A training step of {', '.join(MODELS)} or FILE.toml."),
    click.option("--dp", type=click.IntRange(1), default=1, show_default=True, help="Copies of the model."),
    click.option("--pp", type=click.IntRange(1), default=1, show_default=True, help="Ranks of a pipeline."),
    click.option("--ep", type=click.IntRange(1), default=1, show_default=True, help="Ranks that share out experts."),
    click.option("--schedule", default="1f1b", show_default=True, help=f"Of the pipeline: {', '.join(NAMES)}."),
    click.option("--micro-batches", type=click.IntRange(1), default=32, show_default=True, help="Of each copy."),
    click.option(
        "--skew", type=click.FloatRange(0, 5), default=0.3, show_default=True, help="How unequally experts are liked."
    ),
)
_files = options(
    click.option(
        "--json",
        "out",
        type=click.Path(dir_okay=False, allow_dash=True),
        help="File for all figures; - for nothing else.",
    ),
    click.option(
        "--timeline", type=FILE, help="File for a trace (.json) or a picture (.png, .svg) of the first ranks."
    ),
    click.option("--chakra", "traces", type=FOLDER, help="Folder for the execution trace of each rank, for ASTRA-sim."),
)
_where = options(
    click.option("--topology", help=f"{TOPOLOGIES}, or a file; see `hpcdist place`.  [default: by prices]"),
    click.option("--cluster", help="A virtual cluster that is up, instead of a topology."),
    click.option(
        "--sweep", type=click.Path(exists=True, path_type=Path), help="JSON of a sweep, for its fitted prices."
    ),
    click.option("--alpha", type=click.FloatRange(0), help="Seconds for a message.  [default: 5e-6]"),
    click.option("--beta", type=click.FloatRange(0), help="Seconds for a byte.  [default: 8e-11]"),
    click.option("--gamma", type=click.FloatRange(0), help="Seconds to reduce a byte.  [default: 5e-12]"),
    click.option("--routing", type=click.Choice(ROUTING), default=SPREAD, show_default=True, help="Between switches."),
    click.option("--straggler", "stragglers", type=_SHARE, multiple=True, help="A rank that computes more slowly."),
    click.option("--slow-link", "slow", type=_SHARE, multiple=True, help="A rank whose NIC is slower; 0 if it failed."),
    click.option(
        "--background",
        type=click.FloatRange(0, 0.99),
        default=0.0,
        help="Share of links between switches that others use.",
    ),
    click.option(
        "--jitter", type=click.FloatRange(0, 2), default=0.0, help="Deviation of the logarithm of what tasks take."
    ),
    click.option("--seed", type=int, default=0, show_default=True, help="Of jitter, routing and experts."),
)


@dataclass(frozen=True)
class _Place:
    """Where it shall run, and what is wrong there."""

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
        """The topology, with a place for each rank."""
        prices = {name: getattr(self, name) for name in ("alpha", "beta", "gamma") if getattr(self, name) is not None}
        model = Model.from_dict((model_in(self.sweep)[0] if self.sweep else DEFAULT).as_dict() | prices)
        if hosts := self._virtual(size):
            return fitted(topology_of(hosts), model).of(size)
        if self.topology is None:
            return priced(model, size)
        if prices or self.sweep:
            raise ValueError("prices are those of virtual hosts, or of a network without a --topology")
        if self.topology in PRESETS:
            return named(self.topology, size)
        if not Path(self.topology).is_file():
            raise ValueError(f"there is no topology {self.topology}; choose from {TOPOLOGIES}, or name a file")
        return read(Path(self.topology).read_text()).of(size)

    def _virtual(self, size: int) -> plan.Network | None:
        """The virtual hosts that were asked for, if any."""
        if not self.cluster and self.topology != VIRTUAL:
            return None
        if self.cluster and self.topology:
            raise ValueError("give either --topology or --cluster")
        if self.beta is not None:
            raise ValueError("virtual hosts have the rates of their links, and no --beta")
        return state.load(self.cluster).network if self.cluster else plan.network(size, VIRTUAL_RATE, lossless=True)

    def network(self, topology: Topology) -> Network:
        """Of that, with its faults."""
        network = Network(topology, self.routing, self.seed, self.jitter)
        for rank, _ in (*self.stragglers, *self.slow):
            if rank >= topology.size:
                raise ValueError(
                    f"there is no rank {rank}: there are {topology.size}, or those of one copy of the model"
                )
        for rank, share in self.stragglers:
            network.slow([network.processors], rank, share)
        own = slow_links(state.load(self.cluster).network) if self.cluster else []
        for rank, share in (*self.slow, *(link for link in own if link[0] < topology.size)):
            network.slow(network.nics, int(network.nic_of(rank)), share)
        network.share_links(self.background)
        return network


class _Result(NamedTuple):
    """What was simulated, how long it takes [s], and what was played of it."""

    name: str
    seconds: float
    outcome: Outcome
    more: dict[str, Any]

    def figures(self) -> dict[str, Any]:
        """For JSON."""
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
    """Play a collective, or a training step, on a cluster that need not be there.

    What is played is what runs: the schedules of `hpcdist show` and `hpcdist pipeline show`. Messages that are on their
    way at the same time share links fairly; those of virtual hosts wait in queues, as packets. It says how long it
    takes, and what takes the time.

        hpcdist simulate --collective allreduce -n 1024 --topology h100

        hpcdist simulate --model deepseek-v3 --dp 16 --pp 16 --ep 64 --schedule dualpipe --topology h800
    """
    place = _Place(**{name: others.pop(name) for name in _Place.__dataclass_fields__})
    if (kind is None) == (model is None):
        raise ValueError("give either --collective, or --model for a training step")
    if model:
        found = [_step(model, place, **others)]
    elif ranks is None:
        raise ValueError("give the number of ranks, -n")
    elif ranks % groups or ranks == groups:
        raise ValueError(f"{ranks} ranks do not make {groups} equal groups of several")
    else:
        topology = place.of(ranks)
        wanted = names or [name for name in COLLECTIVES[str(kind)][1] if name != LAYERED or topology.ranks > 1]
        asked = _Collective(str(kind), ranks, nbytes, calls, groups, trees)
        play = asked.as_packets if topology.window else asked.as_flows
        found = [play(name, place.network(topology)) for name in wanted]
    if len(found) > 1 and (timeline or traces):
        raise ValueError("a --timeline, or --chakra, is of one --algorithm")
    figures = [each.figures() for each in sorted(found, key=lambda each: each.seconds)]
    if timeline:
        _write_timeline(found[0], timeline)
    if traces:
        _write_chakra(kind, names, ranks, nbytes, place, traces)
    if out != "-":
        _tell(f"{kind} of {format_bytes(nbytes)} on {ranks} ranks" if kind else found[0].name, figures)
    text = json.dumps(figures if len(figures) > 1 else figures[0], indent=1)
    if out == "-":
        click.echo(text)
    elif out:
        atomic_files.write_text(Path(out), text + "\n")


def _schedule(kind: str, name: str, members: Ints, topology: Topology) -> Schedule:
    """What some ranks do."""
    hosts = (members // topology.ranks).tolist()
    return COLLECTIVES[kind][0](name, len(members), *([hosts] if kind == "allreduce" else []))


class _Collective(NamedTuple):
    """What the options say of it."""

    kind: str
    ranks: int
    nbytes: int
    calls: int
    groups: int
    trees: int

    def as_flows(self, name: str, network: Network) -> _Result:
        """The steps of an algorithm, by each of several groups at the same time."""
        if self.calls > 1:
            raise ValueError("--calls are played as packets: on virtual hosts, or on a topology with a window")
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
        """The programs of an algorithm."""
        if self.groups > 1 or name == IN_NETWORK:
            raise ValueError(f"--groups and {IN_NETWORK} are played as flows: on a topology without a window")
        schedule = _schedule(self.kind, name, np.arange(self.ranks), network.topology)
        outcome = play_plan(schedule, self.nbytes, network, self.calls)
        return _Result(name, outcome.seconds / self.calls, outcome, {"ranks": self.ranks, "nbytes": self.nbytes})


def _step(
    name: str, place: _Place, dp: int, pp: int, ep: int, schedule: str, micro_batches: int, skew: float
) -> _Result:
    """A training step; of one copy of the model, which stands for all."""
    split = Split(dp, pp, ep)
    step = TrainingStep(model_of(name), split, schedule, micro_batches, skew, place.seed)
    topology = place.of(split.size)
    if not topology.flops:
        raise ValueError("a training step needs a --topology that says how many flops a rank has")
    outcome = step.play(place.network(topology.of(pp * ep)))
    more = {"ranks": split.size, "tokens_per_s": step.tokens / outcome.seconds}
    return _Result(f"{name}, {schedule}, {dp} x {pp} x {ep} GPUs", outcome.seconds, outcome, more)


def _write_timeline(result: _Result, path: Path) -> None:
    """What the first ranks do."""
    events = [*result.outcome.events()]
    if path.suffix == ".json":
        write_chrome_trace(events, path)
    else:
        from hpcdist.simulate.draw_timeline import draw  # matplotlib takes long to import

        draw(events, path, result.name)


def _write_chakra(
    kind: str | None, names: tuple[str, ...], ranks: int | None, nbytes: int, place: _Place, folder: Path
) -> None:
    """The programs of a collective."""
    if not kind or not ranks or names == (IN_NETWORK,):
        raise ValueError("--chakra writes the programs of a collective that ranks run")
    topology = place.of(ranks)
    schedule = _schedule(kind, names[0], np.arange(ranks), topology)
    chakra.write(programs_of(schedule, nbytes, nbytes), folder, reducing=topology.reducing)


def _tell(said: str, found: Sequence[dict[str, Any]]) -> None:
    """Say it in words."""
    if len(found) > 1:
        grid = Table("algorithm", Column(escape("time [us]"), justify="right"), "what takes it")
        for each in found:
            first = each["parts"][0]
            grid.add_row(each["name"], digits(each["time_s"] * 1e6), f"{first['share']:.0%} {first['limit']}")
        Console(width=100).print(grid)
        click.echo(said)
        return
    (one,) = found
    more = f", {digits(one['tokens_per_s'])} tokens/s" if "tokens_per_s" in one else ""
    click.echo(f"{said}: {digits(one['time_s'] * 1e3)} ms{more}")
    click.echo("What takes the time:")
    for part in one["parts"][:PARTS]:
        most = f", most by {part['most']}" if part["most"] and part["most"] != part["limit"] else ""
        click.echo(f"{part['share']:7.1%}  {part['what']}: {part['limit']}{most}")
    busy = ", ".join(f"{name} {share:.0%}" for name, share in one["busiest"].items() if share >= 0.005)
    click.echo(f"Busiest of each kind, in use for so much of the time: {busy}")
