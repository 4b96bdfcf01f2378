"""`hpcdist simulate`: predict the time of a collective or a training step on a simulated cluster."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from hpcdist.errors import ScheduleError
from hpcdist.functions.simulated.process import schedule_of
from hpcdist.schedule.ir import Schedule
from hpcdist.simulate import libraries, nccl
from hpcdist.simulate.gpus import GIB
from hpcdist.simulate.libraries import EXPECTED_ERROR, LIBRARIES, NCCL
from hpcdist.simulate.mpi_library import MpiLibrary
from hpcdist.simulate.request import COLLECTIVES, IN_NETWORK, CollectiveRequest, SimulationResult, compared
from hpcdist.simulate.virtual_time import MOST_PACKETS
from hpcdist.timeline.chrome import write_chrome_trace
from hpcdist.tools.cluster import state
from hpcdist.tools.planner.commands.simulate_cluster import ClusterOptions, cluster_options
from hpcdist.tools.planner.commands.simulate_scope import GivenOptions, cluster_reasons, collective_reasons
from hpcdist.tools.planner.commands.simulate_search import print_layouts, search_layouts, with_default_topology
from hpcdist.tools.planner.commands.simulate_step import StepOptions, describe_model, simulate_step, step_options
from hpcdist.util import atomic_files
from hpcdist.util.parameters import options, reported
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import BYTES, format_bytes
from hpcdist.util.text_files import printable

PARTS = 6  # number of critical-path entries to print
FILE = click.Path(dir_okay=False, path_type=Path)
FOLDER = click.Path(file_okay=False, path_type=Path)

_what = options(
    click.option("--collective", "kind", type=click.Choice(nccl.COLLECTIVES), help="The collective to simulate."),
    click.option(
        "--library",
        type=click.Choice(LIBRARIES),
        help="Predict the time of NCCL or of an MPI library, instead of hpcdist's algorithms.",
    ),
    click.option(
        "--protocol",
        type=click.Choice([*nccl.PROTOCOLS], case_sensitive=False),
        help="With --library nccl: force a protocol, like NCCL_PROTO.",
    ),
    click.option("--channels", type=click.IntRange(1, 64), help="With --library nccl: force the number of channels."),
    click.option(
        "--algorithm",
        "names",
        multiple=True,
        help="Algorithm for the collective, or in_network for reduction in switches. Repeat to compare "
        "several. With --library nccl: ring, tree or nvls, like NCCL_ALGO.  [default: all]",
    ),
    click.option(
        "-n",
        "--ranks",
        type=click.IntRange(2, 1 << 20),
        help="Number of ranks in the collective, or of GPUs in the training job.",
    ),
    click.option(
        "--nbytes", type=BYTES, default="64MiB", help="Buffer size of the collective in bytes, such as 64MiB."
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


@click.command()
@_what
@step_options
@cluster_options
@_files
@reported(state.StateError, ScheduleError, OSError, ModuleNotFoundError)
def simulate(
    kind: str | None,
    library: str | None,
    protocol: str | None,
    channels: int | None,
    names: tuple[str, ...],
    ranks: int | None,
    nbytes: int,
    calls: int,
    groups: int,
    trees: int,
    out: str | None,
    timeline: Path | None,
    traces: Path | None,
    **others: Any,
) -> None:
    """Simulate a collective or a training step on a modelled cluster.

    Runs the schedules of `hpcdist show` and `hpcdist pipeline show` in virtual time, and reports the total time, the
    critical path and the error to expect. With --library, it predicts the time of NCCL or MPI.

        hpcdist simulate --collective allreduce -n 1024 --nbytes 1GiB --topology h100 --library nccl

        hpcdist simulate --model llama-70b --fsdp 16 --tp 8 --recompute selective --topology h100

        hpcdist simulate --model config.json -n 256 --global-batch 512 --search

    With --library and --json, "time_s" is the best time in seconds, and "candidates" has each algorithm's time.
    in_network is not pipelined, so its time is too long for small buffers. Below 1 MiB, give --cluster a --sweep of
    that cluster too, because the overhead per message depends on your CPU.

    In a training step, expert-parallel ranks have data of their own, so they multiply the batch as replicas do.
    Gradients are sent in BF16 even without --bf16-gradients. --search tries only the schedules 1f1b and interleaved,
    with up to 64 pipeline ranks, 8 stages per rank and 64 sequences per micro-batch. NVLink bridges between PCIe cards
    are not modelled, and for mi300x, h100-pcie and l40s, compute time counts only FLOPs.

    Context parallelism and offloading are not modelled, and attention kernels newer than FlashAttention-2 are faster
    than simulated. Steps have been checked only on a100, h100, h200, h800 and gb200. The memory estimate exceeds 80 GiB
    for some published runs that did fit. On the other hand, the default --memory-margin can be too small with
    --recompute full and large micro-batches.

    Messages share links max-min fairly. hpcdist/simulate/topology.py has the presets' values and sources; virtual has
    lossless links of 200 Mbit/s.
    """
    others["seed"] %= 1 << 64  # NumPy needs an unsigned seed
    place = ClusterOptions(**{name: others.pop(name) for name in ClusterOptions.__dataclass_fields__})
    model, given = others["model"], GivenOptions()
    if (kind is None) == (model is None):
        raise ValueError("give either --collective, or --model for a training step")
    if traces and (model is not None or IN_NETWORK in names):
        raise ValueError("--chakra needs a --collective and an algorithm other than in_network")
    if (protocol or channels) and library != NCCL:
        raise ValueError("--protocol and --channels need --library nccl")
    searches = others["search"] and model is not None
    if model is not None:
        given.refuse(["library"], "applies only to a --collective")
        unused = dict.fromkeys(["names", "nbytes", "calls", "groups", "trees"], "without --collective")
        if searches:
            place = with_default_topology(place)
            figures = search_layouts(StepOptions(**others), ranks, place, given)
        else:
            figures = _report([simulate_step(StepOptions(**others), ranks, place, given)], timeline, "step")
        title = figures[0]["name"]
    elif ranks is None:
        raise ValueError("--collective needs the number of ranks, -n")
    else:
        asked = CollectiveRequest(str(kind), ranks, nbytes, calls, groups, trees, _compiled)
        forced = nccl.Forced(names, protocol or "", channels or 0)
        figures = _collective(asked, library, forced, place, timeline, traces)
        unused = dict.fromkeys(others, "without --model") | _unused_by_collective(asked, names, place, traces)
        title = f"{kind} of {format_bytes(nbytes)} on {ranks} ranks"
    if warnings := given.without_effect(unused):
        figures = [result | {"warnings": [*result.get("warnings", ()), *warnings]} for result in figures]
    _show(title, figures, place if searches else None, out)


def _compiled(name: str, nodes: Sequence[int], nbytes: int) -> Schedule:
    return schedule_of(name, nodes, max(1, nbytes // 4)).to_scale()


def _show(title: str, figures: Sequence[dict[str, Any]], searched: ClusterOptions | None, out: str | None) -> None:
    """Print the results and write their JSON. `searched` is the cluster if they are the layouts of `--search`."""
    for warning in figures[0].get("warnings", ()):
        click.echo(f"Warning: {warning}", err=True)
    text = json.dumps(figures if searched or len(figures) > 1 else figures[0], indent=1)
    if out == "-":
        click.echo(text)
        return
    if searched:
        click.echo(describe_model(figures[0]))
        print_layouts(figures, printable(searched.topology))
    else:
        _print_results(title, figures)
    click.echo(f"Expected error: {figures[0]['expected_error']}")
    if out:
        atomic_files.write_text(Path(out), text + "\n")


def _collective(
    asked: CollectiveRequest,
    library: str | None,
    forced: nccl.Forced,
    place: ClusterOptions,
    timeline: Path | None,
    traces: Path | None,
) -> list[dict[str, Any]]:
    """Return the figures of a collective, with a library's algorithms or with hpcdist's."""
    if not library:
        return _report(_schedules(asked, forced.algorithms, place, timeline, traces), timeline, "schedule")
    if timeline or traces or asked.calls > 1 or asked.groups > 1 or place.stragglers or place.jitter:
        raise ValueError("--library excludes --timeline, --chakra, --calls, --groups, --straggler and --jitter")
    return [_of_library(library, asked, forced, place)]


def _unused_by_collective(
    asked: CollectiveRequest, names: Sequence[str], place: ClusterOptions, traces: Path | None
) -> dict[str, str]:
    """Return the options that have no effect on a collective, each with the reason."""
    unused = {}
    if IN_NETWORK not in names:
        unused["trees"] = f"without --algorithm {IN_NETWORK}"
    if traces and (asked.groups > 1 or asked.calls > 1):
        unused |= dict.fromkeys(["groups", "calls"], "on the --chakra traces, which hold one call of all ranks")
    return unused | cluster_reasons(place, place.of(asked.ranks)) | collective_reasons(asked.kind)


def _schedules(
    asked: CollectiveRequest, names: Sequence[str], place: ClusterOptions, timeline: Path | None, traces: Path | None
) -> list[SimulationResult]:
    """Simulate a collective with each of hpcdist's algorithms `names`, or with all that apply."""
    if asked.kind not in COLLECTIVES:
        raise ValueError(f"--collective {asked.kind} needs --library")
    if asked.ranks % asked.groups or asked.ranks == asked.groups:
        raise ValueError(f"{asked.ranks} ranks cannot be split into {asked.groups} equal --groups of at least 2 ranks")
    topology = place.of(asked.ranks)
    wanted = names or compared(asked, topology)
    if len(wanted) > 1 and (timeline or traces):
        raise ValueError("--timeline and --chakra need exactly one --algorithm")
    if traces:
        asked.check_chakra(wanted[0], topology)
    asked.check(wanted, topology)
    simulate_with = asked.as_packets if topology.window else asked.as_flows
    found = [simulate_with(name, place.network(topology)) for name in wanted]
    if traces:
        asked.write_chakra(wanted[0], topology, traces)
    return found


