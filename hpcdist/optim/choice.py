"""The registry of optimizers by name, with default learning rates that suit small models."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from hpcdist.optim.adaptive import LAMB, Adam, AdamW, RMSProp
from hpcdist.optim.optimizer import Optimizer
from hpcdist.optim.sgd import LARS, Momentum, Nesterov

TRUST = 0.02  # LARS's trust coefficient for small models; the paper's, for ImageNet, is 0.001


class OptimizerEntry(NamedTuple):
    """An optimizer that can be chosen by name: its constructor and its default learning rate."""

    make: Callable[..., Optimizer]
    rate: float


OPTIMIZERS = {
    "sgd": OptimizerEntry(partial(Momentum, momentum=0.0), 0.3),
    "momentum": OptimizerEntry(Momentum, 0.1),
    "nesterov": OptimizerEntry(Nesterov, 0.1),
    "lars": OptimizerEntry(partial(LARS, trust=TRUST), 0.3),
    "lamb": OptimizerEntry(LAMB, 0.01),
    "adam": OptimizerEntry(Adam, 0.003),
    "adamw": OptimizerEntry(AdamW, 0.003),
    "rmsprop": OptimizerEntry(RMSProp, 0.002),
}
NORMALIZING = ("lars", "lamb")  # the length of their steps does not depend on the norm of the gradient
ADAM_FAMILY = ("adam", "adamw", "lamb")
ADAPTIVE = (*ADAM_FAMILY, "rmsprop")  # these divide by the root of the average squared gradient
