"""The progress thread, tested with fake programs."""

import os
import threading
import time
from types import SimpleNamespace

import pytest
from mpi4py import MPI

from hpcdist.collectives.run import progress_thread
from hpcdist.collectives.run.progress_thread import (
    AUTO,
    CALLS,
    THREAD,
    BackgroundRun,
    PendingRun,
    ProgressThread,
    resolve_progress_mode,
)

ONE_NODE, TWO_NODES = (0, 0), (0, 1)
ENDLESS = 10**9
ITS_NAME = "hpcdist progress"


class Program:
    """A fake program that completes after `looks` polls; each poll records its thread and calls `in_a_look`."""

    def __init__(self, looks=3, in_a_look=lambda: None):
        self.looks, self.in_a_look, self.lookers, self.running = looks, in_a_look, [], False

    def start(self):
        assert not self.running
        self.left, self.running = self.looks, True

    def test(self):
        if not self.running:
            return True
        self.lookers.append(threading.current_thread().name)
        self.in_a_look()
        self.left -= 1
        self.running = self.left > 0
        return not self.running

    def wait(self):
        while self.running:
            Program.test(self)

    def whereabouts(self):
        return self.left

    def hand_over(self, is_wanted=True):
        return False


class Plan(BackgroundRun):
    """A BackgroundRun that exposes the attributes of its fake program."""

    def __init__(self, *arguments, **options):
        super().__init__(Program(*arguments, **options), ONE_NODE, None)

    def __getattr__(self, name):
        return getattr(self._program, name)


def until(true):
    while not true():
        time.sleep(0.001)


@pytest.fixture(autouse=True)
def thread(monkeypatch):
    made = ProgressThread()
    monkeypatch.setattr(progress_thread, "PROGRESS", made)
    yield made
    made.end(os.getpid())


def failing():
    raise OSError("the link is down")


def test_thread_polls_until_the_run_completes():
    plan = Plan(looks=5)
    plan.start(THREAD)
    until(lambda: not plan.running)
    assert plan.lookers == [ITS_NAME] * 5


def test_thread_progresses_concurrent_and_later_runs():
    plans = [Plan(looks=20) for _ in range(3)]
    for plan in plans:
        plan.start(THREAD)
    until(lambda: not any(plan.running for plan in plans))
    later = Plan()
    later.start(THREAD)
    until(lambda: not later.running)
    assert [len(plan.lookers) for plan in (*plans, later)] == [20, 20, 20, 3]


def test_calls_mode_polls_only_in_the_caller():
    plan = Plan()
    plan.start(CALLS)
    time.sleep(0.05)
    assert plan.lookers == []
    plan.wait()
    assert set(plan.lookers) == {"MainThread"}


def test_wait_takes_the_run_over_from_the_thread():
    def finish_after_polls_by_the_caller():
        time.sleep(progress_thread.INTERVAL)  # lets the thread poll, if it still does
        if plan.lookers.count("MainThread") == 50:
            plan._program.left = 2

    plan = Plan(looks=ENDLESS, in_a_look=finish_after_polls_by_the_caller)
    plan.start(THREAD)
    until(lambda: plan.lookers)
    plan.wait()
    ours = plan.lookers.index("MainThread")
    assert set(plan.lookers[ours:]) == {"MainThread"}
    time.sleep(0.01)
    assert plan.lookers[-1] == "MainThread"


def test_caller_can_poll_concurrently_with_the_thread():
    plan = Plan(looks=1000)
    plan.start(THREAD)
    until(plan.test)
    assert len(plan.lookers) == 1000
    assert set(plan.lookers) == {"MainThread", ITS_NAME}


@pytest.mark.parametrize("again", [CALLS, THREAD])
def test_completed_run_does_not_make_the_thread_poll_the_next_run(again):
    for _ in range(100):
        plan = Plan(looks=50)
        plan.start(THREAD)
        while not plan.test():
            pass
        plan.lookers.clear()
        plan._program.looks = ENDLESS
        plan.start(again)
        if again == THREAD:
            run = plan._pending
            run.over = True
            with run.lock:
                plan.lookers.clear()
        time.sleep(5 * progress_thread.INTERVAL)
        assert plan.lookers == []


