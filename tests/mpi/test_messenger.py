"""Messages that nobody waits for: their memory stays as long as they travel, and no longer."""

import tracemalloc

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist.transport.mailbox import Mailbox, packed
from hpcdist.transport.messenger import MpiMessenger, pack
from hpcdist.util.backoff import wait_until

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


class Torn:
    """The receive of a message whose sender dies: it fails once, and is complete after that, as MPI's requests are."""

    told = False

    def Test(self):
        if not self.told:
            self.told = True
            raise MPI.Exception(MPI.ERR_PROC_FAILED)
        return True


def test_a_message_whose_sender_dies_half_way_never_comes(comm):
    """Its memory, fresh from the allocator, may well hold an earlier message."""
    messenger, mailbox = MpiMessenger(comm), Mailbox(comm)
    messenger._incoming[0].extend([(Torn(), pack("earlier")), (MPI.REQUEST_NULL, pack("its second half"))])
    mailbox._incoming.append((Torn(), packed(np.zeros(1), 7)))
    for _ in range(3):
        mailbox.look()
        assert messenger.receive() == []
        assert not mailbox.has(7)
    comm.Barrier()
