"""Who is in the world, asked over a network of datagrams, beside whatever else ranks do and without MPI."""

from __future__ import annotations

import hmac
import pickle
import secrets
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from hpcdist.faults.quorum import Quorum, Rules
from hpcdist.faults.quorum_server import AbortRound, Dead, Heartbeat, QuorumServer
from hpcdist.faults.raft.messages import Message
from hpcdist.mpi import supervisor
from hpcdist.util.interfaces import addresses

Address = tuple[str, int]
LARGEST = 1 << 16  # bytes of a datagram
SIGNATURE = 32  # bytes before each message


class Membership:
    """A rank's part in who is in the world. A thread says that the rank is alive; keepers keep the quorum in theirs.

    Messages may get lost, as all is said again. Only those that are signed with the secret are read.

    Args:
        rank: This one.
        listening: A datagram socket that is bound already.
        keepers: Ranks that can keep the quorum, and the addresses where each may be. The first of them do; if who was
            left out stays out, others take their places.
        secret: The same on all ranks, and known to nobody else.
        rules: When ranks make a quorum.
        expected: Ranks that are taken for alive at first.
        many: How many keep it, three or another odd number.
    """

    def __init__(
        self,
        rank: int,
        listening: socket.socket,
        keepers: Mapping[int, Sequence[Address]],
        secret: bytes,
        rules: Rules,
        expected: Iterable[int] = (),
        many: int = 3,
    ) -> None:
        self.rank, self.rules = rank, rules
        self._socket, self._secret = listening, secret
        self._addresses: dict[int, Sequence[Address]] = {**keepers}
        self._order, self._many = tuple(keepers), many
        self._keepers = self._first(self._order)
        self._keeper = QuorumServer(rank, self._keepers, rules, expected) if rank in self._keepers else None
        self._changes: dict[int, Quorum] = {}  # by their numbers, those from which on others have kept it
        self._since = 0  # the number of the last of these
        self._last, self._asks, self._agrees, self._hopeless = Quorum(), False, True, -1
        self._changed, self._ended = threading.Condition(), False
        self._leave_will()
        self._thread = threading.Thread(target=self._live, name="hpcdist membership", daemon=True)
        self._thread.start()

    @property
    def hopeless(self) -> bool:
        """Whether nobody need wait for what ranks have done together since the last quorum."""
        return self._hopeless == self._last.number

    def next(self, seconds: float | None = None, agrees: bool = True) -> Quorum:
        """Ask for the next quorum, and wait for it.

        Args:
            seconds: To wait at most.
            agrees: What this rank says; whether all have agreed is in the quorum.

        Raises: TimeoutError if there is none after so many seconds.
        """
        with self._changed:
            before, self._asks, self._agrees = self._last.number, True, agrees
            self._say_alive()
            if not self._changed.wait_for(lambda: self._last.number > before, seconds):
                raise TimeoutError(f"rank {self.rank} has asked for {seconds:g} s who is in the world")
            return self._last

    def close(self) -> None:
        """Be alive no more."""
        self._ended = True
        self._thread.join()
        self._socket.close()

    def _live(self) -> None:
        """What the thread does: listen, and look at the clock."""
        self._socket.settimeout(self.rules.heartbeat / 10)
        began, due = time.monotonic(), 0.0
        while not self._ended:
            message = self._received()
            now = time.monotonic() - began
            with self._changed:
                if isinstance(message, Quorum) and message.number > self._last.number:
                    self._last, self._asks = message, False
                    self._replace_keepers(now)
                    self._changed.notify_all()
                elif isinstance(message, AbortRound):
                    self._hopeless = message.after
                if now >= due:
                    due = now + self.rules.heartbeat
                    self._say_alive()
            if isinstance(message, Heartbeat) and message.after is not None and message.after + 1 in self._changes:
                self._send(message.rank, self._changes[message.after + 1])
            elif self._keeper:
                for rank, each in self._keeper.hear(now, None if isinstance(message, Quorum | AbortRound) else message):
                    self._send(rank, each)

    def _first(self, ranks: Sequence[int]) -> tuple[int, ...]:
        """Those of some ranks that keep the quorum: an odd number, unless there are two."""
        return tuple(ranks[: min(self._many, len(ranks) - (len(ranks) > 2 and len(ranks) % 2 == 0))])

    def _replace_keepers(self, now: float) -> None:
        """If one is out for good, others take over; whoever still asks the old ones is told since when."""
        if not self.rules.closed or {*self._keepers} <= {*self._last.ranks}:
            return
        self._changes[self._last.number], self._since = self._last, self._last.number
        self._keepers = self._first([rank for rank in self._order if rank in self._last.ranks])
        self._keeper = None
        if self.rank in self._keepers:
            self._keeper = QuorumServer(self.rank, self._keepers, self.rules, self._last.ranks, now, self._last)
        self._leave_will()

    def _leave_will(self) -> None:
        """If this rank is killed, its stand-in tells the keepers."""
        if supervisor.is_supervised():
            addresses = [address for keeper in self._keepers for address in self._addresses[keeper]]
            supervisor.leave(self._packed(Dead(self.rank)), addresses)

    def _say_alive(self) -> None:
        for keeper in self._keepers:
            self._send(keeper, Heartbeat(self.rank, self._last.number if self._asks else None, self._agrees))

    def _received(self) -> Any:
        """A message, if one comes soon; notes where its sender is."""
        try:
            packed, address = self._socket.recvfrom(LARGEST)
        except (TimeoutError, ConnectionError):  # nothing came, or who was sent something is gone
            return None
        signature, body = packed[:SIGNATURE], packed[SIGNATURE:]
        if not hmac.compare_digest(signature, hmac.digest(self._secret, body, "sha256")):
            return None
        src, since, message = pickle.loads(body)
        if not isinstance(message, Dead):  # which comes from the stand-in
            self._addresses[src] = [address]
        return None if isinstance(message, Message) and since != self._since else message

    def _packed(self, message: Any) -> bytes:
        body = pickle.dumps((self.rank, self._since, message))
        return hmac.digest(self._secret, body, "sha256") + body

    def _send(self, rank: int, message: Any) -> None:
        packed = self._packed(message)
        for address in self._addresses.get(rank, ()):
            with suppress(OSError):  # no way leads there now
                self._socket.sendto(packed, address)


def join(comm: Any, rules: Rules, keepers: int = 3) -> Membership:
    """Collective: the part of each rank of a communicator. The ranks that keep the quorum are on different hosts.

    Args:
        comm: All ranks, which are needed for no more than this.
        rules: When ranks make a quorum.
        keepers: How many keep it, three or another odd number; on as many hosts, if there are so many.
    """
    listening = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    listening.bind(("", 0))
    here, port, secret = socket.gethostname(), listening.getsockname()[1], comm.bcast(secrets.token_bytes())
    told = comm.allgather((here, port, addresses()))
    before: Counter[str] = Counter()
    turns = []  # how many ranks of its host come before each rank
    for host, _, _ in told:
        turns.append(before[host])
        before[host] += 1
    ends = {}
    for rank in sorted(range(comm.size), key=lambda rank: (turns[rank], rank)):
        host, port, there = told[rank]
        ends[rank] = [(address, port) for address in (["127.0.0.1"] if host == here else there)]
    return Membership(comm.rank, listening, ends, secret, rules, range(comm.size), keepers)
