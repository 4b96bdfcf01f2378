"""Start the processes of a benchmark job, wait for them with a timeout, and terminate them together."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from time import monotonic, sleep

EXIT_TIMEOUT = 20.0  # seconds to wait for processes to exit after each signal
POLL_SECONDS = 0.2  # polling interval in seconds; polling more often would disturb the measurement
OUTPUT_TAIL_LENGTH = 300  # characters of a failed job's output to quote


@dataclass(frozen=True)
class Process:
    """A command to run, with the environment variables to add for it."""

    argv: Sequence[str]
    variables: dict[str, str] = field(default_factory=dict)


def call(processes: Sequence[Process], seconds: float, variables: dict[str, str] | None = None) -> str:
    """Run the processes of a benchmark job; return an error message, or "" on success.

    If one process fails or `seconds` elapse, the remaining ones are terminated. `variables` are added to the
    environment of every process.
    """
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        started = [
            _start(each, {**os.environ, **each.variables, **(variables or {})}, log.fileno()) for each in processes
        ]
        try:
            why = _wait(started, monotonic() + seconds)
        finally:
            terminate(started)
        log.seek(0)
        return f"{why}: {output_tail(log.read())}" if why else ""


def _start(process: Process, environment: dict[str, str], log: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        process.argv,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        start_new_session=True,
    )


def _wait(started: Sequence[subprocess.Popen[bytes]], end: float) -> str:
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


def terminate(started: Sequence[subprocess.Popen[bytes]]) -> None:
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
