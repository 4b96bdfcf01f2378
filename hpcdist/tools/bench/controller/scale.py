"""Estimate how the controller scales to thousands of hosts, from measured dispatch times and a simulated network."""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Iterator
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist import algorithms
from hpcdist.controller.client import Client
from hpcdist.controller.dispatch import Dispatcher
from hpcdist.controller.fan_out import BRANCHES, opened_command
from hpcdist.controller.messages import HEAD, PASSED, Links, MessageKind
from hpcdist.controller.resources import Resources
from hpcdist.controller.scheduler import GangScheduler
from hpcdist.controller.slot_queue import SlotQueue
from hpcdist.controller.start import AHEAD
from hpcdist.simulate import collective
from hpcdist.simulate.network import Network
from hpcdist.simulate.topology import named
from hpcdist.tools.bench.controller.functions import add_all
from hpcdist.tools.bench.controller.tables import SCALE, ControllerResult
from hpcdist.tools.bench.harness.sampling import timed
from hpcdist.tools.bench.standalone.clients import LONG
from hpcdist.util.sampling import Spread

HOSTS, GPUS, RUNS = (2, 8, 64, 512, 2048), 8, 32
ENOUGH = 95  # percent of the SPMD throughput that counts as parity


class FakeHostLinks(Links):
    """Stand-in for the controller's connections to its hosts, which reports every program run as done at once.

    A run message (a request to execute a program) is still sent through MPI, to this process itself, so that the
    benchmark includes the cost of sending.

    Attributes:
        longest: Size of the largest run message, in bytes.
    """

    longest = 0

    def __init__(self) -> None:
        super().__init__(MPI.COMM_SELF)
        self._replies: deque[tuple[int, int, bytes]] = deque()

    def send(self, rank: int, kind: int, content: bytes = b"") -> None:
        """Send a request to run a program to this process instead of host `rank`. Drop other kinds of message."""
        if kind == MessageKind.RUN:
            self.longest = max(self.longest, len(content))
            super().send(0, kind, content)

    def post(self, array: NDArray, rank: int, number: int) -> None:
        """Discard `array`, since the fake hosts need no data."""

    def receive(self) -> tuple[int, int, bytes] | None:
        """Return the next "done" reply of the hosts that report to the controller, or None if none is due."""
        if not self._replies and (found := super().receive()):
            name, command = opened_command(*found[1:])
            slot, (first, end) = HEAD.unpack_from(command.content)[-1], array("I", name)
            reply = MessageKind.DONE, PASSED.pack(slot, slot) + name
            self._replies += [(rank, *reply) for rank in range(first, end)[: BRANCHES + 1]]
        return self._replies.popleft() if self._replies else None


def many_hosts(rounds: int) -> Iterator[ControllerResult]:
    """Yield the controller's dispatch cost and predicted throughput for 2 to 2048 simulated hosts."""
    for hosts in HOSTS:
        for what, value in _figures(hosts, rounds).items():
            yield ControllerResult(SCALE, what, f"{hosts} hosts", Spread.of([value]))


def _figures(hosts: int, rounds: int) -> dict[str, float]:
    links = FakeHostLinks()
    client = Client(Dispatcher(links, SlotQueue(links, Resources([range(1, hosts + 1)]), GangScheduler(), AHEAD)))
    devices = client.allocate(hosts)
    first = client.replicate(np.zeros(1), devices)

    def runs(x: Any = first) -> None:
        for _ in range(RUNS):
            x = add_all.on(devices)(x, hosts)
        x.wait()

    runs()  # warm-up: traces the program
    dispatch = Spread.of([timed(runs) / RUNS for _ in range(rounds)]).median
    one_of_each = algorithms.allreduce("recursive_doubling", hosts), GPUS * np.arange(hosts)
    summing = collective.together([one_of_each], 8, Network(named("h100", GPUS * hosts))).seconds
    shortest = max(0.0, ENOUGH / 100 * dispatch - summing)
    return {
        "nodes of an addition with a sum": len(client.dispatcher.programs[0].program.graph.nodes),
        "bytes of a run to each host, at most": links.longest,
        "ms of the client for a run": 1e3 * dispatch,
        "ms of the sum": 1e3 * summing,
        "computations in a second, a call for each": 1 / max(dispatch, summing),
        f"computations in a second, {LONG} in a call": LONG / max(dispatch, LONG * summing),
        "ms of the shortest function at 95 % of the rate without a client": 1e3 * shortest,
    }
