"""Sweeps, studies and training check a user's all-reduce function alike, and use none that fails."""

import csv
import errno
import json
import re

import numpy as np
import pytest
from support.own_allreduce import OWN
from support.stateful_allreduce import STATEFUL
from support.sweep_cases import options
from support.unsafe_allreduce import RINGS

import hpcdist
from hpcdist.errors import AgreedError
from hpcdist.sweep import figure, record
from hpcdist.sweep.result_files import ResultFiles
from hpcdist.sweep.run import Sweep
from hpcdist.sweep.study import Study
from hpcdist.train import study_rounds
from hpcdist.train.output.study_results import StudyResults
from hpcdist.train.study import TrainingStudy
from hpcdist.util.stop_request import StopRequest

pytestmark = pytest.mark.mpi(min_size=2)


def warnings_of(comm, capsys, function, file=OWN, **settings):
    sweep = Sweep(
        comm, options(algorithms=(file + function,), sizes=(comm.size * (1024 if file == OWN else 64),), **settings)
    )
    code = sweep.run()
    out, err = comm.bcast(tuple(capsys.readouterr()))
    warnings = [line for line in out.splitlines() if "warning" in line] + err.splitlines()
    assert code == bool(warnings) == any(row.wrong for row in sweep.results) == (": 0 OK" not in out)
    assert bool(warnings) != bool(re.search(rf"B +\S*{function}", out.partition("# Fastest")[2]))
    return warnings


def optimizer_with(comm, name, *lengths):
    weights = [np.zeros(length, np.float32) for length in lengths]
    return hpcdist.DistributedOptimizer(comm, weights, "sgd", 1.0, algorithm=name, bucket_bytes=1)


@pytest.mark.parametrize(
    ("function", "said"),
    [
        ("drops_the_remainder", ("wrong at a length that the ranks do not divide",)),
        ("rounds_and_drops_the_remainder", ("wrong at a length that the ranks do not divide",)),
        ("aborts_at_a_remainder", ("has failed", "it calls Abort(7)")),
    ],
)
def test_a_sweep_warns_once_of_a_function_that_passes_on_its_own_data(comm, capsys, function, said):
    (warning,) = warnings_of(comm, capsys, function, dtype=("float32", "float64"))
    assert all(words in warning for words in (function, *said)), warning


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
    assert "differently on each" in warning


def test_a_right_function_draws_no_warning_in_any_dtype(comm, capsys):
    assert warnings_of(comm, capsys, "right", dtype=("float64", "float32", "float16", "bfloat16", "int32")) == []


def test_a_lossy_function_passes_the_sweep_and_trains(comm, capsys):
    assert warnings_of(comm, capsys, "rounds_on_purpose") == []
    weights = np.zeros(300, np.float32)
    with hpcdist.DistributedOptimizer(comm, [weights], "sgd", 1.0, algorithm=OWN + "rounds_on_purpose") as optimizer:
        optimizer.step([np.full(300, 1000, np.float32)])
        assert optimizer.weights[0] == pytest.approx(-1000, abs=comm.size)


@pytest.mark.parametrize(
    ("file", "function", "said"),
    [
        (OWN, "truncates", "is wrong for fractions.*hpcdist verify"),
        (OWN, "drops_low_bits", "is wrong for fractions.*lossy = True"),
        (OWN, "truncates_on_purpose", "is wrong for fractions.*hpcdist verify"),
        (OWN, "rounds_and_averages", "gives the mean|first wrong slice"),
        (OWN, "rounds_only_what_it_receives", "the same bits"),
        (STATEFUL, "never_clears", "wrong when it is called again"),
        (STATEFUL, "keeps_the_first_array", "wrong on another array"),
        (STATEFUL, "tires_after_three_calls", "wrong in a later call"),
    ],
    ids=lambda text: text[-30:],
)
def test_a_sweep_and_training_find_the_same_mistake(comm, capsys, file, function, said):
    (warning,) = warnings_of(comm, capsys, function, file)
    assert re.search(said, warning)
    with pytest.raises(hpcdist.ArgumentError, match=said):
        optimizer_with(comm, file + function, 300)


