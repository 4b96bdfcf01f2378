"""Keep the replicas of a model equal where the optimizer does not, and notice if they drift apart all the same."""

from __future__ import annotations

from typing import Any

import numpy as np
from mpi4py import MPI
from xxhash import xxh3_64_intdigest

from hpcdist.checkpoint.extra_state import decode, encode_all, encode_supported
from hpcdist.checkpoint.host import in_host
from hpcdist.checkpoint.spreading import allgather_objects
from hpcdist.device.transfers import like, on_host
from hpcdist.errors import AgreedError
from hpcdist.models.layers import Arrays, NameCallback
from hpcdist.mpi.collective_errors import Failure, agree, on_all, raise_together
from hpcdist.optim.layers import views
from hpcdist.train.step.buffer_broadcast import BufferBroadcast
from hpcdist.train.step.strategy import DataParallel
from hpcdist.train.step.user_errors import UserCodeError
from hpcdist.util.notes import note
from hpcdist.util.user_code import describe_failure

MOST_FROZEN_BYTES = 16 << 20  # a copy of more, such as the base of LoRA, costs too much memory


class Replicas:
    """Spreads what the passes of each rank change besides the gradient. Call `watch` before them, and `unify` after.

    Buffers and extra state are copied from one replica. Some modules also write to their parameters, as an embedding
    with `max_norm` does to the rows that it looks up. Every replica then gets the elements that any of them changed.

    Args:
        strategy: Says which ranks are replicas, and what this rank holds.
        parameters: The flat parameters.

    Attributes:
        may_differ: Whether passes have run unwatched since the last `check`.
        warnings: Messages for the user, which the caller removes.
        error: Why this rank could not take the extra state of another, or "".
    """

    def __init__(self, strategy: DataParallel, parameters: np.ndarray) -> None:
        self._strategy = strategy
        self._model = strategy.model
        self._parameters = parameters
        self._has_extra_state = bool(self._model.extra_state())
        self._has_buffers = self._model.runs_user_code or bool(self._model.buffers)  # a module may yet set one
        self._has_large_frozen = sum(values.nbytes for values in self._model.frozen.values()) > MOST_FROZEN_BYTES
        self._written: set[str] | None = None  # the parameters that passes write to, once one has shown that
        self._before: Arrays = {}  # copies of the watched parameters from before the passes
        self._extra_before: dict[str, Any] = {}
        self._has_backup = False  # of the buffers and the extra state; `unify` renews it
        self.error = ""
        self.may_differ = False
        self._is_first = True
        self._broadcast = BufferBroadcast([])

    @property
    def has_seen_writes(self) -> bool:
        """Whether a pass has written to a parameter, as far as this rank knows."""
        return bool(self._written or self._model.rewritten)

    def _own_parameters(self) -> Arrays:
        """Return the trained and the frozen parameters that this rank holds."""
        model = self._model
        untrained = model.frozen if self._strategy.holds_all else self._strategy.untrained
        layers = views(self._parameters, model.stored_shapes)
        trained = {name: values for name, values in layers.items() if name not in model.elsewhere}
        frozen = {name: values for name, values in model.frozen.items() if name in untrained}
        return trained | frozen

    def watch(self, need: NameCallback, everything: bool, spare: np.ndarray | None = None) -> None:
        """Copy the parameters that the next passes are known to write to, or all of them.

        Args:
            need: Waits until a trained parameter is up to date.
            everything: Whether to copy all. That is also done at the first call. Large frozen ones are left
                out, unless they are known to be written.
            spare: A buffer like the flat parameters that is free until `unify`, to hold the copies.
        """
        if not self._has_backup:
            self._buffer_broadcast().back_up()
            self._extra_before = encode_supported(self._model.extra_state())
            self._has_backup = True
        if self._model.rewritten and self._strategy.replicas.size == 1:  # only for `roll_back`
            for name, values in self._model.views_of(self._parameters).items():
                if name in self._model.rewritten:
                    need(name)
                    self._before[name] = values.copy()
        everything = everything or self._written is None
        self.may_differ |= not everything
        can_drift = self._model.runs_user_code and self._strategy.replicas.size > 1
        if can_drift and (everything or self._written):
            self._copy_parameters(need, everything, spare)

    def _copy_parameters(self, need: NameCallback, everything: bool, spare: np.ndarray | None) -> None:
        """Fill `_before`, from which `unify` learns what the passes have written. See `watch`."""
        model = self._model
        if spare is None and everything:  # the allocator would keep the memory of many small copies
            if self._strategy.config.shadow:  # every step gets here, so downloading the parameters would be slow
                spare = np.empty_like(self._parameters)
            else:  # a rare step must not need more GPU memory than the others
                spare = np.empty(self._parameters.shape, self._parameters.dtype)
        spare_views = {} if spare is None else views(spare, model.stored_shapes)
        for name, values in self._own_parameters().items():
            is_candidate = everything and (
                name in model.shapes or not self._has_large_frozen or name in model.rewritten
            )
            if is_candidate or name in (self._written or ()):
                if name in model.shapes:
                    need(name)
                self._before[name] = spare_views[name] if name in spare_views else _space_for(values, spare)
                self._before[name][...] = like(self._before[name], values)

    def state(self) -> list[str] | None:
        """Return the parameters that passes write to, if this rank knows that for the whole model."""
        if self._written is None or not self._strategy.holds_all:
            return None
        return sorted(self._written)

    def restore(self, state: list[str] | None) -> None:
        """Continue from a result of `state`, so that the first step need not copy all parameters."""
        self._has_backup = False
        if state is not None:
            self._written = set(state)

    def _buffer_broadcast(self) -> BufferBroadcast:
        """Return the broadcast of this rank's buffers. It is rebuilt if a module has replaced one."""
        strategy = self._strategy
        buffers = self._model.buffers
        own_names = buffers if strategy.holds_all else strategy.untrained
        arrays = [values for name, values in buffers.items() if name in own_names]
        if not self._broadcast.is_for(arrays):
            self._broadcast = BufferBroadcast(arrays)
        return self._broadcast

    def roll_back(self) -> None:
        """Undo what failed passes have changed, in place of `unify`."""
        parameters = self._own_parameters() if self._before else {}
        while self._before:
            name, before = self._before.popitem()
            parameters[name][...] = like(parameters[name], before)
        backup = self._broadcast
        backup.roll_back(self._buffer_broadcast())
        self._model.load_extra_state({key: decode(value) for key, value in self._extra_before.items()})

    def unify(self) -> None:
        """Give all replicas the same parameters, buffers and extra state. Collective.

        Raises:
            UserCodeError: On all ranks, if the model fails to return its extra state. `roll_back` is still possible.
        """
        strategy = self._strategy
        is_first = self._is_first and self._model.runs_user_code
        if is_first:  # buffers that cannot be saved usually show in the first step
            on_all(strategy.comm, lambda: self._model.buffers)
        self._is_first = False
        _, shards = strategy.place
        source = shards - 1  # the last shard of a batch is never empty
        if self._has_extra_state:
            self._unify_extra_state(source)
        if strategy.replicas.size == 1:
            self._before.clear()
            if self._has_buffers:
                self._buffer_broadcast().back_up()
            return
        if self._before:
            self._merge_parameters()
        if is_first and self._has_large_frozen:  # their changes are not merged, so a later check would lose more steps
            self._require_equal([*self._model.frozen], "in the first step")
        if self._has_buffers:
            self._buffer_broadcast().run(strategy.replicas, source)

    def _unify_extra_state(self, source: int) -> None:
        """Give all ranks the extra state of replica `source`. Collective over all training ranks."""
        strategy = self._strategy
        own = {}
        problem = None
        try:
            own = encode_all(self._model.extra_state())
        except Exception as error:
            where = describe_failure(error, strategy.config.model)
            problem = Failure.of(error, f"the extra state cannot be read: {where}")
        own_keys = own if strategy.holds_all else strategy.untrained
        sent = {key: value for key, value in own.items() if key in own_keys and strategy.replicas.rank == source}
        problems, parts = zip(*allgather_objects(strategy.comm, (problem, sent)), strict=True)
        raise_together(problems, UserCodeError)
        received = {key: value for part in parts for key, value in part.items()}
        changed = {key: value for key, value in received.items() if key in own and value != own[key]}
        self._extra_before = own | changed
        try:
            self._model.load_extra_state({key: decode(value) for key, value in changed.items()})
        except Exception as error:
            where = describe_failure(error, strategy.config.model)
            text = f"the extra state cannot be set: {where}; nothing was saved, because the replicas differ"
            self.error = Failure.of(error, text)

    def _take_changes(self, parameters: Arrays) -> dict[str, tuple[np.ndarray, np.ndarray]]:
        """Return the flat indices and the values that the passes have written, by parameter. Drop the copies."""
        changes = {}
        while self._before:
            name, before = self._before.popitem()
            now = like(before, parameters[name])
            differs = before != now
            # A GPU's mask is downloaded only if it is needed.
            indices = np.flatnonzero(on_host(differs)) if differs.any() else np.zeros(0, np.intp)
            if indices.size or name in self._model.rewritten:
                changes[name] = indices, on_host(now.take(like(now, indices)))
        return changes

    def _merge_parameters(self) -> None:
        """Apply the writes of all replicas in rank order. Collective over the replicas."""
        parameters = self._own_parameters()
        own_changes = self._take_changes(parameters)
        if self._written is None:
            self._written = set()
        for changes in allgather_objects(self._strategy.replicas, own_changes):
            for name, (indices, values) in changes.items():
                if indices.size:
                    target = parameters[name]
                    target.put(like(target, indices), like(target, values))
                self._written.add(name)
        for name, (indices, values) in own_changes.items():
            merged = on_host(parameters[name].take(like(parameters[name], indices)))
            if not np.allclose(merged, values, equal_nan=True):
                note(
                    f"warning: the ranks write different values to {name} in the forward pass; those of the last rank "
                    "are kept, so the results depend on the number of ranks",
                    key="different writes",
                )

    def _require_equal(self, names: list[str], when: str) -> None:
        """Raise `AgreedError` if one of these parameters differs between the ranks that hold it. Collective."""
        parameters = self._own_parameters()
        extremes = np.full((len(names), 2), -(2**62))  # the largest digest, and the negated smallest
        for row, name in zip(extremes, names, strict=True):
            if name in parameters:
                digest = xxh3_64_intdigest(np.ascontiguousarray(in_host(parameters[name])).data) >> 2
                row[:] = digest, -digest
        self._strategy.comm.Allreduce(MPI.IN_PLACE, extremes, MPI.MAX)
        if differing := [name for name, total in zip(names, extremes.sum(1), strict=True) if total > 0]:
            raise AgreedError(
                f"{differing[0]} differs between the ranks {when}, because the model writes to it in a way that "
                "depends on a rank's samples; keep such values in a buffer, or train on one rank"
            )

    def check(self, step: int) -> None:
        """Raise `AgreedError` on all ranks if the replicas of a user's model have drifted apart. Collective."""
        self.may_differ = False
        if self._has_extra_state:
            agree(self._strategy.comm, not self.error, self.error)
        if self._model.runs_user_code and self._strategy.comm.size > 1:
            self._require_equal([*self._model.shapes, *self._model.frozen], f"after step {step}")


def _space_for(values: np.ndarray, spare: np.ndarray | None) -> np.ndarray:
    """Allocate an array like `values`, in host memory if the copies of the other parameters are there."""
    return np.empty(values.shape, values.dtype) if isinstance(spare, np.ndarray) else np.empty_like(values)
