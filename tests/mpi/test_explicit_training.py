"""Explicit code drives `DistributedOptimizer` and the trainer."""

import pytest
from support.own_allreduce import OWN
from support.own_loop import Problem, assert_resumes
from support.train_folders import cache
from support.training import die_after, final_bits, own_code, train

import hpcdist
from hpcdist import explicit
from hpcdist.algorithms.custom import MAIN
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.train.settings.config import Config, ConfigError

__all__ = ["cache"]  # fixtures

pytestmark = pytest.mark.mpi
SHORT = {
    "data": "teacher",
    "epochs": 1,
    "batch": 512,
    "bucket_bytes": 1024,
    "checkpoint_every": 3,
    "checkpoint_mode": "wait",
}


@pytest.mark.extra_ranks(1, 7)
@pytest.mark.parametrize(
    ("name", "twin"),
    [*((f"explicit:{name}", name) for name in MAIN), (OWN + "right", "binary_blocks")],
    ids=[*MAIN, "own"],
)
def test_the_optimizer_resumes_and_has_the_bits_of_the_schedule(comm, shared, name, twin):
    settings = {"optimizer": "momentum", "bucket_bytes": 16}
    weights = assert_resumes(Problem(), comm, shared, settings | {"algorithm": name})
    assert weights.tobytes() == Problem().train(comm, algorithm=twin, **settings).tobytes()


def test_ready_does_not_wait_and_step_calls_the_code_for_each_bucket(comm, monkeypatch):
    sizes = []
    monkeypatch.setitem(explicit.ALGORITHMS, "ring", (lambda _, buffer: sizes.append(buffer.size),))
    with hpcdist.DistributedOptimizer(
        comm, Problem().initial(), "sgd", 0.1, algorithm="explicit:ring", bucket_bytes=1
    ) as optimizer:
        for name, gradient in Problem().initial().items():
            optimizer.ready(name, gradient)
        assert sizes == []
        optimizer.step()
    assert sizes == [2, 10, 20]


@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    ("function", "said"),
    [
        ("returns_the_sum", "returns the sums in another array"),
        ("multiplies", "wrong"),
        ("drops_the_remainder", "gets 2 of the sums of 32 elements"),
        ("starts_with_its_own", "the same bits"),
        ("needs_a_power_of_two", r"own_allreduce.py, line \d+: AssertionError"),
        ("gone", "no function"),
    ],
)
def test_a_wrong_function_is_refused_on_all_ranks(comm, function, said):
    with pytest.raises(ArgumentError, match=said):
        Problem().train(comm, "sgd", algorithm=OWN + function)


@pytest.mark.parametrize("other", [{"codec": "topk"}, {"shard": True}], ids=str)
def test_the_optimizer_refuses_what_needs_a_schedule(comm, other):
    with pytest.raises(ArgumentError, match="cannot be combined"):
        Problem().train(comm, "sgd", algorithm="explicit:ring", **other)


def test_the_trainer_refuses_what_needs_a_schedule():
    for name, value in {"codec": "topk", "split": True, "pp": 2, "shadow": True, "segment": "4K"}.items():
        with pytest.raises(ConfigError, match="cannot be combined"):
            Config(algorithm="explicit:ring", **{name: value})


def test_the_trainer_resumes_to_the_bits_of_the_schedule(shared):
    train(shared / "whole", algorithm="binary_blocks", **SHORT)
    die_after(5, shared / "cut", algorithm="explicit:binary_blocks", **SHORT)
    train(shared / "cut", resume="auto", **SHORT)
    assert final_bits(shared / "cut") == final_bits(shared / "whole")


def test_a_stored_run_does_not_execute_the_file_that_it_names(comm, shared):
    code = "from support.own_allreduce import right"
    name = "explicit:" + own_code(shared, code)(algorithm="right")["algorithm"]
    whole = train(shared / "whole", algorithm=name, **SHORT)
    die_after(5, shared / "cut", algorithm=name, **SHORT)
    own_code(shared, f"open({str(shared / 'ran')!r}, 'w').close()")
    with pytest.raises(AgreedError, match="never runs code that only a data file names"):
        train(shared / "cut", resume="auto", **SHORT)
    assert not (shared / "ran").exists()
    own_code(shared, code)
    assert train(shared / "cut", resume="auto", algorithm=name, **SHORT) == whole
