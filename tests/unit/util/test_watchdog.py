"""The watchdog reports stalled operations, ignores those that progress, and aborts only if configured to."""

import logging
import os
import queue
import re
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from logging.handlers import QueueHandler

import pytest

from hpcdist.util import watchdog as watch
from hpcdist.util.watchdog import Watchdog, timeout, waiting

PATIENCE = 60.0  # seconds for a thread to get its turn; only a test that fails waits for them


class Thing:
    """A watched operation that records when it was polled and described."""

    def __init__(self, moves=False, idle=False):
        self.moves, self.idle = moves, idle
        self.looks = 0
        self.described, self.looked_at_often = threading.Event(), threading.Event()

    def progress(self):
        self.looks += 1
        if self.looks > 50:
            self.looked_at_often.set()
        return None if self.idle else self.looks if self.moves else "here"

    def describe(self):
        self.described.set()
        return "a thing that waits"


@pytest.fixture(autouse=True)
def soon(monkeypatch):
    """Make warnings immediate in this test, and silence the remaining threads afterwards."""
    made = []

    class Noted(Watchdog):
        def __init__(self):
            super().__init__()
            made.append(self)

    monkeypatch.setitem(globals(), "Watchdog", Noted)
    monkeypatch.setenv("HPCDIST_TIMEOUT", "0.01")
    monkeypatch.delenv("HPCDIST_TIMEOUT_ACTION", raising=False)
    yield
    for watchdog in made:
        watchdog._limit = float("inf")


def test_a_stalled_operation_is_reported(caplog):
    thing, second = Thing(), Thing()
    watchdog = Watchdog()
    watchdog.watch(thing)
    assert thing.described.wait(PATIENCE)
    watchdog.watch(second)
    assert second.described.wait(PATIENCE)
    assert second.looked_at_often.wait(PATIENCE)  # so that the line about the first is out
    assert "hpcdist: no progress for 0 s: a thing that waits\n" in caplog.text


@pytest.mark.parametrize("state", ["moves", "idle"])
def test_a_progressing_or_idle_operation_is_not_reported(state):
    thing = Thing(**{state: True})
    Watchdog().watch(thing)
    assert thing.looked_at_often.wait(PATIENCE)
    assert not thing.described.is_set()


def test_a_failing_progress_query_does_not_stop_the_watchdog(caplog):
    class Forgetful(Thing):
        def progress(self):
            super().progress()
            raise IndexError("gone")

        def describe(self):
            self.described.set()
            raise IndexError("gone, too")

    watchdog, thing, second = Watchdog(), Forgetful(), Thing()
    watchdog.watch(thing)
    assert thing.described.wait(PATIENCE)
    watchdog.watch(second)
    assert second.described.wait(PATIENCE)
    assert second.looked_at_often.wait(PATIENCE)
    assert "no progress for 0 s: IndexError('gone, too')\n" in caplog.text
    assert "IndexError('gone, too')" in watchdog.waits()


def test_the_job_is_aborted_if_configured(monkeypatch):
    monkeypatch.setenv("HPCDIST_TIMEOUT_ACTION", "abort")
    ended = threading.Event()
    watchdog, thing = Watchdog(), Thing()
    watchdog.abort = ended.set
    watchdog.watch(thing)
    assert ended.wait(PATIENCE)


def test_the_job_is_aborted_even_if_stderr_is_closed(monkeypatch, tmp_path):
    monkeypatch.setenv("HPCDIST_TIMEOUT_ACTION", "abort")
    closed = (tmp_path / "stderr").open("w")
    closed.close()
    monkeypatch.setattr("sys.stderr", closed)
    monkeypatch.setattr(watch.logger, "propagate", False)  # bypass pytest's handlers, so that logging uses stderr
    ended = threading.Event()
    watchdog, thing = Watchdog(), Thing()
    watchdog.abort = ended.set
    watchdog.watch(thing)
    assert ended.wait(PATIENCE)


def test_a_handler_on_the_hpcdist_logger_receives_the_report(monkeypatch):
    records = queue.Queue()
    monkeypatch.setattr(logging.getLogger("hpcdist"), "handlers", [QueueHandler(records)])
    watchdog, thing = Watchdog(), Thing()
    watchdog.watch(thing)
    record = records.get(timeout=PATIENCE)
    assert (record.name, record.levelno) == ("hpcdist.util.watchdog", logging.WARNING)
    assert re.fullmatch(r"hpcdist: no progress for \d+ s: a thing that waits", record.getMessage())


def test_a_failing_handler_does_not_prevent_the_abort(monkeypatch):
    class Failing(logging.Handler):
        def emit(self, record):
            raise RuntimeError("cannot log")

    monkeypatch.setenv("HPCDIST_TIMEOUT_ACTION", "abort")
    monkeypatch.setattr(logging.getLogger("hpcdist"), "handlers", [Failing()])
    ended = threading.Event()
    watchdog, thing = Watchdog(), Thing()
    watchdog.abort = ended.set
    watchdog.watch(thing)
    assert ended.wait(PATIENCE)


