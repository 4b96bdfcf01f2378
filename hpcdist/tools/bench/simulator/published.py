"""Published measurements of real clusters, the simulator's predictions for them, and the fit of its compute model."""

from __future__ import annotations

import tomllib
from dataclasses import replace
from functools import cache
from importlib.resources import files
from itertools import product
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from hpcdist.simulate import libraries
from hpcdist.simulate.gpus import GEMM_EFFICIENCY
from hpcdist.simulate.mpi_library import MpiLibrary
from hpcdist.simulate.nccl import Forced, Nccl
from hpcdist.simulate.network import Network
from hpcdist.simulate.topology import PRESETS, named, uniform_topology
from hpcdist.tools.planner.language_model import MODELS, LanguageModel
from hpcdist.tools.planner.training_step import ParallelDegrees, TrainingStep
from hpcdist.tools.planner.training_step.compute import FITTED
from hpcdist.tools.planner.training_step.placement import slots_needed

Floats = NDArray[np.float64]
# The fitted constants, in a form in which the time of a step is nearly linear: 1 / GEMM efficiency, and a traffic.
CONSTANTS = np.array([1 / GEMM_EFFICIENCY, FITTED.elementwise])
GRID = np.array([*product(1 / np.arange(0.4, 0.905, 0.01), np.arange(0, 30.1, 0.5))])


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
