"""What the controller and its hosts tell each other: short messages, in order between any two ranks; arrays by mail."""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Iterable, Iterator
from enum import IntEnum
from struct import Struct

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.mpi.failures import acknowledged, has_ended, is_failure, survives
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.transport.keyed import KeyedTransport
from hpcdist.transport.mailbox import Mailbox, packed
from hpcdist.transport.mpi import transport_of
from hpcdist.transport.tcp import JointTransport, TcpTransport
from hpcdist.util.backoff import wait_until

BITS = 12  # of an array's place among the results of its run, and of how many a word stands for
MOST = (1 << BITS) - 1


class Kind(IntEnum):
    """What a message is, as its tag."""

    PROGRAM = 1  # to keep; pickled: its number, the program, the rank of each device
    RUN = 2  # how far a program may go: HEAD, and words for arrays
    EXPECT = 3  # a word: these arrays will come by mail
    FETCH = 4  # FETCHED: this array is wanted by mail, under this number
    DROP = 5  # words: nobody needs these arrays any more
    END = 6  # nothing comes after it, from either side
    GIVE_UP = 7  # SLOT: the number of a program of which a host is lost
    DONE = 8  # PASSED: how far this host is
    FAILED = 9  # pickled: a run, a node, and what went wrong
    ROWS = 10  # pickled: a run, and how many rows this host has of each result
    TOOK = 11  # pickled: a program, and how long each of its functions takes here, about [s]
    CALLS = 12  # asks what a host has called when; pickled: names, runs, nodes, begins and ends [s since 1970]
    LOST = 13  # which no host sends: it is dead
    HERE = (
        14  # pickled: the ranks of a job that attaches itself, where this one is to be found, whether it may lose any
    )
    MAIL = 15  # an array, between jobs
    CARRY = 16  # pickled: an array, its number where it goes, from which rank to which, and where these are to be found
    CAME = 17  # SLOT: the number of an array that has come from another host


# Number of the program; the first of its nodes that has to wait; number of the run; the slot after the last it has.
HEAD = Struct("<IIQQ")
FETCHED = Struct("<QQ")
SLOT = Struct("<Q")
PASSED = Struct(
    "<QQ"
)  # the slot that it has come to; the one up to which all that the functions returned is in its place
CONTROLLER = 0  # its rank


def words(numbers: Iterable[int]) -> bytes:
    """Numbers of arrays in as few words as there are rows of results of one run."""
    found = array("Q")
    for number in numbers:
        if found and number == (found[-1] >> BITS) + (found[-1] & MOST) and found[-1] & MOST < MOST:
            found[-1] += 1
        else:
            found.append(number << BITS | 1)
    return found.tobytes()


def numbers(content: bytes) -> Iterator[int]:
    """The numbers that words stand for."""
    for word in array("Q", content):
        yield from range(word >> BITS, (word >> BITS) + (word & MOST))


class Links:
    """Between the controller and hosts: by MPI within a job, and by TCP between jobs. Collective.

    Args:
        comm: Of this job's ranks. In the controller's own job that is the first.
        others: Reaches those of other jobs, if any may come.
        first: Of all ranks, this job's first.

    Attributes:
        rank: Of all, this one.
        job: The ranks of this job.
        may_lose: Whether others go on when a host is lost.
    """

    def __init__(self, comm: MPI.Intracomm, others: TcpTransport | None = None, first: int = 0) -> None:
        self.rank, self.job, self.others = first + comm.rank, range(first, first + comm.size), others
        self._comm, self._status = comm.Dup(), MPI.Status()
        self._sent: deque[tuple[MPI.Request, bytes]] = deque()
        self._source = CONTROLLER if comm.rank else MPI.ANY_SOURCE
        self._known: frozenset[int] = frozenset()  # ranks of this job that are lost
        self._lost: list[int] = []  # those of which the controller was not told
        self._closed = False
        self.survives = survives()
        self.may_lose = self.survives or others is not None
        self.mail = Mailbox(comm.Dup())
        own = transport_of(self._comm)
        self.transport: KeyedTransport = JointTransport(own, others, first) if others else own  # for programs

    def send(self, rank: int, kind: int, content: bytes = b"") -> None:
        """Send a message, without waiting."""
        if rank not in self.job:
            assert self.others
            self.others.send(rank, kind, content)
            return
        request = self._comm.Isend([content, MPI.BYTE], rank - self.job.start, kind)
        if not has_ended(request):
            self._sent.append((request, content))
        while self._sent and has_ended(self._sent[0][0]):
            self._sent.popleft()

    def post(self, array: NDArray, rank: int, number: int) -> None:
        """Send an array by mail; see `Mailbox.send`."""
        if rank in self.job:
            self.mail.send(array, rank - self.job.start, number)
        else:
            self.send(rank, Kind.MAIL, packed(array, number))  # type: ignore[arg-type]

    def expect_from(self, rank: int) -> None:
        """Be ready for arrays from another host."""
        if self.others and rank not in self.job:
            self.others.expect_from(rank)

    def receive(self) -> tuple[int, int, bytes] | None:
        """(sender, kind, content) of the next message, if there is one, or LOST for a rank that is."""
        if self.others and (found := self._from_others(self.others)):
            return found
        return None if self.job.start or self._closed else self._from_own()

    def _from_others(self, others: TcpTransport) -> tuple[int, int, bytes] | None:
        others.look()
        while others.came:
            rank, kind, content = others.came.popleft()
            if kind != Kind.MAIL:
                return rank, kind, bytes(content)
            self.mail.put(np.frombuffer(content, np.uint8))
        return (others.lost.popleft(), Kind.LOST, b"") if others.lost else None

    def _from_own(self) -> tuple[int, int, bytes] | None:
        status = self._status
        try:
            if not self._comm.Iprobe(self._source, status=status):
                return (self._lost.pop(), Kind.LOST, b"") if self._lost else None
            content = bytearray(status.Get_count(MPI.BYTE))
            self._comm.Recv([content, MPI.BYTE], status.source, status.tag)
        except MPI.Exception as error:
            if self.rank or not is_failure(error):
                raise
            self._lost += self._newly_lost()
            return None
        return status.source, status.tag, bytes(content)

    def _newly_lost(self) -> list[int]:
        known, self._known = self._known, acknowledged(self._comm)
        return [*self._known - known]

    def close(self) -> None:
        """Wait until all has arrived. Collective, unless ranks may be lost: then communicators stay until the end."""
        self.mail.settle()
        wait_until(lambda: all(has_ended(request) for request, _ in self._sent))
        if self.others:
            self.others.close()
        if self.survives:
            return
        self._closed = True  # for threads that still look
        sleeping_barrier(self._comm)  # some hosts are let go long before the others
        self.mail.comm.Free()
        self._comm.Free()
