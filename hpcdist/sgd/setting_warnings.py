"""How the settings of an optimizer, a schedule and a codec go together: a default, and warnings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from hpcdist.optim.choice import NORMALIZING
from hpcdist.optim.policy import ONE_CYCLE, ONE_CYCLE_MOMENTUM
from hpcdist.sgd.reduction import methods

if TYPE_CHECKING:
    from hpcdist.optim.layers import LayerRange

HEAVY_BALL = {"sgd": 0.0, "momentum": 0.9, "nesterov": 0.9, "lars": 0.9, "rmsprop": 0.0}  # with their default momentum
ONE_BIT_MOMENTUM = 0.7  # the most that tolerates the delay of error feedback; see docs/results.md
NO_MATRIX = "no effect, because no parameter has two or more axes"


def codec_momentum(optimizer: str, schedule: str, codec: str) -> float | None:
    """Return the default momentum with `codec`, or None if that of the optimizer and the schedule suits it."""
    if methods.family_of(codec) != methods.ONE_BIT or optimizer not in HEAVY_BALL:
        return None
    usual = HEAVY_BALL[optimizer]
    return min(usual, ONE_BIT_MOMENTUM) if usual > ONE_BIT_MOMENTUM or schedule == ONE_CYCLE else None


def momentum_warnings(optimizer: str, momentum: float | None, schedule: str, codec: str) -> Iterator[str]:
    """Warn if the schedule adds a momentum, or if the user's `momentum` is too high for the codec."""
    is_one_bit = methods.family_of(codec) == methods.ONE_BIT
    if momentum is None:
        if schedule == ONE_CYCLE and HEAVY_BALL.get(optimizer) == 0 and not is_one_bit:
            cycle = "the schedule one-cycle varies the momentum between {} and {}".format(*ONE_CYCLE_MOMENTUM)
            yield f"warning: {cycle}, also for {optimizer}, which otherwise has none"
    elif is_one_bit and optimizer in HEAVY_BALL and momentum > ONE_BIT_MOMENTUM:
        yield (
            f"warning: onebit delays gradients, so it can lose accuracy or diverge at a momentum of {momentum:g}; use "
            f"at most {ONE_BIT_MOMENTUM}"
        )


def codec_warnings(codec: str, replicas: int) -> Iterator[str]:
    """Warn if there is no message to compress."""
    if replicas == 1:
        yield f"warning: the codec {codec} compresses no message, because the model has only one replica"


def problem_with_codec(codec: str, warmup: int, steps: int) -> str:
    """Return a problem if a synchronous run of `steps` would end before its codec starts, or ""."""
    if codec and steps < (first_step := methods.first_step(codec, warmup)):
        return (
            f"the codec {codec} never starts: its first step is {first_step}, after twice the warm-up, and the run has "
            f"{steps}; shorten the warm-up, or leave the codec out"
        )
    return ""


def problem_with_vectors(optimizer: str, decay: float, layers: Iterable[LayerRange]) -> str:
    """Return a problem if the optimizer or a weight decay that the user has given needs a matrix in `layers`, or ""."""
    if not all(layer.plain for layer in layers):
        return ""
    if optimizer in NORMALIZING:
        return (
            f"the layer-wise learning rates of {optimizer} have {NO_MATRIX}; choose another optimizer, or give the "
            "weights the shape (n, 1)"
        )
    if decay:
        return (
            f"the weight decay of {decay:g} has {NO_MATRIX}; leave the decay out, or give the weights the shape (n, 1)"
        )
    return ""
