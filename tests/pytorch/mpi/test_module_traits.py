"""`hpcdist train` on modules and data that the generated runs do not draw: its notes, refusals and special cases."""

import io
import json

import pytest
import torch
from mpi4py import MPI
from rich.console import Console
from support.train_folders import cache, shared
from support.training import alone, close, own_code, rows, train

from hpcdist import checkpoint
from hpcdist.errors import AgreedError

__all__ = ["cache", "shared"]  # fixtures

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
SHORT = {"batch": 8, "warmup": 0}
CODE = """
import numpy as np
import torch
from torch import nn
from torch.nn import functional

X = torch.randn(33, 4)  # the file itself draws random numbers
NET = nn.Linear(4, 2)

def data():
    return [(x, int(x[0] > 0)) for x in X], [(x, int(x[0] > 0)) for x in X[:9]]

def doubles():
    return [[(x.double().numpy(), np.int32(y)) for x, y in each] for each in data()][0]

def dense():
    return [(x, x[:1].expand(4096) * 3) for x in X]

def wide():
    return nn.Sequential(nn.Linear(4, 2), nn.Linear(2, 4096))

def split():
    return torch.utils.data.random_split(data()[0], [16, 9, 8])

def broken():
    class Broken:
        def __len__(self):
            return 33

        def __getitem__(self, index):
            return X[index, : 3 if index == 15 else 4], 0

    return Broken(), data()[1]

def linear():
    return nn.Linear(4, 2)

def shared_net():
    return NET

def half():
    return linear().bfloat16()

def double():
    return linear().double()

class Widening(nn.Linear):
    def __init__(self):
        super().__init__(4, 2, dtype=torch.float64)

    def forward(self, x):
        return super().forward(x.double())

def normalized():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))

class Squeezed(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)

    def forward(self, x):
        return super().forward(x).squeeze().log_softmax(1)

class Pair(Squeezed):
    def forward(self, x):
        return nn.Linear.forward(self, x), x

class Drifting(Squeezed):
    passes = 0

    def forward(self, x):
        self.passes += self.training
        if self.training and self.passes > 2:
            self.bias.data.add_(x.mean())
        return nn.Linear.forward(self, x)

class Averaging(Drifting):
    passes = 2

class LargeAverage(Squeezed):
    def __init__(self):
        super().__init__()
        self.average = nn.Parameter(torch.zeros(5 << 20), requires_grad=False)

    def forward(self, x):
        self.average.data[0] += x.mean()
        return nn.Linear.forward(self, x)

class Picky(Squeezed):
    def forward(self, x):
        assert self.training or not (x == X[8]).all(1).any()
        return nn.Linear.forward(self, x)

class Growing(Squeezed):
    def __init__(self):
        super().__init__()
        self.register_buffer("queue", torch.zeros(0))

    def forward(self, x):
        self.queue = torch.cat([self.queue, x[0]])
        return nn.Linear.forward(self, x)

class Opaque(Squeezed):
    def get_extra_state(self):
        return object()

def plain(output, y):
    return functional.cross_entropy(output, y)

def masked(output, y):
    return (output[:, 0].square() * y).sum() / y.sum().clamp(min=1)

def counted(output, y):
    return masked(output, y), y.sum()

def summed(output, y):
    return functional.cross_entropy(output, y, reduction="sum")
"""


@pytest.fixture
def own(shared):
    settings = own_code(shared, CODE)
    return lambda model, **others: SHORT | settings(model=model, **others)


def said(out, **settings):
    text = io.StringIO()
    train(out, console=Console(file=text), **settings)
    return COMM.bcast(text.getvalue())


def stored_dtype(out):
    return checkpoint.read(checkpoint.newest(out / "checkpoints")[0])["parameters/weight"].dtype.name


def test_a_global_module_starts_from_its_own_values_in_every_run(shared, own):
    first = train(shared / "first", **own("shared_net"))
    assert first == train(shared / "second", **own("shared_net"))
    assert first[0].loss != pytest.approx(torch.tensor(2.0).log().item()), "the parameters are zero"


def test_a_float64_module_trains_in_float64_unless_it_is_cast(shared, own):
    settings = own("double", data="doubles")
    assert "converted" not in said(shared / "kept", **settings)
    assert "the module (float64) is converted" not in said(shared / "cast", cast=True, **settings)
    with pytest.raises(AgreedError, match="converted to float32, because --codec needs that; add --cast"):
        train(shared / "codec", codec="qsgd", **settings)
    train(shared / "half", precision="bfloat16", **settings)
    assert [stored_dtype(shared / name) for name in ("kept", "cast", "half")] == ["float64", "float32", "float32"]


