"""`hpcdist train --codec` leaves a parameter that no rank uses out of the step, as it does without a codec."""

import pytest
from support.train_folders import cache, shared
from support.training import own_code, train

from hpcdist import checkpoint

__all__ = ["cache", "shared"]  # fixtures

pytestmark = pytest.mark.mpi

CODE = """
import torch
from torch import nn

def data():
    return [(torch.eye(4)[i % 4], i % 4) for i in range(330)]

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.head, self.unused = nn.Linear(4, 4), nn.Linear(2, 2, bias=False)

    def forward(self, x):
        return self.head(x)
"""


def test_an_unused_parameter_misses_every_step(shared):
    train(shared, codec="topk", warmup=0, epochs=1, **own_code(shared, CODE)(model="Model"))
    saved = checkpoint.newest(shared / "checkpoints")[0]
    assert saved.metadata["missed_steps"] == {"unused.weight": saved.step}