def test_reports_reach_stderr_before_an_abort_if_logging_is_not_configured(monkeypatch):
    monkeypatch.setenv("HPCDIST_TIMEOUT_ACTION", "abort")
    program = f"""
import time
from hpcdist.util.watchdog import waiting
with waiting("a peer"):
    time.sleep({PATIENCE})
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 70
    assert re.fullmatch(
        r"hpcdist: no progress for \d+ s: a peer\nhpcdist: HPCDIST_TIMEOUT_ACTION=abort ends the job\.\n", done.stderr
    )


def test_the_job_is_not_aborted_by_default():
    ended = threading.Event()
    watchdog, thing = Watchdog(), Thing()
    watchdog.abort = ended.set
    watchdog.watch(thing)
    assert thing.described.wait(PATIENCE)
    assert thing.looked_at_often.wait(PATIENCE)
    assert not ended.is_set()


@pytest.mark.parametrize("value", ["off", "OFF", "0"])
def test_a_disabled_watchdog_starts_no_thread(value, monkeypatch):
    monkeypatch.setenv("HPCDIST_TIMEOUT", value)
    before = threading.active_count()
    Watchdog().watch(Thing())
    assert threading.active_count() == before
    assert timeout() == float("inf")


def test_the_default_timeout_is_one_minute(monkeypatch):
    monkeypatch.delenv("HPCDIST_TIMEOUT")
    assert timeout() == 60
    monkeypatch.setenv("HPCDIST_TIMEOUT", "2.5")
    assert timeout() == 2.5


@pytest.mark.parametrize("text", ["soon", "nan", "-3", ""])
def test_an_invalid_timeout_is_refused(monkeypatch, text):
    monkeypatch.setenv("HPCDIST_TIMEOUT", text)
    with pytest.raises(ValueError, match=f"HPCDIST_TIMEOUT must be a number of seconds, 0 or 'off', not '{text}'"):
        timeout()


def test_an_unannounced_call_is_detected_as_stalled(caplog):
    watchdog, lock = Watchdog(), threading.Lock()
    watchdog.blame = lambda evict: "" if not lock.locked() else lock.release() or "somebody"
    watchdog.watch(Thing(idle=True))
    lock.acquire()
    code = compile("assert lock.acquire(timeout=60)", f"{watch.PACKAGE}/made_up.py", "exec")
    exec(code, {"lock": lock})
    assert "is in hpcdist/made_up.py, line 1" in caplog.text


def test_a_watched_object_is_not_kept_alive():
    watchdog, thing, gone = Watchdog(), Thing(), threading.Event()
    watchdog.watch(thing)
    assert thing.described.wait(PATIENCE)
    weakref.finalize(thing, gone.set)
    del thing
    assert gone.wait(PATIENCE)


def test_a_changed_description_counts_as_progress(monkeypatch):
    watched, steps = [], [1]
    monkeypatch.setattr(watch.WATCHDOG, "watch", lambda wait: not watched.append(wait))

    def a_thread_of_its_own():
        with waiting(lambda: f"in step {steps[-1]}"):
            (wait,) = watched
            seen = wait.progress()
            assert wait.progress() == seen
            steps.append(2)
            assert wait.progress() != seen
            assert wait.describe() == "in step 2"

    with ThreadPoolExecutor(1) as thread:
        thread.submit(a_thread_of_its_own).result()


def test_a_nested_wait_is_tracked_separately_and_removed_at_its_end(monkeypatch):
    watched = []
    monkeypatch.setattr(watch.WATCHDOG, "watch", lambda wait: not watched.append(wait))

    def a_thread_of_its_own():
        with waiting("outer"):
            (wait,) = watched
            with waiting("inner"):
                assert (wait.progress() is not None, wait.describe()) == (True, "inner")
            assert wait.describe() == "outer"
        assert wait.progress() is None
        done.append(True)

    done = []
    thread = threading.Thread(target=a_thread_of_its_own)
    thread.start()
    thread.join()
    assert done


def test_without_mpi_the_process_itself_is_aborted(monkeypatch):
    codes = []
    monkeypatch.setattr(os, "_exit", codes.append)
    Watchdog().abort()
    assert codes == [70]


def test_two_waits_for_the_same_thing_are_not_one_long_wait(monkeypatch):
    monkeypatch.delenv("HPCDIST_TIMEOUT")  # the process's own watchdog would keep it for all later tests
    seen = []
    for _ in range(2):
        with waiting("rank 0 waits"):
            seen.append(watch._waits.wait.progress())
    assert len(set(seen)) == 2
    assert watch._waits.wait.progress() is None
