"""A user's all-reduce function is tried on fractions and on a length with a remainder, and only draws a warning."""

import re

import numpy as np
import pytest
from support.own_allreduce import OWN
from support.sweep_cases import options
from support.unsafe_allreduce import RINGS

import hpcdist
from hpcdist.functions import known_sums
from hpcdist.sweep import function_checks
from hpcdist.sweep.run import Sweep

pytestmark = pytest.mark.mpi(min_size=2)


def warnings_of(comm, capsys, function, file=OWN, **settings):
    sweep = Sweep(
        comm, options(algorithms=(file + function,), sizes=(comm.size * (1024 if file == OWN else 64),), **settings)
    )
    assert sweep.run() == 0
    function_checks.check(comm, sweep.results, None, 0)
    return comm.bcast([line for line in capsys.readouterr().out.splitlines() if "warning" in line])


@pytest.mark.parametrize(
    ("function", "said"),
    [
        ("truncates", ("fractions", "off by up to 0.")),
        ("drops_the_remainder", ("ranks do not divide", "off by up to 0.")),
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


@pytest.mark.parametrize(("function", "is_wrong"), [("right", False), ("truncates", True), ("drops_low_bits", True)])
def test_training_warns_once_of_wrong_fractions_and_continues(comm, caplog, monkeypatch, function, is_wrong):
    monkeypatch.setattr(known_sums, "WARNINGS", {})
    parameters = {name: np.zeros(300, np.float32) for name in "ab"}
    with hpcdist.DistributedOptimizer(comm, parameters, "sgd", 1.0, algorithm=OWN + function, bucket_bytes=1200):
        said = [message for message in caplog.messages if "is wrong for fractions" in message]
    assert len(said) == (is_wrong and comm.rank == 0)
