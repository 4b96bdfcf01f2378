"""Run a command in an emulated terminal or into a file, and return the lines that its user sees in the end."""

import os
import pty
import select
import signal
import subprocess
import sys
import termios
import time
from contextlib import suppress
from pathlib import Path

import pyte

from hpcdist.util.launcher_variables import RANK_VARIABLES
from hpcdist.util.output_streams import TERMINAL

COLUMNS, ROWS = 80, 1000
PATIENCE = 300  # seconds; only a test that fails waits for them
IGNORED = *RANK_VARIABLES, TERMINAL, "COLUMNS", "LINES", "NO_COLOR", "FORCE_COLOR"


class _Screen(pyte.Screen):
    """Remembers the rows that the terminal has continued on the next, because that depends on the numbers in them."""

    def __init__(self):
        super().__init__(COLUMNS, ROWS)
        self.continued = set()

    def draw(self, data):
        first = self.cursor.y
        super().draw(data)
        self.continued.update(range(first, self.cursor.y))

    def text(self):
        rows = self.display[: self.cursor.y + 1]
        return "".join(row if number in self.continued else f"{row}\n" for number, row in enumerate(rows))


def _start(command, folder, **how):
    environment = {name: value for name, value in os.environ.items() if name not in IGNORED}
    environment |= {"TERM": "xterm", "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    return subprocess.Popen(["bash", "-c", command], cwd=folder, env=environment, **how)


def _lines(text):
    return [line.rstrip() for line in text.rstrip().split("\n")] if text.strip() else []


def _follow(job, read, stop, stop_at):
    """Call `read` until the job has ended, and `stop` once the output so far, which it returns, has `stop_at`."""
    deadline = time.monotonic() + PATIENCE
    try:
        while job.poll() is None:
            text = read()
            assert time.monotonic() < deadline, text
            if stop_at and stop_at in text:
                stop_at = None
                stop()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(job.pid, signal.SIGKILL)
        job.wait()


def in_a_terminal(command, folder, stop_at=None):
    """Return the exit code and the screen. Ctrl-C is pressed once the screen shows `stop_at`."""
    keyboard, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (24, COLUMNS))
    screen = _Screen()
    stream = pyte.ByteStream(screen)

    def read():
        while select.select([keyboard], [], [], 0.1)[0]:
            stream.feed(os.read(keyboard, 1 << 16))
            if stop_at:
                return screen.text()
        return ""

    try:
        job = _start(command, folder, preexec_fn=lambda: os.login_tty(terminal))
        _follow(job, read, lambda: os.write(keyboard, b"\x03"), stop_at)
        stop_at = None
        read()
    finally:
        os.close(keyboard)
        os.close(terminal)
    return job.returncode, _lines(screen.text().replace("^C", ""))


def in_a_file(command, folder, stop_at=None):
    """Return the exit code and the log of both streams. The job gets SIGINT once the log has `stop_at`."""
    log = folder / "screen.log"

    def read():
        time.sleep(0.1)
        return log.read_bytes().decode(errors="replace")

    with log.open("wb") as file:
        job = _start(command, folder, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True)
        _follow(job, read, lambda: job.send_signal(signal.SIGINT), stop_at)
    return job.returncode, _lines(read())
