"""Run a rank as a child process and hide its death from the launcher, which would otherwise abort the job.

`hpcdist run --survive` inserts this wrapper when the MPI library has no User-Level Failure Mitigation (ULFM). It runs
as a standalone script, so that no import initializes MPI. A rank can register a "will": a UDP datagram that the
supervisor sends if the rank is killed.

MPI_Finalize would wait for dead ranks, and mpi4py cannot be told at exit to leave it out. So a supervised rank starts
with mpi4py's finalization off, and this module takes its place.

With ULFM the launcher must see each death, but exits with 0 even if no rank survives. The wrapper then only records how
the rank ends; see `observe`.
"""

from __future__ import annotations

import atexit
import ctypes
import json
import logging
import os
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from contextlib import suppress
from types import FrameType

logger = logging.getLogger(__name__)

VARIABLE = "HPCDIST_STAND_IN"  # holds the file descriptor of the pipe to the supervisor
DEATHS = "HPCDIST_DEATHS"  # names the file that lists killed ranks, with --survive under MPICH
OBSERVE = "--observe"  # the first argument that selects `observe`
MAX_WILL_BYTES = 1 << 16  # maximum size of a will in bytes, equal to the pipe's capacity
PR_SET_PDEATHSIG = 1  # from <linux/prctl.h>
FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR2)
_SKIPS_FINALIZE = threading.Event()


def is_supervised() -> bool:
    """Return whether this rank runs under the wrapper process that `hpcdist run --survive` uses to hide rank deaths."""
    return VARIABLE in os.environ


def _finalize() -> None:
    """Have MPI_Finalize called as the interpreter's last action, as mpi4py would."""
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi and mpi.Is_initialized() and not mpi.Is_finalized() and not _SKIPS_FINALIZE.is_set():
        ctypes.pythonapi.Py_AtExit(ctypes.CDLL(mpi.__file__).MPI_Finalize)


def skip_finalize() -> None:
    """Let this rank exit without MPI_Finalize, and with the program's own exit code."""
    _SKIPS_FINALIZE.set()  # from Python 3.14 on, one exit handler cannot unregister another


def leave(will: bytes, addresses: Sequence[tuple[str, int]]) -> None:
    """Ask this rank's supervising parent process to send the UDP datagram `will` to `addresses` if the rank is killed.

    Each call replaces the previous request.
    """
    with suppress(BlockingIOError):  # the pipe is full of earlier requests
        os.write(int(os.environ[VARIABLE]), json.dumps([will.hex(), addresses]).encode() + b"\n")


def _send_will(requests: bytes) -> None:
    """Announce a killed rank's death by sending the last UDP datagram that it registered for this purpose.

    `requests` holds all of the rank's registrations, one JSON line each.
    """
    for line in requests.splitlines()[-1:]:
        will, addresses = json.loads(line)
        for host, port, *_ in addresses:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as out:  # the host may be unreachable
                out.sendto(bytes.fromhex(will), (host, port))


def end_with_parent(parent: int, number: int) -> None:
    """Have the signal `number` sent to this process when its parent, with PID `parent`, dies. This lasts over exec."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(number))
    if os.getppid() != parent:  # it has died already
        os.kill(os.getpid(), number)


def _count_death() -> str:
    """Add a death to the file that the job's supervisors share, and return how many there have been, if known."""
    with suppress(KeyError, OSError), open(os.environ[DEATHS], "ab", buffering=0) as file:
        file.write(b".")
        return str(file.tell())
    return ""


def death_counter() -> dict[str, str]:
    """Return the variable that names an empty file for `_count_death`. It lasts as long as this process."""
    with tempfile.TemporaryFile() as file:
        descriptor = os.dup(file.fileno())
    os.set_inheritable(descriptor, True)  # this process becomes mpirun, which would otherwise reuse the number
    return {DEATHS: f"/proc/{os.getpid()}/fd/{descriptor}"}


def run(command: list[str]) -> int:
    """Run `command` as a child process and return its exit code. That of a killed rank is 0, unless all are killed."""
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # MPICH sends SIGUSR1 when another rank dies
    parent = os.getpid()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED_SIGNALS)  # until they can be passed on

    def prepare() -> None:
        signal.signal(signal.SIGUSR1, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        end_with_parent(parent, signal.SIGKILL)

    read_end, write_end = os.pipe()
    for end in (read_end, write_end):
        os.set_blocking(end, False)
    os.set_inheritable(write_end, True)
    child = subprocess.Popen(
        command,
        close_fds=False,  # MPI talks to its launcher through an inherited descriptor
        env={**os.environ, VARIABLE: str(write_end), "MPI4PY_RC_FINALIZE": "0"},
        preexec_fn=prepare,
    )

    def pass_on(number: int, frame: FrameType | None) -> None:
        child.send_signal(number)

    for number in FORWARDED_SIGNALS:
        signal.signal(number, pass_on)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    code = child.wait()
    if code < 0:
        with suppress(BlockingIOError):  # the rank registered no will
            _send_will(os.read(read_end, MAX_WILL_BYTES))
        rank, how = os.environ.get("PMI_RANK", "?"), signal.Signals(-code).name
        if _count_death() == os.environ.get("PMI_SIZE"):
            logger.error("hpcdist: all ranks were killed, the last by %s", how)
            return 128 - code
        logger.warning("hpcdist: rank %s was killed by %s; the other ranks continue", rank, how)
    return max(0, code)


def observed(command: Sequence[str], endings: str) -> list[str]:
    """Return `command` wrapped so that each rank runs under `observe`, which writes to the existing file `endings`."""
    return [sys.executable, "-P", "-S", __file__, OBSERVE, endings, *command]


def observe(endings: str, *command: str) -> int:
    """Run `command` and end as it does. Append one byte to the file `endings`: the signal that killed it, or 0."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # mpirun signals the whole process group
    end_with_parent(os.getppid(), signal.SIGKILL)
    parent = os.getpid()

    def prepare() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        end_with_parent(parent, signal.SIGKILL)

    code = subprocess.call(command, close_fds=False, preexec_fn=prepare)
    with suppress(FileNotFoundError):  # `hpcdist run` has ended, or is on another host
        os.write(os.open(endings, os.O_WRONLY | os.O_APPEND), bytes([max(0, -code)]))
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # keeps the rank's own core file
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-code])
        signal.raise_signal(-code)
    return code


def code_of_endings(endings: bytes) -> int:
    """Return 0 if the record of `observe` has a rank that ended by itself, or else the code for the last signal."""
    if 0 in endings:
        return 0
    logger.error("hpcdist: all ranks were killed")
    return 128 + (endings[-1] if endings else signal.SIGKILL)  # a wrapper that is killed too records nothing


if __name__ == "__main__":
    sys.exit(observe(*sys.argv[2:]) if sys.argv[1] == OBSERVE else run(sys.argv[1:]))
elif is_supervised():
    atexit.register(_finalize)
