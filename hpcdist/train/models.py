"""Construction of the model that `--model` selects: a built-in one, or the result of the user's function."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from mpi4py import MPI

from hpcdist.data.dataset import Dataset
from hpcdist.device.host import CPU
from hpcdist.models import MODELS
from hpcdist.models.custom import CustomModel
from hpcdist.models.layers import Shape
from hpcdist.models.model import Model
from hpcdist.optim.precision import TYPES
from hpcdist.parallel.experts.model import MixtureOfExperts
from hpcdist.train.config import AUTO, MOE, Config
from hpcdist.util.user_code import call_seeded, load_function, names_code


def model_of(config: Config, data: Dataset, comm: MPI.Intracomm = MPI.COMM_SELF) -> Model:
    """Build the configured model for `data`. For `moe`, the call is collective over `comm`, which shares the experts.

    Raises:
        ValueError: The model does not support the data, or the user's function fails or returns something else.
    """
    if not names_code(config.model):
        return model_for(config, data.sample_shape, data.classes, comm)
    wanted = inspect.signature(load_function(config.model)).parameters
    arguments = {name: getattr(data, name) for name in ("sample_shape", "classes") if name in wanted}
    return _adapted(config, partial(call_seeded, config.model, config.seed, **arguments))


def model_for(config: Config, sample_shape: Shape, classes: int, comm: MPI.Intracomm = MPI.COMM_SELF) -> Model:
    """Build the configured built-in model. See `model_of`."""
    if config.model == MOE:
        dtype = TYPES[config.precision]
        return MixtureOfExperts(sample_shape, classes, config.experts, config.top_k, comm, dtype)
    return MODELS[config.model](sample_shape, classes)


def _adapted(config: Config, make: Callable[[], Any]) -> Model:
    had_torch, made = "torch" in sys.modules, make()
    if "torch" in sys.modules and isinstance(made, sys.modules["torch"].nn.Module):
        from hpcdist.adapters.torch_model import TorchModel

        if config.device != CPU:
            raise ValueError(f"a PyTorch model supports only --device {CPU}, got --device {config.device}")
        # If the function itself imported PyTorch, its generator could not be seeded before that call.
        return TorchModel(make, config.loss, config.batch, made if had_torch else None)
    if config.loss != AUTO:
        raise ValueError(f"--loss {config.loss} needs a PyTorch model; any other model computes its loss itself")
    if isinstance(made, Model):
        return made
    if not (hasattr(made, "loss_and_gradients") and getattr(made, "parameters", None)):
        raise ValueError(
            f"{config.model} must return a torch.nn.Module, or an object with `parameters` and `loss_and_gradients`, "
            f"got {made!r:.80}"
        )
    return CustomModel(made)
