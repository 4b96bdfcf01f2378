"""The parent process of each rank. It selects the rank's devices, and reports how the rank ends.

Launchers do not report that: they return 0 after losing a node, or the code of a rank that they killed themselves.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import time
from collections.abc import Sequence
from functools import partial

from hpcdist.errors import STOPPED
from hpcdist.launch.job import state as notes
from hpcdist.launch.job.state import State
from hpcdist.launch.job.steps import as_own, ignore_stop_signal, log, shell_code
from hpcdist.launch.restarts import reports
from hpcdist.launch.supervisor import end_with_parent
from hpcdist.util.launcher_variables import from_launcher, world_rank

THROUGH_SHELL = "bash", "-c", 'exec "$@"', "hpcdist"  # which also runs a script without a #! line
HOLD = 3.0  # seconds for which restarts keep a failure from the launcher, whose reaction would hide the cause

_signals: list[int] = []  # that this process has received


def run(command: Sequence[str], variables: dict[str, str], state: State | None, is_check: bool) -> int:
    """Run the rank, and return the exit code for the launcher. Report to `state`, or without one to the agent."""
    end_with_parent(os.getppid(), signal.SIGKILL)  # an orphaned rank would go on writing files
    os.environ.update(as_own(variables if state else variables | from_launcher(os.environ)))
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR2):  # launchers signal the whole process group
        signal.signal(number, lambda number, frame: _signals.append(number))
    prepare = partial(end_with_parent, os.getpid(), signal.SIGKILL)
    rank = subprocess.Popen([*THROUGH_SHELL, *command], close_fds=False, preexec_fn=prepare)  # MPICH inherits a socket
    return _note_ending(rank, state, is_check) if state else _send_ending(rank)


def _send_ending(rank: subprocess.Popen[bytes]) -> int:
    reports.send(reports.STARTED, rank.pid)
    if (code := rank.wait()) < 0:
        time.sleep(reports.KILL_DELAY)
    reports.send(reports.EXITED, code)
    if code in (0, STOPPED):  # the other ranks may still be saving
        return 0
    time.sleep(HOLD)
    return shell_code(code)


def _note_ending(rank: subprocess.Popen[bytes], state: State, is_check: bool) -> int:
    def pass_on(number: int, frame: object) -> None:  # containers may signal only this process
        _signals.append(number)
        rank.send_signal(number)

    signal.signal(signal.SIGUSR1, pass_on)
    is_first = not is_check and world_rank(os.environ) == 0
    if is_first:
        state.try_write(notes.STARTED)
    code = rank.wait()
    ignore_stop_signal()
    if code < 0:
        log(f"rank {world_rank(os.environ)} on {socket.gethostname()}: {signal.strsignal(-code)}")
    if is_first:
        state.try_write(notes.EXITED, shell_code(code))
    if 0 < code != STOPPED and state.read(notes.FAILED) is None:
        state.try_write(notes.FAILED, code)
    if code not in (0, STOPPED) and not _signals and state.read(notes.STOPPED) is None:
        state.try_write(notes.CRASHED, shell_code(code))  # the launcher now stops the others, which may save
    if code == STOPPED and (state.read(notes.STOPPED) is not None or state.try_write(notes.STOPPED)):
        return 0  # or the launcher would kill the ranks that are still saving
    return shell_code(code)
