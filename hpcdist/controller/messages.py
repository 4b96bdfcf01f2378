"""The control protocol between the controller and its hosts.

Control messages are short and are delivered in order between any two ranks. `fan_out` wraps the commands to hosts, and
the notices FAILED, ROWS and TOOK. Array data is sent separately. An array ID combines the number of the program
execution that produces the array with the array's index among the results.
"""

from __future__ import annotations

import time
from array import array
from collections.abc import Iterable, Iterator
from enum import IntEnum
from struct import Struct

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.controller.tcp import JointTransport, TcpTransport
from hpcdist.mpi.failures import acknowledge_failures, is_failure, survives
from hpcdist.mpi.large_messages import as_bytes
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.transport.channel import Channel
from hpcdist.transport.keyed import KeyedTransport
from hpcdist.transport.mailbox import Mailbox, packed
from hpcdist.transport.mpi import transport_of

RESULT_BITS = 12  # width of the result index in an array ID, and of the count in a run-length encoded word
MAX_RESULTS = (1 << RESULT_BITS) - 1


class MessageKind(IntEnum):
    """Type of a control message, used as its tag. The comment on each member describes the payload."""

    PROGRAM = 1  # register a program; pickled: program number, packed program, rank of each device, host contacts
    RUN = 2  # let a run execute up to a node; HEAD, then encoded IDs of arguments and of arrays to free
    EXPECT = 3  # arrays will arrive in the mailbox; encoded IDs
    FETCH = 4  # send an array to the controller; FETCHED (array ID, mailbox ID to which each host adds its rank)
    DROP = 5  # free arrays; encoded IDs
    END = 6  # last message in either direction; no payload
    GIVE_UP = 7  # discard a program after a host failure or when its client closes; SLOT (program number)
    DONE = 8  # a progress report; PASSED, then the name of the gang
    FAILED = 9  # a function raised; pickled: run, node, traceback text
    ROWS = 10  # data-dependent result sizes; pickled: run, this host's row count for each result
    TOOK = 11  # timing estimate; pickled: program number, mean seconds per function on this host
    CALLS = 12  # timeline request or reply; the reply is a pickled list of (name, run, node, Unix start and end time)
    LOST = 13  # generated locally when a rank has failed; never sent
    HERE = 14  # a host attaches; pickled: its job's ranks, its contact, whether it survives failures, its device
    MAIL = 15  # array data sent between jobs
    CARRY = 16  # migrate a shard; pickled: old ID, new ID, source rank, target rank, their contacts
    CAME = 17  # a migrated shard has arrived; SLOT (array ID)
    SKIP = 18  # call no more functions of a program's cancelled runs; SKIPPED (program number, last such run)
    DIGEST = 19  # like FETCH, but send only the array's `digest_of`


# RUN header: program number, first node that may not execute yet, run number, slot after the last one granted.
HEAD = Struct("<IIQQ")
FETCHED = Struct("<QQ")
SKIPPED = Struct("<QQ")
SLOT = Struct("<Q")
# DONE payload: the slot that the host has reached, and the slot up to which all results and transfers are complete.
PASSED = Struct("<QQ")
CONTROLLER = 0  # global rank of the controller


def pack(numbers: Iterable[int]) -> bytes:
    """Pack array IDs compactly for a control message: each range of consecutive IDs becomes one 64-bit word.

    The word holds the first ID in its high bits and the length of the range in its low `RESULT_BITS` bits.
    """
    found = array("Q")
    for number in numbers:
        if (
            found
            and number == (found[-1] >> RESULT_BITS) + (found[-1] & MAX_RESULTS)
            and found[-1] & MAX_RESULTS < MAX_RESULTS
        ):
            found[-1] += 1
        else:
            found.append(number << RESULT_BITS | 1)
    return found.tobytes()


def numbers(content: bytes) -> Iterator[int]:
    """Yield the array IDs in a run-length encoded control message payload."""
    for word in array("Q", content):
        yield from range(word >> RESULT_BITS, (word >> RESULT_BITS) + (word & MAX_RESULTS))


