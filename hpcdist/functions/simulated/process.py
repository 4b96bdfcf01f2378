"""Ask a child process to simulate a function. The user's code can then neither hang this one nor start MPI in it."""

from __future__ import annotations

import logging
import os
import pickle
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any, NamedTuple

from hpcdist.algorithms.custom import COMPILED, as_explicit, check_explicit, is_compiled
from hpcdist.functions.places import is_users_file, shortened
from hpcdist.functions.simulated.recovered import Recovered
from hpcdist.util.paths import GivenPath, named_file
from hpcdist.util.sizes import plural
from hpcdist.util.text_files import printable

logger = logging.getLogger(__name__)

UNWANTED = ("HPCDIST_DROPIN", "HPCDIST_TIMELINE")
KEPT = 64  # compiled schedules
PATIENCE = 5.0  # seconds, after which a notice says what is being compiled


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


def schedule_of(name: str, nodes: Sequence[int], length: int) -> Recovered:
    """Return the steps of the explicit or compiled code `name`, for `length` float32 on ranks with these `nodes`.

    Raises:
        ScheduleError: If the function is wrong.
        ValueError: If it cannot be loaded, or its messages form no schedule.
    """
    if is_compiled(name):
        return compiled(name, tuple(nodes), length, "float32", on_gpu=False)
    return _ask(f"cannot recover the steps of {name}", "draw", check_explicit(name), nodes, length)


def compiled(name: str, nodes: tuple[int, ...], length: int, dtype: str, on_gpu: bool) -> Recovered:
    """Return the schedule with the bits of the function `name`, for one buffer. It raises what `schedule_of` raises."""
    file = named_file(check_explicit(name).removeprefix(COMPILED).rpartition(":")[0])
    version = (file.resolve(), file.stat().st_mtime_ns, *os.environ.items()) if file.is_file() else None
    return _compiled(name, version, nodes, length, dtype, on_gpu)


@lru_cache(KEPT)
def _compiled(name: str, _version: object, nodes: tuple[int, ...], length: int, dtype: str, on_gpu: bool) -> Recovered:
    what = f"{name} for {plural(len(nodes), 'rank')} and {length:,} {dtype}"
    notice = threading.Timer(PATIENCE, logger.warning, ["hpcdist: compiling %s takes a while", printable(what)])
    notice.daemon = True
    notice.start()
    try:
        recovered = _ask(f"cannot compile {what}", "compile", as_explicit(name), nodes, length, dtype, on_gpu)
    finally:
        notice.cancel()
    return recovered._replace(schedule=replace(recovered.schedule, name=name))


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
    if "Segmentation fault" in errors:
        frames = re.findall(r'File "(.+)", line (\d+)', errors.partition("Current thread")[2].partition("\n\n")[0])
        place = next((f" at {shortened(file)}:{line}" for file, line in frames if is_users_file(file)), "")
        return f"it uses the array's memory{place} in a way that cannot be followed; use slices, copies and +"
    if "Timeout (" in errors:  # from faulthandler, which lists all threads, in no useful order
        frames = re.findall(r'most recent call first\):\n  File "(.+)", line (\d+)', errors)
        return "it does not end" + next((f", at {file}:{line}" for file, line in frames if is_users_file(file)), "")
    if code < 0:
        return f"the simulation has ended with signal {-code} ({signal.strsignal(-code)})"
    return ": ".join([f"the simulation has ended with exit code {code}", *errors.strip().splitlines()[-1:]])
