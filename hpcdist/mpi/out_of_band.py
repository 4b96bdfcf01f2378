"""Diagnose hangs by querying ranks over TCP, independently of MPI.

Each rank answers status requests in a background thread, whatever its main thread is doing. This distinguishes a rank
that is stopped, dead or unreachable from one that is merely waiting. The lowest responsive rank acts as coordinator:
it queries all ranks and returns the diagnosis to every rank that requests it.
"""

from __future__ import annotations

import os
import secrets
import signal
import socket
import sys
import sysconfig
import threading
import time
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from typing import Any, NamedTuple

import psutil

from hpcdist.mpi.collective_errors import format_ranks
from hpcdist.util.listener import Contact, JsonRequest, Listener, PeerUnresponsive, ask, write
from hpcdist.util.watchdog import PACKAGE, WATCHDOG, timeout

LIMIT = 2.0  # timeout in seconds for a reply from a healthy rank
MAX_CONCURRENT_REQUESTS = 64  # maximum number of concurrent status requests
MAX_COORDINATORS = 3  # number of coordinators to try before a rank queries all ranks itself
CACHE_SECONDS = 1.0  # seconds for which a diagnosis is cached

# Path prefixes of non-user code: hpcdist, the standard library, installed packages and frozen modules.
LIBRARY_PATHS = (PACKAGE, *map(sysconfig.get_path, ("stdlib", "purelib", "platlib")), "<frozen")

WAITS, BUSY, STOPPED, DEAD, MUTE, CUT = "waits", "busy", "stopped", "dead", "mute", "cut"


class Peer(NamedTuple):
    """Contact information for sending status requests to a rank.

    Attributes:
        rank: Rank in MPI_COMM_WORLD.
        space: Identifier of the rank's host and PID namespace. Ranks with the same value see each other's processes.
        process: PID in that namespace.
        contact: Address of the rank's listener.
        secret: Shared secret that authenticates requests, in hexadecimal.
    """

    rank: int
    space: str
    process: int
    contact: Contact
    secret: str

    @property
    def host(self) -> str:
        """Name of the rank's host."""
        return self.contact.host

    def __str__(self) -> str:
        return f"rank {self.rank} (process {self.process} on {self.host})"


class State(NamedTuple):
    """Status of a rank.

    Attributes:
        kind: WAITS (waiting in hpcdist), BUSY (running other code), STOPPED (suspended), DEAD, MUTE (accepts
            connections but does not reply) or CUT (unreachable).
        text: The operation that the rank is waiting for, or the source location that it is executing.
    """

    kind: str
    text: str = ""


class OutOfBand:
    """This rank's endpoint for hang diagnosis: it answers status requests and queries other ranks.

    Attributes:
        known: Contact information of every rank that this process has worked with, by world rank.
    """

    def __init__(self) -> None:
        self.known: dict[int, Peer] = {}
        self._secret = secrets.token_hex()
        self._lock = threading.Lock()
        self._found: tuple[float, str] = (-CACHE_SECONDS, "")

    @cached_property
    def _listener(self) -> Listener:
        return Listener(bytes.fromhex(self._secret), self._greet)

    def _greet(self, question: JsonRequest, connection: socket.socket) -> None:
        with connection:
            write(connection, self.answer(**question))

    def peer(self, rank: int) -> Peer | None:
        """Return the contact information of this process, whose world rank is `rank`.

        Starts the listener on first use. Returns None, without listening, if the watchdog is off (HPCDIST_TIMEOUT=off).
        """
        if timeout() == float("inf"):
            return None
        return Peer(rank, _space(), os.getpid(), self._listener.contact, self._secret)

    def meet(self, peers: Iterable[Peer | None]) -> None:
        """Record the contact information of other ranks, skipping None entries."""
        self.known |= {peer.rank: peer for peer in peers if peer}

    # --- serving requests ---

    def answer(self, question: str, about: Mapping[str, Any]) -> Any:
        """Return the reply to another rank's hang-diagnosis request of type `question`, with arguments `about`."""
        match question:
            case "state":
                return own_state()
            case "process":
                return _process(about["process"])
            case "reach":
                rank, space, process, contact, secret = about["lost"]
                return self.ask(Peer(rank, space, process, Contact(*contact), secret), "state")[0]
            case "blame":
                return self.find(about["evict"])
            case "evict":
                os.kill(about["process"], signal.SIGKILL)
        return None

    # --- querying other ranks ---

    def ask(self, peer: Peer, question: str, limit: float = LIMIT, **about: Any) -> tuple[str, Any]:
        """Send a hang-diagnosis request to `peer` and return (status, reply), waiting up to `limit` seconds.

        The status is WAITS if the peer replied. Otherwise the reply is None, and the status is DEAD (connection
        refused), MUTE (connected, but no valid reply) or CUT (unreachable).
        """
        try:
            said = {"question": question, "about": about}
            return WAITS, ask(peer.contact, bytes.fromhex(peer.secret), said, LIMIT, limit)
        except (PeerUnresponsive, ValueError):  # no reply, or a malformed one
            return MUTE, None
        except ConnectionRefusedError:
            return DEAD, None
        except OSError:
            return CUT, None

    def state(self, peer: Peer) -> State:
        """Return the status of `peer`. If the peer does not reply, ask ranks on its host to inspect its process."""
        if peer.space == _space() and (found := _process(peer.process)):
            return State(found)
        how, told = self.ask(peer, "state")
        if told:
            return State(*told)
        answers = (self.ask(other, "process", process=peer.process)[1] for other in self._same_host(peer))
        return State(next(filter(None, answers), how) if how == MUTE else how)

    def _same_host(self, peer: Peer) -> list[Peer]:
        """Return the other ranks in the PID namespace of `peer`, which can inspect its process."""
        return [each for each in self.known.values() if each.space == peer.space and each.rank != peer.rank]

    def blame(self, evict: bool) -> str:
        """Return a message that identifies the ranks causing a hang.

        Asks the lowest responsive rank for its diagnosis, and falls back to querying all ranks directly. With `evict`,
        stopped ranks are also killed.
        """
        for chief in sorted(self.known)[:MAX_COORDINATORS]:
            peer = self.known[chief]
            if peer.secret == self._secret:
                return self.find(evict)
            _, found = self.ask(peer, "blame", 5 * LIMIT, evict=evict)
            if found is not None:
                return found
        return self.find(evict)

    def find(self, evict: bool) -> str:
        """Query all known ranks and return a message that identifies the ranks causing a hang.

        The result is cached for one second. With `evict`, stopped ranks are also killed.
        """
        with self._lock:
            when, text = self._found
            if time.monotonic() - when >= CACHE_SECONDS:
                with ThreadPoolExecutor(MAX_CONCURRENT_REQUESTS) as pool:
                    peers = [self.known[rank] for rank in sorted(self.known)]
                    states = dict(zip(peers, pool.map(self.state, peers), strict=True))
                    text = verdict(states, self._reached(states))
                if evict:
                    text += self._evict(peer for peer, state in states.items() if state.kind == STOPPED)
                self._found = time.monotonic(), text
            return text

    def _reached(self, states: Mapping[Peer, State]) -> dict[Peer, str]:
        """For each rank that this host cannot reach, find another host that can. Return the hosts found, by rank."""
        found = {}
        hosts = {peer.host: peer for peer, state in states.items() if state.kind in (WAITS, BUSY)}
        for lost in (peer for peer, state in states.items() if state.kind == CUT):
            for host, other in hosts.items():
                if host != socket.gethostname() and self.ask(other, "reach", 3 * LIMIT, lost=lost)[1] == WAITS:
                    found[lost] = host
                    break
        return found

    def _evict(self, peers: Iterable[Peer]) -> str:
        """Kill the suspended ranks `peers`, so that MPI reports them as failed. Return text for the hang report."""
        text = ""
        for peer in peers:
            ended = any(self.ask(other, "evict", process=peer.process)[0] == WAITS for other in self._same_host(peer))
            text += f"; rank {peer.rank} " + (
                "was killed" if ended else "cannot be killed: no other rank is on its host"
            )
        return text


