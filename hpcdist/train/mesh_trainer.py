"""A shorthand for a `Trainer` with the strategy `ModelParallel`."""

from __future__ import annotations

from mpi4py import MPI

from hpcdist.data.dataset import Dataset
from hpcdist.device.kinds import Device
from hpcdist.parallel.mesh import Mesh
from hpcdist.parallel.pipeline.order import Order
from hpcdist.train.config import Config
from hpcdist.train.model_parallel import ModelParallel
from hpcdist.train.trainer import Trainer
from hpcdist.train.training_state import Execution


class MeshTrainer(Trainer):
    """A `Trainer` whose ranks hold different pipeline stages or experts. See `ModelParallel` for the arguments.

    Attributes:
        mesh: This rank's position in the mesh.
        pipeline: Runs this rank's pipeline stages.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        config: Config,
        data: Dataset,
        execution: Execution,
        mesh: Mesh,
        order: Order,
        device: Device | None = None,
    ) -> None:
        strategy = ModelParallel(comm, config, data, mesh, order)
        super().__init__(comm, config, strategy.model, data, execution, device, strategy)
        self.mesh, self.pipeline = mesh, strategy.pipeline
