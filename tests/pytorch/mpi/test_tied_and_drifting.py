"""Tensors that share memory in a call, and modules that differ between the ranks of a `Run`."""

import pytest
import torch
from mpi4py import MPI
from support.shared_memory_laws import PyTorch, holds
from support.train_folders import shared
from torch import nn
from torch.distributed.pipelining import PipelineStage

import hpcdist
from hpcdist.adapters.torch import Distributed

__all__ = ["shared"]

pytestmark = pytest.mark.mpi(min_size=2)

COMM = MPI.COMM_WORLD


@pytest.mark.parametrize("scale", [1, pytest.param(20, marks=pytest.mark.soak)])
@pytest.mark.parametrize(("law", "examples"), [("calls", 100), ("refusals", 20)])
def test_each_element_gets_its_sum_once(law, examples, scale):
    holds(law, PyTorch(), examples * scale)


def drift_warnings(folder, caplog, **parts):
    """Return the refusal or the warnings about drift."""
    try:
        for _ in hpcdist.Run(folder, save_every=1, **parts).enumerate(range(3)):
            pass
    except hpcdist.ArgumentError as error:
        return [f"refused: {error}"]
    return COMM.bcast([text for text in caplog.messages if "drifted apart" in text])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_parameters_that_were_not_broadcast_are_refused(shared, caplog, dtype):
    torch.manual_seed(COMM.rank)
    (warning,) = drift_warnings(shared, caplog, model=nn.Linear(2, 2, dtype=dtype))
    assert "refused: the ranks have drifted apart in model (such as model/weight)" in warning


def test_a_trained_parameter_beside_the_module_is_refused_and_a_sum_is_not(shared):
    torch.manual_seed(0)
    model, scale, total = nn.Linear(2, 2), nn.Parameter(torch.zeros(1)), torch.zeros(1)
    optimizer = torch.optim.SGD([*model.parameters(), scale], 0.1)

    def train(folder, changed):
        run = hpcdist.Run(folder, save_every=1, model=model, scale=scale, total=total, optimizer=optimizer)
        for _ in run.enumerate(range(3)):
            changed.data += 1 + COMM.rank

    train(shared / "sum", total)
    total.zero_()
    with pytest.raises(hpcdist.ArgumentError, match="drifted apart in scale"):
        train(shared / "parameter", scale)


def test_buffers_stages_and_local_optimizers_may_differ(shared, caplog):
    torch.manual_seed(COMM.rank)
    norm, stage = nn.BatchNorm1d(2), nn.Linear(2 + COMM.rank, 2)  # the biases of the stages have one shape
    optimizer = torch.optim.Adam(norm.parameters(), 0)
    norm(torch.randn(4, 2)).square().mul(torch.randn(4, 2)).sum().backward()
    optimizer.step()
    average = {name: tensor.clone() for name, tensor in norm.state_dict().items()}
    assert not drift_warnings(shared, caplog, norm=norm, stage=stage, optimizer=optimizer, average=average)


def test_equally_shaped_stages_of_pytorch_may_differ_but_its_import_hides_nothing(shared, caplog):
    torch.manual_seed(COMM.rank)
    model = nn.Linear(2, 2)
    stage = PipelineStage.__new__(PipelineStage)  # a whole one needs a process group
    assert not drift_warnings(shared / "stages", caplog, model=model)
    del stage
    assert drift_warnings(shared / "replicas", caplog, model=model)


def test_shadowed_is_refused():
    model = nn.Linear(2, 2)
    with pytest.raises(hpcdist.ArgumentError, match="leaves the last rank out"):
        Distributed(COMM, model, torch.optim.SGD(model.parameters(), 0.1), algorithm="shadowed")


def test_a_module_may_override_named_parameters(shared, caplog):
    class Own(nn.Linear):
        def named_parameters(self, prefix="", recurse=True):
            return super().named_parameters(prefix, recurse)

    torch.manual_seed(COMM.rank)
    (warning,) = drift_warnings(shared, caplog, model=Own(2, 2))
    assert "refused: the ranks have drifted apart in model (such as model/weight)" in warning
