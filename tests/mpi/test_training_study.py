"""A training study takes real steps, here on a clock whose times are planted."""

import csv
import os
import signal
from types import SimpleNamespace

import pytest
from support.own_allreduce import OWN
from support.train_folders import cache

from hpcdist.errors import AgreedError
from hpcdist.sweep import timing
from hpcdist.train.output.study_results import StudyResults
from hpcdist.train.step.trainer import Trainer
from hpcdist.train.study import TrainingStudy
from hpcdist.util.stop_request import StopRequest

__all__ = ["cache"]  # fixtures

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3)]
DRAW = StudyResults.draw


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """A step takes 1 s on one rank, 2 s with the ring and otherwise 4 s, times `load`. The first takes far longer."""
    clock = SimpleNamespace(now=0.0, load=lambda trainer: 1)
    real = Trainer.step

    def step(trainer):
        row, _ = real(trainer)
        assert row.batch == 10 * trainer.comm.size
        seconds = {"auto": 1, "ring": 2}.get(trainer.config.algorithm, 4)
        clock.now += seconds * clock.load(trainer) if row.step > 1 else 1000

    monkeypatch.setattr(Trainer, "step", step)
    monkeypatch.setattr(timing, "perf_counter", lambda: clock.now)
    monkeypatch.setattr(StudyResults, "draw", lambda _: None)
    return clock


def study(comm, folder, names, ranks=(), **settings):
    settings = {"data": "teacher", "model": "softmax", "batch": 10, "algorithm": names, **settings}
    code, text = TrainingStudy(comm, settings, folder, (), ranks).run(StopRequest())
    rows = csv.DictReader((folder / "training.csv").read_text().splitlines())
    comm.Barrier()
    return code, text, {(int(row["ranks"]), row["algorithm"]): row for row in rows}


def test_a_study_finds_the_planted_times(comm, shared, monkeypatch):
    monkeypatch.setattr(StudyResults, "draw", DRAW)
    code, _, rows = study(comm, shared, "mpi,ring,explicit:ring")
    assert (code, len(rows)) == (0, 9)
    for (ranks, name), row in rows.items():
        seconds, verdict = (1, "undecided") if ranks == 1 else {"ring": (2, "fastest")}.get(name, (4, "slower"))
        numbers = [float(row[key]) for key in ("step_s", "step_s_high", "samples_per_s", "efficiency")]
        assert (numbers, row["verdict"]) == ([seconds, seconds, 10 * ranks / seconds, 1 / seconds], verdict)
    assert {path.name for path in shared.iterdir()} == {"training.csv", "training.png"}


def test_two_copies_tie_under_a_growing_load(comm, shared, clock):
    loads = iter(range(40, 1000))
    clock.load = lambda trainer: next(loads) if trainer.comm.size > 1 else 1
    _, _, rows = study(comm, shared, "tree,ring,ring", [3])
    assert [rows[3, name]["verdict"] for name in ("tree", "ring", "ring#2")] == ["slower", "tie", "tie"]


def test_what_cannot_run_is_named_and_has_no_row(comm, shared):
    code, text, rows = study(comm, shared, f"nccl,ring,{OWN}needs_a_power_of_two")
    assert code == 1
    assert {key for key in rows if key[1] != "ring"} == {(ranks, f"{OWN}needs_a_power_of_two") for ranks in (1, 2)}
    assert text.count("skipped: ") == 3


def test_a_time_limit_keeps_the_whole_rounds(comm, shared, clock):
    def load(trainer):
        if (trainer.comm.size, comm.rank, trainer.completed_steps) == (2, 1, 6):
            os.kill(os.getpid(), signal.SIGUSR1)
        return 1

    clock.load = load
    code, text, rows = study(comm, shared, "ring,tree")
    assert (code, text.splitlines()[-1]) == (138, "stopped on request; not finished: --ranks 2")
    assert [rows[ranks, name]["rounds"] for ranks in (2, 3) for name in ("ring", "tree")] == ["2", "2", "9", "9"]
    assert rows[2, "ring"]["verdict"] == "undecided"


def test_an_earlier_study_is_kept_apart(comm, shared):
    study(comm, shared, "ring", [1])
    assert [*study(comm, shared, "tree", [1])[2]] == [(1, "tree")]
    assert ",ring," in (shared / "previous-1" / "training.csv").read_text()


def test_bad_requests_are_refused_before_anything_is_written(comm, shared):
    for arguments, said in (({"ranks": [4]}, "at most the job's 3 ranks"), ({"pp": 3}, "cannot be combined with --pp")):
        with pytest.raises(AgreedError, match=said):
            study(comm, shared, "ring", **arguments)
    assert not [*shared.iterdir()]
