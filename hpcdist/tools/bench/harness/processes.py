"""Start the processes of a benchmark job, wait for them with a timeout, and terminate them together."""

from __future__ import annotations

import os
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT, Popen, TimeoutExpired
from time import monotonic, sleep
from typing import IO, Any

from hpcdist.launch.supervisor import end_with_parent

Stream = IO[Any] | int | None  # as in `Popen`; None inherits the stream of this process

HPCDIST = (sys.executable, "-m", "hpcdist")
EXIT_TIMEOUT = 20.0  # seconds to wait for processes to exit after each signal
POLL_SECONDS = 0.2  # polling interval in seconds; polling more often would disturb the measurement
OUTPUT_TAIL_LENGTH = 2000  # characters of a failed job's output to quote; a launcher's own report takes half


class ProcessError(OSError):
    """Raised when a program fails or times out. The message quotes the end of its output."""


@dataclass(frozen=True)
class Process:
    """A command to run, with the environment variables to add for it and its working directory."""

    argv: Sequence[str]
    variables: dict[str, str] = field(default_factory=dict)
    folder: Path | None = None

    def start(
        self, stdout: Stream = DEVNULL, stderr: Stream = STDOUT, stdin: Stream = DEVNULL, is_tied: bool = False
    ) -> Popen[bytes]:
        """Start the command in a session of its own, so that `terminate` also reaches its children.

        If it `is_tied`, the command gets SIGTERM when this thread ends, even by a kill.
        """
        environment = os.environ | self.variables
        return Popen(
            self.argv,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            cwd=self.folder,
            env=environment,
            start_new_session=True,
            preexec_fn=partial(end_with_parent, os.getpid(), signal.SIGTERM) if is_tied else None,
        )

    @contextmanager
    def running(
        self, stdout: Stream = DEVNULL, stderr: Stream = STDOUT, stdin: Stream = DEVNULL
    ) -> Iterator[Popen[bytes]]:
        """Start the command, and terminate it at the end of the `with` block if it is still running."""
        with self.start(stdout, stderr, stdin) as started:
            try:
                yield started
            finally:
                terminate([started])

    def output(self, stdin: str = "", seconds: float | None = None, stderr: Stream = PIPE) -> str:
        """Run the command to completion with the input `stdin`, and return its standard output.

        Raises:
            ProcessError: If the command fails or takes longer than `seconds`.
        """
        name = Path(self.argv[0]).name
        with self.running(PIPE, stderr, PIPE) as started:
            try:
                printed = started.communicate(stdin.encode(), seconds)
            except TimeoutExpired:
                raise ProcessError(f"{name} did not finish within {seconds} s") from None
        output, errors = ((text or b"").decode(errors="replace") for text in printed)
        if started.returncode:
            raise ProcessError(f"{name} exited with {started.returncode}: {output_tail(errors or output)}")
        return output


@contextmanager
def temporary_folder(parent: Path | None = None) -> Iterator[Path]:
    """Yield a new directory in `parent` or in the system's temporary directory, and remove it afterwards."""
    with tempfile.TemporaryDirectory(prefix="hpcdist-bench-", dir=parent and parent.absolute()) as name:
        yield Path(name)


def call(processes: Sequence[Process], seconds: float, variables: dict[str, str] | None = None) -> str:
    """Run the processes of a benchmark job; return an error message, or "" on success.

    If one process fails or `seconds` elapse, the remaining ones are terminated. `variables` are added to the
    environment of every process.
    """
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        started = [replace(each, variables=each.variables | (variables or {})).start(log) for each in processes]
        try:
            why = _wait(started, monotonic() + seconds)
        finally:
            terminate(started)
        log.seek(0)
        return f"{why}: {output_tail(log.read())}" if why else ""


def _wait(started: Sequence[Popen[bytes]], end: float) -> str:
    while True:
        codes = [each.poll() for each in started]
        failed = next((code for code in codes if code), None)
        if failed is not None:
            return f"the job exited with {failed}"
        if None not in codes:
            return ""
        if monotonic() > end:
            return "the job timed out and was terminated"
        sleep(POLL_SECONDS)


def terminate(started: Sequence[Popen[bytes]]) -> None:
    """Send SIGTERM, then SIGKILL, to the process group of each process that is still running."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        running = [each for each in started if each.poll() is None]
        for each in running:
            os.killpg(each.pid, number)
        end = monotonic() + EXIT_TIMEOUT
        while any(each.poll() is None for each in running) and monotonic() < end:
            sleep(POLL_SECONDS)


def output_tail(text: str) -> str:
    """Return the last `OUTPUT_TAIL_LENGTH` characters of a program's output, collapsed into one line."""
    return " ".join(text.split())[-OUTPUT_TAIL_LENGTH:]
