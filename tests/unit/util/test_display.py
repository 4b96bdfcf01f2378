"""The progress display, on a terminal and in a job's output file."""

import io
import re
import sys

import pytest

from hpcdist.launch.launcher import TERMINAL
from hpcdist.util.display import Progress


class Stream(io.StringIO):
    """A stand-in for stderr, which may be a terminal."""

    def __init__(self, terminal):
        super().__init__()
        self.terminal = terminal

    def isatty(self):
        return self.terminal


@pytest.mark.parametrize(
    ("rank", "terminal", "behind", "shown"),
    [
        (0, False, "1", "[1/9] 8 B, 0 s so far\n"),
        (0, False, "0", ""),
        (1, True, "1", ""),
    ],
)
def test_only_rank_0_prints_at_once_and_only_to_a_terminal(rank, terminal, behind, shown, monkeypatch):
    monkeypatch.setattr(sys, "stderr", Stream(terminal))
    monkeypatch.setattr("hpcdist.util.display.monotonic", lambda: 5.0)
    monkeypatch.setenv(TERMINAL, behind)
    with Progress(rank, 9 * [1.0]) as progress:
        progress.show(0, "8 B")
    assert sys.stderr.getvalue() == shown


def test_a_terminal_has_one_line_which_is_erased_and_leaves_stdout_alone(monkeypatch, capsys):
    monkeypatch.setattr(sys, "stderr", Stream(terminal=True))
    monkeypatch.setattr("hpcdist.util.display.monotonic", lambda: 5.0)
    monkeypatch.setenv("TERM", "xterm")
    with Progress(0, 9 * [1.0]) as progress:
        progress.show(0, "[red] 8 B")
        print("a result")
        progress.show(1, "16 B")
        assert "[1/9] [red] 8 B, 0 s so far\r\x1b[2K[2/9] 16 B, 0 s so far" in sys.stderr.getvalue()
    assert sys.stderr.getvalue().endswith("\x1b[2K")
    assert capsys.readouterr().out == "a result\n"


def test_a_file_gets_periodic_lines_with_the_remaining_time(monkeypatch):
    clock = iter([0.0, 10.0, 30.0, 59.0, 90.0])
    monkeypatch.setattr(sys, "stderr", Stream(terminal=False))
    monkeypatch.setattr("hpcdist.util.display.monotonic", lambda: next(clock))
    monkeypatch.delenv(TERMINAL, raising=False)
    with Progress(0, [1.0, 1.0, 1.0, 2.0, 10.0]) as progress:
        for number in range(1, 5):
            progress.show(number, f"{number} B")
    assert sys.stderr.getvalue().splitlines() == [
        "[3/5] 2 B, 30 s so far, about 100 s or more to go",
        "[5/5] 4 B, 90 s so far, about 62 s or more to go",
    ]


def estimates(monkeypatch, weights, durations):
    """Return (announced seconds, whether they are open-ended, true seconds) from the third point on."""
    now = 0.0
    monkeypatch.setattr(sys, "stderr", Stream(terminal=False))
    monkeypatch.setenv(TERMINAL, "1")
    monkeypatch.setattr("hpcdist.util.display.monotonic", lambda: now)
    with Progress(0, weights) as progress:
        for number, duration in enumerate(durations):
            progress.show(number, "a point")
            now += duration
    shown = re.findall(r"about (\d+) s( or more)? to go", sys.stderr.getvalue())
    assert len(shown) == len(weights) - 2
    return [(int(left), bool(more), sum(durations[number:])) for number, (left, more) in enumerate(shown, 2)]


@pytest.mark.parametrize(("once", "fixed"), [(0, 0), (30, 0), (0, 3), (30, 3)])
@pytest.mark.parametrize("repeats", [1, 3])
def test_one_time_and_fixed_costs_are_not_extrapolated_to_heavy_points(monkeypatch, once, fixed, repeats):
    weights = repeats * [max(0.05, 2.0**power) for power in range(-14, 5)]
    durations = [fixed + 4 * weight for weight in weights]
    durations[0] += once
    results = estimates(monkeypatch, weights, durations)
    for announced, is_open, true in results:
        assert announced <= true if is_open else announced == pytest.approx(true, rel=0.1)
    assert not any(is_open for _, is_open, _ in results[16:])


@pytest.mark.parametrize("skipped_weight", [0, 100])
def test_a_pause_and_skipped_points_do_not_distort_the_estimate(monkeypatch, skipped_weight):
    results = estimates(monkeypatch, 2 * [1, 1, 1, skipped_weight], [5, 5, 60, 0, 5, 5, 5, 0])
    assert results[2:] == [(left, False, left) for left in (15, 10, 5, 0)]
