"""The `hpcdist bench accuracy` command, which compares the simulator with published measurements of real clusters.

The point for 256 H100 is a rounded figure from a report of low bandwidth, whereas the simulator models a healthy
cluster. The EFA curve is simulated with InfiniBand's latency.

The presets' NVLink rates and latency were read off the NCCL curves, and `hpcdist/simulate/nccl.py` marks the other
fitted constants. The least certain are the rate of shared NICs, from Polaris only, and the rate to one peer, from one
H100 cluster (https://github.com/xxrjun/nccl-tests-cluster).

For training steps, settings that a source omits are assumed. The constants were fitted to the report's runs except the
last three, and to similar runs.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from time import perf_counter

import numpy as np
from msgspec import field
from numpy.typing import ArrayLike

from hpcdist.simulate.gpus import GIB
from hpcdist.simulate.libraries import MPI, NCCL
from hpcdist.tools.bench.harness import options, page, saved
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.tools.bench.simulator import published
from hpcdist.tools.planner.training_step.memory import peak_memory
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import format_bytes

LARGE = 64 << 20
PARTS = GPU_CURVES, CPU_CURVES, STEPS = "nccl", "mpi", "steps"
TITLES = {GPU_CURVES: "NCCL on GPUs", CPU_CURVES: "MPI on CPUs", STEPS: "Training steps"}


class Case(saved.Row):
    """A published curve or training step, and its simulation.

    Attributes:
        case: What was measured.
        credit: Who measured it, as Markdown.
        measured: The published times in seconds; one for a training step.
        simulated: The simulated times in seconds.
        sizes: The buffer sizes of a curve in bytes.
        slopes: Of a training step, the derivatives of the simulated time by the fitted constants.
        memory: Of a training step, the estimated memory per GPU in bytes.
    """

    case: str
    credit: str
    measured: list[float]
    simulated: list[float]
    sizes: list[int] = field(default_factory=list)
    slopes: list[float] = field(default_factory=list)
    memory: float = 0.0

    def errors(self, least: int = 0) -> list[float]:
        """Return the relative errors at the sizes from `least` bytes up."""
        triples = zip(self.sizes, self.simulated, self.measured, strict=True)
        return [simulated / measured - 1 for size, simulated, measured in triples if size >= least]


Part = saved.ReportPart[Case]


def median_error(errors: ArrayLike) -> float:
    """Return the median of the absolute errors."""
    return float(np.median(np.abs(errors)))


def curves(library: str) -> Iterator[Case]:
    """Simulate the published curves of one library."""
    for curve in published.published().curves:
        if curve.library == library:
            measured, simulated = ([us * 1e-6 for us in times] for times in (curve.us, curve.simulate()))
            credit = f"[{curve.credit}]({curve.source})"
            yield Case(f"{curve.machine}: {curve.collective}", credit, measured, simulated, curve.sizes)


def _steps() -> Iterator[Case]:
    for run in published.published().runs:
        seconds, credit = run.simulate(), f"[{run.credit}]({run.source})" if run.source else run.credit
        slopes, memory = run.slopes(seconds), peak_memory(run.step).total
        yield Case(run.name, credit, [run.seconds], [seconds], slopes=slopes, memory=memory)


def _curve_table(rows: Sequence[Case]) -> Iterator[str]:
    def line(row: Case) -> list[str]:
        errors, large = row.errors(), row.errors(LARGE)
        worst = int(np.abs(errors).argmax())
        sizes = " to ".join(dict.fromkeys(map(format_bytes, (row.sizes[0], row.sizes[-1]))))
        medians = [f"{median_error(each):.0%}" if each else "" for each in (large, errors)]
        return [row.case, sizes, *medians, f"{errors[worst]:+.0%} at {format_bytes(row.sizes[worst])}", row.credit]

    large = [median_error(errors) for row in rows if (errors := row.errors(LARGE))]
    overall = median_error([median_error(row.errors()) for row in rows])
    yield from [f"Median over the curves: {median_error(large):.1%} from 64 MiB up, {overall:.1%} over all sizes.", ""]
    yield from page.rows(["case", "sizes", "from 64 MiB", "all sizes", "worst", "measured by"], map(line, rows))


def _step_table(rows: Sequence[Case]) -> Iterator[str]:
    measured, simulated = (np.array([getattr(row, name)[0] for row in rows]) for name in ("measured", "simulated"))
    slopes = np.array([row.slopes for row in rows])
    errors, left_out = simulated / measured - 1, published.left_out(measured, simulated, slopes) / measured - 1
    inverse, elementwise = published.fit(measured, simulated, slopes)
    yield f"Median error: {median_error(errors):.1%}; with each run left out of the fit: {median_error(left_out):.1%}."
    yield from [f"Best fit: GEMM efficiency {1 / inverse:.2f}, element-wise traffic {elementwise:g}.", ""]

    def line(row: Case, error: float, alone: float) -> list[str]:
        times = (f"{digits(each[0])} s" for each in (row.measured, row.simulated))
        return [row.case, *times, f"{error:+.0%}", f"{alone:+.0%}", f"{row.memory / GIB:.0f} GiB", row.credit]

    headings = ["run", "measured", "simulated", "error", "left out", "memory", "measured by"]
    yield from page.rows(headings, map(line, rows, errors, left_out))


def text(report: saved.Report[Part], figures: Mapping[str, str]) -> str:
    """Render the report as Markdown."""
    body = ["Error is (simulated - measured) / measured. docs/simulator.md describes the method.", ""]
    for name, part in report.parts.items():
        if part.rows:
            body += [f"## {TITLES[name]}", "", *(_step_table if name == STEPS else _curve_table)(part.rows)]
    body += page.picture("Measured and simulated times", figures.get(KIND.name))
    return page.page("The simulator and real clusters", report, body, "")


def draw(folder: Path, report: saved.Report[Part]) -> list[Path]:
    """Plot the measured and the simulated times of every curve."""
    from hpcdist.util import charts  # matplotlib takes long to import

    if not (rows := [row for row in report.rows if len(row.sizes) > 1]):
        return []
    grid = charts.panels(len(rows), (4.0, 1.9), (1.3, 0.4))
    for axes, row in zip(grid.flat, rows, strict=False):
        axes.plot(row.sizes, row.measured, label="measured", **charts.style(0) | {"markersize": 2.5})
        axes.plot(row.sizes, row.simulated, label="simulated", **charts.LIMIT)
        axes.set(yscale="log", ylabel="time [s]")
        axes.set_title(row.case, fontsize="small", loc="left")
        charts.over_sizes(axes, row.sizes)
        axes.set_xlabel("")
        axes.tick_params(labelsize="x-small")
    return charts.save(charts.finish(grid[0, 0].figure, "Published and simulated times"), [folder / f"{KIND.name}.png"])


KIND = ReportKind("accuracy", "simulator", Part, text, draw)


def _measure(draft: Draft[Part], only: tuple[str, ...]) -> None:
    for name, cases in {GPU_CURVES: curves(NCCL), CPU_CURVES: curves(MPI), STEPS: _steps()}.items():
        if name in only:
            part, began = draft.start(name), perf_counter()
            part.rows += cases
            part.seconds = perf_counter() - began
            draft.write()


command = options.subcommand(
    KIND,
    KIND.name,
    "Compare the simulator with published measurements of real clusters, and refit its compute model.",
    _measure,
    options.only(PARTS, "Comma-separated kinds of measurement to simulate."),
)
