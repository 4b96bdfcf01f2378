"""Training a PyTorch module imports its adapter, but no side tool and no unused feature."""

import pytest
from support.training_imports import check_imports

MODEL = """
import torch

def make():
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
"""


@pytest.mark.soak
@pytest.mark.digits
def test_a_module_on_two_ranks(tmp_path):
    (tmp_path / "mine.py").write_text(MODEL)
    check_imports(tmp_path, 2, 326, "--data", "digits", "--model", "mine.py:make")