def _of_library(name: str, asked: CollectiveRequest, forced: nccl.Forced, place: ClusterOptions) -> dict[str, Any]:
    """Predict a library's time for a collective, and return the figures of its fastest algorithm."""
    if asked.ranks > libraries.MAX_RANKS:
        raise ValueError(f"--library supports at most {libraries.MAX_RANKS:,} ranks, got {asked.ranks:,}")
    network = place.network(libraries.for_library(name, place.of(asked.ranks)))
    library: libraries.Library
    if name == NCCL:
        library = nccl.Nccl(network, asked.ranks, forced)
    else:
        library = MpiLibrary(network, asked.ranks, forced.algorithms)
    if asked.kind not in library.collectives:
        raise ValueError(f"--library {name} has no model of {asked.kind}")
    found = library.predictions(asked.kind, asked.nbytes)
    return found[0].figures() | {
        "library": name,
        "ranks": asked.ranks,
        "nbytes": asked.nbytes,
        "candidates": {each.name: each.seconds for each in found},
        "expected_error": EXPECTED_ERROR[name],
    }


def _report(found: Sequence[SimulationResult], timeline: Path | None, what: str) -> list[dict[str, Any]]:
    """Write the timeline, and return the figures of each result, fastest first."""
    if timeline:
        _write_timeline(found[0], timeline)
    more = {"expected_error": EXPECTED_ERROR[what]}
    return [each.figures() | more for each in sorted(found, key=lambda each: each.seconds)]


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
    else:
        _print_one(title, found[0])


