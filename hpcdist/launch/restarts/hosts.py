"""The connections to the agents: which hosts answer, and what they report."""

from __future__ import annotations

import json
import math
import selectors
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any

import click

from hpcdist.launch.restarts.agent import DISMISSAL, INTERVAL, Request, Status
from hpcdist.launch.restarts.places import Place
from hpcdist.util.host.open_files import allow_open_files

RETRY = 3.0  # seconds between the end of a host's agent and the start of another; each further end doubles them
MAX_STARTING = 32  # agents that have not answered yet; centres forbid hundreds of calls of srun at once
START_TIMEOUTS = 3  # host timeouts that a new agent gets for its first answer
DRIFT = 1e-4  # seconds by which two clocks may part between two answers
SRUN_EXIT = b": Exited with exit code "  # srun says this after the agent's own error, which tells more
OTHER_FILES = 64  # descriptors besides one for each host


class MonitoredHost:
    """One host and its current agent, if it has one.

    Attributes:
        status: The last answer.
        offset: This machine's monotonic time less the host's, with the least delay of any answer.
        is_up: Whether the current agent has answered.
        losses: How often an agent that had answered has ended or fallen silent.
        failed_starts: How many agents in a row have never answered.
        message: The last line of output that was not an answer, such as an error of srun.
    """

    def __init__(self) -> None:
        self.agent: subprocess.Popen[bytes] | None = None
        self.channel: socket.socket | None = None  # its standard input and output
        self.offset = math.inf
        self.status, self.is_up, self.message, self.pending = Status(), False, "", b""
        self.losses = self.failed_starts = 0
        self.silence = RETRY  # seconds since the last answer, or since the agent started or ended


class Hosts:
    """Keeps an agent on every host, and starts another on a host that is lost.

    A thread repeats the request, so that the agents hear it while the main thread waits for a file system.

    Args:
        place: The hosts, and how to start a process on one.
        name: The name of the agents' sockets.
        timeout: Seconds of silence after which a host is lost.

    Attributes:
        all: The hosts by name.
        request: What the agents are asked to do. It is repeated every `INTERVAL`.
        clock: Seconds spent in `poll`, without the time in which this process did not run.

    Raises:
        click.ClickException: If this process may not open a socket for every host.
    """

    def __init__(self, place: Place, name: str, timeout: float) -> None:
        self.all = {host: MonitoredHost() for host in place.hosts}
        needed = len(self.all) + OTHER_FILES
        if (allowed := allow_open_files(needed)) < needed:
            raise click.ClickException(
                f"{len(self.all)} hosts need ulimit -n {needed}, but its hard limit is {allowed}"
            )
        self.request = Request(0, -1, True, 0)
        self.clock = 0.0
        self._place, self._timeout, self._selector = place, timeout, selectors.DefaultSelector()
        self._command = [sys.executable, "-m", "hpcdist.launch.restarts.agent", name, str(timeout)]
        self._sending = threading.Lock()
        self._closed = threading.Event()
        threading.Thread(target=self._repeat, name="hpcdist heartbeat", daemon=True).start()

    @property
    def up(self) -> list[str]:
        """The hosts that answer."""
        return [name for name, host in self.all.items() if host.is_up]

    def ask(self, **changes: Any) -> int:
        """Change fields of the request and send it at once. Return its number."""
        self.request = self.request._replace(number=self.request.number + 1, **changes)
        self._send()
        return self.request.number

    def _repeat(self) -> None:
        while not self._closed.wait(INTERVAL):
            self._send()

    def _send(self, line: bytes = b"") -> None:
        with self._sending:
            line = line or json.dumps(self.request).encode()
            for host in self.all.values():
                if host.channel:
                    with suppress(OSError):  # its end or its silence will show
                        host.channel.send(line + b"\n", socket.MSG_DONTWAIT)

    def wait(self, condition: Callable[[], object], seconds: float) -> bool:
        """Poll until `condition` holds or `seconds` have passed, and return whether it holds."""
        end = self.clock + seconds
        while not condition() and self.clock < end:
            self.poll()
        return bool(condition())

    def poll(self) -> None:
        """Start and end agents, and read answers for a moment."""
        starting = sum(host.agent is not None and not host.is_up for host in self.all.values())
        for name, host in self.all.items():
            pause = RETRY * 2 ** (host.losses + host.failed_starts - 1)
            if host.agent is None and host.silence >= pause and starting < MAX_STARTING:
                starting += 1
                self._start(name, host)
            elif host.agent and host.silence > self._timeout * (1 if host.is_up else START_TIMEOUTS):
                host.message = f"no answer for {host.silence:.0f} s"
                self._end(host)
        began = monotonic()
        events = self._selector.select(INTERVAL / 5)
        passed = min(monotonic() - began, INTERVAL)
        self.clock += passed
        for host in self.all.values():
            host.silence += passed
        for key, _ in events:
            self._read(key.data)

    def _start(self, name: str, host: MonitoredHost) -> None:
        command = self._place.agent_on(name, self._command)
        own, other = socket.socketpair()
        host.silence, host.pending, host.offset = 0.0, b"", math.inf
        try:
            with other:
                end = other.fileno()
                host.agent = subprocess.Popen(command, stdin=end, stdout=end, stderr=end, start_new_session=True)
        except OSError as error:
            own.close()
            host.message = f"cannot start {command[0]}: {error.strerror}"
            host.failed_starts += 1
            return
        self._selector.register(own, selectors.EVENT_READ, host)
        host.channel = own

    def _read(self, host: MonitoredHost) -> None:
        assert host.channel
        data = b""
        with suppress(ConnectionError):
            data = host.channel.recv(1 << 16)
        if not data:
            self._end(host)
        *lines, host.pending = (host.pending + data).split(b"\n")
        for line in lines:
            try:
                status = Status(**json.loads(line))
            except (ValueError, TypeError):
                if not (host.message and SRUN_EXIT in line):
                    host.message = line.decode(errors="replace")
            else:
                host.status, host.is_up, host.silence, host.failed_starts, host.message = status, True, 0.0, 0, ""
                host.offset = min(host.offset + DRIFT, monotonic() - status.clock)

    def _end(self, host: MonitoredHost) -> None:
        """Let go of a host's agent. If that still runs, it kills the job's processes and exits by itself."""
        agent, host.agent = host.agent, None
        assert agent
        assert host.channel
        self._selector.unregister(host.channel)
        with self._sending:
            host.channel.close()
            host.channel = None
        with agent:
            agent.kill()
        host.losses, host.failed_starts = host.losses + host.is_up, host.failed_starts + (not host.is_up)
        host.is_up, host.silence = False, 0.0

    def close(self) -> None:
        """End all agents, and give those that answer a moment to exit."""
        agents, end = [host for host in self.all.values() if host.agent], monotonic() + self._timeout
        self._closed.set()
        self._send(DISMISSAL)
        for host in agents:
            with suppress(subprocess.TimeoutExpired):
                if host.agent and host.is_up:
                    host.agent.wait(max(0, end - monotonic()))
            self._end(host)
