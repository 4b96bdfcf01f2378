"""Run Open MPI's mpirun as a child process, so that the ranks have time to stop after Ctrl-C or SIGTERM.

On either signal, mpirun kills its ranks within a second. It therefore runs with both blocked, and this process sends
SIGTERM to the ranks itself. SIGHUP makes mpirun end the job in its own way, and remove its files.

This process must have only one thread. If it is killed, the kernel sends mpirun a SIGHUP for each of its threads, and
after a repeated one mpirun exits without ending its ranks.
"""

from __future__ import annotations

import logging
import math
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING

from hpcdist.launch.launcher_output import Relay
from hpcdist.launch.processes import family, handlers_among, ranks_of, send
from hpcdist.launch.supervisor import end_with_parent
from hpcdist.util.signals import handled

if TYPE_CHECKING:
    import psutil

logger = logging.getLogger(__name__)

STOPS = (signal.SIGINT, signal.SIGTERM)
FORWARDED = (
    *(signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2),
    *(signal.SIGABRT, signal.SIGALRM, signal.SIGTSTP, signal.SIGCONT),
)
ECHO = 0.1  # seconds within which a second signal is the same request: `timeout` signals its child, then its group
POLL = 0.2  # seconds between checks of a job that is stopping
NOTICE = 1.0  # seconds after which the user is told why the job still runs
LINGER = 2.0  # seconds for a wrapper script to exit after the program that it started has stopped
ABORT = 5.0  # seconds for mpirun to end the job before all processes are killed


def run(argv: Sequence[str], environment: Mapping[str, str], reads_terminal: bool) -> int:
    """Run the mpirun command `argv` until it ends, and return the job's exit code.

    `reads_terminal` is whether mpirun must read the terminal, which only the foreground process group may do.
    """
    signals, wake_up = os.pipe()
    os.set_blocking(wake_up, False)
    signal.set_wakeup_fd(wake_up, warn_on_full_buffer=False)
    is_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    forwarded = [number for number in FORWARDED if not (is_nohup and number == signal.SIGHUP)]
    with handled([*STOPS, *forwarded, signal.SIGCHLD], lambda number, frame: None):
        job = _Job(argv, environment, reads_terminal)
        while job.mpirun.poll() is None:
            if job.output.wait([signals], POLL if job.request else math.inf):
                for number in os.read(signals, 256):
                    job.receive(number)
            if job.request:
                job.check()
        job.kill_remains()
    job.output.finish()
    return job.exit_code()


class _Job:
    """A running mpirun, and the progress of a request to stop its ranks.

    Attributes:
        mpirun: The child process.
        output: Passes on its output.
        request: The first SIGINT or SIGTERM received, or 0.
    """

    def __init__(self, argv: Sequence[str], environment: Mapping[str, str], reads_terminal: bool) -> None:
        parent, folder = os.getpid(), Path(tempfile.gettempdir())

        def prepare() -> None:
            signal.pthread_sigmask(signal.SIG_BLOCK, [*STOPS, signal.SIGTTOU])  # mpirun unblocks them in the ranks
            signal.signal(signal.SIGHUP, signal.SIG_DFL)
            end_with_parent(parent, signal.SIGHUP)
            # mpirun refuses to start if a killed mpirun with the same PID left its folder.
            shutil.rmtree(folder / f"ompi.{os.getpid()}", ignore_errors=True)

        self.output, self.request = Relay(), 0
        self.mpirun = subprocess.Popen(
            argv,
            env=environment,
            stdout=self.output.stdout,
            stderr=self.output.stderr,
            close_fds=False,
            restore_signals=False,
            process_group=None if reads_terminal else 0,  # so that it can clean up after a SIGKILL to this group
            preexec_fn=prepare,
        )
        self.output.start()
        self._asked = -math.inf
        self._notice_at = self._abort_at = self._kill_at = math.inf
        self._aborted = False
        self._handlers: list[psutil.Process] = []
        self._members: list[psutil.Process] = []

    def receive(self, number: int) -> None:
        """Act on a signal that this process has received."""
        if number in FORWARDED:
            self.mpirun.send_signal(number)
            if number == signal.SIGTSTP:
                os.kill(os.getpid(), signal.SIGSTOP)  # returns the terminal to the shell
        elif number in STOPS and monotonic() > self._asked + ECHO and self.mpirun.poll() is None:
            is_second = number == signal.SIGINT and self.request
            self.request, self.output.stopping = self.request or number, True
            if is_second:
                self._abort()
                self.kill_remains()
            elif not self._aborted:
                self._ask_to_stop()
            self._asked = monotonic()

    def _ask_to_stop(self) -> None:
        """Send SIGTERM to the processes that handle it, except workers, or abort the job if a rank has none.

        Ctrl-C is passed on as SIGTERM too, as mpirun does. Python always handles SIGINT, but not inside an MPI call.
        """
        handlers = [handlers_among(rank, signal.SIGTERM) for rank in self._ranks()]
        if not handlers or not all(handlers):
            self._abort()
            return
        self._handlers = [process for rank in handlers for process in rank]
        send(self._handlers, signal.SIGTERM, signal.SIGCONT)
        self._notice_at, self._abort_at = monotonic() + NOTICE, monotonic() + LINGER

    def _ranks(self) -> list[list[psutil.Process]]:
        """Return the processes of each rank, and remember them in case they outlast their parents."""
        ranks = [*filter(None, map(family, ranks_of(self.mpirun.pid).values()))]
        self._members += [process for rank in ranks for process in rank]
        return ranks

    def _abort(self) -> None:
        self._ranks()
        self.mpirun.send_signal(signal.SIGHUP)
        self._aborted, self._kill_at = True, min(self._kill_at, monotonic() + ABORT)

    def check(self) -> None:
        """Take the next step in ending a job that was asked to stop, if one is due."""
        now = monotonic()
        if self._aborted:
            if now > self._kill_at:
                self.kill_remains()
                self.mpirun.kill()
        elif any(process.is_running() for process in self._handlers):
            self._abort_at = now + LINGER
            if now > self._notice_at:
                self._notice_at = math.inf
                logger.warning("hpcdist run: waiting for the ranks to stop; Ctrl-C (SIGINT) ends them at once, unsaved")
        elif now > self._abort_at and self.mpirun.poll() is None and self._ranks():
            self._abort()

    def kill_remains(self) -> None:
        """Kill the ranks' processes that were seen since the request to stop."""
        if self._members:  # spares the import of psutil
            send(self._members, signal.SIGKILL)

    def exit_code(self) -> int:
        """Return mpirun's exit code, or the shell's code for the signal that ended the job."""
        code = self.mpirun.returncode
        if self._aborted or (self.request and code == 128 + signal.SIGTERM):
            return 128 + self.request
        return code if code >= 0 else 128 - code
