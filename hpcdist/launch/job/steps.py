"""Start the steps of a job, and print its log lines."""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import IO

from hpcdist.launch.checks import check_timeout

GRACE = 30  # seconds for a launcher to end its ranks
OWN_VARIABLES = "HPCDIST_JOB_VARIABLES"  # lists what this job has set, which a job that it submits must not inherit


def as_own(variables: dict[str, str]) -> dict[str, str]:
    """Add the list of the new variables, so that a job that the program submits does not take them for the user's."""
    names = [*os.environ.get(OWN_VARIABLES, "").split(), *(name for name in variables if name not in os.environ)]
    return variables | {OWN_VARIABLES: " ".join(names)}


def log(text: str) -> None:
    """Print a line with the time. It goes to standard error, because a script may read standard output."""
    sys.stderr.write(f"{time.strftime('%FT%T')} {text}\n")
    sys.stderr.flush()


def ignore_stop_signal() -> None:
    """Ignore SIGUSR1, which would kill a new process that has not installed its handler yet."""
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)


def shell_code(code: int) -> int:
    """Return the exit code that a shell reports for `subprocess`'s, which is negative after a signal."""
    return code if code >= 0 else 128 - code


def run_check(argv: Sequence[str], output: IO[str] | None = None) -> int | None:
    """Run a check and return its exit code, or end it and return None if it takes too long."""

    def prepare() -> None:
        ignore_stop_signal()
        resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))  # a check may crash

    limited = ["timeout", "--foreground", "-k", str(GRACE), str(check_timeout()), *argv]
    deadline = time.monotonic() + check_timeout()
    code = subprocess.call(limited, stdin=subprocess.DEVNULL, stdout=output, stderr=output, preexec_fn=prepare)
    return None if code and time.monotonic() >= deadline else shell_code(code)
