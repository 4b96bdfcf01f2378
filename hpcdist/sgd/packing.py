"""Check a program's gradients, and copy them into the flat buffer that is reduced."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Any

import numpy as np

from hpcdist.device import accelerator_of
from hpcdist.device.transfers import like, on_host
from hpcdist.kernels.bucket import copy_tensors
from hpcdist.kernels.host_loops import loops_for
from hpcdist.kernels.segments import Segments
from hpcdist.optim.layers import is_on_gpu, views
from hpcdist.optim.tiles import LAYER, UNCACHED, tile_table, with_format
from hpcdist.sgd import tree
from hpcdist.sgd.arguments import as_array, problem_with_gradient
from hpcdist.sgd.gradients import Gradients
from hpcdist.sgd.reduction.buckets import Bucket


class Packer:
    """Takes the gradients of one step after another. An invalid one is noted, so that all ranks can raise later.

    Args:
        gradients: The flat buffer and its reduction.
        structure: That of the parameters.

    Attributes:
        has_seen_jax: Whether a gradient has ever been a JAX array.
        problem: What is wrong with this step's gradients, or "".
        unused: The names of the layers for which this rank has passed None.
        taken: The names of the layers that `add` has got.
    """

    def __init__(self, gradients: Gradients, structure: tree.Structure) -> None:
        self._gradients = gradients
        self._structure = structure
        self.has_seen_jax = False
        self._layers = gradients.partition.layers
        self._numbers = {layer.name: layer.number for layer in self._layers}
        self._shapes = tuple(layer.shape for layer in self._layers)
        shapes = {layer.name: layer.shape for layer in self._layers}
        self._views = [*views(gradients.local, shapes).values()]
        self._tiles = [tile_table(bucket.layers) for bucket in gradients.partition.buckets]
        self._loops = None if accelerator_of(gradients.local) else loops_for()
        self._gpu_buckets: list[GpuBucket] = []
        if is_on_gpu(gradients.local):
            self._gpu_buckets = [GpuBucket(gradients.local, bucket) for bucket in gradients.partition.buckets]
        self._flat = with_format(gradients.local)
        self._bypasses_caches = bool(gradients.node) and gradients.local.nbytes >= UNCACHED  # nothing reads it soon
        self.begin()

    def begin(self) -> None:
        """Prepare for the next step."""
        self.problem = ""
        self.unused: set[str] = set()
        self.taken: set[str] = set()

    def add(self, path: str, gradient: Any, share: float) -> None:
        """Take the gradient of the parameter or subtree `path`, times `share`, and start each bucket that is full."""
        leaves = sorted(self._leaves(path, gradient), key=lambda leaf: -self._numbers.get(leaf[0], 0))
        for name, leaf in leaves:  # the last layer first, which is the order of the buckets
            if name not in self._numbers:
                self._note(f"there is no parameter {name!r}")
            elif name in self.taken:
                self._note(f"the gradient of {name!r} was passed twice in one step")
            else:
                self.taken.add(name)
                self._look_for_jax([leaf])
                self._write(self._numbers[name], leaf, share)
                self._gradients.ready(name)

    def _leaves(self, path: str, gradient: Any) -> Iterator[tuple[str, Any]]:
        """Yield the name and the gradient of each leaf. None for a subtree stands for all parameters below it."""
        for name, leaf in tree.leaves_of(gradient, path, self._numbers):
            if leaf is None and name not in self._numbers:
                yield from ((below, None) for below in self._numbers if below.startswith(f"{name}/"))
            else:
                yield name, leaf

    def reduce(self, rest: Any, share: float) -> None:
        """Take the remaining gradients, and complete all buckets, also after a problem, so that no rank waits."""
        if not self.taken and share:
            leaves = self._structure.leaves(rest)
            # The usual case: all gradients at once, which takes no Python for each layer.
            if leaves and not _has_masked_array(leaves):
                self._look_for_jax(leaves)
                self._gradients.reduce_all(lambda bucket: self._pack(bucket, leaves, share))
                return
        if tree.is_branch(rest):
            self.add("", rest, share)
        elif rest is not None:
            self._note(f"gradients must be a dict or list like the parameters, got {type(rest).__name__}")
        missing = [name for name in self._numbers if name not in self.taken]
        if missing and share:
            self._note(f"there is no gradient for {missing[0]!r}; pass None if it was not used")
        self.add("", dict.fromkeys(missing), share)
        self._gradients.wait()

    def _look_for_jax(self, leaves: Iterable[Any]) -> None:
        if "jax" in sys.modules and not self.has_seen_jax:
            self.has_seen_jax = any(kind.__module__.startswith("jax") for kind in set(map(type, leaves)))

    def _pack(self, bucket: int, leaves: tuple[Any, ...], share: float) -> None:
        """Fill a bucket with one C loop or kernel, and write the layers that it cannot take one by one."""
        tiles = self._tiles[bucket]
        if self._loops:
            remaining = self._loops.pack_layers(tiles, leaves, self._shapes, *self._flat, share, self._bypasses_caches)
        elif self._gpu_buckets and self._gpu_buckets[bucket].pack(leaves, share):
            remaining = []
        else:
            remaining = tiles[:, LAYER].tolist()
        for number in remaining:
            self._write(number, leaves[number], share)

    def _write(self, number: int, gradient: Any, share: float) -> None:
        target = self._views[number]
        if gradient is not None:
            gradient = as_array(gradient)
            if hasattr(gradient, "hardmask") and np.ma.is_masked(gradient):
                self._note(f"the gradient of {self._layers[number].name!r} has masked values; pass gradient.filled(0)")
            self._note(problem_with_gradient(self._layers[number].name, gradient, target))
        if gradient is None or self.problem or not share:  # the mean of no samples may be NaN
            target[...] = 0
            self.unused.add(self._layers[number].name)
        else:
            if self._gpu_buckets and gradient.device != target.device:
                gradient = like(target, on_host(gradient))  # this GPU's stream does not wait for the other's
            np.multiply(gradient, share, out=target, casting="unsafe")

    def _note(self, problem: str) -> None:
        self.problem = self.problem or problem


def _has_masked_array(leaves: Iterable[Any]) -> bool:
    return "numpy.ma" in sys.modules and any(hasattr(kind, "hardmask") for kind in set(map(type, leaves)))


class GpuBucket:
    """Fills one bucket of a flat gradient on a GPU, with two launches however many layers it has."""

    def __init__(self, flat: Any, bucket: Bucket) -> None:
        layers = bucket.layers
        self._values = flat[bucket.start : bucket.stop]
        self._numbers = slice(layers[0].number, layers[-1].number + 1)
        self._shapes = [layer.shape for layer in layers]
        starts = [layer.start - bucket.start for layer in layers]
        self._segments = Segments([layer.size for layer in layers], starts=starts)

    def pack(self, leaves: tuple[Any, ...], share: float) -> bool:
        """Write this bucket's `leaves` times `share`. Return False unless all are valid, contiguous and alike."""
        values = self._values
        arrays = leaves[self._numbers]
        # `map` and `attrgetter` run no Python code for each layer.
        if {*map(type, arrays)} != {type(values)} or [*map(attrgetter("shape"), arrays)] != self._shapes:
            return False
        dtype = arrays[0].dtype
        layouts = {*map(attrgetter("dtype", "flags.c_contiguous", "data.device_id"), arrays)}
        if layouts != {(dtype, True, values.data.device_id)}:
            return False
        if dtype.kind != "f" and dtype != values.dtype:
            return False
        packed = values if dtype == values.dtype else np.zeros_like(values, dtype)
        pointers = np.array([*map(attrgetter("data.ptr"), arrays)], np.uint64)
        copy_tensors("pack", packed, self._segments.on.put(pointers), self._segments)
        np.multiply(packed, share, out=values, casting="unsafe")
        return True
