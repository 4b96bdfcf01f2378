"""A user's all-reduce function is tried on fractions and on a length with a remainder, and must pass."""

import re

import numpy as np
import pytest
from support.own_allreduce import OWN
from support.sweep_cases import options
from support.unsafe_allreduce import RINGS

import hpcdist
from hpcdist.sweep import function_checks
from hpcdist.sweep.run import Sweep

pytestmark = pytest.mark.mpi(min_size=2)


def warnings_of(comm, capsys, function, file=OWN, **settings):
    sweep = Sweep(
        comm, options(algorithms=(file + function,), sizes=(comm.size * (1024 if file == OWN else 64),), **settings)
    )
    assert sweep.run() == 0
    has_passed = function_checks.check(comm, sweep.results, None, sweep.store_warning)
    warnings = comm.bcast([line for line in capsys.readouterr().out.splitlines() if "warning" in line])
    assert has_passed == (not warnings)
    assert comm.bcast(sum(bool(row.wrong) for row in sweep.results)) == len(warnings)
    return warnings


@pytest.mark.parametrize(
    ("function", "said"),
    [
        ("truncates", ("fractions", "off by up to 0.")),
        ("drops_the_remainder", ("ranks do not divide", "off by up to 0.")),
        ("rounds_and_drops_the_remainder", ("ranks do not divide", "off by up to")),
        ("aborts_at_a_remainder", ("ranks do not divide", "it calls Abort(7)")),
    ],
)
def test_a_sweep_warns_once_of_a_function_that_passes_on_its_own_data(comm, capsys, function, said):
    (warning,) = warnings_of(comm, capsys, function, dtype=("float32", "float64"))
    assert all(words in warning for words in (f"{function} is wrong for", *said)), warning


@pytest.mark.parametrize(
    ("function", "said"),
    [
        ("sends_first", r"the send to rank \d+ at \S*unsafe_allreduce.py:31 is received only after it has ended"),
        (
            "never_waits",
            r"rank 0 never waits for \d+ requests, such as its send to rank 1 at \S*unsafe_allreduce.py:43",
        ),
    ],
)
def test_a_sweep_warns_of_messages_that_work_only_if_they_are_buffered(comm, capsys, function, said):
    (warning,) = warnings_of(comm, capsys, function, RINGS)
    assert re.search(rf"is unsafe .*{said}.*hpcdist verify \S*{function} -n {comm.size}$", warning), warning


@pytest.mark.parametrize("function", ["waits_for_all", "takes_turns", "on_the_world"])
def test_safe_messages_draw_no_warning(comm, capsys, function):
    assert warnings_of(comm, capsys, function, RINGS) == []


@pytest.mark.mpi(min_size=3)
def test_a_sweep_warns_of_ranks_that_round_differently(comm, capsys):
    (warning,) = warnings_of(comm, capsys, "starts_with_its_own")
    assert "round the sums differently" in warning


def test_a_right_function_draws_no_warning_in_any_dtype(comm, capsys):
    assert warnings_of(comm, capsys, "right", dtype=("float64", "float32", "float16", "bfloat16", "int32")) == []


def test_a_lossy_function_passes_the_sweep_and_trains(comm, capsys):
    assert warnings_of(comm, capsys, "rounds_on_purpose") == []
    weights = np.zeros(300, np.float32)
    with hpcdist.DistributedOptimizer(comm, [weights], "sgd", 1.0, algorithm=OWN + "rounds_on_purpose") as optimizer:
        optimizer.step([np.full(300, 1000, np.float32)])
        assert optimizer.weights[0] == pytest.approx(-1000, abs=comm.size)


@pytest.mark.parametrize("function", ["truncates", "drops_low_bits"])
def test_training_refuses_wrong_fractions(comm, function):
    with pytest.raises(hpcdist.ArgumentError, match=r"is wrong for fractions.*lossy = True"):
        hpcdist.DistributedOptimizer(comm, [np.zeros(300, np.float32)], "sgd", 1.0, algorithm=OWN + function)
