"""`hpcdist bench accuracy`: the simulator against the measurements in published.toml, and the fit of its constants."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from importlib.resources import files
from itertools import product
from typing import Any

import msgspec
import numpy as np
from numpy.typing import ArrayLike, NDArray

from hpcdist.simulate import libraries
from hpcdist.simulate.gpus import GEMM_EFFICIENCY, GIB
from hpcdist.simulate.mpi_library import MpiLibrary
from hpcdist.simulate.nccl import Forced, Nccl
from hpcdist.simulate.network import Network
from hpcdist.simulate.topology import PRESETS, named, uniform_topology
from hpcdist.tools.bench.harness.report import Report, Row, benchmark
from hpcdist.tools.planner.language_model import MODELS, LanguageModel
from hpcdist.tools.planner.training_step import ParallelDegrees, TrainingStep
from hpcdist.tools.planner.training_step.compute import FITTED
from hpcdist.tools.planner.training_step.memory import peak_memory
from hpcdist.tools.planner.training_step.placement import slots_needed
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import format_bytes

METHOD = """Each case is a measurement of a real cluster that others have published, none of them with hpcdist.
Error is (simulated - measured) / measured, and a median is that of the absolute errors. Nearly every case was
used for fitting, so expect larger errors on other machines.

- **NCCL.** The presets' NVLink rates and latency were read off these curves, and `hpcdist/simulate/nccl.py` marks the
  other fitted constants. The least certain are the rate of shared NICs, from Polaris only, and the rate to one peer,
  from [one H100 cluster](https://github.com/xxrjun/nccl-tests-cluster). The point for 256 H100 is a rounded figure from
  a report of low bandwidth, whereas the simulator models a healthy cluster. The EFA curve is simulated with
  InfiniBand's latency. Two runs restricted NCCL's choice of algorithm; the **unrestricted** medians ignore that.
- **Held out** is a curve to which nothing was fitted. It is in no median.
- **MPI.** Nothing is fitted to these curves, but the memory bandwidth and the reduction rate are estimates.
- **Training steps.** Settings that a source omits are assumed. The constants were fitted to these runs except the last
  three, and to similar runs. The **best fit** of the two main constants has the least mean absolute logarithmic error,
  with each time taken as linear in them. **Left out** is a run's error if they are fitted to the other runs only.
  **Memory** is the estimate for one GPU."""

Floats = NDArray[np.float64]
# The fitted constants, in a form in which the time of a step is nearly linear: 1 / GEMM efficiency, and a traffic.
CONSTANTS = np.array([1 / GEMM_EFFICIENCY, FITTED.elementwise])
GRID = np.array([*product(1 / np.arange(0.4, 0.905, 0.01), np.arange(0, 30.1, 0.5))])
LARGE = 64 << 20  # bytes


class Curve(msgspec.Struct, forbid_unknown_fields=True):
    """The measured times of a collective in microseconds, at sizes that double from `first_bytes`."""

    machine: str
    credit: str
    source: str
    topology: str
    library: str
    collective: str
    ranks: int
    first_bytes: int
    us: list[float]
    algorithms: tuple[str, ...] = ()
    protocol: str = ""
    channels: int = 0

    @property
    def sizes(self) -> list[int]:
        """The buffer sizes in bytes."""
        return [self.first_bytes << number for number in range(len(self.us))]

    def simulate(self) -> list[float]:
        """Return the predicted time at each size in microseconds."""
        if self.topology in PRESETS:
            topology = named(self.topology, self.ranks)
        else:
            topology = uniform_topology(**published().topologies[self.topology]).of(self.ranks)
        network = Network(libraries.for_library(self.library, topology))
        library: libraries.Library = MpiLibrary(network, self.ranks)
        if self.library == libraries.NCCL:
            library = Nccl(network, self.ranks, Forced(self.algorithms, self.protocol, self.channels))
        return [1e6 * library.predictions(self.collective, nbytes)[0].seconds for nbytes in self.sizes]

    def errors(self) -> Floats:
        """Return the simulator's relative error at each size."""
        return np.divide(self.simulate(), self.us) - 1

    def unrestricted(self) -> Curve:
        """Return the curve without the run's restrictions of NCCL's choice."""
        return msgspec.structs.replace(self, algorithms=(), protocol="", channels=0)


class Run(msgspec.Struct, forbid_unknown_fields=True):
    """The measured time of a training step, and the options of `hpcdist simulate` that describe it."""

    name: str
    credit: str
    seconds: float
    model: str
    topology: str
    micro_batches: int
    source: str = ""
    dp: int = 1
    pp: int = 1
    ep: int = 1
    tp: int = 1
    fsdp: int = 1
    schedule: str = "1f1b"
    sequences: int = 1
    recompute: str = "none"
    fp8: bool = False
    shard_optimizer: bool = False
    tensor_overlap: bool = False
    sequence: int = 0

    @property
    def step(self) -> TrainingStep:
        """The step to simulate."""
        model = MODELS.get(self.model) or published().models[self.model]
        model = msgspec.structs.replace(model, sequence=self.sequence or model.sequence)
        split = ParallelDegrees(self.dp, self.pp, self.ep, self.tp, self.fsdp)
        names = ("schedule", "micro_batches", "sequences", "recompute", "fp8", "shard_optimizer", "tensor_overlap")
        return TrainingStep(model, split, align=True, **{name: getattr(self, name) for name in names})

    def simulate(self, constants: Floats = CONSTANTS) -> float:
        """Return the predicted time of the step in seconds, for the given values of the fitted constants."""
        step, host = self.step, named(self.topology, 1)
        topology = named(self.topology, slots_needed(step, host, self.dp)).of(slots_needed(step, host, 1))
        topology = replace(topology, flops=topology.flops * CONSTANTS[0] / constants[0])
        costs = FITTED._replace(elementwise=constants[1])
        return step.simulate(Network(topology), costs=costs).seconds

    def slopes(self, seconds: float) -> list[float]:
        """Return the derivative of the predicted time, `seconds`, by each of the fitted constants."""
        return [float((self.simulate(CONSTANTS + each) - seconds) / each.sum()) for each in np.diag(0.2 * CONSTANTS)]


class Published(msgspec.Struct, forbid_unknown_fields=True):
    """The contents of published.toml."""

    topologies: dict[str, dict[str, Any]]
    models: dict[str, LanguageModel]
    curves: list[Curve]
    held_out: list[Curve]
    runs: list[Run]


@cache
def published() -> Published:
    """Return the published measurements."""
    return msgspec.convert(tomllib.loads(files(__package__).joinpath("published.toml").read_text()), Published)


def fit(measured: Floats, simulated: Floats, slopes: Floats) -> Floats:
    """Return the constants in `GRID` with the least mean absolute logarithmic error over some training runs.

    Each run's time is taken to be linear in the constants: `simulated` at `CONSTANTS`, with the derivatives `slopes`.
    """
    predicted = np.maximum(simulated + (GRID - CONSTANTS) @ slopes.T, 1e-9)
    return GRID[np.abs(np.log(predicted / measured)).mean(axis=1).argmin()]


def left_out(measured: Floats, simulated: Floats, slopes: Floats) -> Floats:
    """Return each run's predicted time with constants that are fitted to the other runs only; see `fit`."""
    fits = [fit(*(np.delete(each, run, 0) for each in (measured, simulated, slopes))) for run in range(len(measured))]
    return simulated + ((np.array(fits) - CONSTANTS) * slopes).sum(axis=1)


def median_error(errors: ArrayLike) -> float:
    """Return the median of the absolute errors."""
    return float(np.median(np.abs(errors)))


def curve_rows(library: str) -> Iterator[Row]:
    """Yield a row for each curve of `library`, and then the medians over the curves."""
    curves = [curve for curve in published().curves if curve.library == library]
    yield from map(_curve_row, curves)
    medians = _medians(curves)
    if library == libraries.NCCL:
        unrestricted = _medians([curve.unrestricted() for curve in curves])
        medians |= {f"{name}, unrestricted": median for name, median in unrestricted.items()}
    yield medians


def _curve_row(curve: Curve) -> Row:
    errors = curve.errors()
    large = errors[np.array(curve.sizes) >= LARGE]
    worst = int(np.abs(errors).argmax())
    return {
        "case": f"{curve.machine}: {curve.collective}",
        "sizes": " to ".join(dict.fromkeys(map(format_bytes, (curve.sizes[0], curve.sizes[-1])))),
        "from 64 MiB": f"{median_error(large):.0%}" if large.size else "",
        "all sizes": f"{median_error(errors):.0%}",
        "worst": f"{errors[worst]:+.0%} at {format_bytes(curve.sizes[worst])}",
        "measured by": f"[{curve.credit}]({curve.source})",
    }


def _medians(curves: Sequence[Curve]) -> Row:
    of_all = [curve.errors() for curve in curves]
    of_large = [errors[np.array(curve.sizes) >= LARGE] for curve, errors in zip(curves, of_all, strict=True)]
    return {
        name: f"{np.median([median_error(errors) for errors in of_curves if errors.size]):.1%}"
        for name, of_curves in (("median from 64 MiB", of_large), ("median over all sizes", of_all))
    }


def step_rows() -> Iterator[Row]:
    """Yield a row for each training run, and then the medians and the best fit."""
    runs = published().runs
    measured = np.array([run.seconds for run in runs])
    simulated = np.array([run.simulate() for run in runs])
    slopes = np.array([run.slopes(seconds) for run, seconds in zip(runs, simulated, strict=True)])
    errors = simulated / measured - 1
    unfitted_errors = left_out(measured, simulated, slopes) / measured - 1
    for number, run in enumerate(runs):
        yield {
            "run": run.name,
            "measured": f"{digits(run.seconds)} s",
            "simulated": f"{digits(simulated[number])} s",
            "error": f"{errors[number]:+.0%}",
            "left out": f"{unfitted_errors[number]:+.0%}",
            "memory": f"{peak_memory(run.step).total / GIB:.0f} GiB",
            "measured by": f"[{run.credit}]({run.source})" if run.source else run.credit,
        }
    inverse_efficiency, elementwise = fit(measured, simulated, slopes)
    yield {
        "median error": f"{median_error(errors):.1%}",
        "median, left out": f"{median_error(unfitted_errors):.1%}",
        "best GEMM efficiency": f"{1 / inverse_efficiency:.2f}",
        "best element-wise traffic": f"{elementwise:g}",
    }


@benchmark("accuracy", "simulator", "The simulator and real clusters", METHOD)
def command(report: Report) -> None:
    """Compare the simulator with published measurements of real clusters, and refit its compute model."""
    report.add("NCCL on GPUs", curve_rows(libraries.NCCL))
    report.add("MPI on CPUs", curve_rows(libraries.MPI))
    report.add("Training steps", step_rows())
    report.add("Held out", map(_curve_row, published().held_out))
