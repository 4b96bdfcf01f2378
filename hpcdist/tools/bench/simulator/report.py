"""The `hpcdist bench simulator` command, which compares simulated times with measurements and known results."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from time import perf_counter
from typing import Any

import click
import numpy as np

from hpcdist import algorithms
from hpcdist.algorithms.in_network import in_network, pieces_of
from hpcdist.schedule.cost import Model
from hpcdist.simulate import collective
from hpcdist.simulate.network import Network
from hpcdist.simulate.topology import Switches, from_cost_model, named, uniform_topology
from hpcdist.simulate.workload import Workload
from hpcdist.tools.bench.harness import jobs, options, page, saved
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.tools.bench.harness.processes import Process
from hpcdist.tools.planner.language_model import MODELS, LanguageModel
from hpcdist.tools.planner.training_step import ParallelDegrees, TrainingStep
from hpcdist.util.parameters import Listed
from hpcdist.util.sampling import Spread, digits
from hpcdist.util.sizes import format_bytes

EXPLANATION = """\
Each table compares the simulator's prediction with a **reference**: a measurement on virtual hosts, a closed-form
result, another simulator (SimGrid), or a published figure. **Error** is (simulated - reference) / reference.
**Simulator run time** is the wall-clock time of the simulation itself.

For virtual hosts, the programs of all ranks are simulated at packet level, as in `hpcdist simulate --cluster`, and
again at flow level with fair link sharing. Links have their nominal rates minus header overhead. Host overheads are
fitted in every round, using messages of 8 B and of 12 to 192 KiB. In both measurement and simulation, a sample is 2 to
20 consecutive calls, from a barrier on idle links until the last rank finishes. Figures are medians over rounds.
"""


class SimulatorResult(saved.Row):
    """A simulated time and the reference time (measured, computed or published) that it is validated against.

    Attributes:
        case: Description of what was simulated.
        simulated: Simulated time in seconds.
        beside: Reference time in seconds, or None if there is no reference.
        took: Wall-clock seconds of the simulation; 0 if not measured.
        note: Source of the reference, or the reason for a discrepancy.
        flows: Flow-level simulated seconds if `simulated` is packet-level; otherwise 0.
    """

    case: str
    simulated: float
    beside: Spread | None = None
    took: float = 0.0
    note: str = ""
    flows: float = 0.0

    def error(self, seconds: float) -> float:
        """Return the relative error of the simulated time `seconds`; positive if it exceeds the reference."""
        return seconds / self.beside.median - 1 if self.beside else 0.0


Part = saved.ReportPart[SimulatorResult]
MOST_ROWS, WORST = 60, 10
# Display labels of the notes that are stored in the JSON report.
NOTES = {"all GPUs": "the reference is a simulation of all GPUs"}


def _section(name: str, part: Part) -> Iterator[str]:
    yield from [f"## {name}", ""]
    yield from _errors("Absolute error", [row.error(row.simulated) for row in part.rows if row.beside])
    yield from _errors("Absolute error at flow level", [row.error(row.flows) for row in part.rows if row.flows])
    shown = part.rows
    if len(shown) > MOST_ROWS:
        shown = sorted(shown, key=lambda row: -abs(row.error(row.simulated)))[:WORST]
        yield from [f"The {WORST} cases with the largest errors:", ""]
    lines = [_line(row) for row in shown]
    filled = [column for column in (lines[0] if lines else ()) if any(line[column] for line in lines)]
    yield from page.rows(filled, ([line[column] for column in filled] for line in lines))


def _errors(title: str, errors: list[float]) -> Iterator[str]:
    if errors:
        sizes = np.abs(errors)
        yield from [f"{title}: median {np.median(sizes):.1%}, maximum {sizes.max():.1%} ({len(sizes)} cases).", ""]


def _line(row: SimulatorResult) -> dict[str, str]:
    return {
        "case": row.case,
        "simulated": f"{digits(1e3 * row.simulated)} ms",
        "reference": f"{digits(1e3 * row.beside.median)} ms" if row.beside else "",
        "error": f"{row.error(row.simulated):+.1%}" if row.beside else "",
        "flow-level error": f"{row.error(row.flows):+.1%}" if row.flows else "",
        "simulator run time": f"{digits(row.took)} s" if row.took else "",
        "note": NOTES.get(row.note, row.note),
    }


text = page.by_part("Simulator accuracy", EXPLANATION, _section)
KIND = ReportKind("simulator", "simulator", Part, text)


def _timed(
    case: str, simulate: Callable[..., Any], *given: Any, beside: float = 0.0, note: str = ""
) -> SimulatorResult:
    """Run `simulate(*given)`, and return its predicted time together with the wall-clock time of the simulation.

    `case` describes what is simulated. `beside` is the reference time in seconds, or 0 if there is none.
    """
    began = perf_counter()
    seconds = simulate(*given).seconds
    return SimulatorResult(
        case, seconds, Spread(beside, beside, beside, 1) if beside else None, perf_counter() - began, note
    )


# --- closed-form results ---

PRICES = Model(alpha=5e-6, beta=1e-10, gamma=1e-11)


def _formulas() -> Iterator[SimulatorResult]:
    """Compare simulated times of ring, halving-doubling and a 1F1B pipeline with their closed-form times."""
    for size in (8, 64, 1024, 16384):
        network = Network(from_cost_model(PRICES, size))
        for nbytes in (1 << 10, 1 << 26):
            part = (size - 1) / size * nbytes
            for name, steps in (("ring", size - 1), ("halving_doubling", np.log2(size))):
                wanted = 2 * steps * PRICES.alpha + part * (2 * PRICES.beta + PRICES.gamma)
                case, schedule = f"{name}, {size} ranks, {format_bytes(nbytes)}", algorithms.allreduce(name, size)
                yield _timed(case, collective.simulate, schedule, nbytes, network, beside=wanted)
    plain = LanguageModel(layers=16, hidden=4096, attention=1e8, scores=0, mlp=3e8, vocabulary=0, sequence=4096)
    for stages in (4, 16):
        topology = replace(uniform_topology(stages), nic=1e30, latency=0.0, flops=1e14)
        wanted = 6 * plain.parameters * plain.sequence / topology.flops * (32 + stages - 1) / stages
        step = TrainingStep(plain, ParallelDegrees(1, stages, 1), "1f1b", 32)
        yield _timed(f"1f1b, {stages} stages, 32 micro-batches", step.simulate, Network(topology), beside=wanted)


# --- SimGrid ---

SETS, HOSTS, RACKS, APART = 200, 16, 4, 1e4  # flow sets, hosts, racks, and seconds between set starts


def _simgrid(python: Path) -> Iterator[SimulatorResult]:
    """Compare hpcdist's simulator with SimGrid on random sets of messages between hosts in oversubscribed racks."""
    random = np.random.default_rng(0)
    network = Network(uniform_topology(HOSTS, [Switches(HOSTS // RACKS, oversubscription=2)], nic=1e9, latency=0.0))
    sets = []
    for _ in range(SETS):
        count = int(random.integers(2, 41))
        src = random.integers(HOSTS, size=count)
        dst = (src + random.integers(1, HOSTS, size=count)) % HOSTS
        sets.append((src, dst, random.uniform(1e7, 2e9, count).round(), random.uniform(0, 2, count)))
    messages = [
        [*zip(*(each.tolist() for each in (src, dst, nbytes, begin + number * APART)), strict=True)]
        for number, (src, dst, nbytes, begin) in enumerate(sets)
    ]
    asked = {"racks": [host * RACKS // HOSTS for host in range(HOSTS)], "nic": 1e9, "uplink": 1e9 * HOSTS / RACKS / 2}
    program = Path(__file__).with_name("simgrid_flows.py")
    output = Process([str(python), str(program)]).output(json.dumps({**asked, "sets": messages}))
    for number, ((src, _, nbytes, begin), end) in enumerate(zip(sets, json.loads(output), strict=True)):
        work = Workload(network)
        uses, _ = network.route(src, sets[number][1])
        work.add("messages", src, nbytes, uses, begin)
        yield _timed(f"set {number}, {len(src)} messages", work.simulate, beside=end - number * APART)


# --- published figures ---


def _published() -> Iterator[SimulatorResult]:
    """Compare simulated times with published measurements of an all-reduce with SHARP."""
    known = {8: 2.83e-6, 4096: 14.48e-6}
    hop = known[8] / _in_network(8, 1.0).seconds
    for nbytes, seconds in known.items():
        why = "latencies are fitted to it" if nbytes == 8 else "where several packets of 256 B are under way at once"
        note = f"SHARP on Switch-IB 2, COM-HPC 2016; {why}"
        yield _timed(f"{nbytes} B added by switches, 128 hosts", _in_network, nbytes, hop, beside=seconds, note=note)


def _in_network(nbytes: int, latency: float) -> collective.Simulated:
    """Simulate an in-network all-reduce on 128 hosts, with 18 hosts per switch and 256-byte reduction units."""
    topology = uniform_topology(128, [Switches(18)], nic=12.5e9, latency=latency, switch=latency / 4)
    schedule = in_network(128, [host // 18 for host in range(128)], pieces_of(nbytes, 256))
    return collective.simulate(schedule, nbytes, Network(topology))


# --- scalability ---


def _scale() -> Iterator[SimulatorResult]:
    """Measure the simulator's own run time for a training step on increasing numbers of GPUs.

    Only one data-parallel replica is simulated. Up to 256 GPUs, the result is compared with that for all replicas.
    """
    for copies, ranks, sharers in (
        (2, 4, 8),
        (4, 4, 16),
        (2, 8, 16),
        (4, 8, 32),
        (8, 16, 32),
        (16, 16, 64),
        (64, 16, 64),
    ):
        split = ParallelDegrees(copies, ranks, sharers)
        step, topology = TrainingStep(MODELS["deepseek-v3"], split, "dualpipe", 32), named("h800", split.size)
        whole = step.simulate(Network(topology), whole=True).seconds if split.size <= 256 else 0.0
        case, one = f"{split.size} GPUs, {copies} x {ranks} x {sharers}", Network(topology.of(ranks * sharers))
        yield _timed(case, step.simulate, one, beside=whole, note="all GPUs" * bool(whole))


# --- the command ---

ON_HOSTS = "hosts"
PARTS: dict[str, Callable[..., Iterator[SimulatorResult]]] = {
    "formulas": _formulas,
    "SimGrid": _simgrid,
    "published figures": _published,
    "scale": _scale,
}


def _measure(
    draft: Draft[Part],
    only: tuple[str, ...],
    simgrid: Path,
    hosts: tuple[int, ...],
    rate: int,
    racks: int,
    rack_rate: int | None,
    lossless: bool,
    name: str,
    **asked: Any,
) -> None:
    for title, find in PARTS.items():
        if title in only:
            part, began = draft.start(title), perf_counter()
            try:
                part.rows += find(simgrid) if find is _simgrid else find()
            except OSError as error:
                draft.miss(part, f"{error}; install SimGrid (Debian: python3-simgrid) and check --simgrid")
            part.seconds = perf_counter() - began
            draft.write()
    if ON_HOSTS in only:
        network: dict[str, Any] = {"racks": racks, "rack_rate": rack_rate, "lossless": lossless}
        module = "hpcdist.tools.bench.simulator.ranks"
        jobs.run_jobs(draft, module, {**asked, **network, "rate": rate}, (), hosts, rate, name, **network)


command = options.subcommand(
    KIND,
    KIND.name,
    "Validate the simulator against virtual hosts, closed-form results, SimGrid and published figures.",
    _measure,
    options.only((*PARTS, ON_HOSTS), "Comma-separated references to compare the simulator with."),
    options.path("--simgrid", "/usr/bin/python3", "Python interpreter with SimGrid installed."),
    options.sizes("64KiB,256KiB,1MiB,4MiB,16MiB,24MiB"),
    click.option(
        "--algorithms",
        "names",
        type=Listed("names", algorithms.check),
        default=",".join(algorithms.ALLREDUCE),
        help="Comma-separated all-reduce algorithms to measure on virtual hosts.",
    ),
    options.numbers("--hosts", "5,8,16", "Comma-separated virtual host counts, with one rank per host."),
    options.rate("200mbit"),
    options.RACKS,
    click.option(
        "--lossless/--lossy",
        default=True,
        help="Connect the virtual hosts with links that never drop packets, or with ordinary TCP links that can.",
    ),
    click.option(
        "--rounds", "most", type=click.IntRange(3), default=200, help="Maximum number of timing rounds per buffer size."
    ),
    options.seconds(120, "Time limit per buffer size and host count, in seconds. At least 3 rounds always run."),
    options.NAME,
)
