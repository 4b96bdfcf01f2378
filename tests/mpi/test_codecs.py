"""Compression at every hop: all ranks get identical bits, and error feedback preserves what was dropped."""

import sys

import numpy as np
import pytest

import hpcdist
from hpcdist.algorithms import ALLREDUCE
from hpcdist.algorithms.table import Trait, has_trait
from hpcdist.cli.compression import compression
from hpcdist.codecs import CODECS
from hpcdist.errors import ArgumentError
from hpcdist.sgd.reduction import trial
from hpcdist.sgd.reduction.methods import METHODS

pytestmark = pytest.mark.mpi
HOPS = [name for name in ALLREDUCE if not has_trait(name, Trait.REDUNDANT) and name != "shared"]


def given(rank, run, count=3000):
    """Return random integer values for a rank and run, so that sums are exact."""
    return np.random.default_rng([rank, run]).integers(-500, 500, count).astype(np.float32)


@pytest.mark.extra_ranks(1, 2, 5, 8)
@pytest.mark.parametrize("algorithm", HOPS)
def test_result_plus_residuals_equals_the_sum_of_the_inputs(comm, algorithm):
    """The residuals remain integers because `topk` does not round values."""
    x = np.empty(3000, np.float32)
    plan = hpcdist.plan(comm, x, algorithm=algorithm, codec="topk:0.1")
    owed = np.zeros(3000)
    for run in range(4):
        x[:] = given(comm.rank, run)
        plan()
        owed += sum(given(rank, run) for rank in range(comm.size)) - x.astype(float)
        kept = sum(comm.allgather(plan.coded.kept.astype(float)))
        np.testing.assert_array_equal(kept, owed)
        assert len({each.tobytes() for each in comm.allgather(x)}) == 1
    assert comm.size == 1 or owed.any()
    plan.close()


@pytest.mark.sampled
@pytest.mark.paired(times=2)
@pytest.mark.parametrize("codec", [name if name != "votes" else "votes:4000" for name in CODECS])
@pytest.mark.parametrize("algorithm", ["ring", "binary_blocks", "double_binary_trees", "auto"])
def test_compressed_result_is_identical_on_all_ranks_and_close_to_the_sum(comm, codec, algorithm):
    x = np.empty(5000, np.float32)
    out = np.empty_like(x)
    plan = hpcdist.plan(comm, x, out, algorithm=algorithm, codec=codec, segment_nbytes=4096)
    sums, wanted = np.zeros(5000), np.zeros(5000)
    for run in range(15):
        x[:] = given(comm.rank, run % 3, 5000)
        plan()
        assert len({each.tobytes() for each in comm.allgather(out)}) == 1
        np.testing.assert_array_equal(x, given(comm.rank, run % 3, 5000))
        sums += out
        wanted += sum(given(rank, run % 3, 5000) for rank in range(comm.size))
    error = np.square(sums - wanted).sum() / np.square(wanted).sum()
    assert error < {"terngrad": 0.9, "topk": 0.7, "onebit": 0.05}.get(codec, 0.02)
    assert error == 0 or codec != "votes:4000"
    plan.close()


def test_multihop_codec_is_close_to_the_exact_sum(comm):
    """The error bound holds for a single run of halving-doubling."""
    x = np.random.default_rng(comm.rank).normal(size=88 * 800).astype(np.float32)
    wanted = sum(comm.allgather(x.astype(float)))
    plan = hpcdist.plan(comm, x, algorithm="halving_doubling", codec="multihop", segment_nbytes=0)
    plan()
    assert np.square(x - wanted).sum() / np.square(wanted).sum() < 2e-3
    plan.close()


@pytest.mark.parametrize(
    ("how", "says"),
    [
        ({"codec": "zip"}, "unknown codec 'zip'"),
        ({"codec": "topk", "op": "max"}, "codecs support only allreduce with op='sum' on float32"),
        ({"codec": "topk", "algorithm": "recursive_doubling"}, "several ranks"),
        ({"codec": "topk", "algorithm": "shared"}, "a codec can only compress messages"),
    ],
)
def test_invalid_codec_combinations_are_rejected(comm, how, says):
    with pytest.raises(ArgumentError, match=says):
        hpcdist.plan(comm, np.zeros(8, np.float32), **how)
    with pytest.raises(ArgumentError, match="codecs support only"):
        hpcdist.plan(comm, np.zeros(8), codec="topk")


def test_compression_command_reports_whether_codecs_are_faster_on_a_link(comm, monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setattr("sys.stdout", sys.__stdout__ if comm.rank else sys.stdout)
    measured = trial.costs_of

    def with_fixed_times(*arguments):
        return {name: cost._replace(cores=0.002 if name else 0.001) for name, cost in measured(*arguments).items()}

    monkeypatch.setattr(trial, "costs_of", with_fixed_times)
    for link, verdict, count in (("10kbit", "slower", 0), ("1000gbit", "slower", len(METHODS))):
        with pytest.raises(SystemExit) as ended:
            compression.main(["--nbytes", "64KiB", "--link", link], standalone_mode=False)
        assert ended.value.code == 0
        said = capsys.readouterr().out
        if comm.rank == 0:
            assert said.count(verdict) == count, said
            assert said.count("faster") + said.count("slower") == len(METHODS)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("codec", ["blockwise8", "topk:0.5", "onebit", "levels", "multihop"])
def test_an_overflow_spoils_only_its_own_run(comm, codec):
    values = np.empty(512, np.float32)
    are_finite = []
    with hpcdist.plan(comm, values, codec=codec) as plan, np.errstate(invalid="ignore"):
        for run in range(4):
            values[:] = 1
            values[3] = np.inf if (run, comm.rank) == (1, 1) else 1
            plan()
            are_finite.append(np.isfinite(values).all())
    assert are_finite == [True, False, True, True]
