"""`Run(..., verify=True)` tells exact resumes from others; and parts that are unusual."""

import json
import signal
from contextlib import nullcontext

import numpy as np
import pytest
from mpi4py import MPI
from support.run_cases import assert_exact, finished, stopped
from support.train_folders import shared

import hpcdist
from hpcdist import Run
from hpcdist.sgd.loop import saver
from hpcdist.sgd.loop.verification import Verification

__all__ = ["shared"]

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
ACCEPTED = {"harmless": ["counter", "counted"], "may_differ": ["weights", "average"]}  # only `verify` is to object


def loop(folder, tick, forgets=False, comm=COMM, taken=None, **options):
    weights, average, counter = np.zeros(2), np.zeros(2), 0
    run = Run(folder, weights=weights, average=average, comm=comm, **{"verify": True, **ACCEPTED, **options})
    for _ in run.epochs(2):
        for i, _ in run.enumerate(range(9)):
            counter += 1
            weights += np.random.rand()  # noqa: NPY002
            average += weights / (counter if forgets and comm.rank == comm.size - 1 else run.step)
            if taken is not None:
                taken.append(run.step)
            tick(run)
            if i == 3:
                break


@pytest.mark.parametrize("step", [2, 3, 4, 7])
@pytest.mark.parametrize(
    ("forgets", "verdict"), [(False, "verified the resume"), (True, "that saved: average. The usual")]
)
def test_the_step_after_a_stop_is_repeated_and_compared(shared, caplog, step, forgets, verdict):
    taken = []
    stopped(loop, shared, step, COMM, forgets=forgets, taken=taken)
    with pytest.raises(hpcdist.ArgumentError, match=verdict) if forgets else nullcontext():
        finished(loop, shared, forgets=forgets, taken=taken)
    assert taken == sorted([*range(1, step + 2 if forgets else 9), step + 1])
    assert ("verified the resume" in COMM.bcast(caplog.text)) != forgets


def test_sigterm_takes_no_further_step(shared, caplog):
    taken = []
    with pytest.raises(SystemExit):
        loop(shared, lambda run: run.step == 2 and COMM.rank == 0 and signal.raise_signal(signal.SIGTERM), taken=taken)
    assert taken == [1, 2]
    finished(loop, shared)
    assert "could not verify" in COMM.bcast(caplog.text)


@pytest.mark.parametrize("content", [b"", b"[]", b'{"format": 1, "digests": 3}', b"\xff"])
def test_damaged_digests_end_nothing(shared, caplog, content):
    stopped(loop, shared, 2, COMM)
    if COMM.rank == 0:
        (shared / "verify.json").write_bytes(content)
    finished(loop, shared)
    assert "could not verify" in COMM.bcast(caplog.text)


@pytest.mark.mpi(min_size=2)
def test_other_ranks_cannot_verify(shared, caplog):
    stopped(loop, shared, 2, COMM)
    if COMM.rank == 0:
        finished(loop, shared, comm=MPI.COMM_SELF, harmless=["counter", "weights", "average"])
    assert "could not verify the resume, because another number" in COMM.bcast(caplog.text)


@pytest.mark.parametrize("codec", ["dgc:0.1", "qsgd", "powersgd"])
def test_digests_leave_a_codecs_state_alone(shared, caplog, codec):
    def train(folder, tick, verify=True):
        weights = [np.zeros((40, 50), "f")]
        optimizer = hpcdist.DistributedOptimizer(COMM, weights, "momentum", 0.1, codec=codec)
        run = Run(folder, save_every=3, optimizer=optimizer, verify=verify)
        for step, _ in run.enumerate(range(8)):
            optimizer.step([np.random.default_rng([step, COMM.rank]).normal(size=(40, 50)).astype("f")])
            tick(run)
        optimizer.close()
        return weights[0].tobytes()

    stopped(train, shared / "with", 3, COMM)
    assert finished(train, shared / "with") == finished(train, shared / "without", verify=False)
    assert "verified the resume" in COMM.bcast(caplog.text)


