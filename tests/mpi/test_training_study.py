"""A training study takes real steps, here on a clock whose times are planted."""

import csv
import json
import os
import signal
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from support.failing_functions import FAILING
from support.own_allreduce import OWN
from support.train_folders import cache

from hpcdist.data.prefetch import Prefetcher
from hpcdist.errors import AgreedError
from hpcdist.sweep.shared_folder import job_label
from hpcdist.train import study_rounds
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
    monkeypatch.setattr(study_rounds, "perf_counter", lambda: clock.now)
    monkeypatch.setattr(StudyResults, "draw", lambda _: None)
    return clock


def study(comm, folder, names, ranks=(), rounds=None, **settings):
    settings = {"data": "teacher", "model": "softmax", "batch": 10, "algorithm": names, **settings}
    with StopRequest() as stop:
        code, text = TrainingStudy(comm, settings, folder, (), ranks, rounds).run(stop)
    rows = csv.DictReader((folder / "training.csv").read_text().splitlines())
    comm.Barrier()
    return code, text, {(int(row["ranks"]), row["algorithm"]): row for row in rows}


def test_a_study_finds_the_planted_times(comm, shared, monkeypatch):
    monkeypatch.setattr(StudyResults, "draw", DRAW)
    code, text, rows = study(comm, shared, "mpi,ring,explicit:ring")
    assert "loading" not in text
    assert (code, len(rows)) == (0, 9)
    planted = {"ring": (2, "fastest"), "mpi": (4, "slower"), "explicit:ring": (4, "tie")}  # plain code's rival is mpi
    for (ranks, name), row in rows.items():
        seconds, verdict = (1, "undecided") if ranks == 1 else planted[name]
        numbers = [float(row[key]) for key in ("step_s", "step_s_high", "samples_per_s", "efficiency")]
        assert (numbers, row["verdict"]) == ([seconds, seconds, 10 * ranks / seconds, 1 / seconds], verdict)
    assert {path.name for path in shared.iterdir()} == {f"training.{kind}" for kind in ("csv", "png", "svg", "json")}
    raw = json.loads((shared / "training.json").read_text())
    assert {"hpcdist", "numpy", "mpi4py", "h5py"} <= raw["machine"]["versions"].keys()
    assert raw["machine"]["mpi"] in (shared / "training.svg").read_text()
    for point in raw["points"]:
        row = rows[point["ranks"], point["algorithm"]]
        steps = [seconds for turn in point["turns"] for seconds in turn["seconds"]]
        assert steps == [float(row["step_s"])] * int(row["steps"])


@pytest.mark.parametrize("period", [2, 3, 5, 9])
def test_stalls_count_in_full_and_get_further_rounds(comm, shared, clock, period):
    def load(trainer):
        stalls = trainer.config.algorithm == "ring" and trainer.completed_steps % period == 0
        return (0.06 + 0.15 * period * stalls) if trainer.comm.size > 1 else 1

    clock.load = load
    _, _, rows = study(comm, shared, "ring,tree", [2])
    stalling, steady = rows[2, "ring"], rows[2, "tree"]
    assert float(stalling["samples_per_s"]) == pytest.approx(20 / 0.42, rel=0.1)
    assert period == 2 or float(stalling["step_s_median"]) == pytest.approx(0.12)
    assert (stalling["verdict"], steady["verdict"]) == ("slower", "fastest")
    assert (int(steady["rounds"]) > 9, rows[1, "ring"]["rounds"]) == (True, "9")


def test_one_option_lengthens_the_study(comm, shared):
    assert {row["rounds"] for row in study(comm, shared, "ring", [2], rounds=12)[2].values()} == {"12"}


