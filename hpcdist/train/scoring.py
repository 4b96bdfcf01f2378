"""Score the model of a checkpoint: for `hpcdist evaluate`, and for `best/` after the code was edited."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from mpi4py import MPI
from threadpoolctl import threadpool_limits

from hpcdist.checkpoint import Checkpoint
from hpcdist.checkpoint.reader import PieceReader
from hpcdist.checkpoint.spreading import allgather_objects
from hpcdist.checkpoint.tool.export import LazyArrays
from hpcdist.data.sample_source import SampleSource
from hpcdist.device.host import CPU
from hpcdist.device.kinds import by_name
from hpcdist.errors import AgreedError
from hpcdist.models import Model
from hpcdist.mpi.collective_errors import on_all, on_root
from hpcdist.mpi.threads import threads_per_rank
from hpcdist.train.models import model_of
from hpcdist.train.output.log import Scores
from hpcdist.train.saving.migration import current_name, is_flat, migrated
from hpcdist.train.saving.state import BUFFERS, TEST_BATCH, load_model_metadata, load_untrained, untrained_arrays
from hpcdist.train.settings.config import Config
from hpcdist.train.step.accuracy import Evaluator, whole_model_pass
from hpcdist.util.user_code import names_code

PARAMETERS = "parameters"  # the single array of a checkpoint with flat parameters
LAYERS = f"{PARAMETERS}/"  # prefix of the per-layer arrays

Arrays = dict[str, np.ndarray]


class StoredModel(NamedTuple):
    """A checkpoint of `hpcdist train`, with its verified parameters by layer name, and its buffers."""

    checkpoint: Checkpoint
    weights: Arrays
    untrained: Arrays


def read_model(comm: MPI.Intracomm, find: Callable[[], Checkpoint]) -> StoredModel:
    """Read the checkpoint that `find` returns on rank 0, and give it to all ranks. Collective.

    Raises:
        AgreedError: The checkpoint was not written by `hpcdist train`, or cannot be read.
    """
    stored: list[object] = []
    on_root(comm, lambda: stored.extend(_read(migrated(find()))))
    return StoredModel(*allgather_objects(comm, stored)[0])


def score(
    comm: MPI.Intracomm, config: Config, kind: str, data: SampleSource, stored: StoredModel
) -> tuple[Model, dict[str, Scores]]:
    """Build the whole model on each rank's device of type `kind`. Return it and its scores on each split. Collective.

    Raises:
        AgreedError: The weights do not fit, the user's code fails, or the test loss is not finite.
    """
    found, weights, untrained = stored
    device = on_all(comm, lambda: by_name(kind))
    with threadpool_limits(threads_per_rank(comm), "blas"):
        model = on_all(comm, lambda: _model(config, kind, data, weights, untrained))
        on_all(comm, lambda: load_model_metadata(model, found.metadata))
        if model.runs_user_code:
            model.test_batch = found.metadata.get(TEST_BATCH, config.batch)
        model.use_threads(threads_per_rank(comm))
        parameters = [weights[name] for name in ([PARAMETERS] if [*weights] == [PARAMETERS] else model.shapes)]
        flat = on_all(comm, lambda: model.parameters_on(device, np.concatenate([*map(np.ravel, parameters)])))
        run = whole_model_pass(model, flat)
        evaluator = Evaluator(comm, config, model, data, device=None if kind == CPU else device)
        scores = evaluator.all_splits(run)
        if not math.isfinite(scores["test"].loss):
            raise AgreedError(f"the test loss is {scores['test'].loss}: {evaluator.suspects('test').text}")
    return model, scores


def _read(found: Checkpoint) -> StoredModel:
    layers = [PARAMETERS] if is_flat(found) else [name for name in found.manifest.arrays if name.startswith(LAYERS)]
    if not layers or "configuration" not in found.metadata:
        raise ValueError(f"{found.path} does not contain a model saved by hpcdist train")
    with PieceReader(found) as contents:
        untrained = [name for name in contents.entries if name.startswith(BUFFERS)]
        arrays = LazyArrays(contents, layers + untrained, lambda nbytes: None)
        weights = {current_name(name).removeprefix(LAYERS): arrays[name] for name in layers}
        return StoredModel(found, weights, {current_name(name): arrays[name] for name in untrained})


def _model(config: Config, kind: str, data: SampleSource, weights: Arrays, untrained: Arrays) -> Model:
    """Build the checkpoint's model for `data`, on a device of type `kind`.

    Parameters that have been frozen or unfrozen since then move between `weights` and `untrained`.

    Raises:
        ValueError: The stored weights do not fit the data set's sample shape and number of classes.
    """
    model = model_of(config, data, device=kind)
    weights |= {name: untrained.pop(BUFFERS + name) for name in model.shapes if BUFFERS + name in untrained}
    untrained |= {BUFFERS + name: weights.pop(name) for name in model.frozen if name in weights}
    stored = {name: values.shape for name, values in weights.items()}
    own = untrained_arrays(model)
    if names_code(config.model):
        shapes = ({name: each.shape for name, each in arrays.items()} for arrays in (untrained, own))
        saved, built = stored | next(shapes), model.shapes | next(shapes)
        for name in (name for name in saved | built if saved.get(name) != built.get(name)):
            raise ValueError(
                f"{name} has shape {saved.get(name)} in the checkpoint, but {built.get(name)} in {config.model}"
            )
    if stored not in (model.shapes, {PARAMETERS: (model.size,)}):
        raise ValueError(
            f"the {config.model} of the checkpoint has layers {stored}; the samples of {config.data} have shape "
            f"{list(data.sample_shape)}, which with {data.classes} classes needs {model.shapes}"
        )
    load_untrained(model, untrained, own)
    return model
