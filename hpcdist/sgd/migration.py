"""Open the states that earlier releases stored for `DistributedOptimizer` and for the compression hook of DDP.

A state continues with today's methods. Those that have been corrected leave a mark in it: dgc since 0.7.0, and the
codecs `CORRECTED` since 0.10.0. The mark is absent or 0 in an earlier state, and in one that a release up to 0.11.0
continued from it. The digests in a stored verify.json cover the marks, so every state must keep them.

The marks of onebit and dgc are 2 since 0.12.0. A run with 1 keeps the momentum that it began with: the optimizer's
default with onebit, and the plain one in place of Nesterov's with dgc.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from hpcdist.checkpoint.migration import CODEC_MARK, DGC_MARK, HOOK_MARK, ZeroIfAbsent
from hpcdist.collectives.choose.rounding import DIRECT
from hpcdist.device.transfers import on_host
from hpcdist.optim.layers import FIRST_AXIS, LAST_AXIS, LayerRange
from hpcdist.sgd.entries import ASSIGNED_RATE, MISSED, Entries
from hpcdist.sgd.gradients import CODEC
from hpcdist.sgd.reduction import methods
from hpcdist.sgd.reduction.reducer import Reducer

CORRECTED = (methods.ONE_BIT, methods.LOW_RANK, "qsgd", "terngrad")
RESIDUAL = "lost"
FORMER_MOMENTUM, PRESENT_MOMENTUM = 1, 2  # values of the mark


class Migrated(NamedTuple):
    """A stored state in today's structure.

    Attributes:
        state: The state. The stored one is unchanged.
        warning: How the method differs from the one that the stored run had, or "".
        mark: That of later states. It stays 0 if it would be their only difference.
    """

    state: dict[str, Any]
    warning: str = ""
    mark: int = 1


# --- DistributedOptimizer ---


def current_mark(codec: str) -> int:
    """Return the mark of a new run."""
    return PRESENT_MOMENTUM if methods.family_of(codec) in (methods.ONE_BIT, methods.DEEP) else FORMER_MOMENTUM


def optimizer_marks(codec: str, mark: int) -> Entries:
    """Return the mark for an optimizer's state, if its codec has one."""
    name = _mark_of(codec)
    return {name: np.array([mark], np.int64).view(ZeroIfAbsent)} if name else {}


def unused_directions(codec: str, reducer: Reducer, output_axis: int | None) -> Entries:
    """Return zeros for the factors that PowerSGD had only up to 0.9.0. Stored digests cover these too."""
    if methods.family_of(codec) != methods.LOW_RANK:
        return {}
    used = _directions(codec, reducer, output_axis)
    return {
        CODEC + name: np.zeros(shape, np.float32).view(ZeroIfAbsent)
        for name, shape in sorted(_directions(codec, reducer, LAST_AXIS).items())
        if name not in used
    }


def current_optimizer_state(
    stored: Mapping[str, Any], codec: str, reducer: Reducer, output_axis: int | None
) -> Migrated:
    """Return an optimizer's state of any release in today's structure. This does not communicate."""
    state = {ASSIGNED_RATE: np.zeros(1), MISSED: np.zeros(len(_layers_of(reducer)), np.int64), **stored}
    mark = _mark_of(codec)
    if not mark:
        return Migrated(state)
    if mark in state and state[mark][0]:
        return Migrated(state, mark=int(state[mark][0]))
    family = methods.family_of(codec)
    if family == methods.ONE_BIT and CODEC + RESIDUAL in state:
        state[CODEC + RESIDUAL] = _in_column_order(state[CODEC + RESIDUAL], reducer, output_axis)
    elif family == methods.LOW_RANK:
        earlier = _directions(codec, reducer, LAST_AXIS)
        for name, shape in _directions(codec, reducer, output_axis).items():
            if name not in earlier:
                state[CODEC + name] = np.zeros(shape, np.float32)  # the next step draws them
    warning = _warning(codec, reducer, output_axis)
    return Migrated(state, warning, current_mark(codec) if warning else 0)


def _mark_of(codec: str) -> str:
    family = methods.family_of(codec)
    if family == methods.DEEP:
        return DGC_MARK
    return CODEC_MARK if family in CORRECTED else ""


def _in_column_order(residual: Any, reducer: Reducer, output_axis: int | None) -> Any:
    """Return a residual that has the order of the parameters in the order of the columns of 1-bit SGD."""
    from hpcdist.sgd.reduction.matrices import ColumnLayout

    order = ColumnLayout(_layers_of(reducer), output_axis, 0, len(reducer.gradient)).order
    if order is None or getattr(residual, "shape", None) != order.shape:  # the caller refuses another shape
        return residual
    return on_host(residual)[order]


# --- the compression hook ---


def hook_marks(codec: str, is_marked: bool) -> dict[str, bool]:
    """Return the mark for a hook's state, if its codec has one."""
    return {HOOK_MARK: True} if is_marked and methods.family_of(codec) in CORRECTED else {}


def without_idle_argument(stored: str) -> str:
    """Return today's name for a stored one. Up to 0.11.0, onebit accepted an argument, and ignored it."""
    return methods.ONE_BIT if methods.family_of(str(stored)) == methods.ONE_BIT else stored


def current_hook_state(stored: Mapping[str, Any], codec: str, reducer: Reducer) -> Migrated:
    """Return a hook's state of any release in today's structure. This does not communicate.

    Its arrays need no change. The hook has always passed each parameter as a matrix with a row for each output unit,
    so PowerSGD has the same factors, and the columns of 1-bit SGD are in the order of the parameters.
    """
    if stored.get(HOOK_MARK) or methods.family_of(codec) not in CORRECTED:
        return Migrated(dict(stored))
    warning = _warning(codec, reducer, FIRST_AXIS)
    return Migrated(dict(stored), warning, int(bool(warning)))


# --- both ---


def _warning(codec: str, reducer: Reducer, output_axis: int | None) -> str:
    """Return how today's method differs from that of a state without the mark, or "" if it does not here."""
    family = methods.family_of(codec)
    if family == methods.DEEP:
        change = "dgc now has a stronger weight decay, and shorter steps with LARS"
    elif family == methods.ONE_BIT:
        change = "onebit now sends one bit per value instead of two, and needs a momentum of at most 0.7"
    elif family == methods.LOW_RANK:
        if _directions(codec, reducer, output_axis) == _directions(codec, reducer, LAST_AXIS):
            return ""
        change = "powersgd now splits each convolution at its output axis, and starts from new directions there"
    elif any(bucket.plan.algorithm == DIRECT for bucket in reducer.bucket_reducers):
        change = f"{family} now uses the algorithm {DIRECT}, which rounds less often"
    else:
        return ""
    return f"hpcdist: warning: the stored run continues with a corrected method: {change}"


def _layers_of(reducer: Reducer) -> list[LayerRange]:
    return [layer for bucket in reducer.buckets for layer in bucket.layers]


def _directions(codec: str, reducer: Reducer, output_axis: int | None) -> dict[str, tuple[int, int]]:
    """Return the shape of each factor in the state of PowerSGD, by name."""
    from hpcdist.sgd.reduction.low_rank import compressed_matrix

    rank = int(codec.partition(":")[2] or methods.RANK)
    matrices = (compressed_matrix(layer, rank, output_axis) for layer in _layers_of(reducer))
    return {matrix.entry: (matrix.width, rank) for matrix in matrices if matrix}
