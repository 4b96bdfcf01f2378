"""A real controller dispatches to thousands of hosts that only pretend to run."""

from array import array
from collections import deque

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist import controller
from hpcdist.controller.client import Client
from hpcdist.controller.dispatch import Dispatcher
from hpcdist.controller.fan_out import BRANCHES, opened_command
from hpcdist.controller.messages import HEAD, PASSED, Links, MessageKind
from hpcdist.controller.resources import Resources
from hpcdist.controller.scheduler import GangScheduler
from hpcdist.controller.slot_queue import SlotQueue
from hpcdist.controller.start import AHEAD


class FakeHostLinks(Links):
    """Reports every run as done at once, and records the size of the `longest` message that requests one."""

    longest = 0

    def __init__(self):
        super().__init__(MPI.COMM_SELF)
        self._replies = deque()

    def send(self, rank, kind, content=b""):
        if kind == MessageKind.RUN:
            self.longest = max(self.longest, len(content))
            super().send(0, kind, content)

    def post(self, array, rank, number):
        """Discard the array, which the hosts do not need."""

    def receive(self):
        if not self._replies and (found := super().receive()):
            name, command = opened_command(*found[1:])
            slot = HEAD.unpack_from(command.content)[-1]
            first, end = array("I", name)
            reply = MessageKind.DONE, PASSED.pack(slot, slot) + name
            self._replies += [(rank, *reply) for rank in range(first, end)[: BRANCHES + 1]]
        return self._replies.popleft() if self._replies else None


@controller.sharded(summed=True)
def add_all(x, hosts):
    return (x + 1) / hosts


def nodes_and_bytes(hosts):
    links = FakeHostLinks()
    client = Client(Dispatcher(links, SlotQueue(links, Resources([range(1, hosts + 1)]), GangScheduler(), AHEAD)))
    devices = client.allocate(hosts)
    x = client.replicate(np.zeros(1), devices)
    for _ in range(32):
        x = add_all.on(devices)(x, hosts)
    x.wait()
    return len(client.dispatcher.programs[0].program.graph.nodes), links.longest


@pytest.mark.soak
def test_neither_the_graph_nor_the_message_of_a_run_grows_with_the_hosts():
    [(nodes, nbytes)] = {nodes_and_bytes(hosts) for hosts in (2, 8, 64, 512, 2048)}
    assert nodes == 2
    assert nbytes > 0
