"""The registry of optimizers by name, with default learning rates that suit small models."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from hpcdist.optim.adaptive import LAMB, Adam, AdamW, RMSProp
from hpcdist.optim.optimizer import Optimizer
from hpcdist.optim.sgd import LARS, Momentum, Nesterov


class Choice(NamedTuple):
    """A registry entry: an optimizer's constructor and its default learning rate."""

    make: Callable[..., Optimizer]
    rate: float


OPTIMIZERS = {
    "sgd": Choice(partial(Momentum, momentum=0.0), 0.3),
    "momentum": Choice(Momentum, 0.1),
    "nesterov": Choice(Nesterov, 0.1),
    "lars": Choice(partial(LARS, trust=0.02), 0.3),
    "lamb": Choice(LAMB, 0.01),
    "adam": Choice(Adam, 0.003),
    "adamw": Choice(AdamW, 0.003),
    "rmsprop": Choice(RMSProp, 0.002),
}
