"""Construction of the model that `--model` selects."""

from __future__ import annotations

from mpi4py import MPI

from hpcdist.models import MODELS
from hpcdist.models.layers import Shape
from hpcdist.models.model import Model
from hpcdist.optim.precision import TYPES
from hpcdist.parallel.experts.model import MixtureOfExperts
from hpcdist.train.config import MOE, Config


def model_for(config: Config, sample_shape: Shape, classes: int, comm: MPI.Intracomm = MPI.COMM_SELF) -> Model:
    """Build the configured model. For `moe`, the experts are sharded over `comm` and the call is collective.

    Raises:
        ValueError: The model does not support this sample shape.
    """
    if config.model == MOE:
        dtype = TYPES[config.precision]
        return MixtureOfExperts(sample_shape, classes, config.experts, config.top_k, comm, dtype)
    return MODELS[config.model](sample_shape, classes)
