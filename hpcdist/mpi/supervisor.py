"""Stands in for a rank: starts it as a child, and stays when that is killed, so that the launcher does not end the job.

`hpcdist run --survive` puts it before the command where the MPI has no User-Level Failure Mitigation. It runs as a file
of its own, before anything is imported that would start MPI. A rank can leave a will with it: a datagram that is sent
when the rank is killed.
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from types import FrameType

VARIABLE = "HPCDIST_STAND_IN"  # the file descriptor of a pipe to it
LONGEST = 1 << 16  # bytes of a will, which the pipe has room for
PR_SET_PDEATHSIG = 1  # of Linux
PASSED_ON = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR2)


def is_supervised() -> bool:
    """Whether this process has one."""
    return VARIABLE in os.environ


def leave(will: bytes, addresses: Sequence[tuple[str, int]]) -> None:
    """Have a datagram sent to addresses if this process is killed; the last that is left counts."""
    with suppress(BlockingIOError):  # the pipe is full of others
        os.write(int(os.environ[VARIABLE]), json.dumps([will.hex(), addresses]).encode() + b"\n")


def _execute(said: bytes) -> None:
    """Send what a rank has left to be sent."""
    for line in said.splitlines()[-1:]:
        will, addresses = json.loads(line)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as out:
            for address in addresses:
                with suppress(OSError):  # no way leads there now
                    out.sendto(bytes.fromhex(will), tuple(address))


def run(command: list[str]) -> int:
    """Start a command and wait for its end; its exit code, and 0 if it was killed."""
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # by which MPICH says that another rank has died
    libc = ctypes.CDLL(None)

    def prepare() -> None:
        signal.signal(signal.SIGUSR1, signal.SIG_DFL)
        libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)

    heard, told = os.pipe()
    for end in (heard, told):
        os.set_blocking(end, False)
    os.set_inheritable(told, True)
    child = subprocess.Popen(
        command,
        close_fds=False,  # by one of them MPI reaches its launcher
        env={**os.environ, VARIABLE: str(told)},
        preexec_fn=prepare,
    )

    def pass_on(number: int, frame: FrameType | None) -> None:
        child.send_signal(number)

    for number in PASSED_ON:
        signal.signal(number, pass_on)
    code = child.wait()
    if code < 0:
        with suppress(BlockingIOError):  # it has left none
            _execute(os.read(heard, LONGEST))
        rank, how = os.environ.get("PMI_RANK", "?"), signal.Signals(-code).name
        print(f"hpcdist: rank {rank} has ended by {how}; the others go on", file=sys.stderr)
    return max(0, code)


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