@pytest.mark.parametrize(("workers", "accumulate"), [(1, 1), (3, 1), (3, 2)])
def test_a_slow_loader_gains_nothing_from_the_pause(comm, shared, clock, monkeypatch, workers, accumulate):
    """On the planted clock, each worker needs 30 s for a micro-batch."""
    ready = {}  # by reader
    start, take, settle = Prefetcher._start, Prefetcher._take, Prefetcher.settle
    read = Trainer._read
    seeds = set()

    def timed_start(loader, requests):
        start(loader, requests)
        for _, reader in loader._pending:
            ready.setdefault(reader, clock.now + 30)

    def timed_take(loader):
        clock.now = max(clock.now, ready.pop(loader._pending[0][1]))
        return take(loader)

    def timed_settle(loader):
        clock.now = max([clock.now, *(ready[reader] for _, reader in loader._pending)])
        settle(loader)

    def timed_read(trainer, requests):
        own = set(trainer.loader._readers)
        assert trainer.completed_steps == 0 or all(end <= clock.now for each, end in ready.items() if each not in own)
        seeds.add(trainer.config.seed)
        began = clock.now
        samples = read(trainer, requests)
        trainer._loading += clock.now - began
        return samples

    monkeypatch.setattr(Prefetcher, "_start", timed_start)
    monkeypatch.setattr(Prefetcher, "_take", timed_take)
    monkeypatch.setattr(Prefetcher, "settle", timed_settle)
    monkeypatch.setattr(Trainer, "_read", timed_read)
    _, text, rows = study(comm, shared, "ring,tree", [3], data_workers=workers, accumulate=accumulate)
    for row in rows.values():
        assert float(row["step_s"]) == pytest.approx(30 * accumulate / workers, rel=0.1)
    assert "loading is the limit on 1, 3 ranks" in text
    assert len(seeds) == 2 + (comm.rank == 0)


def test_two_copies_tie_under_a_growing_load(comm, shared, clock):
    loads = iter(range(40, 1000))
    clock.load = lambda trainer: next(loads) if trainer.comm.size > 1 else 1
    _, _, rows = study(comm, shared, "tree,ring,ring", [3])
    assert [rows[3, name]["verdict"] for name in ("tree", "ring", "ring#2")] == ["slower", "tie", "tie"]


def test_what_cannot_run_is_named_and_has_no_row(comm, shared):
    code, text, rows = study(comm, shared, f"nccl,ring,{OWN}needs_a_power_of_two")
    assert code == 1
    assert {key for key in rows if key[1] != "ring"} == set()
    assert text.count("skipped: ") == 4


def test_a_function_that_fails_in_a_later_step_costs_only_its_rows(comm, shared):
    code, text, rows = study(comm, shared, f"ring,{FAILING}fails_later", [2, 3])
    assert code == 1
    assert {key for key in rows if key[0] > 1} == {(2, "ring"), (3, "ring")}
    assert text.count("ValueError: the seventh call") == text.count("it has failed on 3 ranks") == 1


def test_a_function_on_the_world_is_skipped_on_fewer_ranks(comm, shared):
    code, text, rows = study(comm, shared, f"{FAILING}on_a_global_world", [2, comm.size])
    assert (code, {ranks for ranks, _ in rows}) == (0, {1, comm.size})
    assert text.count("communicates on MPI.COMM_WORLD") == 1


def test_a_function_that_gets_fractions_wrong_fails_the_study(comm, shared):
    code, text, rows = study(comm, shared, f"ring,{OWN}drops_low_bits", [2])
    assert (code, {name for ranks, name in rows if ranks > 1}) == (1, {"ring"})
    assert "wrong for fractions" in text


def test_a_time_limit_keeps_the_whole_rounds(comm, shared, clock):
    def load(trainer):
        if (trainer.comm.size, comm.rank, trainer.completed_steps) == (2, 1, 7):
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


def test_a_study_leaves_the_files_of_a_running_one_alone(comm, shared):
    study(comm, shared, "ring", [1])
    with job_label(shared) if comm.rank == 0 else nullcontext():
        _, text, rows = study(comm, shared, "tree", [1])
    assert [*rows] == [(1, "ring")]
    assert ",tree," in (shared / "job-2" / "training.csv").read_text()
    assert f"The results are in {shared / 'job-2'}" in text


def test_bad_requests_are_refused_before_anything_is_written(comm, shared):
    for arguments, said in (({"ranks": [4]}, "at most the job's 3 ranks"), ({"pp": 3}, "cannot be combined with --pp")):
        with pytest.raises(AgreedError, match=said):
            study(comm, shared, "ring", **arguments)
    assert not [*shared.iterdir()]


def test_a_study_that_cannot_fit_says_so_and_keeps_its_rows(comm, shared, monkeypatch):
    monkeypatch.setattr(
        "hpcdist.train.study.allocatable_memory", lambda: -1 if (shared / "training.csv").exists() else 1
    )
    with pytest.raises(AgreedError, match=r"on 3 ranks.* does not fit into memory.* name fewer with --algorithm"):
        study(comm, shared, "mpi,ring")
    assert {row["ranks"] for row in csv.DictReader((shared / "training.csv").read_text().splitlines())} == {"1"}
