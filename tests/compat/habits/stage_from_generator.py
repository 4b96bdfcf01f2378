"""A script that builds a pipeline stage from an iterator, and accumulates three micro-batches."""

import numpy as np

from hpcdist.models.layers import Linear
from hpcdist.parallel.pipeline.stage import Layers

x = np.ones((1, 3), np.float32)
stage = Layers(iter([Linear("w", "b", 3, 3)]), {"w": np.eye(3, dtype=np.float32), "b": x[0].copy()}, True)
for number in range(3):
    stage.forward(number, x)
    stage.by_input(number, x)
    stage.by_weights(number)
assert (stage.gradient == 3).all()
