"""Ask a child process to simulate a function. The user's code can then neither hang this one nor start MPI in it."""

from __future__ import annotations

import os
import pickle
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

from hpcdist.algorithms.custom import check_explicit
from hpcdist.functions.places import is_users_file
from hpcdist.schedule.ir import Schedule
from hpcdist.util.paths import GivenPath

UNWANTED = ("HPCDIST_DROPIN", "HPCDIST_TIMELINE")


class Verdict(NamedTuple):
    """The report on a function in which no fault was found.

    Attributes:
        sizes: The rank counts that it supports.
        unreached: The places of the branches that no call has reached, or "".
        lines: What else the report says.
    """

    sizes: list[int]
    unreached: str
    lines: list[str]


def verify_function(name: str, sizes: Sequence[int], ranks_per_node: int | None = None) -> Verdict:
    """Verify the explicit code `name` on each of these rank counts.

    Raises:
        ScheduleError: If the function is wrong. The message is the report.
        ValueError: If it cannot be loaded or verified.
    """
    return _ask(f"cannot verify {name}", "verify", check_explicit(name), sizes, ranks_per_node)


def schedule_of(name: str, nodes: Sequence[int], nbytes: int) -> tuple[Schedule, int]:
    """Return the schedule that the explicit code `name` follows on ranks with these `nodes`. It is never run.

    The function is called on about `nbytes`, or on less if those are too many. The length of that buffer is returned.

    Raises:
        ScheduleError: If the function is wrong.
        ValueError: If it cannot be loaded, or its messages form no schedule.
    """
    return _ask(f"cannot recover the steps of {name}", "recover", check_explicit(name), nodes, nbytes)


def _ask(failure: str, action: str, *arguments: object) -> Any:
    environment = {name: value for name, value in os.environ.items() if name not in UNWANTED}
    environment |= {"PYTHONPATH": os.pathsep.join(sys.path), "OMP_NUM_THREADS": "1", "MALLOC_ARENA_MAX": "1"}
    request = pickle.dumps((os.getpid(), action, arguments))
    command = [sys.executable, "-P", "-m", __package__]
    done = subprocess.run(command, input=request, env=environment, cwd=GivenPath(), capture_output=True)
    if not done.stdout:
        raise ValueError(f"{failure}: {_why_it_ended(done.returncode, done.stderr.decode(errors='replace'))}")
    result, error = pickle.loads(done.stdout)
    if error is None:
        return result
    raise ValueError(f"{failure}: {error}") if isinstance(error, str) else error


def _why_it_ended(code: int, errors: str) -> str:
    if "Timeout (" in errors:  # from faulthandler, which lists all threads, in no useful order
        frames = re.findall(r'most recent call first\):\n  File "(.+)", line (\d+)', errors)
        return "it does not end" + next((f", at {file}:{line}" for file, line in frames if is_users_file(file)), "")
    if code < 0:
        return f"the simulation has ended with signal {-code} ({signal.strsignal(-code)})"
    return ": ".join([f"the simulation has ended with exit code {code}", *errors.strip().splitlines()[-1:]])
