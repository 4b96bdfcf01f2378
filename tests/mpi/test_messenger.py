"""Asynchronous messages keep their buffers until the transfer completes, and no longer."""

import tracemalloc
from collections import deque
from unittest.mock import Mock

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist.mpi.failures import acknowledge_failures
from hpcdist.transport.mailbox import Mailbox, packed
from hpcdist.transport.messenger import MpiMessenger, pack
from hpcdist.util.backoff import wait_until

pytestmark = pytest.mark.mpi

COUNT = 1 << 16  # float64 elements per message, above the eager limit


def test_messages_received_late_are_intact(comm):
    messenger, heard, before = MpiMessenger(comm), [], (comm.rank - 1) % comm.size
    for number in range(5):
        messenger.send((comm.rank + 1) % comm.size, (number, np.arange(COUNT) + number + comm.rank / 16))
    comm.Barrier()
    wait_until(lambda: heard.extend(messenger.receive()) or len(heard) == 5)
    comm.Barrier()
    for number, (source, (said, array)) in enumerate(heard):
        assert (source, said) == (before, number)
        np.testing.assert_array_equal(array, np.arange(COUNT) + number + before / 16)


def test_mailbox_frees_the_buffers_of_completed_sends(comm):
    mailbox, array = Mailbox(comm), np.zeros(COUNT)
    tracemalloc.start()
    for number in range(20):
        mailbox.send(array, (comm.rank + 1) % comm.size, number)
        wait_until(lambda number=number: mailbox.poll() or mailbox.has(number))
        mailbox.take(number)
        comm.Barrier()
    _, most = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    mailbox.settle()
    assert most < 8 * array.nbytes


def test_send_tests_only_the_earlier_requests_once():
    """On an oversubscribed node, each test of a pending request yields the core."""
    pending = Mock(Test=Mock(return_value=False))
    mailbox = Mailbox(Mock(rank=0, Isend=lambda *_: pending))
    for number in range(2):
        mailbox.send(np.zeros(1), 1, number)
        assert pending.Test.call_count == number


class Torn:
    """A receive whose sender dies: like an MPI request, it raises once and then reports completion."""

    told = False

    def Test(self):
        if not self.told:
            self.told = True
            raise MPI.Exception(MPI.ERR_PROC_FAILED)
        return True


def test_partial_message_from_a_failed_sender_is_never_delivered(comm):
    """The uninitialized receive buffer may still hold an earlier message."""
    messenger, mailbox = MpiMessenger(comm), Mailbox(comm)
    messenger._channel._incoming[0] = deque([(Torn(), pack("earlier")), (MPI.REQUEST_NULL, pack("its second half"))])
    mailbox._channel._incoming[0] = deque([(Torn(), packed(np.zeros(1), 7)), (MPI.REQUEST_NULL, packed(np.ones(1), 7))])
    for _ in range(3):
        mailbox.poll()
        assert messenger.receive() == []
        assert not mailbox.has(7)
    comm.Barrier()


def test_polling_survives_a_second_failure_but_reports_a_revocation():
    errors = MPI.ERR_PROC_FAILED, MPI.ERR_PROC_FAILED, MPI.ERR_REVOKED, MPI.ERR_REVOKED
    mailbox = Mailbox(Mock(Improbe=Mock(side_effect=map(MPI.Exception, errors))))
    mailbox.poll()
    with pytest.raises(MPI.Exception) as raised:
        mailbox.poll()
    assert raised.value.Get_error_class() == MPI.ERR_REVOKED


def test_rank_that_dies_just_before_the_acknowledgement_is_returned(comm):
    """MPI never reports an acknowledged failure again."""
    dead = []
    failing = Mock(
        Get_group=comm.Get_group, Get_failed=lambda: comm.group.Incl(dead), Ack_failed=lambda: dead.append(0)
    )
    assert acknowledge_failures(failing) == {0}
