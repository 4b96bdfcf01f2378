"""Every way of training stops, resumes, and copes with changed data, a failed save, a bad sample and a restart."""

import io
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI
from rich.console import Console
from support.training import draw_nothing, own_code, rows, summary

from hpcdist.checkpoint import committed, inspect, read, saving
from hpcdist.errors import AgreedError
from hpcdist.train import reporter, run
from hpcdist.util.stop_request import StopRequest

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.long]

COMM = MPI.COMM_WORLD
MODES = {
    "plain": {},
    "shadow": {"shadow": True},
    "shard-optimizer": {"split": True},
    "pp": {"pp": COMM.size, "model": "transformer"},
    "preset": {"preset": "synchronous"},
}
STEPS_PER_EPOCH = 10
CODE = """
import numpy as np
import life_cycle_hooks as hooks

class Samples:
    def __init__(self, split, count):
        self.split, self.count = split, count

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        hooks.on_read(self.split, index)
        return (np.arange(4) + index + hooks.shift) % 5, index % 5

def data():
    hooks.loads += 1
    return Samples("train", 120), Samples("test", 150)
"""


class Job:
    """A run in one mode, whose data set calls `hooks.on_read` for each sample once training has begun."""

    def __init__(self, folder, mode, monkeypatch):
        self.folder, self.monkeypatch, self.stop = folder, monkeypatch, StopRequest()
        self.hooks = SimpleNamespace(on_read=self._on_read, shift=0, loads=0)
        self.on_read = None
        self.reported = []
        self._is_training = False
        monkeypatch.setitem(sys.modules, "life_cycle_hooks", self.hooks)
        monkeypatch.setattr(reporter, "report_step", self.reported.append)
        train = run.TrainingRun.train
        monkeypatch.setattr(
            run.TrainingRun, "train", lambda made: (setattr(self, "_is_training", True), train(made))[1]
        )
        draw_nothing(monkeypatch)
        self.settings = own_code(folder, CODE)() | {"epochs": 3, "batch": 12, "warmup": 2, "learning_rate": 0.01} | mode

    def _on_read(self, split, index):
        if self.on_read and self._is_training:
            self.on_read(split, index)

    def train(self, out="run", stop=None, **settings):
        self.stop.requested = self._is_training = False
        self.output = io.StringIO()
        try:
            settings = self.settings | {"out": str(self.folder / out)} | settings
            return run.train(COMM, settings, Console(file=self.output), stop=stop or self.stop)
        finally:
            self.on_read = None
            COMM.Barrier()

    def saved(self, out="run"):
        return [inspect(path) for path in committed(self.folder / out / "checkpoints")]

    def assert_ends_like_an_uninterrupted_run(self, **settings):
        resumed_from = self.saved()[-1].step
        assert self.train(**{"resume": "auto"} | settings).completed
        assert summary(self.folder / "run")["resumed_from"] == resumed_from
        log = rows(self.folder / "run")
        assert log[-1].step == STEPS_PER_EPOCH * self.settings["epochs"]
        assert log[-1].scores
        if "preset" in self.settings:  # its workers begin their samples anew
            return
        self.train("whole")
        assert log == rows(self.folder / "whole")[-len(log) :]
        whole, own = (read(self.saved(out)[-1]) for out in ("whole", "run"))
        assert all(np.array_equal(values, own[name]) for name, values in whole.items())


class StopOnTheLastRank:
    """A stop request that only the last rank gets, once some steps are logged."""

    def __init__(self, log):
        self.log = log

    @property
    def requested(self):
        return COMM.rank == COMM.size - 1 and self.log.read_text().count("\n") > 3


def stop_on_one_rank(job):
    job.settings |= {"policy": "constant", "epochs": 1000}
    outcome = job.train(stop=StopOnTheLastRank(job.folder / "run/log.csv"))
    assert not outcome.completed
    assert job.saved()[-1].step == outcome.steps
    assert (job.folder / "run/stopped.json").exists()
    job.settings["epochs"] = outcome.steps // STEPS_PER_EPOCH + 2
    job.assert_ends_like_an_uninterrupted_run()


