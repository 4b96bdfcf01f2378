"""Explicit code runs in a thread while the backward pass continues. Each rank counts as a node."""

import threading
import warnings
from queue import SimpleQueue

import numpy as np
import pytest
from mpi4py import MPI
from support.explicit_cases import with_largest_count
from support.float_modes import float_mode
from support.own_allreduce import OWN, right
from support.own_loop import Problem, assert_resumes
from support.timelines import recording
from support.train_folders import cache
from support.training import die_after, final_bits, train

import hpcdist
from hpcdist.algorithms.custom import MAIN
from hpcdist.collectives.run.explicit import function as explicit_code
from hpcdist.functions.sleeping import SleepingComm
from hpcdist.timeline.events import CALLS, of_kind
from hpcdist.util.recorder import Kind

__all__ = ["cache"]  # fixtures

pytestmark = pytest.mark.mpi(min_size=2)
PATIENCE = 60  # seconds
LAYERS = "abc"


@pytest.fixture(autouse=True)
def nodes(monkeypatch):
    monkeypatch.setenv("HPCDIST_TOPOLOGY", "node=1")


class Spy:
    """A user's function that reports each call's thread and size, and fails at the size `fails_at`."""

    overlaps = True
    fails_at = None

    def __init__(self):
        self.calls = SimpleQueue()

    def __call__(self, comm, buffer):
        self.calls.put((threading.current_thread(), buffer.size))
        assert buffer.size != self.fails_at
        right(comm, buffer)

    def taken(self):
        return [self.calls.get() for _ in range(self.calls.qsize())]


@pytest.fixture
def spy(monkeypatch):
    function = Spy()
    monkeypatch.setattr(explicit_code, "load_own_function", lambda _: function)
    return function


def optimizer_on(comm, algorithm=OWN + "right", **settings):
    """Return an optimizer with a bucket for each of the layers a, b and c, which have 1, 2 and 3 weights."""
    weights = {name: np.zeros(size, np.float32) for size, name in enumerate(LAYERS, 1)}
    return hpcdist.DistributedOptimizer(comm, weights, "sgd", 1.0, algorithm=algorithm, bucket_bytes=1, **settings)


def backward(optimizer, value):
    for name in reversed(LAYERS):
        optimizer.ready(name, np.full_like(optimizer.weights[name], value))


def test_all_buckets_run_before_step_in_one_other_thread(comm, spy):
    with optimizer_on(comm) as optimizer:
        spy.taken()
        backward(optimizer, comm.size)
        threads, sizes = zip(*(spy.calls.get(timeout=PATIENCE) for _ in LAYERS), strict=True)
        optimizer.step()
    assert sizes == (3, 2, 1)
    assert len({*threads, threading.current_thread()}) == 2
    assert threading.current_thread() not in threads
    assert optimizer.weights["c"].tolist() == [-comm.size] * 3


@pytest.mark.parametrize("obstacle", ["not asked", "not asked on one rank", "one node", "no MPI_THREAD_MULTIPLE"])
def test_otherwise_they_run_in_step(comm, spy, monkeypatch, obstacle):
    if obstacle == "one node":
        monkeypatch.delenv("HPCDIST_TOPOLOGY")
    elif obstacle == "no MPI_THREAD_MULTIPLE":
        monkeypatch.setattr(MPI, "Query_thread", lambda: MPI.THREAD_SERIALIZED)
    else:
        spy.overlaps = obstacle != "not asked" and comm.rank != 1
    with optimizer_on(comm) as optimizer:
        spy.taken()
        backward(optimizer, 1)
        assert spy.taken() == []
        optimizer.step()
    assert spy.taken() == [(threading.current_thread(), size) for size in (3, 2, 1)]


@pytest.mark.extra_ranks(7)
@pytest.mark.parametrize("name", MAIN)
def test_the_built_in_code_overlaps_and_resumes_with_the_same_bits(comm, shared, monkeypatch, name):
    settings = {"optimizer": "momentum", "bucket_bytes": 16, "algorithm": f"explicit:{name}"}
    with optimizer_on(comm, settings["algorithm"]) as optimizer:
        assert optimizer._gradients.reducer.overlaps
    weights = assert_resumes(Problem(), comm, shared, settings)
    monkeypatch.setattr(MPI, "Query_thread", lambda: MPI.THREAD_SERIALIZED)
    assert weights.tobytes() == Problem().train(comm, **settings).tobytes()


def test_the_trainer_resumes_to_the_bits_of_the_schedule(shared):
    short = {"data": "teacher", "epochs": 1, "batch": 512, "bucket_bytes": 1024, "checkpoint_every": 3}
    train(shared / "whole", algorithm="ring", **short)
    die_after(5, shared / "cut", algorithm="explicit:ring", checkpoint_mode="wait", **short)
    train(shared / "cut", resume="auto", **short)
    assert final_bits(shared / "cut") == final_bits(shared / "whole")


