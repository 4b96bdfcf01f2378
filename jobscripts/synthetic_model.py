"""A model for training studies that only sleeps and writes gradients. By default they have the size of ResNet-50's.

hpcdist run -n 2 -- hpcdist train --study study --model jobscripts/synthetic_model.py:make --data teacher

The variables PARAMETERS, COMPUTE_SECONDS and LAYERS change it. The forward pass takes a third of the time. Each layer's
all-reduce can overlap the rest of the backward pass, so with LAYERS=1 nothing overlaps.
"""

import os
import time

from hpcdist.models.model import Model, ignore_name


class Synthetic(Model):
    """Equal layers of float32 parameters, whose passes take `seconds` for any batch."""

    def __init__(self, parameters: int, seconds: float, layers: int) -> None:
        super().__init__()
        self.seconds = seconds
        self.shapes = {f"layer{number}": ((parameters + number) // layers,) for number in range(layers)}

    def check(self, x):
        """Accept any samples."""

    def loss(self, parameters, x, y):
        """Return the sum of the losses, and the number of correct predictions."""
        return float(len(x)), 0

    def loss_and_gradient(self, parameters, x, y, gradient, *, need=ignore_name, ready=ignore_name, scale=1.0):
        """Write the gradients from the last layer to the first, and hand each over at once."""
        per_layer = self.seconds / len(self.shapes)
        for name in self.shapes:
            need(name)
            time.sleep(per_layer / 3)
        for name, values in reversed(self.views_of(gradient).items()):
            time.sleep(per_layer * 2 / 3)
            values.fill(1e-3 * scale * len(x))
            ready(name)
        return self.loss(parameters, x, y)


def make() -> Synthetic:
    """Return the model that the environment describes."""
    parameters = int(float(os.environ.get("PARAMETERS", "25_557_032")))
    return Synthetic(parameters, float(os.environ.get("COMPUTE_SECONDS", "0.1")), int(os.environ.get("LAYERS", "16")))
