"""A run says which method it uses, each setting takes effect or draws a warning, and a stored run keeps its rule."""

import io

import numpy as np
import pytest
from mpi4py import MPI
from rich.console import Console
from support.train_folders import cache
from support.training import losses, rows, summary, train

from hpcdist import AgreedError, ArgumentError, DistributedOptimizer, DistributedSampler
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.policy import POLICIES
from hpcdist.sgd.reduction.methods import METHODS

__all__ = ["cache"]  # fixtures

pytestmark = [pytest.mark.digits, pytest.mark.mpi(min_size=3)]

COMM = MPI.COMM_WORLD


def printed(out, **settings):
    """Train, and return rank 0's output on all ranks."""
    text = io.StringIO()
    train(out, console=Console(file=text, width=999), **settings)
    return COMM.bcast(text.getvalue())


@pytest.mark.parametrize(
    ("settings", "heading", "low", "high"),
    [
        ({"codec": "onebit"}, "codec onebit from step 11", 1 / 32, 1 / 19),
        ({"codec": "levels"}, "codec levels:4 from step 11", 1 / 16, 1 / 13),
        ({"codec": "float16"}, "codec float16 from step 1", 0.5, 0.5),
        ({"codec": "blockwise8"}, "codec blockwise8:256 from step 11", 0.25, 0.29),
    ],
)
def test_a_run_names_its_codec_and_measures_its_bytes(shared, settings, heading, low, high):
    output = printed(shared / "run", algorithm="ring", **settings)
    assert heading in output
    last, whole = (summary(shared / "run")[key] for key in ("codec_share_last_step", "codec_share"))
    plain_steps = int(heading.split()[-1]) - 1
    assert low <= last <= high
    assert whole == pytest.approx((plain_steps + (30 - plain_steps) * last) / 30)
    assert f"sent {100 * whole:.3g} % of the uncompressed bytes" in output


def test_a_preset_sends_one_bit_and_learns(shared):
    assert "codec onebit from step 1" in printed(shared / "run", preset="synchronous", codec="onebit")
    assert summary(shared / "run")["codec_share"] < 1 / 19
    assert summary(shared / "run")["configuration"]["momentum"] == 0.7
    assert summary(shared / "run")["test_accuracy"] > 0.7


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ({"codec": "onebit", "momentum": 0.9}, "at a momentum of 0.9"),
        ({"policy": "one-cycle", "optimizer": "sgd"}, "also for sgd"),
    ],
)
def test_a_setting_that_does_not_do_what_it_says_draws_a_warning(shared, settings, warning):
    assert warning in printed(shared / "run", **settings)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "settings",
    [
        *({"codec": name} for name in METHODS),
        {"codec": "onebit", "policy": "one-cycle"},
        *({"codec": "onebit", "preset": name} for name in ("local-sgd", "diloco", "fedavg")),
        {"codec": "topk", "preset": "synchronous"},
        {"codec": "topk", "preset": "diloco", "epochs": 30},  # it sends 1 % of the values once in 12 steps
    ],
    ids=str,
)
def test_the_default_momentum_and_rate_converge_with_each_codec(shared, settings):
    printed(shared / "run", **{"epochs": 8} | settings)
    assert summary(shared / "run")["test_accuracy"] > 0.75


def test_sgd_applies_a_given_momentum(shared):
    for name in ("sgd", "momentum"):
        printed(shared / name, optimizer=name, momentum=0.5, learning_rate=0.1, epochs=1)
    assert losses(rows(shared / "sgd")) == losses(rows(shared / "momentum"))


CHANGES = {"momentum": 0.5, "beta2": 0.5, "epsilon": 0.1, "trust": 0.5, "weight_decay": 0.1, "clip": 0.01}


@pytest.mark.sampled
@pytest.mark.parametrize(
    "method",
    [
        *({"optimizer": name} for name in OPTIMIZERS),
        *({"policy": name} for name in POLICIES),
        *({"codec": name} for name in ("dgc", "signsgd", "onebit", "powersgd")),
        *({"preset": name} for name in ("synchronous", "diloco", "fedavg")),
    ],
    ids=str,
)
def test_each_setting_changes_the_weights_or_is_named(shared, method):
    settings = {"epochs": 1, "warmup": 1, **method}
    usual = printed(shared / "usual", **settings)
    for name, value in CHANGES.items():
        try:
            output = printed(shared / name, **settings, **{name: value})
        except AgreedError as error:
            assert f"--{name.replace('_', '-')} {value}" in str(error)  # noqa: PT017, only some are refused
            continue
        if losses(rows(shared / name)) == losses(rows(shared / "usual")):
            assert output.count("no effect") > usual.count("no effect"), name


def test_a_run_whose_codec_never_starts_is_refused(shared):
    with pytest.raises(AgreedError, match="the codec topk never starts: its first step is 31"):
        printed(shared / "run", codec="topk", warmup=15)


def test_a_resume_that_would_draw_an_objection_is_refused(shared):
    printed(shared / "run", steps=5, warmup=15)
    with pytest.raises(AgreedError, match="the codec topk never starts"):
        printed(shared / "run", steps=10, warmup=15, codec="topk", resume="auto")


def test_an_optimizer_whose_codec_never_starts_refuses_its_first_step():
    sampler = DistributedSampler(COMM, 60, 6)
    weights = [np.zeros(9, "f")]
    with DistributedOptimizer(COMM, weights, "sgd", 1.0, sampler=sampler, codec="topk", warmup=5) as optimizer:
        next(iter(sampler))
        with pytest.raises(ArgumentError, match="its first step is 11, after twice the warm-up, and the run has 10"):
            optimizer.step([np.ones(9, "f")])
    assert not weights[0].any()