def _print_one(title: str, one: dict[str, Any]) -> None:
    more = f", {digits(one['tokens_per_s'])} tokens/s" if "tokens_per_s" in one else ""
    click.echo(f"{printable(title)}: {digits(one['time_s'] * 1e3)} ms{more}")
    if "library" in one:
        others = [f"{name} ({digits(seconds * 1e3)} ms)" for name, seconds in one["candidates"].items()][1:3]
        click.echo(f"Algorithm: {printable(one['name'])}" + f"\nNext fastest: {'; '.join(others)}" * bool(others))
    if "parameters" in one:
        click.echo(describe_model(one))
        if len(stages := one["layers_per_stage"]) > 1:
            click.echo(f"Layers per pipeline rank: {' '.join(map(str, one['layers_per_rank']))}")
            if len(stages) > len(one["layers_per_rank"]):
                click.echo(f"Layers per stage: {' '.join(map(str, stages))}")
    if memory := one.get("memory_bytes"):
        parts = ", ".join(
            f"{name} {memory[name] / GIB:.1f}" for name in ("weights", "gradients", "optimizer", "activations")
        )
        limit = f" of {memory['capacity'] / GIB:.0f}" if memory["capacity"] else ""
        click.echo(f"Memory per GPU: {memory['total'] / GIB:.1f}{limit} GiB ({parts})")
    if one.get("idle_gpus"):
        click.echo(f"Aligning the expert groups to NVLink domains leaves {one['idle_gpus']} further GPUs idle")
    click.echo("Critical path:")
    for part in one["parts"][:PARTS]:
        most = f", mostly {part['most']}" if part["most"] and part["most"] != part["limit"] else ""
        click.echo(f"{part['share']:7.1%}  {printable(part['what'])}: {part['limit']}{most}")
    busy = ", ".join(f"{name} {share:.0%}" for name, share in one["busiest"].items() if share >= 0.005)
    click.echo(f"Utilization of the busiest resource of each kind: {busy}")
