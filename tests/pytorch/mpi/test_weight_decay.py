"""`hpcdist train` refuses a given weight decay only if it applies to no parameter of the whole model."""

import io

import pytest
from mpi4py import MPI
from rich.console import Console
from support.training import own_code, train

from hpcdist.errors import AgreedError

pytestmark = pytest.mark.mpi(min_size=2)

COMM = MPI.COMM_WORLD
CODE = """
import torch
from torch import nn

def data():
    return [(torch.eye(4)[i % 4], i % 4) for i in range(60)]

def vectors():
    return nn.LayerNorm(4)

def one_matrix():
    return nn.Sequential(nn.Linear(4, 4), *(nn.LayerNorm(4) for _ in range(7)))
"""


def test_a_decay_of_vectors_refuses_a_run_and_is_a_warning_for_one_that_was_stored_with_it(shared_folder, monkeypatch):
    settings = {"batch": 8, **own_code(shared_folder, CODE)(model="vectors")}
    with pytest.raises(AgreedError, match="leave the decay out"):
        train(shared_folder / "refused", steps=2, weight_decay=0.1, **settings)
    train(shared_folder / "run", steps=2, **settings)
    with pytest.raises(AgreedError, match="leave the decay out"):
        train(shared_folder / "run", steps=4, weight_decay=0.1, resume="auto", **settings)
    with monkeypatch.context() as without_refusal:
        without_refusal.setattr("hpcdist.train.run.refuse_objections", lambda reasons: None)
        train(shared_folder / "stored", steps=2, weight_decay=0.1, **settings)
    console = Console(file=(text := io.StringIO()), width=999)
    train(shared_folder / "stored", steps=4, weight_decay=0.1, resume="auto", console=console, **settings)
    assert "warning: the weight decay of 0.1 has no effect" in COMM.bcast(text.getvalue())


def test_a_pipeline_stage_needs_no_matrix(shared_folder):
    settings = {"batch": 8, "steps": 2, **own_code(shared_folder, CODE)(model="one_matrix")}
    train(shared_folder / "run", pp=COMM.size, weight_decay=0.1, **settings)
