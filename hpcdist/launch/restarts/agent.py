"""The process that watches one host: `python -m hpcdist.launch.restarts.agent NAME TIMEOUT [JOB]`.

It reads one `Request` per line from its standard input, and answers each with a `Status`. Under Slurm, srun carries
both. If the requests stop, it kills the job's processes and exits, so a host that is cut off leaves nothing behind.
Given the ID of a Slurm job, it first requeues that job if the host of its batch script has failed.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import struct
import sys
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from time import monotonic, sleep
from typing import NamedTuple

import psutil

from hpcdist.launch.processes import family, handles, send
from hpcdist.launch.restarts.reports import AGENT, ATTEMPT, EXITED, KILL_DELAY, RECURRING, STARTED, SUSPECT
from hpcdist.util import hostlist, job_record

INTERVAL = 0.5  # seconds between two requests
DISMISSAL = b"exit"
CREDENTIALS = struct.Struct("iII")  # process, user and group


class Request(NamedTuple):
    """An instruction to the agents. It can be repeated without harm.

    Attributes:
        number: Increases with each request.
        attempt: The current attempt. The processes of earlier ones are killed.
        is_over: Whether those of the current one are killed too.
        signal: A signal that each of its ranks gets once, or 0.
    """

    number: int
    attempt: int
    is_over: bool
    signal: int


@dataclass
class Status:
    """The state of an attempt on one host.

    Attributes:
        attempt: Its number.
        request: The number of the request that this answers.
        clock: The host's monotonic time of this answer.
        started: The ranks that have started.
        exits: For each that has ended: the rank, the exit code or minus the signal, and the times of start and end.
        stopped: The ranks that are suspended, as by SIGSTOP.
        steps: The first and the last step that was reported, if any.
        remaining: The number of processes that were to be killed and still existed.
        suspects: The ranks that the program has named as the cause of its failure.
        recurs: Whether the program has reported that its failure would recur.
        unsignalled: The number of ranks that lack a handler for the requested signal.
        is_terminated: Whether the agent has got SIGTERM, which Slurm sends to all processes of a job's steps.
    """

    attempt: int = -1
    request: int = -1
    clock: float = 0.0
    started: list[int] = field(default_factory=list)
    exits: list[tuple[int, int, float, float]] = field(default_factory=list)
    stopped: list[int] = field(default_factory=list)
    steps: tuple[int, int] | None = None
    remaining: int = 0
    suspects: list[int] = field(default_factory=list)
    recurs: bool = False
    unsignalled: int = 0
    is_terminated: bool = False


class Agent:
    """Collects the reports of this host's ranks, and carries out requests."""

    def __init__(self, name: str) -> None:
        self._name, self._status = name, Status()
        self._ranks: dict[int, psutil.Process] = {}
        self._signalled: set[tuple[int, int]] = set()
        self._killed_until = -1
        self._began: dict[int, float] = {}
        self._is_terminated = False
        self.reports = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.reports.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self.reports.bind(f"\0{name}")

    def note_termination(self, *_: object) -> None:
        """Handle SIGTERM. The ranks have got it too, and a second one could kill a rank that is saving."""
        self._is_terminated = True

    def _switch_to(self, attempt: int) -> None:
        if attempt > self._status.attempt:
            self._status, self._ranks, self._signalled = Status(attempt), {}, set()

    def read_reports(self) -> None:
        """Read the waiting reports. Any user can send to an abstract socket, so those of others are dropped."""
        with suppress(BlockingIOError):
            while True:
                data, ((_, _, sender),), _, _ = self.reports.recvmsg(1024, socket.CMSG_SPACE(CREDENTIALS.size))
                if CREDENTIALS.unpack(sender)[1] == os.getuid():
                    self._note(*json.loads(data))

    def _note(self, attempt: int, rank: int, kind: str, value: int) -> None:
        self._switch_to(attempt)
        if attempt < (status := self._status).attempt:
            return
        if kind == STARTED:
            status.started.append(rank)
            self._began[rank] = monotonic()
            with suppress(psutil.Error):
                self._ranks[rank] = psutil.Process(value)
        elif kind == EXITED:
            ended = monotonic() - (KILL_DELAY if value < 0 else 0)
            status.exits.append((rank, value, self._began.pop(rank, ended), ended))
            self._ranks.pop(rank, None)
        elif kind == SUSPECT:
            status.suspects = sorted({*status.suspects, value})
        elif kind == RECURRING:
            status.recurs = True
        else:
            status.steps = (status.steps or (value,))[0], value

    def answer(self, request: Request) -> Status:
        """Carry out a request, and return the status."""
        self._switch_to(request.attempt)
        status, last_over = self._status, request.attempt - (not request.is_over)
        status.request, status.remaining = request.number, 0
        if last_over > self._killed_until:
            status.remaining = self.kill(last_over)
            self._killed_until = self._killed_until if status.remaining else last_over
        if request.signal and not (request.signal == signal.SIGTERM and self._is_terminated):
            self._signal(request.signal)
            status.unsignalled = sum((rank, request.signal) not in self._signalled for rank in self._ranks)
        status.is_terminated = self._is_terminated
        status.stopped = [rank for rank, process in self._ranks.items() if _is_stopped(process)]
        status.clock = monotonic()
        return status

    def kill(self, last: float) -> int:
        """Kill the processes of the attempts up to `last`, launchers' daemons included, and return their number."""
        victims = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                variables = process.environ()
                if variables.get(AGENT) == self._name and int(variables.get(ATTEMPT, "0")) <= last:
                    victims.append(process)
        send(victims, signal.SIGKILL)
        return len(victims)

    def _signal(self, number: int) -> None:
        """Signal each rank once. SIGUSR1 is held back until a rank can handle it."""
        for rank, process in self._ranks.items():
            if (rank, number) not in self._signalled:
                handlers = [member for member in family(process) if handles(member, number)]
                if handlers or number != signal.SIGUSR1:
                    send(handlers or family(process), number, signal.SIGCONT)
                    self._signalled.add((rank, number))


