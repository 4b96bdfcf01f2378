"""The progress display, on a terminal and in a job's output file."""

import io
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
        (0, True, "0", "\r\x1b[K[1/9] 8 B, 0 s so far\r\x1b[K"),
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


def test_a_file_gets_periodic_lines_with_the_remaining_time(monkeypatch):
    clock = iter([0.0, 10.0, 30.0, 59.0, 90.0])
    monkeypatch.setattr(sys, "stderr", Stream(terminal=False))
    monkeypatch.setattr("hpcdist.util.display.monotonic", lambda: next(clock))
    monkeypatch.delenv(TERMINAL, raising=False)
    with Progress(0, [1.0, 1.0, 1.0, 2.0, 10.0]) as progress:
        for number in range(1, 5):
            progress.show(number, f"{number} B")
    assert sys.stderr.getvalue().splitlines() == [
        "[3/5] 2 B, 30 s so far, about 195 s to go",
        "[5/5] 4 B, 90 s so far, about 180 s to go",
    ]