def stop_during_an_evaluation(job):
    evaluated = []

    def ask(split, index):
        if split == "test":
            evaluated.append(index)
            job.stop.requested = True

    job.on_read = ask
    assert not job.train().completed
    assert 0 < len(set().union(*COMM.allgather(evaluated))) < 150
    assert not any(row.scores for row in rows(job.folder / "run"))
    job.assert_ends_like_an_uninterrupted_run()


def crash_in_the_evaluation_after_a_due_checkpoint(job):
    def crash(self, run, should_stop):
        raise AgreedError("as good as killed")

    with job.monkeypatch.context() as patch:
        patch.setattr("hpcdist.train.step.accuracy.Evaluator.all_splits", crash)
        with pytest.raises(AgreedError, match="as good as killed"):
            job.train(checkpoint_every=10, checkpoint_mode="wait")
    assert job.saved()[0].step == 10
    job.assert_ends_like_an_uninterrupted_run()


def resume_a_finished_run(job):
    outcome = job.train()
    assert job.hooks.loads == 1
    log = rows(job.folder / "run")
    assert job.train(resume="auto") == outcome
    assert rows(job.folder / "run") == log
    assert job.train(resume="auto", epochs=4).steps == 40


def resume_on_changed_data(job):
    job.train()
    job.hooks.shift = 1
    with pytest.raises(AgreedError, match=r"was trained on other data.*--allow-changed-data"):
        job.train(resume="auto", epochs=4)
    with pytest.raises(AgreedError, match="no step is left"):
        job.train(resume="auto", allow_changed_data=True)
    assert job.train(resume="auto", epochs=4, allow_changed_data=True).completed
    assert COMM.rank or "warning: " in job.output.getvalue()
    assert "allow_changed_data = false" in (job.folder / "run/config.toml").read_text()


def fail_to_save(job):
    write_part = saving.write_part

    def fail(draft, *arguments):
        if not draft.name.startswith("step-00000003"):
            raise OSError("the disk is full")
        return write_part(draft, *arguments)

    with job.monkeypatch.context() as patch:
        patch.setattr(saving, "write_part", fail)
        with pytest.raises(AgreedError, match="the disk is full"):
            job.train(checkpoint_every=3, checkpoint_mode="wait", epochs=1000, policy="constant")
    assert rows(job.folder / "run")[-1].step < 1000, "training went on without checkpoints"
    job.settings["policy"] = "constant"
    job.assert_ends_like_an_uninterrupted_run()


def meet_a_bad_sample(job):
    reads = []

    def fail(split, index):
        reads.append(index)
        if split == "train" and len(reads) > 20:
            raise OSError("truncated file")

    job.on_read = fail
    with pytest.raises(AgreedError, match=r"truncated file.*; step \d+ is saved for --resume auto") as raised:
        job.train()
    assert f"step {job.saved()[-1].step} is saved" in str(raised.value)
    assert not (job.folder / "run/stopped.json").exists(), "a job script would requeue the run"
    job.assert_ends_like_an_uninterrupted_run()


def restart_a_run_that_began_at_a_path(job):
    job.train("base", checkpoint_every=4, keep=99)
    path = str(job.saved("base")[0].path)
    job.on_read = lambda split, index: setattr(job.stop, "requested", True)
    steps = job.train(resume=path).steps
    job.reported.clear()
    job.on_read = lambda split, index: setattr(job.stop, "requested", True)
    later = job.train(resume=path).steps
    assert COMM.rank or (job.reported[0], job.reported[-1]) == (steps, later), "hpcdist run --restarts needs these"
    assert 4 <= steps <= later
    job.assert_ends_like_an_uninterrupted_run(resume=path)
    assert Path(path).exists()


EVENTS = [
    stop_on_one_rank,
    stop_during_an_evaluation,
    crash_in_the_evaluation_after_a_due_checkpoint,
    resume_a_finished_run,
    resume_on_changed_data,
    fail_to_save,
    meet_a_bad_sample,
    restart_a_run_that_began_at_a_path,
]


@pytest.mark.sampled
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("event", EVENTS)
def test_life_cycle(shared, monkeypatch, mode, event):
    event(Job(shared, MODES[mode], monkeypatch))