def _is_stopped(process: psutil.Process) -> bool:
    """Return whether a rank, its parent process or a descendant is suspended. A debugger's stop does not count."""
    with suppress(psutil.Error):
        return any(
            member.status() == psutil.STATUS_STOPPED for member in (process.parent(), *_descendants(process)) if member
        )
    return False


def _descendants(process: psutil.Process) -> list[psutil.Process]:
    """Return a process and the descendants of its main thread, without `family`'s scan of all processes."""
    try:
        with open(f"/proc/{process.pid}/task/{process.pid}/children", encoding="ascii") as file:
            children = [psutil.Process(int(number)) for number in file.read().split()]
    except (OSError, psutil.Error):
        children = []
    return [process, *(descendant for child in children for descendant in _descendants(child))]


def serve(name: str, timeout: float) -> bool:
    """Answer requests until the line `DISMISSAL`, and return True. Return False if the input ends or falls silent."""
    for number in (signal.SIGINT, signal.SIGUSR1):  # they are meant for the ranks
        signal.signal(number, signal.SIG_IGN)
    agent, pending, silence = Agent(name), b"", 0.0
    signal.signal(signal.SIGTERM, agent.note_termination)
    try:
        while silence < timeout:
            began = monotonic()
            ready = select.select([0, agent.reports.fileno()], [], [], INTERVAL)[0]
            silence += min(monotonic() - began, 2 * INTERVAL)  # time in a suspended job does not count
            agent.read_reports()
            if 0 in ready:
                if not (data := os.read(0, 1 << 16)):
                    break
                *lines, pending = (pending + data).split(b"\n")
                if DISMISSAL in lines:
                    return True
                for line in lines[-1:]:
                    sys.stdout.write(json.dumps(asdict(agent.answer(Request(*json.loads(line))))) + "\n")
                    sys.stdout.flush()
                    silence = 0.0
    except ConnectionError:
        pass
    finally:
        agent.reports.close()
        agent.kill(float("inf"))
    return False


def requeue_if_orphaned(job: str, pause: float) -> None:
    """Requeue a job once Slurm has taken the host of its batch script out of it. Give up if Slurm cannot be reached.

    Slurm 22.05 lets such a job idle until its time limit, if it was submitted with --no-kill.
    """
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # with which Slurm ends this process when the job ends
    failures = 0
    while failures < 2:
        record = job_record.record_of(os.environ["SLURM_JOB_ID"])
        state, batch_host, hosts = (job_record.field(record, name) for name in ("JobState", "BatchHost", "NodeList"))
        if state == "RUNNING" and batch_host not in hostlist.expand(hosts):
            job_record.output_of(["scontrol", "requeue", job])
            return
        failures = 0 if state == "RUNNING" else failures + 1
        sleep(pause)
        pause *= 1.5


if __name__ == "__main__":
    if not serve(sys.argv[1], float(sys.argv[2])) and sys.argv[3:]:
        requeue_if_orphaned(sys.argv[3], float(sys.argv[2]))
