"""The datagrams in which a rank, or its parent process, reports to the agent on its host."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from functools import cache

AGENT = "HPCDIST_AGENT"  # the name of the agents' abstract sockets; it also marks the processes of a job
ATTEMPT = "HPCDIST_ATTEMPT"  # counted from 0
STARTED, EXITED, STEP = "started", "exited", "step"
SUSPECT = "suspect"  # a rank that has caused the coming failure, or `NO_RANK` if the program knows that none has
RECURRING = "recurring"  # the coming failure is not one that time mends
NO_RANK = -1
MOST_SUSPECTS = 64
KILL_DELAY = 0.3  # seconds before a death is reported; a launcher that kills the whole step reaches the parent by then
SEND_TIMEOUT = 10.0  # seconds


@cache
def _socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)


def send(kind: str, value: int, timeout: float = SEND_TIMEOUT) -> None:
    """Report a process ID, an exit code or a step. If the agent is gone, its host already counts as lost."""
    message = json.dumps([int(os.environ[ATTEMPT]), int(os.environ.get("RANK", "-1")), kind, value])
    with suppress(OSError):
        _socket().settimeout(timeout)
        _socket().sendto(message.encode(), f"\0{os.environ[AGENT]}")


def report_step(done: int) -> None:
    """Under `hpcdist run --restarts`, report the number of completed steps. Call it before the first step too."""
    if AGENT in os.environ and os.environ.get("LOCAL_RANK", "0") == "0":
        send(STEP, done, timeout=0)


def report_cause(suspects: Sequence[int], recurs: bool = False) -> None:
    """Under `hpcdist run --restarts`, name the world ranks that have caused the coming failure, or none."""
    if AGENT in os.environ:
        for rank in suspects[:MOST_SUSPECTS] or [NO_RANK]:
            send(SUSPECT, rank)
        if recurs:
            send(RECURRING, 0)