@pytest.mark.parametrize("owner", [0, COMM.size - 1])
@pytest.mark.parametrize("count", [2, 1 << 14])
def test_a_part_named_verify_that_one_rank_has_and_that_holds_a_function(shared, owner, count):
    def train(folder, tick):
        part = {"sum": np.zeros(count), "settings": {"activation": np.tanh}} if COMM.rank == owner else None
        run = Run(folder, verify=part)
        for step, _ in run.enumerate(range(8)):
            if part:
                part["sum"] += part["settings"]["activation"](step)
            tick(run)
        return part and part["sum"].tolist()

    assert_exact(train, shared, COMM)


def test_only_the_first_launch_warns_that_a_stream_has_no_epochs(shared, caplog):
    def train(folder, tick):
        run = Run(folder)
        for _ in run.enumerate(iter(range(5))):
            tick(run)

    stopped(train, shared, 2, COMM)
    assert "stream without epochs" in COMM.bcast(caplog.text)
    finished(train, shared)
    assert COMM.bcast(caplog.text).count("stream without epochs") == 1


def accumulating(folder, tick, forgets=False, taken=None):
    """Update after every third batch, and below the inner loop."""
    weights = [np.zeros(2, "f")]
    with hpcdist.DistributedOptimizer(COMM, weights, "sgd", 0.1) as optimizer:
        run = Run(folder, optimizer=optimizer, verify=True, **ACCEPTED)
        counted = []

        def update():
            counted.append(1)
            optimizer.step([np.full(2, len(counted) if forgets else run.step, "f")])

        for _ in run.epochs(2):
            for i, _ in run.enumerate(range(8)):
                if i % 3 == 2:
                    update()
                if taken is not None:
                    taken.append(run.step)
                tick(run)
            update()


@pytest.mark.parametrize(("step", "compared"), [(2, 6), (3, 6), (5, 8), (8, 11)])
@pytest.mark.parametrize(("forgets", "verdict"), [(False, "verified the resume: after"), (True, "not exact. After")])
def test_under_accumulation_the_next_update_is_compared(shared, caplog, step, compared, forgets, verdict):
    taken = []
    stopped(accumulating, shared, step, COMM, forgets=forgets, taken=taken)
    assert taken[-1] == compared
    with pytest.raises(hpcdist.ArgumentError) if forgets else nullcontext() as refusal:
        finished(accumulating, shared, forgets=forgets)
    assert f"{verdict} step {compared}," in (str(refusal.value) if forgets else COMM.bcast(caplog.text))


def test_a_stop_without_patience_for_the_update_verifies_nothing(shared, caplog, monkeypatch):
    monkeypatch.setattr(saver, "STOP_PATIENCE", -1)
    taken = []
    stopped(accumulating, shared, 3, COMM, taken=taken)
    assert taken == [1, 2, 3, 4]
    finished(accumulating, shared)
    assert "could not verify the resume" in COMM.bcast(caplog.text)


def test_digests_of_format_1_are_compared_after_one_step(shared, caplog, monkeypatch):
    with monkeypatch.context() as released:
        released.setattr(Verification, "_must_wait", lambda *_: False)
        stopped(accumulating, shared, 3, COMM)
    if COMM.rank == 0:
        stored = json.loads((shared / "verify.json").read_text())
        assert (stored["format"], stored["delays"]) == (2, {})
        (shared / "verify.json").write_text(json.dumps({"format": 1, "digests": stored["digests"]}))
    COMM.Barrier()
    finished(accumulating, shared)
    assert "verified the resume: after step 4," in COMM.bcast(caplog.text)


def test_a_stop_holds_if_the_loop_ends_before_another_update(shared, caplog):
    def train(folder, tick):
        with hpcdist.DistributedOptimizer(COMM, [np.zeros(2, "f")], "sgd", 0.1) as optimizer:
            run = Run(folder, optimizer=optimizer, verify=True)
            for i, _ in run.enumerate(range(5)):
                if i == 2:
                    optimizer.step([np.ones(2, "f")])
                tick(run)

    stopped(train, shared, 3, COMM)
    finished(train, shared)
    assert "could not verify the resume" in COMM.bcast(caplog.text)