@pytest.mark.parametrize(("name", "value"), [("cast", True), ("codec", "qsgd"), ("precision", "bfloat16")])
def test_a_module_that_works_only_in_float64_is_refused_with_the_flag_that_converts_it(shared, own, name, value):
    with pytest.raises(AgreedError, match=f"fails on the samples.* converted to float32, because --{name} "):
        train(shared, **own("Widening", data="doubles"), **{name: value})


def test_dtypes_that_pytorch_refuses_are_converted_with_a_note(shared, own):
    text = said(shared / "inputs", **own("linear", data="doubles", loss="plain"))
    assert "note: the inputs of" in text
    assert "note: the targets of" in text
    assert "note: the module (bfloat16) is converted to float32" in said(shared / "half", **own("half"))


def test_the_list_from_random_split_is_taken_for_the_splits(shared, own):
    log = train(shared, **own("linear", data="split"))
    assert (len(log), [*log[-1].scores]) == (4, ["validation", "test"])


def test_many_targets_per_sample_do_not_overflow_float16(shared, own):
    log = train(shared, precision="float16", loss_scale=1024.0, learning_rate=0.01, **own("wide", data="dense"))
    assert all(row.learning_rate for row in log)


def test_a_loss_may_state_its_denominator(shared, own):
    settings = own("linear", loss="counted")
    assert close(train(shared / "all", accumulate=2, **settings), alone(shared, **settings))


def test_a_loss_that_depends_on_the_split_is_reported(shared, own):
    assert "as one batch and" in said(shared / "summed", **own("linear", loss="summed"))
    assert "as one batch and" not in said(shared / "plain", **own("linear", loss="plain"))


@pytest.mark.parametrize("model", ["normalized", "Squeezed"])
def test_a_last_batch_of_one_sample_is_refused_and_can_be_dropped(shared, own, model):
    with pytest.raises(AgreedError, match="last batch of the 33 samples has 1; add --drop-last"):
        train(shared / "out", **own(model))
    assert not (shared / "out").exists()
    assert [row.batch for row in train(shared / "out", drop_last=True, **own(model))] == [8] * 8
    assert [row.batch for row in train(shared / "three", **own(model) | {"batch": 30})] == [30, 3, 30, 3]


def test_an_unusable_module_is_refused_before_the_first_step(shared, own):
    with pytest.raises(AgreedError, match="returns a tuple of 2 tensors; give --loss FILE"):
        train(shared / "out", drop_last=True, **own("Pair"))
    assert not (shared / "out").exists()


def test_extra_state_that_cannot_be_saved_is_refused(shared, own):
    with pytest.raises(AgreedError, match="cannot be saved as extra state"):
        train(shared / "out", drop_last=True, **own("Opaque"))
    assert not (shared / "out").exists()


@pytest.mark.mpi(min_size=2)
def test_replicas_that_drift_apart_are_noticed(shared, own):
    with pytest.raises(AgreedError, match="bias differs between the ranks after step 4"):
        train(shared / "late", **own("Drifting"))
    assert "the ranks write different values to bias" in said(shared / "early", **own("Averaging"))


@pytest.mark.mpi(min_size=2)
def test_writes_to_large_frozen_weights_are_noticed_in_the_first_step(shared, own):
    with pytest.raises(AgreedError, match="average differs between the ranks in the first step"):
        train(shared, **own("LargeAverage"))


def test_a_buffer_that_changes_its_shape_is_reported_on_all_ranks(shared, own):
    with pytest.raises(AgreedError, match="the buffer queue has changed its shape"):
        train(shared, **own("Growing"))


def test_a_bad_sample_in_the_middle_of_an_epoch_loses_no_step(shared, own):
    with pytest.raises(AgreedError, match=r"x has shape .* add --collate pad.*; step (\d) is saved") as raised:
        train(shared, **own("linear", data="broken"))
    COMM.Barrier()
    found = checkpoint.newest(shared / "checkpoints")[0]
    assert f"step {found.step} is saved" in str(raised.value)
    assert len(rows(shared)) == found.step > 0


def test_a_module_that_fails_in_evaluation_loses_no_step(shared, own):
    with pytest.raises(AgreedError, match=r"fails in evaluation: .*own.py, line \d+: AssertionError.*step 5 is saved"):
        train(shared, **own("Picky"))
    assert checkpoint.newest(shared / "checkpoints")[0].step == 5


def test_a_resume_on_other_ranks_does_not_promise_equal_results_with_batch_norm(shared, own):
    settings = own("normalized") | {"drop_last": True}
    alone(shared, **settings)
    text = said(shared / "alone", resume="auto", epochs=3, **settings)
    assert "match up to rounding" not in text
    assert json.loads((shared / "alone" / "summary.json").read_text())["resumed_from"] == 8