def test_training_refuses_a_function_that_another_bucket_disturbs(comm):
    with pytest.raises(hpcdist.ArgumentError, match="after a call on another gradient bucket"):
        optimizer_with(comm, STATEFUL + "keeps_the_shortest_length", 300, 200)


def test_a_function_may_keep_something_for_each_array(comm, capsys):
    assert warnings_of(comm, capsys, "keeps_each_array", STATEFUL) == []
    with optimizer_with(comm, STATEFUL + "keeps_each_array", 30, 20) as optimizer:
        optimizer.step([np.ones(30, np.float32), np.ones(20, np.float32)])
        assert np.concatenate(optimizer.weights).tolist() == [-1.0] * 50


@pytest.mark.ranks(3)
def test_training_refuses_a_rank_count_that_the_function_does_not_support(comm):
    with pytest.raises(hpcdist.ArgumentError, match="does not support 3 ranks"):
        optimizer_with(comm, STATEFUL + "only_on_two_ranks", 30)


STUDIED = [("only_on_two_ranks", 0), ("is_wrong_on_three_ranks", 1), ("is_wrong_on_two_ranks", 1)]


@pytest.mark.ranks(3)
@pytest.mark.parametrize(("function", "code"), STUDIED)
def test_a_study_marks_a_function_that_fails_on_any_count(comm, shared, monkeypatch, function, code):
    monkeypatch.setattr(ResultFiles, "draw", lambda _: [])
    name = STATEFUL + function
    asked = options(algorithms=("ring", name), sizes=(96,), max_bytes=96, library=False, study=shared, ranks=(2, 3))
    assert Study(comm, asked).run() == code
    comm.Barrier()
    rows = [row for row in json.loads((shared / "sweep.json").read_text())["results"] if row["algorithm"] == name]
    assert {row["ranks"] for row in rows if not row["wrong"]} == (set() if code else {2})
    assert rows


def training_study(comm, folder, monkeypatch, algorithms):
    monkeypatch.setattr(StudyResults, "draw", lambda _: None)
    monkeypatch.setattr(study_rounds, "MOST_STEPS", 1)
    monkeypatch.setattr(study_rounds, "EXTRA_ROUNDS", 0)
    settings = {"data": "teacher", "model": "softmax", "batch": 4, "algorithm": algorithms}
    return TrainingStudy(comm, settings, folder, (), [2, 3], 1).run(StopRequest())[0]


@pytest.mark.ranks(3)
@pytest.mark.parametrize(("function", "code"), STUDIED)
def test_a_training_study_drops_a_function_that_fails_on_any_count(comm, shared, monkeypatch, function, code):
    assert training_study(comm, shared, monkeypatch, f"ring,{STATEFUL}{function}") == code
    rows = csv.DictReader((shared / "training.csv").read_text().splitlines())
    assert {row["ranks"] for row in rows if function in row["algorithm"]} == (set() if code else {"1", "2"})


def full_disk(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize("is_study", [False, True])
@pytest.mark.parametrize(("module", "write"), [(record, "write_json"), (figure, "write")])
def test_a_sweep_that_cannot_write_prints_its_tables(comm, shared, capsys, monkeypatch, module, write, is_study):
    monkeypatch.setattr(module, write, full_disk)
    files = {"study": shared, "ranks": (2,)} if is_study else {"json": shared / "s.json", "figure": shared / "s.png"}
    with pytest.raises(AgreedError, match=r"cannot be written to .*No space left"):
        (Study if is_study else Sweep)(comm, options(algorithms=("ring",), sizes=(64, 128), **files)).run()
    assert ("# Algorithm: ring" in capsys.readouterr().out) == (comm.rank == 0)


@pytest.mark.ranks(3)
def test_a_training_study_that_cannot_write_prints_its_table(comm, shared, capsys, monkeypatch):
    monkeypatch.setattr(StudyResults, "save", full_disk)
    with pytest.raises(AgreedError, match=r"cannot be written: .*No space left"):
        training_study(comm, shared, monkeypatch, "ring")
    assert ("mean ms per step" in capsys.readouterr().out) == (comm.rank == 0)
