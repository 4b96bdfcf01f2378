"""When long work reports its progress, on a planted clock."""

import math
from types import SimpleNamespace

import pytest

from hpcdist.util import heartbeat as module
from hpcdist.util.heartbeat import POLL, SECOND_CTRL_C, count_as_output, heartbeat
from hpcdist.util.output_streams import TERMINAL


@pytest.fixture
def work(monkeypatch, caplog):
    """Return a function that lets seconds pass, and returns the times of the lines that this causes."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(module, "monotonic", lambda: clock.now)
    monkeypatch.setattr(module, "_last", {"output": -math.inf, "line": -math.inf})
    monkeypatch.setattr(module._Heartbeat, "start", lambda self: None)
    monkeypatch.setattr("sys.stderr", SimpleNamespace(isatty=lambda: False))
    monkeypatch.setenv(TERMINAL, "1")

    def work(seconds):
        times = []
        for _ in range(int(seconds / POLL)):
            clock.now += POLL
            before = len(caplog.messages)
            for beat in module._running:
                beat.poll()
            times += [clock.now] * (len(caplog.messages) - before)
        return times

    return work


@pytest.mark.parametrize(
    ("terminal", "in_logs", "times"), [("1", False, [*range(5, 41, 5)]), ("0", True, [5, 35]), ("0", False, [])]
)
def test_a_terminal_gets_more_lines_than_a_log(work, monkeypatch, terminal, in_logs, times):
    monkeypatch.setenv(TERMINAL, terminal)
    with heartbeat("saving", in_logs=in_logs):
        assert work(40) == times
    assert work(40) == []


def test_many_slow_saves_give_a_log_two_lines_a_minute(work, monkeypatch):
    monkeypatch.setenv(TERMINAL, "0")
    times = []
    for _ in range(10):
        with heartbeat("saving", in_logs=True):
            times += work(6)
    assert times == [5, 35]


def test_only_the_innermost_block_speaks_and_not_if_it_is_short(work, caplog):
    with heartbeat("training"):
        with heartbeat("saving"):
            work(0.5)
        work(5)
        with heartbeat("restoring"):
            work(5)
    assert caplog.messages == ["hpcdist: training, 5 s so far", "hpcdist: restoring, 4 s so far"]


def test_other_progress_postpones_the_line(work):
    with heartbeat("importing"):
        work(4)
        count_as_output()
        assert work(6) == [9]


def test_a_stop_is_answered_in_a_log_too(work, monkeypatch, caplog):
    monkeypatch.setenv(TERMINAL, "0")
    with heartbeat("saving", in_logs=True, at_stake=True):
        work(10)
        monkeypatch.setattr(module, "is_stop_requested", lambda: True)
        assert work(10) == [11.5]
    assert [SECOND_CTRL_C in line for line in caplog.messages] == [False, True]


def test_a_failing_description_does_not_disturb_the_work(work):
    with heartbeat(lambda: 1 / 0):
        assert work(10) == []
