"""The parts of cancellation that need no hosts."""

import queue
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from hpcdist import ArgumentError
from hpcdist.controller.channel import Channel
from hpcdist.controller.resources import Resources
from hpcdist.util.listener import Listener, connect
from hpcdist.util.signals import handled


def test_a_message_that_ctrl_c_cuts_short_is_completed_by_the_next():
    arrived = queue.Queue()
    with closing(Listener(b"secret", lambda question, connection: arrived.put(connection))) as server:
        sender, receiver = Channel(connect(server.contact, b"secret", {})), Channel(arrived.get(timeout=60))
    large, main = bytes(range(256)) * (1 << 17), threading.get_ident()  # more than the sockets can buffer

    def press():
        assert receiver.poll(60)
        signal.pthread_kill(main, signal.SIGINT)

    with ThreadPoolExecutor(1) as pool, handled([signal.SIGINT], signal.default_int_handler):
        pool.submit(press)
        with pytest.raises(KeyboardInterrupt):
            sender.send(large)
        received = pool.submit(lambda: [receiver.receive() == large, receiver.receive()])
        sender.send("next")
        assert received.result() == [True, "next"]
    sender.close()
    receiver.close()


def test_an_island_with_cancelled_runs_is_the_last_choice():
    resources = Resources([[1, 2], [3]])
    resources.avoided = {0}
    assert [resources.ranks_of(resources.allocate(count).devices) for count in (1, 1, 2)] == [[3], [3], [1, 2]]


@pytest.mark.parametrize("request_", [(2,), (1, 0)])
def test_a_blocked_island_gets_no_new_slices(request_):
    resources = Resources([[1, 2], [3]])
    resources.blocked = {0: "rank 1 is in f"}
    with pytest.raises(ArgumentError, match=r"island 0 gets no new slices .*: rank 1 is in f"):
        resources.allocate(*request_)
    assert resources.ranks_of(resources.allocate(1).devices) == [3]
