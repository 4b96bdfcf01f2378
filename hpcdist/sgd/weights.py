"""The parameters of a rank, and for mixed precision their half-precision copy and the loss scale."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from hpcdist._version import require
from hpcdist.checkpoint.shards import Shard
from hpcdist.optim.layers import LayerRange
from hpcdist.optim.optimizer import Array
from hpcdist.optim.precision import TYPES, LossScale
from hpcdist.sgd.entries import Entries, load_entries
from hpcdist.sgd.partition import Partition

PARAMETERS = "parameters/"  # prefix of their checkpoint entries


class Weights:
    """The flat parameters that the optimizer updates, and the copy of them that the passes compute with.

    Args:
        master: The flat parameters, float32 or float64.
        layers: Their layout.
        precision: A key of `TYPES`. It applies only to float32 parameters.
        loss_scale: A static loss scale for half precision, or 0 for a dynamic one.
        autocast: Whether the model converts the parameters itself, so that it needs no copy.

    Attributes:
        master: As given.
        layers: The layers by name.
        dtype: The dtype of the passes and of the gradient.
        compute: The flat parameters for the passes. This is `master` itself unless they need a copy in `dtype`.
        loss_scale: The loss scale, or None in full precision.
    """

    def __init__(
        self,
        master: Array,
        layers: Sequence[LayerRange],
        precision: str,
        loss_scale: float = 0.0,
        autocast: bool = False,
    ) -> None:
        self._autocast = autocast
        dtype = master.dtype if master.itemsize == 8 else TYPES[precision]
        self.dtype = np.dtype(dtype)
        if self.dtype == TYPES["bfloat16"] and type(master).__module__.startswith("cupy"):
            require("cupy", "14.0", "training in bfloat16 on a GPU")
        self.loss_scale = LossScale(loss_scale) if self.dtype.itemsize < 4 else None
        self._up_to_date: set[str] = set()  # layers of `compute`
        self.move_to(master, layers)

    def move_to(self, master: Array, layers: Sequence[LayerRange]) -> None:
        """Use another buffer with another layout from now on."""
        self.master = master
        self.layers = {layer.name: layer for layer in layers}
        needs_copy = self.loss_scale and not self._autocast
        self.compute = np.empty_like(master, dtype=self.dtype) if needs_copy else master
        self.invalidate()

    def invalidate(self) -> None:
        """Note that `master` has changed."""
        self._up_to_date.clear()

    def refresh(self, name: str) -> None:
        """Bring a layer of `compute` up to date."""
        if self.compute is not self.master and name not in self._up_to_date:
            self._up_to_date.add(name)
            layer = self.layers[name]
            self.compute[layer.start : layer.stop] = self.master[layer.start : layer.stop]

    def refresh_all(self) -> None:
        """Bring all of `compute` up to date."""
        if self.compute is not self.master:
            self.compute[...] = self.master

    def state_dict(self, partition: Partition) -> Entries:
        """Return views of the parameters that this rank holds, and of the loss scale."""
        own_names = {layer.name for bucket in partition.buckets for layer in bucket.layers}
        entries: Entries = {}
        for name, layer in self.layers.items():
            if name in own_names:
                values = self.master[layer.start : layer.stop].reshape(layer.shape)
                entries[f"{PARAMETERS}{name}"] = values if partition.holds_all else Shard.whole(values)
        if self.loss_scale:
            entries["loss scale"] = self.loss_scale.state
        return entries

    def load_state_dict(self, partition: Partition, stored: Mapping[str, Any]) -> None:
        """Continue from the entries of `state_dict`."""
        load_entries(self.state_dict(partition), stored)
        self.invalidate()
        if self.loss_scale:
            self.loss_scale.restore()