def test_plan_can_start_and_finish_while_the_thread_is_busy_with_another():
    busy, go = threading.Event(), threading.Event()
    slow = Plan(in_a_look=lambda: (busy.set(), go.wait(60)))
    slow.start(THREAD)
    assert busy.wait(60)
    quick = Plan()
    quick.start(THREAD)
    quick.wait()
    assert quick.lookers == ["MainThread"] * 3
    go.set()


@pytest.mark.parametrize("ask", ["wait", "test"])
def test_error_in_the_thread_is_raised_in_the_caller(ask):
    plan = Plan(in_a_look=failing)
    plan.start(THREAD)
    until(lambda: plan._pending.over)
    assert plan.lookers == [ITS_NAME]
    with pytest.raises(OSError, match="link is down"):
        getattr(plan, ask)()


def test_other_runs_continue_when_one_fails():
    bad, good = Plan(in_a_look=failing), Plan(looks=50)
    bad.start(THREAD)
    good.start(THREAD)
    until(lambda: not good.running)
    assert (bad.lookers, good.lookers) == ([ITS_NAME], [ITS_NAME] * 50)


def test_polls_are_rare_only_while_a_run_stands_still(monkeypatch):
    state = SimpleNamespace(now=0.0, position=0)
    monkeypatch.setattr(progress_thread, "time", SimpleNamespace(perf_counter=lambda: state.now))
    run = PendingRun(lambda: False, position=lambda: state.position)
    polls = 0
    while state.now < 2:
        state.now += run.interval
        run.advance()
        polls += 1
    assert polls < 1000
    state.position = 1
    run.advance()
    assert run.interval == progress_thread.INTERVAL


def test_thread_drops_completed_runs_and_shuts_down(thread):
    plan = Plan()
    plan.start(THREAD)
    until(lambda: not plan.running)
    until(lambda: not thread._runs)
    thread.end(os.getpid())
    assert not thread._thread.is_alive()


def test_forked_child_does_not_join_the_parents_thread(thread):
    plan = Plan(looks=ENDLESS)
    plan.start(THREAD)
    with thread._change:  # the thread may hold this lock at the time of the fork
        thread.end(os.getpid() + 1)
    assert not thread._ended


def test_failed_thread_creation_starts_no_run_and_is_retried(thread, monkeypatch):
    plan = Plan()
    monkeypatch.setattr(threading.Thread, "start", lambda self: no_thread())
    with pytest.raises(RuntimeError, match="can't start new thread"):
        plan.start(THREAD)
    assert not plan.running
    monkeypatch.undo()
    monkeypatch.setattr(progress_thread, "PROGRESS", thread)
    plan.start(THREAD)
    until(lambda: not plan.running)


def no_thread():
    raise RuntimeError("can't start new thread")


def test_auto_mode_uses_the_thread_only_across_nodes():
    assert MPI.Query_thread() == MPI.THREAD_MULTIPLE
    assert resolve_progress_mode(AUTO, TWO_NODES) == THREAD
    assert resolve_progress_mode(AUTO, ONE_NODE) == CALLS
    assert resolve_progress_mode(THREAD, ONE_NODE) == THREAD
    assert resolve_progress_mode(CALLS, TWO_NODES) == CALLS


def test_without_thread_multiple_auto_falls_back_and_thread_mode_raises(monkeypatch):
    monkeypatch.setattr(MPI, "Query_thread", lambda: MPI.THREAD_SERIALIZED)
    assert resolve_progress_mode(AUTO, TWO_NODES) == CALLS
    with pytest.raises(RuntimeError, match="MPI_THREAD_MULTIPLE"):
        resolve_progress_mode(THREAD, TWO_NODES)


def test_unknown_progress_mode_is_rejected_before_the_run_starts():
    plan = Plan()
    with pytest.raises(ValueError, match="'auto', 'calls' or 'thread', not 'threads'"):
        plan.start("threads")
    assert not plan.running
