"""MPI program of `hpcdist bench mesh`: time training with combined data, pipeline and expert parallelism.

Rank 0 then repeats the training alone to verify the losses.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from hpcdist.data.sample_source import SampleSource
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.parallel.mesh import Mesh
from hpcdist.parallel.pipeline.order import Cell, format_cell
from hpcdist.parallel.pipeline.simulation import Costs, simulate
from hpcdist.parallel.pipeline.stage import Stage
from hpcdist.simulate.placement import place
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import together
from hpcdist.tools.bench.harness.timed_kernels import Device
from hpcdist.tools.bench.mesh.report import BLOCKS, PLACED, MeshResult, Part
from hpcdist.tools.cluster import plan
from hpcdist.tools.cluster.topology import topology_of
from hpcdist.tools.planner.traffic import traffic
from hpcdist.train.inputs import open_data
from hpcdist.train.models import model_for
from hpcdist.train.resuming import reduction_order
from hpcdist.train.settings.config import MOE, Config
from hpcdist.train.step.model_parallel import ModelParallel, order_of
from hpcdist.train.step.trainer import Trainer
from hpcdist.util.sampling import Spread

SAMPLES = 4  # samples per rank in a micro-batch


class PaddedStage:
    """Wrapper that makes each pass of a pipeline stage last at least `seconds`, to simulate a GPU's compute time."""

    def __init__(self, stage: Stage, device: Device, seconds: float) -> None:
        self.stage, self.device, self.seconds = stage, device, seconds

    def _padded(self, run_pass: Callable[..., Any], *arguments: Any) -> Any:
        began = time.perf_counter()
        result = run_pass(*arguments)
        self.device.compute(began + self.seconds - time.perf_counter())
        return result

    def forward(self, number: int, x: NDArray) -> NDArray:
        """Run the forward pass of micro-batch `number`, then wait until the pass has taken its minimum time."""
        return self._padded(self.stage.forward, number, x)

    def by_input(self, number: int, delta: NDArray) -> NDArray:
        """Compute the input gradient of micro-batch `number`, then wait until the pass has taken its minimum time."""
        return self._padded(self.stage.by_input, number, delta)

    def by_weights(self, number: int) -> None:
        """Compute the weight gradient of micro-batch `number`, then wait until the pass has taken its minimum time."""
        self._padded(self.stage.by_weights, number)

    def forget(self, number: int) -> None:
        """Release the activations of micro-batch `number`."""
        self.stage.forget(number)


def work(
    found: ResultCollector[Part],
    stages: int,
    sharers: int,
    experts: int,
    schedule: str,
    micro_batches: int,
    milliseconds: float,
    steps: int,
    links: dict[str, Any],
) -> None:
    """Time training steps with `stages` pipeline stages and expert-parallel degree `sharers`. Collective.

    If the hosts span several racks, the steps are also timed with the rank placement that `hpcdist place` recommends.
    """
    comm, seconds = found.comm, milliseconds / 1e3
    samples = SAMPLES * micro_batches * comm.size // stages
    shared: dict[str, Any] = {"pp": stages, "ep": sharers, "experts": experts, "schedule": schedule}
    config = Config(model=MOE, accumulate=micro_batches, batch=samples, epochs=99, **shared)
    with open_data(comm, config) as data, threadpool_limits(1, "blas"):
        orders = {BLOCKS: [*range(comm.size)]}
        if links["racks"] > 1:
            orders[PLACED] = _placed(config, data, plan.network(comm.size, **links))
        for name, hosts in orders.items():
            ranks: Any = comm.Split(0, hosts.index(comm.rank))
            found.part.rows.append(_measure(ranks, config, data, seconds, steps, name))
            ranks.Free()
            found.write()


def _placed(config: Config, data: SampleSource, network: plan.Network) -> list[int]:
    """Return the host of each rank, chosen from the predicted traffic between ranks."""
    model = model_for(config, data.sample_shape, data.classes)
    gradients = 4 * model.size / (config.pp * config.ep)
    activations = 4 * SAMPLES * config.parts * math.prod(model.shapes["positions"])
    model.close()
    sent = traffic(len(network.hosts), config.pp, config.ep, gradients, activations, config.top_k * activations)
    return place(np.sum([*sent.values()], axis=0), topology_of(network).distances()).tolist()


def _measure(
    comm: MPI.Intracomm, config: Config, data: SampleSource, seconds: float, steps: int, placement: str
) -> MeshResult:
    """Time `steps` training steps in which every forward or backward pass takes at least `seconds`. Collective."""
    mesh, order = Mesh.of(comm.size, comm.rank, config.pp, config.ep), order_of(config)
    times, losses, spans = list[float](), list[float](), list[tuple[int, str, float, float]]()

    def watch(cell: Cell, began: float) -> None:
        spans.append((comm.rank, format_cell(cell), began - zero, time.perf_counter() - zero))

    strategy = ModelParallel(comm, config, data, mesh, order)
    trainer = Trainer(
        comm, config, strategy.model, data, reduction_order.execution(config, comm.size, 1, None), strategy=strategy
    )
    pipeline, share, device = strategy.pipeline, config.pp / order.depth, Device()
    pipeline.stages = {number: PaddedStage(stage, device, seconds * share) for number, stage in pipeline.stages.items()}
    pipeline.watch = watch
    for _ in range(steps):
        spans.clear()
        comm.Barrier()
        zero = time.perf_counter()
        times.append(together(comm, lambda: losses.append(trainer.step()[0].loss)))
    trainer.close()
    different = _different(config, data, losses) if comm.rank == 0 else None
    sleeping_barrier(comm)
    everywhere = sorted(span for each in comm.allgather(spans) for span in each)
    predicted = simulate(order, Costs(seconds, seconds, seconds)).seconds
    shape = mesh.copies, config.pp, config.ep, config.schedule, config.parts
    return MeshResult(
        *shape, seconds, predicted, Spread.of(times[1:] or times), comm.bcast(different), everywhere, placement
    )


def _different(config: Config, data: SampleSource, losses: list[float]) -> float:
    """Return the largest relative difference between `losses` and the losses of a single-rank run."""
    alone, comm = Config(**{**config.lasting(), "pp": 1, "ep": 1, "accumulate": 1}), MPI.COMM_SELF
    model = model_for(alone, data.sample_shape, data.classes)
    trainer = Trainer(comm, alone, model, data, reduction_order.execution(alone, 1, 1, None))
    wanted = [trainer.step()[0].loss for _ in losses]
    trainer.close()
    return max(abs(one / other - 1) for one, other in zip(losses, wanted, strict=True))


if __name__ == "__main__":
    rank_results.main(work, Part)
