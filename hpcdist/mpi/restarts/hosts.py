"""The connections to the agents: which hosts answer, and what they report."""

from __future__ import annotations

import json
import os
import selectors
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any

from hpcdist.mpi.restarts.agent import DISMISSAL, INTERVAL, Request, Status
from hpcdist.mpi.restarts.places import Place

RETRY = 3.0  # seconds between the end of a host's agent and the start of another
START_TIMEOUTS = 3  # host timeouts that a new agent gets for its first answer


class MonitoredHost:
    """One host and its current agent, if it has one.

    Attributes:
        status: The last answer.
        is_up: Whether the current agent has answered.
        losses: How often an agent that had answered has ended or fallen silent.
        failed_starts: How many agents in a row have never answered.
        message: The last line of output that was not an answer, such as an error of srun.
    """

    def __init__(self) -> None:
        self.agent: subprocess.Popen[bytes] | None = None
        self.status, self.is_up, self.message, self.pending = Status(), False, "", b""
        self.losses = self.failed_starts = 0
        self.silence = RETRY  # seconds since the last answer, or since the agent started or ended


class Hosts:
    """Keeps an agent on every host, and starts another on a host that is lost.

    Args:
        place: The hosts, and how to start a process on one.
        name: The name of the agents' sockets.
        timeout: Seconds of silence after which a host is lost.

    Attributes:
        all: The hosts by name.
        request: What the agents are asked to do. It is repeated every `INTERVAL`.
        clock: Seconds spent in `poll`, without the time in which this process did not run.
    """

    def __init__(self, place: Place, name: str, timeout: float) -> None:
        self.all = {host: MonitoredHost() for host in place.hosts}
        self.request, self.clock, self._due = Request(0, -1, True, 0), 0.0, 0.0
        self._place, self._timeout, self._selector = place, timeout, selectors.DefaultSelector()
        self._command = [sys.executable, "-m", "hpcdist.mpi.restarts.agent", name, str(timeout)]

    @property
    def up(self) -> list[str]:
        """The hosts that answer."""
        return [name for name, host in self.all.items() if host.is_up]

    def ask(self, **changes: Any) -> int:
        """Change fields of the request and send it at once. Return its number."""
        self.request = self.request._replace(number=self.request.number + 1, **changes)
        self._due = self.clock + INTERVAL
        self._send(json.dumps(self.request).encode())
        return self.request.number

    def _send(self, line: bytes) -> None:
        for host in self.all.values():
            if host.agent and host.agent.stdin:
                with suppress(OSError):  # its end or its silence will show
                    os.write(host.agent.stdin.fileno(), line + b"\n")

    def wait(self, condition: Callable[[], object], seconds: float) -> bool:
        """Poll until `condition` holds or `seconds` have passed, and return whether it holds."""
        end = self.clock + seconds
        while not condition() and self.clock < end:
            self.poll()
        return bool(condition())

    def poll(self) -> None:
        """Start and end agents, repeat the request when it is due, and read answers for a moment."""
        for name, host in self.all.items():
            if host.agent is None and host.silence >= RETRY:
                self._start(name, host)
            elif host.agent and host.silence > self._timeout * (1 if host.is_up else START_TIMEOUTS):
                host.message = f"no answer for {host.silence:.0f} s"
                self._end(host)
        if self.clock >= self._due:
            self.ask()
        began = monotonic()
        events = self._selector.select(INTERVAL / 5)
        passed = min(monotonic() - began, INTERVAL)
        self.clock += passed
        for host in self.all.values():
            host.silence += passed
        for key, _ in events:
            self._read(key.data, os.read(key.fd, 1 << 16))

    def _start(self, name: str, host: MonitoredHost) -> None:
        host.agent = agent = subprocess.Popen(
            self._place.agent_on(name, self._command),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        assert agent.stdin
        assert agent.stdout
        os.set_blocking(agent.stdin.fileno(), False)
        self._selector.register(agent.stdout, selectors.EVENT_READ, host)
        host.silence, host.pending = 0.0, b""

    def _read(self, host: MonitoredHost, data: bytes) -> None:
        if not data:
            self._end(host)
        *lines, host.pending = (host.pending + data).split(b"\n")
        for line in lines:
            try:
                status = Status(**json.loads(line))
            except (ValueError, TypeError):
                host.message = line.decode(errors="replace")
            else:
                host.status, host.is_up, host.silence, host.failed_starts, host.message = status, True, 0.0, 0, ""

    def _end(self, host: MonitoredHost) -> None:
        """Let go of a host's agent. If that still runs, it kills the job's processes and exits by itself."""
        agent, host.agent = host.agent, None
        assert agent
        assert agent.stdout
        self._selector.unregister(agent.stdout)
        with agent:
            agent.kill()
        host.losses, host.failed_starts = host.losses + host.is_up, host.failed_starts + (not host.is_up)
        host.is_up, host.silence = False, 0.0

    def close(self) -> None:
        """End all agents, and give those that answer a moment to exit."""
        agents, end = [host for host in self.all.values() if host.agent], monotonic() + self._timeout
        self._send(DISMISSAL)
        for host in agents:
            with suppress(subprocess.TimeoutExpired):
                if host.agent and host.is_up:
                    host.agent.wait(max(0, end - monotonic()))
            self._end(host)
