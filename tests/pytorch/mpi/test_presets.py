"""Presets train a PyTorch module with its buffers."""

import pytest
import torch
from support.local_sgd import SETTINGS, assert_resumes_and_replays, final_state, reference
from support.training import own_code, train
from torch_models import SIZE

from hpcdist import checkpoint
from hpcdist.errors import AgreedError

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.mark.parametrize(("preset", "passes", "loaders"), [("diloco", 1, 0), ("local-sgd", 2, 2)])
def test_weights_and_buffers_follow_plain_pytorch(shared_folder, preset, passes, loaders):
    train(shared_folder, **SETTINGS, preset=preset, accumulate=passes, data_workers=loaders)
    torch.testing.assert_close(final_state(shared_folder), reference(preset, SIZE - 1, passes))


@pytest.mark.parametrize(
    "settings",
    [
        {"preset": "diloco"},
        {"preset": "server", "rules": "", "accumulate": 2, "codec": "levels:4"},
        {"preset": "fedavg", "rules": "steps=2,clients=4,round=4", "data_workers": 1},
    ],
    ids=str,
)
def test_buffers_resume_and_replay(shared_folder, settings):
    train(shared_folder / "run", **SETTINGS | settings)
    assert_resumes_and_replays(shared_folder, **SETTINGS | settings)


CODE = """
import torch
from torch import nn

def data():
    return [(torch.eye(4)[i % 4], i % 4) for i in range(60)]

class Model(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.unused = nn.Parameter(torch.ones(2, 2))

class Averaging(Model):
    def __init__(self):
        super().__init__()
        self.unused.requires_grad_(False)

    def forward(self, x):
        self.unused.data += x.mean()
        return super().forward(x)
"""


@pytest.mark.parametrize("preset", ["synchronous", "diloco", "fedavg"])
def test_an_unused_parameter_gets_no_weight_decay(shared_folder, preset):
    settings = {"preset": preset, "batch": 8, "optimizer": "adamw", "weight_decay": 0.5}
    train(shared_folder, **settings, **own_code(shared_folder, CODE)(model="Model"))
    assert final_state(shared_folder)["unused"].equal(torch.ones(2, 2))
    if preset == "synchronous":
        metadata = checkpoint.newest(shared_folder / "checkpoints")[0].metadata
        assert metadata["missed_steps"] == {"unused": metadata["merges"][0][0]}


def test_a_write_to_a_frozen_weight_is_refused(shared_folder):
    with pytest.raises(AgreedError, match="unused changes in training, but --preset neither merges nor saves"):
        train(shared_folder, preset="synchronous", batch=8, **own_code(shared_folder, CODE)(model="Averaging"))
