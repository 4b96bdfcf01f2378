"""Messages that nobody waits for: their memory stays as long as they travel, and no longer."""

import tracemalloc

import numpy as np
import pytest

from hpcdist.transport.mailbox import Mailbox
from hpcdist.transport.messenger import MpiMessenger
from hpcdist.util.patience import wait_until

pytestmark = pytest.mark.mpi

COUNT = 1 << 16  # float64 of a message, too many to be sent at once


def test_messages_that_are_taken_late_are_whole(comm):
    messenger, heard, before = MpiMessenger(comm), [], (comm.rank - 1) % comm.size
    for number in range(5):
        messenger.send((comm.rank + 1) % comm.size, (number, np.arange(COUNT) + number + comm.rank / 16))
    comm.Barrier()
    wait_until(lambda: heard.extend(messenger.receive()) or len(heard) == 5)
    comm.Barrier()
    for number, (source, (said, array)) in enumerate(heard):
        assert (source, said) == (before, number)
        np.testing.assert_array_equal(array, np.arange(COUNT) + number + before / 16)


def test_a_mailbox_keeps_nothing_that_has_arrived(comm):
    mailbox, array = Mailbox(comm), np.zeros(COUNT)
    tracemalloc.start()
    for number in range(20):
        mailbox.send(array, (comm.rank + 1) % comm.size, number)
        wait_until(lambda number=number: mailbox.look() or mailbox.has(number))
        mailbox.take(number)
        comm.Barrier()
    _, most = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    mailbox.settle()
    assert most < 8 * array.nbytes