def _space() -> str:
    """Return an identifier for this host and PID namespace."""
    return f"{socket.gethostname()} {os.stat('/proc/self/ns/pid').st_ino}"


def own_state() -> State:
    """Return this rank's status: the operation it is waiting for, or the line of user code it is running."""
    if waits := WATCHDOG.waits():
        return State(WAITS, waits[0])
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame and frame.f_back and frame.f_code.co_filename.startswith(LIBRARY_PATHS):
        frame = frame.f_back
    where = frame and f"{frame.f_code.co_filename}, line {frame.f_lineno}, in {frame.f_code.co_name}"
    return State(BUSY, where or "")


def _process(number: int) -> str | None:
    """Return STOPPED or DEAD if the local process with PID `number` is in that state, otherwise None."""
    try:
        status = psutil.Process(number).status()
    except psutil.NoSuchProcess:
        return DEAD
    words = {psutil.STATUS_STOPPED: STOPPED, psutil.STATUS_TRACING_STOP: STOPPED, psutil.STATUS_ZOMBIE: DEAD}
    return words.get(status)


def verdict(states: Mapping[Peer, State], reached: Mapping[Peer, str]) -> str:
    """Return a message that names the ranks most likely to be causing a hang.

    Failed, stopped and unreachable ranks take precedence over ranks that are busy with other work.

    Args:
        states: Status of each rank.
        reached: For each rank that is unreachable from this host, another host that can reach it, if any.
    """
    of = {kind: [peer for peer, state in states.items() if state.kind == kind] for kind in (DEAD, STOPPED, MUTE, CUT)}
    said = [f"{peer} is gone: it was killed, or has ended" for peer in of[DEAD]]
    said += [f"{peer} is stopped; resume it with kill -CONT {peer.process}" for peer in of[STOPPED]]
    said += [f"{peer} exists but does not answer: it is stopped, or a call is holding the GIL" for peer in of[MUTE]]
    here = socket.gethostname()
    for host in dict.fromkeys(peer.host for peer in of[CUT]):
        ranks = [peer for peer in of[CUT] if peer.host == host]
        link = next((reached[peer] for peer in ranks if peer in reached), None)
        cause = f"the link from {here} is cut, as {link} reaches it" if link else "it is down, or cut off from all"
        said.append(f"{format_ranks([peer.rank for peer in ranks])} on {host} cannot be reached: {cause}")
    if said:
        return "; ".join(said)
    busy = [f"{peer} is busy in other code: {state.text}" for peer, state in states.items() if state.kind == BUSY]
    if busy:
        return "; ".join(busy[:4]) + f"; and {len(busy) - 4} more" * (len(busy) > 4)
    return f"all {len(states)} ranks are waiting for each other: do they all make the same calls in the same order?"


OUT_OF_BAND = OutOfBand()
WATCHDOG.blame = OUT_OF_BAND.blame