def test_ranks_may_serve_two_optimizers_in_any_order(comm):
    generator = np.random.default_rng(comm.rank)
    with optimizer_on(comm, "explicit:ring") as first, optimizer_on(comm, "explicit:ring") as second:
        for _ in range(20):
            work = [(optimizer, name, value) for optimizer, value in ((first, 1), (second, 5)) for name in LAYERS]
            for index in generator.permutation(len(work))[: generator.integers(len(work) + 1)]:
                optimizer, name, value = work[index]
                optimizer.ready(name, np.full_like(optimizer.weights[name], value * comm.size))
                work[index] = None
            for optimizer in (first, second):
                left = [each for each in work if each and each[0] is optimizer]
                optimizer.step({name: np.full_like(optimizer.weights[name], v * comm.size) for _, name, v in left})
    assert np.concatenate([*first.weights.values()]).tolist() == [-20 * comm.size] * 6
    assert np.concatenate([*second.weights.values()]).tolist() == [-100 * comm.size] * 6


def test_only_step_raises_an_error_and_no_later_bucket_runs(comm, spy):
    optimizer = optimizer_on(comm)
    spy.taken()
    spy.fails_at = 3
    optimizer.ready("c", np.ones(3, np.float32))
    assert spy.calls.get(timeout=PATIENCE)[1] == 3
    optimizer.ready("b", np.ones(2, np.float32))
    optimizer.ready("a", np.ones(1, np.float32))
    with pytest.raises(RuntimeError, match="on 3 elements of float32 has failed") as raised:
        optimizer.step()
    assert isinstance(raised.value.__cause__, AssertionError)
    spy.fails_at = None
    with optimizer_on(comm) as fresh:
        assert {thread for thread, _ in spy.taken()} == {threading.current_thread()}  # only the checks have run
        backward(fresh, 1)
        assert fresh.step()


def test_an_overflow_in_half_precision_is_skipped_without_a_warning(comm):
    with warnings.catch_warnings(action="error"), optimizer_on(comm, "explicit:ring", precision="float16") as optimizer:
        backward(optimizer, np.inf if comm.rank else -np.inf)
        assert not optimizer.step()


def test_a_later_optimizer_takes_the_thread_of_a_closed_one(comm, spy):
    threads = set()
    for _ in range(3):
        with optimizer_on(comm) as optimizer:
            spy.taken()
            backward(optimizer, 1)
            optimizer.step()
            threads |= {thread for thread, _ in spy.taken()}
    assert len(threads) == 1


def test_the_thread_rounds_as_the_program_does(comm, monkeypatch):
    def weights():
        with optimizer_on(comm, "explicit:ring") as optimizer, float_mode("upward"):
            backward(optimizer, 1e-9**comm.rank)
            optimizer.step()
        return optimizer.weights["c"].tobytes()

    overlapped = weights()
    monkeypatch.setattr(MPI, "Query_thread", lambda: MPI.THREAD_SERIALIZED)
    assert overlapped == weights()


def test_the_calls_are_recorded_as_running_beside_the_program(comm):
    with recording(comm) as (recorded, timeline), optimizer_on(recorded, "explicit:ring") as optimizer:
        backward(optimizer, 1)
        optimizer.step()
        result = timeline()
    calls = of_kind(result.events, *CALLS)
    calls = calls.compress(["explicit" in result.names[subject] for subject in calls["subject"]])
    assert {*calls["kind"].tolist()} == {Kind.STARTED}


def test_the_wait_for_the_thread_is_recorded_as_a_wait(comm, monkeypatch):
    monkeypatch.setattr(explicit_code.ExplicitRun, "_attempt", lambda _: False)  # so that each call is waited for
    with recording(comm) as (recorded, timeline), optimizer_on(recorded, "explicit:ring") as optimizer:
        timeline()
        backward(optimizer, 1)
        optimizer.step()
        result = timeline()
    assert np.bincount(of_kind(result.events, Kind.WAIT)["rank"], minlength=comm.size).min() >= len(LAYERS)


@pytest.mark.parametrize("seed", range(5))
def test_the_threads_communicator_sends_as_a_plain_one(comm, seed):
    def exchanges(own):
        generator = np.random.default_rng(seed)  # the same on all ranks
        for count in generator.choice([0, 1, 1000, 300_000], 6):
            right_rank, left_rank = (own.rank + 1) % own.size, (own.rank - 1) % own.size
            outgoing = np.full(count, own.rank + 1.0)
            incoming = np.zeros(count + 1)
            status = MPI.Status()
            if generator.integers(2):
                own.Sendrecv(outgoing, right_rank, 7, recvbuf=incoming, status=status)
            elif own.rank % 2:
                own.Recv(incoming, status=status)
            elif own.rank + 1 < own.size:
                own.Send(outgoing, dest=right_rank, tag=left_rank)
            yield incoming.tobytes(), status.source, status.tag, status.count
            own.Barrier()

    assert [*exchanges(SleepingComm(comm))] == [*exchanges(comm)]


@pytest.mark.parametrize("name", MAIN)
def test_the_thread_sends_large_buckets_in_pieces(comm, monkeypatch, name):
    with_largest_count(comm, 1000, monkeypatch)
    weights = {layer: np.zeros(500 * comm.size + 1, np.float32) for layer in LAYERS}
    with hpcdist.DistributedOptimizer(comm, weights, "sgd", 1.0, algorithm=f"explicit:{name}", bucket_bytes=1) as sgd:
        assert sgd._gradients.reducer.overlaps
        backward(sgd, comm.rank)
        sgd.step()
    assert all(layer == pytest.approx((1 - comm.size) / 2) for layer in sgd.weights.values())
