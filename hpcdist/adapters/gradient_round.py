"""One all-reduce of all gradients of a PyTorch model, started bucket by bucket as the gradients appear."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hpcdist.adapters.backend.engine import Engine
from hpcdist.adapters.backend.work import Work
from hpcdist.adapters.gradient_guard import get_gradient, set_gradient
from hpcdist.optim.layers import layers_of
from hpcdist.sgd.reduction.buckets import buckets_of


class GradientBuffers:
    """The flat buckets of a list of parameters. Parameters are identified by their index in that list.

    Args:
        parameters: All parameters.
        bucketed: Those that get a place in a bucket. Any gradient of the others is all-reduced by itself.
        bucket_bytes: Minimum size of a bucket, or 0 for one bucket per dtype.

    Attributes:
        buckets: (flat tensor, its parameters), roughly in the order of the backward pass.
        places: Each bucketed parameter's part of its bucket, with the parameter's shape and memory format.
    """

    def __init__(self, parameters: Sequence[Tensor], bucketed: Collection[int], bucket_bytes: int) -> None:
        self.parameters = parameters
        self.buckets: list[tuple[Tensor, list[int]]] = []
        self.places: dict[int, Tensor] = {}
        for dtype in dict.fromkeys(parameters[index].dtype for index in sorted(bucketed)):
            shapes = {str(i): tuple(parameters[i].shape) for i in sorted(bucketed) if parameters[i].dtype == dtype}
            for bucket in buckets_of(layers_of(shapes), dtype.itemsize, bucket_bytes):
                flat = torch.zeros(bucket.stop - bucket.start, dtype=dtype, device="cpu")
                self.buckets.append((flat, [int(layer.name) for layer in bucket.layers]))
                for layer in bucket.layers:
                    like = torch.empty_like(parameters[int(layer.name)], device="meta")
                    offset = layer.start - bucket.start
                    self.places[int(layer.name)] = flat.as_strided(like.shape, like.stride(), offset)
        self.buckets.sort(key=lambda bucket: -bucket[1][0])


class Round:
    """Moves each gradient out of its parameter, all-reduces it in the background, and adds the result back.

    Between `take` and `apply`, a parameter's `.grad` holds only what later backward passes add, so those never write
    to memory that is being reduced. As in DDP, the result is copied into the gradient's own memory, because the program
    may keep that, and the next round overwrites the buckets.

    Attributes:
        taken: The parameters whose gradients have been moved.
        is_closed: Whether all have.
    """

    def __init__(self, engine: Engine, buffers: GradientBuffers, op: str = "avg") -> None:
        self._engine, self._buffers, self._op = engine, buffers, op
        self.taken: set[int] = set()
        self.is_closed = False
        self._started = 0  # buckets
        self._jobs: list[Work] = []
        self._kinds = [[0, 0] for _ in buffers.parameters]  # whether a rank has a dense gradient; sparse dimensions
        self._unbucketed: dict[int, Tensor] = {}
        self._originals: dict[int, tuple[weakref.ref[Tensor], Tensor]] = {}  # each taken gradient, and its memory
        self._results: dict[int, Tensor] = {}
        self._flags: list[int] = []

    def take(self, index: int) -> None:
        """Move one parameter's gradient, which may be None, and start the buckets that are now full."""
        parameter, place = self._buffers.parameters[index], self._buffers.places.get(index)
        gradient: Any = None
        if place is None or place.dtype == parameter.dtype:  # a converted parameter must wait for its new bucket
            gradient = get_gradient(parameter)
            set_gradient(parameter, None)
        self.taken.add(index)
        is_dense = gradient is not None and not gradient.is_sparse
        if gradient is not None:
            self._kinds[index] = [1, 0] if is_dense else [0, gradient.sparse_dim()]
            if place is None or not is_dense:
                self._unbucketed[index] = gradient.detach().clone() if is_dense else gradient.detach()
        if is_dense and not gradient.requires_grad and 0 not in gradient.stride():  # it can take the result
            self._originals[index] = weakref.ref(gradient), gradient.data
        if place is not None:
            place.copy_(gradient.detach()) if is_dense else place.zero_()
        for flat, members in self._buffers.buckets[self._started :]:
            if not self.taken.issuperset(members):
                break
            self._jobs.append(self._engine.submit(partial(self._engine.collectives.allreduce, flat, self._op), [flat]))
            self._started += 1

    def has_kept_gradients(self) -> bool:
        """Return whether another tensor shares a taken gradient's memory, so that a use need not read `.grad`."""
        storages = Counter(memory.untyped_storage()._cdata for _, memory in self._originals.values())
        # The storage's Python object is one more user.
        return any(torch._C._storage_Use_Count(storage) > own + 1 for storage, own in storages.items())

    def close(self, flags: Sequence[bool] = ()) -> None:
        """Take the remaining gradients. `apply` returns, for each of `flags`, whether it is true on any rank."""
        for index in reversed(range(len(self._kinds))):
            if index not in self.taken:
                self.take(index)
        self.is_closed = True
        self._jobs.append(self._engine.submit(partial(self._reduce_rest, flags), []))

    def _reduce_rest(self, flags: Sequence[bool]) -> None:
        """Find out which gradients exist on any rank, and all-reduce those that are sparse or have no bucket."""
        allreduce, count = self._engine.collectives.allreduce, 2 * len(self._kinds)
        numbers = torch.tensor([*(each for kind in self._kinds for each in kind), *flags], device="cpu")
        allreduce(numbers, "max")
        self._flags = numbers[count:].tolist()
        for index, (dense, sparse_dim) in enumerate(numbers[:count].view(-1, 2).tolist()):
            parameter, own = self._buffers.parameters[index], self._unbucketed.pop(index, None)
            parts = [self._buffers.places[index]] if dense and index in self._buffers.places else []
            if dense and not parts:
                parts.append(torch.zeros_like(parameter) if own is None or own.is_sparse else own)
                allreduce(parts[-1], self._op)
            if sparse_dim:
                parts.append(own if own is not None and own.is_sparse else _sparse_zeros(parameter, sparse_dim))
                allreduce(parts[-1], self._op)
            if parts:
                self._results[index] = parts[0].add_(parts[1]) if len(parts) > 1 else parts[0]

    def apply(self) -> list[int]:
        """Wait for the closed round, add its results to the gradients, and return the flags of `close`.

        A parameter for which no rank had a gradient gets none.
        """
        for job in self._jobs:
            job.wait()
        for index, result in self._results.items():
            parameter = self._buffers.parameters[index]
            if (later := get_gradient(parameter)) is not None:
                result = later.detach() + result if result.is_sparse else result.add_(later.detach())
            if index in self._originals and not result.is_sparse:
                reference, memory = self._originals[index]
                original = reference()
                result = (memory if original is None else original).copy_(result)
            elif index in self._buffers.places and not result.is_sparse:
                result = result.clone()
            set_gradient(parameter, result)
        return self._flags


def _sparse_zeros(like: Tensor, sparse_dim: int) -> Tensor:
    indices = torch.empty((sparse_dim, 0), dtype=torch.int64, device="cpu")
    values = like.detach().new_empty((0, *like.shape[sparse_dim:]))
    return torch.sparse_coo_tensor(indices, values, like.shape, check_invariants=False)