class Links:
    """Message channels between the controller and the hosts: MPI within a job, TCP between jobs.

    Construction is collective over `comm`.

    Args:
        comm: Communicator of this job. In the controller's job, rank 0 is the controller.
        others: TCP transport to the ranks of other jobs, or None if no job can attach.
        first: Global rank of this job's rank 0.

    Attributes:
        rank: Global rank of this process, unique across all jobs.
        job: Global ranks of this job.
        may_lose: Whether the surviving ranks can continue after a host fails.
        local_hosts: Number of this job's hosts on this node.
        wakes: Whether every message ends a `pause`, because all come from other jobs.
    """

    def __init__(self, comm: MPI.Intracomm, others: TcpTransport | None = None, first: int = 0) -> None:
        self.rank, self.job, self.others = first + comm.rank, range(first, first + comm.size), others
        self._comm, self._status = comm.Dup(), MPI.Status()
        self._channel = Channel(self._comm)
        self._known: frozenset[int] = frozenset()  # ranks of this job known to have failed
        self._lost: list[int] = []  # failed ranks that `receive` has not reported yet
        self._closed = False
        self.survives = survives()
        self._source = CONTROLLER if self.rank and self.survives else MPI.ANY_SOURCE  # hosts relay, unless they may die
        self.wakes = others is not None and comm.size == 1
        self.may_lose = self.survives or others is not None
        self.mail = Mailbox(comm.Dup())
        own = transport_of(self._comm)
        self.local_hosts = own.node.size - (first == 0 and own.topology[own.rank] == own.topology[CONTROLLER])
        self.transport: KeyedTransport = JointTransport(own, others, first) if others else own  # for graphs

    def send(self, rank: int, kind: int, content: bytes = b"") -> None:
        """Send a control message to a global rank without blocking."""
        if rank in self.job:
            self._channel.send(content, rank - self.job.start, kind)
            self._channel.release_newest_and_oldest()
        else:
            assert self.others
            self.others.send(rank, kind, content)

    def post(self, array: NDArray, rank: int, number: int) -> None:
        """Send an array to a global rank, which retrieves it by the ID `number` without posting a receive first."""
        if rank in self.job:
            self.mail.send(array, rank - self.job.start, number)
        else:
            self.send(rank, MessageKind.MAIL, packed(array, number))  # type: ignore[arg-type]

    def expect_from(self, rank: int) -> None:
        """Prepare to receive arrays over TCP from a host in another MPI job. Do nothing for a host in this job."""
        if self.others and rank not in self.job:
            self.others.expect_from(rank)

    def receive(self) -> tuple[int, int, bytes] | None:
        """Return the next message as (sender, kind, payload), or None if none is pending.

        A failed rank is reported as a LOST message from that rank.
        """
        if self.others and (found := self._from_others(self.others)):
            return found
        return None if (self.job.start and self.survives) or self._closed else self._from_own()

    def pause(self, seconds: float) -> None:
        """Sleep for up to `seconds`. A message from another job ends the sleep early; one from this job does not."""
        (self.others.pause if self.others else time.sleep)(seconds)

    def _from_others(self, others: TcpTransport) -> tuple[int, int, bytes] | None:
        others.poll()
        while others.came:
            rank, kind, content = others.came.popleft()
            if kind != MessageKind.MAIL:
                return rank, kind, bytes(content)
            self.mail.put(np.frombuffer(content, np.uint8))
        return (others.lost.popleft(), MessageKind.LOST, b"") if others.lost else None

    def _from_own(self) -> tuple[int, int, bytes] | None:
        status = self._status
        try:
            if not self._comm.Iprobe(self._source, status=status):
                return (self._lost.pop(), MessageKind.LOST, b"") if self._lost else None
            content = bytearray(status.Get_elements(MPI.BYTE))
            with as_bytes(content) as message:
                self._comm.Recv(message, status.source, status.tag)
        except MPI.Exception as error:
            if self.rank or not is_failure(error):
                raise
            self._lost += self._newly_lost()
            return None
        return self.job.start + status.source, status.tag, bytes(content)

    def _newly_lost(self) -> list[int]:
        known, self._known = self._known, acknowledge_failures(self._comm)
        return [*self._known - known]

    def close(self) -> None:
        """Wait for all pending sends to complete and close the channels.

        Collective over this job, unless MPI runs in fault-tolerant mode: then the communicators are not freed.
        """
        self.mail.settle()
        self._channel.settle()
        if self.others:
            self.others.close()
        if self.survives:
            return
        self._closed = True  # stops threads that are still polling from using the freed communicator
        sleeping_barrier(self._comm)  # drained hosts arrive long before the others, so do not spin
        self.mail.comm.Free()
        self._comm.Free()
