"""The names and the shards of the arrays that a training checkpoint stores."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import numpy as np

from hpcdist.checkpoint.extra_state import EXTRA_STATE, decode, encode_supported
from hpcdist.checkpoint.layout import STATE_DICT
from hpcdist.checkpoint.shards import Shard
from hpcdist.gradients import codec_state
from hpcdist.gradients.reducer import Reducer
from hpcdist.models.model import Model, views
from hpcdist.optim.optimizer import Optimizer
from hpcdist.train.strategy import DataParallel

PARAMETERS, BUFFERS = "parameters/", "buffers/"  # prefixes; frozen parameters count as buffers


class Holder(Protocol):
    """The parts of a `Trainer` that hold its state."""

    done: int
    model: Model
    parameters: np.ndarray
    strategy: DataParallel
    reducer: Reducer
    optimizer: Optimizer

    @property
    def is_sharded(self) -> bool:
        """Whether each rank updates only some of the parameters."""


def held_ranges(trainer: Holder) -> list[tuple[int, int]]:
    """Return the ranges of the flat parameters that this rank computes with."""
    return [(bucket.start, bucket.stop) for bucket in trainer.reducer.buckets]


def in_whole_model(trainer: Holder, ranges: Sequence[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    """Return the place in the whole model's flat parameters of one range of each of this rank's buckets."""
    shifts = trainer.reducer.shifts
    return tuple((start + shift, stop + shift) for (start, stop), shift in zip(ranges, shifts, strict=True))


def untrained_arrays(model: Model) -> dict[str, np.ndarray]:
    """Return a model's buffers and frozen parameters, under the names that a checkpoint gives them."""
    return {f"{BUFFERS}{name}": each for name, each in {**model.frozen, **model.buffers}.items()}


def model_metadata(model: Model) -> dict[str, Any]:
    """Return the checkpoint metadata from which `hpcdist checkpoint export` rebuilds a PyTorch state dict."""
    names = {
        key: f"{PARAMETERS if name in model.shapes else BUFFERS}{name}" for key, name in model.state_dict_names.items()
    }
    extra, _ = encode_supported(model.extra_state())
    return {key: each for key, each in {STATE_DICT: names, EXTRA_STATE: extra}.items() if each}


def load_model_metadata(model: Model, metadata: Mapping[str, Any]) -> None:
    """Restore the state that `model_metadata` has stored."""
    model.load_extra_state({key: decode(each) for key, each in metadata.get(EXTRA_STATE, {}).items()})


def of_model(trainer: Holder) -> dict[str, Any]:
    """Return this rank's parameters, buffers and frozen parameters."""
    model, strategy = trainer.model, trainer.strategy
    found = {f"{PARAMETERS}{name}": each for name, each in views(trainer.parameters, model.stored_shapes).items()}
    found |= untrained_arrays(model)
    if strategy.holds_all:
        return found
    held = {f"{PARAMETERS}{name}" for name in model.shapes.keys() - model.elsewhere}
    held |= {f"{BUFFERS}{name}" for name in strategy.untrained}
    return {name: Shard.whole(each) for name, each in found.items() if name in held}


def of_optimizer(trainer: Holder) -> dict[str, Any]:
    """Return this rank's optimizer state, with one array or shard for each layer."""
    optimizer, found = trainer.optimizer, dict[str, Any]()
    starts = {layer.name: layer.start for bucket in trainer.reducer.buckets for layer in bucket.layers}
    for name, kept in optimizer.kept.items():
        for layer in optimizer.layers:
            values, first = kept[layer.at : layer.at + layer.stop - layer.start], layer.start - starts[layer.name]
            shard = Shard(values, layer.shape, ((first, first + values.size),))
            found[f"optimizer/{name}/{layer.name}"] = shard if trainer.is_sharded else values.reshape(layer.shape)
    return found | {f"optimizer/{name}": each for name, each in optimizer.state().items() if name not in optimizer.kept}


def of_codec(trainer: Holder) -> dict[str, Any]:
    """Return the compression state of this rank's layers, summed over their replicas. Collective."""
    found, ranges = codec_state.gather(trainer.reducer, trainer.done), held_ranges(trainer)
    if trainer.strategy.holds_all:
        return found
    flat, places = _flat_names(trainer), in_whole_model(trainer, ranges)
    return {
        name: Shard(np.concatenate([each[start:stop] for start, stop in ranges]), (trainer.model.size,), places)
        if name in flat
        else Shard.whole(each)
        for name, each in found.items()
    }


def _flat_names(trainer: Holder) -> set[str]:
    """Return the names of the compression state that has an element for each parameter."""
    return {name for each in trainer.reducer.sums for name in each.apart}


def load_codec(trainer: Holder, arrays: Mapping[str, Any]) -> None:
    """Continue the compression from a result of `of_codec`, or from whole arrays."""
    found = {name: each.values if isinstance(each, Shard) else each for name, each in arrays.items()}
    ranges = held_ranges(trainer)
    for name in () if trainer.strategy.holds_all else _flat_names(trainer):
        if isinstance(stored := arrays[name], Shard):
            parts = [values for _, _, values in stored.parts()]
        else:
            parts = [stored[start:stop] for start, stop in in_whole_model(trainer, ranges)]
        found[name] = np.zeros_like(parts[0], shape=trainer.parameters.size)
        for (start, stop), values in zip(ranges, parts, strict=True):
            found[name][start:stop] = values
    codec_state.restore(trainer.reducer, trainer.done, found)
