"""The hosts that attempts may use: this machine, or a Slurm allocation."""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from hpcdist.launch import slurm

WATCHERS = 3  # agents that may requeue the job; they ask Slurm, so not all do


class Place(NamedTuple):
    """The hosts in the order of preference, the launcher for any of them, and the ID of their Slurm job or ""."""

    hosts: list[str]
    launcher: Callable[[Sequence[str]], list[str]]
    job: str = ""

    def agent_on(self, host: str, command: Sequence[str]) -> list[str]:
        """Return the command line that runs the agent's `command` on a host, with this process's standard streams."""
        if not self.job:
            return [*command]
        watched = [self.job] if host in self.hosts[1 : 1 + WATCHERS] else []
        return [*slurm.on_each(1, f"--nodelist={host}", "--gres=none", "--job-name=hpcdist-agent"), *command, *watched]

    def master_address(self, first: str) -> str:
        """Return MASTER_ADDR for rank 0 on the host `first`. The user's value is kept, and follows it if it can."""
        given = os.environ.get("MASTER_ADDR", "")
        if not self.job:
            return given or "127.0.0.1"
        is_local = given in ("", "localhost")
        with suppress(ValueError):
            is_local = is_local or ipaddress.ip_address(given).is_loopback
        if re.match(rf"{re.escape(self.hosts[0])}(?!\d)", given):  # such as n1-ib0
            return first + given.removeprefix(self.hosts[0])
        return given if first == self.hosts[0] and not is_local else first
