"""What large PyTorch models need: autocast, memory formats, compilation, frozen half-precision weights and warnings."""

import io

import pytest
from mpi4py import MPI
from rich.console import Console
from support.train_folders import shared
from support.training import alone, close, own_code, summary, train

from hpcdist import checkpoint
from hpcdist.checkpoint import Store
from hpcdist.errors import AgreedError

__all__ = ["shared"]

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
CODE = """
import torch
from torch import nn

def data():
    samples = [(torch.randn(3, 4, 4), index % 2) for index in range(96)]
    return samples[:48], samples[48:]

class Probe(nn.Module):
    def __init__(self, check):
        super().__init__()
        self.check, self.gain = check, nn.Parameter(torch.tensor(1.002))

    def forward(self, x):
        assert self.check(self, x)
        return x * self.gain

def net(*middle):
    return nn.Sequential(nn.Conv2d(3, 4, 3), *middle, nn.Flatten(), nn.Linear(16, 2))

def channels_last():
    probe = Probe(lambda _, x: x.is_contiguous(memory_format=torch.channels_last))
    return net(probe).to(memory_format=torch.channels_last)

def frozen_channels_last():
    return net(nn.Conv2d(4, 4, 3, padding=1).requires_grad_(False)).to(memory_format=torch.channels_last)

def contiguous():
    return net(Probe(lambda _, x: x.is_contiguous()))

def exact_gain():
    def holds(self, x):
        return not self.training or (x.dtype is torch.bfloat16 and self.gain != self.gain.bfloat16())

    return net(Probe(holds))

def small_pieces():
    return net(Probe(lambda _, x: len(x) <= 4))

def exactly_six():
    return net(Probe(lambda _, x: len(x) == 6))

def compiled():
    return torch.compile(net(), backend="eager")

class Frozen(nn.Module):
    def __init__(self):
        super().__init__()
        self.base, self.head = nn.Linear(48, 8).bfloat16().requires_grad_(False), nn.Linear(8, 2)

    def forward(self, x):
        return self.head(self.base(x.flatten(1).to(self.base.weight.dtype)).float())

class Synchronized(nn.SyncBatchNorm):
    forward = nn.BatchNorm2d.forward  # its own refuses the CPU once another test has made a process group

def pretrained():
    return net(nn.Sequential(nn.Dropout()).eval())

def synchronized():
    return net(Synchronized(4))

def mixup(samples):
    x, y = torch.utils.data.default_collate(samples)
    y, share = nn.functional.one_hot(y, 2).float(), torch.rand(())
    return share * x + (1 - share) * x.roll(1, 0), share * y + (1 - share) * y.roll(1, 0)
"""


@pytest.fixture
def own(shared):
    settings = own_code(shared, CODE)
    return lambda model, **names: settings(model=model, **names) | {"batch": 12, "learning_rate": 0.01, "warmup": 1}


def said(out, **settings):
    text = io.StringIO()
    train(out, console=Console(file=text), **settings)
    return COMM.bcast(text.getvalue())


def last_checkpoint(out):
    return checkpoint.newest(out / "checkpoints")[0]


def test_channels_last_is_kept_and_changes_only_the_rounding(shared, own):
    assert close(train(shared / "last", **own("channels_last")), train(shared / "first", **own("contiguous")))


def test_frozen_weights_with_channels_last_resume(shared, own):
    settings = own("frozen_channels_last") | {"checkpoint_every": 1}
    whole = train(shared / "whole", **settings)
    resumed_from = checkpoint.committed(shared / "whole" / "checkpoints")[-2]
    assert train(shared / "again", resume=str(resumed_from), **settings) == whole[-1:]


def test_autocast_sees_the_float32_parameters(shared, own):
    assert train(shared, precision="bfloat16", accumulate=2, **own("exact_gain") | {"learning_rate": 1e-5})


def test_evaluation_and_the_trial_follow_the_micro_batch(shared, own):
    assert train(shared / "small", accumulate=3, **own("small_pieces"))
    assert train(shared / "fixed", **own("exactly_six") | {"batch": 6 * COMM.size, "drop_last": True})


def test_a_compiled_module_has_the_plain_names_and_resumes_from_the_old_ones(shared, own):
    whole = train(shared / "plain", checkpoint_every=5, **own("net"))
    assert train(shared / "compiled", **own("compiled")) == whole
    assert (
        last_checkpoint(shared / "compiled").manifest.arrays.keys()
        == last_checkpoint(shared / "plain").manifest.arrays.keys()
    )
    saved = checkpoint.inspect(shared / "plain/checkpoints/step-00000005")
    arrays = {
        name if name == "optimizer/steps" else "/_orig_mod.".join(name.rsplit("/", 1)): values
        for name, values in checkpoint.read(saved).items()
    }
    with Store(COMM, shared / "old") as store:
        store.save(5, arrays, saved.metadata)
    assert train(shared / "resumed", resume=str(shared / "old/step-00000005"), **own("compiled")) == whole[5:]


@pytest.mark.parametrize(("widen", "dtype"), [(False, "uint16"), (True, "float32")])
def test_frozen_weights_keep_their_dtype_unless_they_are_widened(shared, own, widen, dtype):
    whole = train(shared / "whole", checkpoint_every=5, widen_frozen=widen, **own("Frozen"))
    assert checkpoint.read(last_checkpoint(shared / "whole"))["buffers/base.weight"].dtype == dtype
    assert train(shared / "rest", resume=str(shared / "whole/checkpoints/step-00000005"), **own("Frozen")) == whole[5:]


def test_submodules_in_eval_mode_get_a_warning(shared, own):
    assert "1 will stay in eval mode" in said(shared, **own("pretrained"))


@pytest.mark.mpi(min_size=2)
def test_sync_batch_norm_is_refused_on_several_ranks(shared, own):
    with pytest.raises(AgreedError, match="SyncBatchNorm would normalize over each rank's own samples"):
        train(shared / "all", **own("synchronized"))
    assert alone(shared, **own("synchronized"))


def test_a_random_collate_function_builds_test_batches_only_on_request(shared, own):
    mixed = own("net", collate="mixup") | {"loss": "cross_entropy"}
    with pytest.raises(AgreedError, match="add --eval-collate stack"):
        train(shared / "mixed", **mixed)
    assert train(shared / "mixed", eval_collate=mixed["collate"], **mixed)
    assert "warning" not in said(shared / "clean", eval_collate="stack", **mixed)
    assert summary(shared / "clean")["test_accuracy"] is not None
