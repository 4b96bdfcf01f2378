"""Diagnose hangs by querying ranks over TCP, independently of MPI.

Each rank answers status requests in a background thread, whatever its main thread is doing. This distinguishes a rank
that is stopped, dead or unreachable from one that is merely waiting. The lowest responsive rank acts as coordinator.
It asks one rank per host for the status of that host's ranks, and the diagnosis goes back the same way. Hosts are asked
concurrently and under a deadline, so that silent hosts delay it by a fixed time.
"""

from __future__ import annotations

import atexit
import logging
import os
import signal
import socket
import sys
import sysconfig
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import takewhile
from typing import TYPE_CHECKING, Any, NamedTuple

from hpcdist.launch.restarts.reports import report_cause
from hpcdist.mpi import deadlock
from hpcdist.mpi.collective_errors import format_ranks, on_all
from hpcdist.util.deadlines import map_within
from hpcdist.util.launcher_variables import from_launcher, local_size
from hpcdist.util.listener import Connection, Contact, JsonRequest, Listener, PeerUnresponsive, ask, connect, write
from hpcdist.util.paths import PACKAGE
from hpcdist.util.recorder import RECORDER
from hpcdist.util.shutdown import finish_work
from hpcdist.util.watchdog import WATCHDOG, action, current_frames, timeout

if TYPE_CHECKING:
    from mpi4py import MPI

logger = logging.getLogger(__name__)

LIMIT = 2.0  # timeout in seconds for a reply from a healthy rank
MAX_CONCURRENT_REQUESTS = 64  # maximum number of concurrent status requests
MAX_COORDINATORS = 3  # number of coordinators to try before a rank queries all ranks itself
CACHE_SECONDS = 1.0  # seconds for which a diagnosis is cached
POLL_SECONDS = 0.25  # pause between requests for a diagnosis that is not ready
DELEGATES = 3  # ranks of a host that are asked, concurrently, if the first does not answer
WITNESSES = 3  # hosts that are asked whether they can reach a host that the coordinator cannot
SAVE_LIMIT = 600.0  # seconds for which an abort waits for the saves of another rank
PENDING = ""  # the reply while a diagnosis is not ready

# Path prefixes of non-user code: hpcdist, the standard library, installed packages and frozen modules.
LIBRARY_PATHS = (PACKAGE, *map(sysconfig.get_path, ("stdlib", "purelib", "platlib")), "<frozen")

WAITS, BUSY, STOPPED, DEAD, MUTE, CUT = "waits", "busy", "stopped", "dead", "mute", "cut"
FINISHED, UNKNOWN = "finished", "unknown"
MAX_NAMED = 8  # ranks or hosts that a diagnosis names for each kind of fault
DESCRIPTIONS = {
    DEAD: "is gone: it was killed, or has ended",
    FINISHED: "has finished its script and is exiting: it has failed, or made fewer calls than the others",
    STOPPED: "is stopped; resume it with kill -CONT {process}",
    MUTE: "exists but does not answer: it is stopped, or a call is holding the GIL",
}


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
            connections but does not reply), CUT (unreachable), FINISHED (its script has ended) or UNKNOWN (not
            determined in time).
        text: The operation that the rank is waiting for, or the source location that it is executing.
        advice: How to check the user's all-reduce function in which the rank is, or "".
        seconds_in_mpi: See `Watchdog`.
    """

    kind: str
    text: str = ""
    advice: str = ""
    seconds_in_mpi: float = 0.0


class OutOfBand:
    """This rank's endpoint for hang diagnosis: it answers status requests and queries other ranks.

    Attributes:
        known: Contact information of every rank that this process has worked with, by world rank.
        tolerates_failures: Whether the job continues after the loss of a rank.
        on_one_host: Whether all ranks of the job are on this host, or None to ask the launcher.
    """

    def __init__(self) -> None:
        self.tolerates_failures = False
        self.on_one_host: bool | None = None
        self.known: dict[int, Peer] = {}
        self._secret = os.urandom(32).hex()
        self._rank: int | None = None
        self._process: int | None = None  # the one that listens
        self._reached_hosts: set[str] = set()  # those on which a rank has ever replied
        self._announced: set[str] = set()  # see `has_ended_without`
        self._diagnosing = threading.Lock()
        self._diagnosis: tuple[float, str] = (-CACHE_SECONDS, "")

    @cached_property
    def _listener(self) -> Listener:
        atexit.register(self.close)
        self._process = os.getpid()
        on_one_host = _is_launched_on_one_host() if self.on_one_host is None else self.on_one_host
        return Listener(bytes.fromhex(self._secret), self._greet, on_one_host)

    def close(self) -> None:
        """Wait for this rank's saves, then close its port. A live process with a closed port counts as finished."""
        finish_work()
        if os.getpid() == self._process:  # a forked child must leave its parent's port open
            self._listener.close()

    def _greet(self, question: JsonRequest, connection: Connection) -> None:
        with connection:
            write(connection, self.answer(**question))

    def peer(self, rank: int) -> Peer | None:
        """Return the contact information of this process, whose world rank is `rank`.

        Starts the listener on first use. Returns None, without listening, if the watchdog is off (HPCDIST_TIMEOUT=off)
        or Python is shutting down.
        """
        if timeout() == float("inf") or sys.is_finalizing():
            return None
        self._rank = rank
        return Peer(rank, _space(), os.getpid(), self._listener.contact, self._secret)

    def peer_or_warning(self, rank: int) -> Peer | None:
        """Act like `peer`, but only warn if this process cannot listen."""
        try:
            return self.peer(rank)
        except (OSError, ValueError) as error:
            logger.warning("hpcdist: other ranks will not notice if rank %d leaves early: %s", rank, error)
            return None

    def meet(self, peers: Iterable[Peer | None]) -> None:
        """Record the contact information of other ranks, skipping None entries."""
        met = {peer.rank: peer for peer in peers if peer}
        self.known |= met
        if self._rank is None or not threading.main_thread().is_alive():
            return
        # A firewall can refuse a connection as a finished rank does, so try the neighbors while they are running.
        for peer in (met[rank] for rank in deadlock.neighbors_of(self._rank, met)):
            if peer.space != _space() and peer.host not in self._reached_hosts:
                threading.Thread(target=self.ask, args=(peer, "ping"), daemon=True).start()

    def introduce(self, comm: MPI.Intracomm, world_rank: int) -> None:
        """Exchange the contact information of all ranks of `comm`. Collective."""
        self.meet(comm.allgather(on_all(comm, lambda: self.peer(world_rank))))

    # --- serving requests ---

    def answer(self, question: str, about: Mapping[str, Any]) -> Any:
        """Return the reply to another rank's hang-diagnosis request of type `question`, with arguments `about`."""
        match question:
            case "state":
                return own_state()._replace(seconds_in_mpi=WATCHDOG.seconds_in_mpi)
            case "standstill":
                return deadlock.own_standstill([*self.known])
            case "finish":
                finish_work()
                RECORDER.write_in_time()
            case "announce":
                self._announced.add(about["event"])
            case "states":
                peers = [self.known[rank] for rank in about["ranks"] if rank in self.known]
                return {peer.rank: state for peer, state in self._states(peers, 2 * LIMIT).items()}
            case "process":
                return _process(about["process"])
            case "reach":
                rank, space, process, contact, secret = about["lost"]
                return self.ask(Peer(rank, space, process, Contact(*contact), secret), "state")[0]
            case "blame":
                return self._diagnosis_if_ready(about["evict"])
            case "evict":
                return self._kill_if_stopped(about["process"])
        return None

    def _kill_if_stopped(self, process: object) -> bool:
        """Kill a process only if it is a stopped rank of this host, and the job can continue without it."""
        peer = next(
            (peer for peer in [*self.known.values()] if (peer.space, peer.process) == (_space(), process)), None
        )
        if not (self.tolerates_failures and peer and _process(peer.process) == STOPPED):
            return False
        os.kill(peer.process, signal.SIGKILL)
        return True

    # --- querying other ranks ---

    def ask(self, peer: Peer, question: str, limit: float = LIMIT, **about: Any) -> tuple[str, Any]:
        """Send a hang-diagnosis request to `peer` and return (status, reply), waiting up to `limit` seconds.

        The status is WAITS if the peer replied. Otherwise the reply is None, and the status is DEAD (connection
        refused), MUTE (connected, but no valid reply) or CUT (unreachable).
        """
        try:
            request = {"question": question, "about": about}
            reply = ask(peer.contact, bytes.fromhex(peer.secret), request, LIMIT, limit)
            if peer.space != _space():
                self._reached_hosts.add(peer.host)
            return WAITS, reply
        except (PeerUnresponsive, ValueError):  # no reply, or a malformed one
            return MUTE, None
        except ConnectionRefusedError:
            return DEAD, None
        except OSError:
            return CUT, None

    def finish_work_of_others(self) -> None:
        """Wait for saves in which this rank has no part. In a large job, only the first and last ranks are asked."""
        peers = [peer for rank, peer in sorted(self.known.items()) if rank != self._rank]
        del peers[MAX_CONCURRENT_REQUESTS - 1 : -1]
        for peer in peers:
            if not self._await_saves(peer):  # further timeouts would delay the abort
                return

    def _await_saves(self, peer: Peer) -> bool:
        """Wait until `peer` has finished its saves or has ended. Return False if it is silent or unreachable.

        A rank that exits during the request never replies: Python ends its threads, and the connection stays open
        while it waits in MPI_Finalize. It has closed its port by then.
        """
        deadline = time.monotonic() + SAVE_LIMIT
        request = {"question": "finish", "about": {}}
        try:
            with connect(peer.contact, bytes.fromhex(peer.secret), request, LIMIT) as connection:
                while time.monotonic() < deadline:
                    with suppress(TimeoutError):
                        connection.recv(1)
                        return True
                    if self._has_ended(peer):
                        return True
        except PeerUnresponsive:
            return self._has_ended(peer)
        except OSError as error:
            return isinstance(error, ConnectionError)
        return False

    def _has_ended(self, peer: Peer) -> bool:
        return self.ask(peer, "ping")[0] == DEAD

    def is_running(self, rank: int) -> bool:
        """Return whether the world rank `rank` is known to be still in its program."""
        peer = self.known.get(rank)
        return peer is not None and self.ask(peer, "ping")[0] in (WAITS, MUTE)

    def announce(self, event: str, rank: int) -> None:
        """Report `event` to the world rank `rank`, if that is known and still running."""
        if peer := self.known.get(rank):
            self.ask(peer, "announce", event=event)

    def was_announced(self, event: str) -> bool:
        """Return whether another rank has reported `event` to this one."""
        return event in self._announced

    def has_ended_without(self, event: str, rank: int) -> bool:
        """Return whether `rank` ends within the watchdog's timeout, certainly without announcing `event`."""
        peer = self.known.get(rank)
        deadline = time.monotonic() + timeout()
        while peer and event not in self._announced and time.monotonic() < deadline:
            if self._has_ended(peer):
                is_reachable = peer.space == _space() or peer.host in self._reached_hosts
                return is_reachable and event not in self._announced
            time.sleep(POLL_SECONDS)
        return False

    def confirmed_deadlock(self) -> str:
        """Return why the main thread's wait can never end, or "" if it still may."""
        states = self._find_deadlock()
        if not states:
            return ""
        is_one_host = all(peer.space == _space() for peer in [*self.known.values()] if peer.rank in states)
        needs = WATCHDOG.needs(())
        # Short sleeps, so that the time for which a job is suspended does not count.
        for _ in range(round(deadlock.settle_seconds(states.values(), is_one_host) / POLL_SECONDS)):
            time.sleep(POLL_SECONDS)
            if WATCHDOG.needs(()) != needs:
                return ""
        return deadlock.describe_deadlock(states) if self._find_deadlock() == states else ""

    def _find_deadlock(self) -> dict[int, deadlock.Standstill]:
        known = self.known.copy()
        own = deadlock.own_standstill(known)
        is_exiting = not threading.main_thread().is_alive()  # exit handlers make their calls behind closed ports
        if own is None or self._rank is None or self.tolerates_failures or is_exiting:
            return {}
        neighbors = deadlock.neighbors_of(self._rank, own.ranks)

        def standstill_of(rank: int) -> deadlock.Standstill | None:
            peer = known[rank]
            status, reply = self.ask(peer, "standstill")
            was_open = peer.host in self._reached_hosts if rank in neighbors else bool(self._reached_hosts)
            if status == DEAD and (was_open or peer.space == _space()):
                return deadlock.ENDED
            return deadlock.Standstill(*reply) if reply else None

        def ask_all(ranks: Collection[int]) -> dict[int, deadlock.Standstill | None]:
            return map_within(standstill_of, [*known.keys() & ranks], 4 * LIMIT, MAX_CONCURRENT_REQUESTS)

        return deadlock.find_deadlock(self._rank, own, known, ask_all)

    def deadlocked(self, ranks: Collection[int], seconds: float) -> str:
        """Return where `ranks` are if each has ended or been in one wait for `seconds`, or else "".

        Only the first of the ranks that are in a user's function gets an answer.
        """
        states = self._states_by_host([peer for rank, peer in sorted(self.known.items()) if rank in ranks])
        waiting = {peer: state for peer, state in states.items() if state.seconds_in_mpi >= seconds}
        ended = sum(state.kind == FINISHED for state in states.values())
        first = min((peer.rank for peer, state in waiting.items() if state.advice), default=None)
        return verdict(waiting, {}) if len(waiting) + ended == len(ranks) and first == self._rank else ""

    def _states_by_host(self, peers: Sequence[Peer]) -> dict[Peer, State]:
        states = dict.fromkeys(peers, State(UNKNOWN))
        hosts = [tuple(peers) for peers in _by_host(states).values()]
        for host_states in map_within(self._states_of_host, hosts, 6.5 * LIMIT, MAX_CONCURRENT_REQUESTS).values():
            states |= host_states
        return states

    def state(self, peer: Peer) -> State:
        """Return the status of `peer`. If the peer does not reply, ask ranks on its host to inspect its process."""
        if peer.space == _space() and (status := _process(peer.process)):
            return State(status)
        how, answer = self.ask(peer, "state")
        if answer:
            return State(*answer)
        if peer.space == _space():
            return State(FINISHED if how == DEAD and not _process(peer.process) else how)
        for other in self._same_host(peer)[:DELEGATES] if how != CUT else ():
            replied, status = self.ask(other, "process", process=peer.process)
            if replied == WAITS:
                return State(status or (FINISHED if how == DEAD else how))
        return State(how)

    def _states(self, peers: Sequence[Peer], seconds: float) -> dict[Peer, State]:
        """Ask `peers` concurrently for their status, and return what is known after at most `seconds`."""
        return map_within(self.state, peers, seconds, MAX_CONCURRENT_REQUESTS)

    def _states_of_host(self, peers: Sequence[Peer]) -> dict[Peer, State]:
        """Return the status of the ranks of one host, if possible with one request to one of them."""
        if peers[0].space == _space() or len(peers) == 1:
            return self._states(peers, 4 * LIMIT)

        def delegate(peer: Peer) -> tuple[str, Any]:
            return self.ask(peer, "states", 3 * LIMIT, ranks=[peer.rank for peer in peers])

        replies = map_within(delegate, peers[:1], LIMIT, 1)
        if replies.get(peers[0], (CUT, None))[0] != WAITS:
            replies = map_within(delegate, peers[:DELEGATES], 2.5 * LIMIT, DELEGATES)
        if all(how == CUT for how, _ in replies.values()):  # a live host accepts or refuses a connection at once
            return dict.fromkeys(peers, State(CUT))
        answer = next((reply for _, reply in replies.values() if isinstance(reply, dict)), {})
        states = {peer: State(*answer[str(peer.rank)]) for peer in peers if str(peer.rank) in answer}
        return states | self._states([peer for peer in peers if peer not in states], 2.5 * LIMIT)

    def _same_host(self, peer: Peer) -> list[Peer]:
        """Return the other ranks in the PID namespace of `peer`, which can inspect its process."""
        return [
            neighbor
            for neighbor in [*self.known.values()]
            if neighbor.space == peer.space and neighbor.rank != peer.rank
        ]

    def blame(self, evict: bool) -> str:
        """Return a message that identifies the ranks causing a hang.

        Asks a lower rank for its diagnosis, and queries all ranks itself if none answers. With `evict`, stopped ranks
        are also killed. The result is cached for one second.
        """
        with self._diagnosing:
            when, text = self._diagnosis
            if time.monotonic() - when >= CACHE_SECONDS:
                text = self._from_lower_rank(evict) or self.find(evict)
                self._diagnosis = time.monotonic(), text
            return text

    def _diagnosis_if_ready(self, evict: bool) -> str:
        """Return a recent diagnosis, or start one and return PENDING, so that no connection is held meanwhile."""
        when, text = self._diagnosis
        if time.monotonic() - when < CACHE_SECONDS:
            return text
        if not self._diagnosing.locked():
            threading.Thread(target=self.blame, args=(evict,), daemon=True).start()
        return PENDING

    def _from_lower_rank(self, evict: bool) -> str | None:
        """Get the diagnosis from the first rank of this host, or else from the lowest coordinator that answers."""
        peers = [peer for _, peer in sorted(self.known.items())]
        lower = list(takewhile(lambda peer: peer.secret != self._secret, peers))
        hosts = _by_host(lower)
        firsts = [host_peers[0] for host_peers in hosts.values()][:MAX_COORDINATORS]
        others = sorted({*firsts, *lower[:MAX_COORDINATORS]})

        for candidates in (hosts.get(socket.gethostname(), [])[:1], others):
            alive = map_within(lambda peer: self.ask(peer, "state")[0] == WAITS, candidates, LIMIT, len(candidates))
            for peer in filter(alive.get, candidates):
                while (text := self.ask(peer, "blame", evict=evict)[1]) == PENDING:
                    time.sleep(POLL_SECONDS)
                if text:
                    return str(text)
        return None

    def find(self, evict: bool) -> str:
        """Query all known ranks and return a message that identifies the ranks causing a hang.

        With `evict`, stopped ranks are also killed.
        """
        states = self._states_by_host([peer for _, peer in sorted(self.known.items())])
        text = verdict(states, self._reached(states))
        if action() == "abort":
            report_cause(_suspects(states))
        if evict:
            text += self._evict(peer for peer, state in states.items() if state.kind == STOPPED)
        return text

    def _reached(self, states: Mapping[Peer, State]) -> dict[Peer, str]:
        """For each host that this one cannot reach, look for another that can. Return it under a rank of the former."""
        lost = _by_host(peer for peer, state in states.items() if state.kind == CUT)
        live = _by_host(peer for peer, state in states.items() if state.kind in (WAITS, BUSY))
        witnesses = [peers[0] for host, peers in live.items() if host != socket.gethostname()][:WITNESSES]
        pairs = [(peers[0], witness) for peers in [*lost.values()][:MAX_NAMED] for witness in witnesses]
        replies = map_within(lambda pair: self.ask(pair[1], "reach", lost=pair[0])[1], pairs, LIMIT, len(pairs))
        return {peer: witness.host for peer, witness in reversed(pairs) if replies.get((peer, witness)) == WAITS}

    def _evict(self, peers: Iterable[Peer]) -> str:
        """Kill the suspended ranks `peers`, so that MPI reports them as failed. Return text for the hang report."""
        text = ""
        for peer in peers:
            if not self.tolerates_failures:
                outcome = "is not killed: that would end a job that was started without --survive"
            elif any(self.ask(other, "evict", process=peer.process)[1] for other in self._same_host(peer)):
                outcome = "was killed"
            else:
                outcome = "cannot be killed: it is no longer stopped, or no other rank is on its host"
            text += f"; rank {peer.rank} {outcome}"
        return text


def _is_launched_on_one_host() -> bool:
    """Return whether the whole job is known to be on this host, without communicating or starting MPI."""
    mpi = sys.modules.get("mpi4py.MPI")
    size = mpi.COMM_WORLD.size if mpi and mpi.Is_initialized() and not mpi.Is_finalized() else 0
    if size > 1:
        return size == local_size(os.environ)
    if "WORLD_SIZE" in os.environ:  # the processes of a PyTorch job need not be ranks of one MPI job
        return os.environ["WORLD_SIZE"] == os.environ.get("LOCAL_WORLD_SIZE", "1")
    return size == 1


def _space() -> str:
    """Return an identifier for this host and PID namespace."""
    return f"{socket.gethostname()} {os.stat('/proc/self/ns/pid').st_ino}"


def own_state() -> State:
    """Return this rank's status: the operation it is waiting for, or the line of user code it is running."""
    if function := WATCHDOG.busy():
        return State(BUSY, function)
    if in_function := WATCHDOG.own_function():
        return State(WAITS, *in_function)
    if waits := WATCHDOG.waits() or [need.call for need in WATCHDOG.needs(())]:  # such as an idle rank's barrier
        return State(WAITS, waits[0])
    frame = current_frames().get(threading.main_thread().ident or 0)
    while frame and frame.f_back and frame.f_code.co_filename.startswith(LIBRARY_PATHS):
        frame = frame.f_back
    where = frame and f"{frame.f_code.co_filename}, line {frame.f_lineno}, in {frame.f_code.co_name}"
    return State(BUSY, where or "")


def _process(number: int) -> str | None:
    """Return STOPPED or DEAD if the local process with PID `number` is in that state, otherwise None."""
    import psutil  # a healthy job does not get here

    try:
        status = psutil.Process(number).status()
    except psutil.NoSuchProcess:
        return DEAD
    if status in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP):
        return STOPPED
    return DEAD if status == psutil.STATUS_ZOMBIE else None


def verdict(states: Mapping[Peer, State], reached: Mapping[Peer, str]) -> str:
    """Return a message that names the ranks most likely to be causing a hang.

    Failed, stopped and unreachable ranks take precedence over ranks that are busy with other work.

    Args:
        states: Status of each rank.
        reached: For each rank that is unreachable from this host, another host that can reach it, if any.
    """
    of: dict[str, list[Peer]] = defaultdict(list)
    for peer, state in states.items():
        of[state.kind].append(peer)
    findings = []
    for kind, text in DESCRIPTIONS.items():
        findings += _first([f"{peer} {text.format(process=peer.process)}" for peer in of[kind]], MAX_NAMED)
    here, hosts = socket.gethostname(), []
    for host, ranks in _by_host(of[CUT]).items():
        link = next((reached[peer] for peer in ranks if peer in reached), None)
        cause = f"the link from {here} is cut, as {link} reaches it" if link else "it is down, or cut off from all"
        hosts.append(f"{format_ranks([peer.rank for peer in ranks])} on {host} cannot be reached: {cause}")
    findings += _first(hosts, MAX_NAMED)
    if of[UNKNOWN]:
        findings.append(f"the status of {format_ranks([peer.rank for peer in of[UNKNOWN]])} was not determined in time")
    if findings:
        return "; ".join(findings)
    busy = [f"{peer} is busy in other code: {state.text}" for peer, state in states.items() if state.kind == BUSY]
    advice = next((state.advice for state in states.values() if state.advice), "")
    ranks_at: dict[str, list[int]] = defaultdict(list)
    for peer in of[WAITS] if advice else ():
        ranks_at[states[peer].text if states[peer].advice else "waiting outside of the function"].append(peer.rank)
    places = _first([f"{format_ranks(ranks)}: {text}" for text, ranks in ranks_at.items()], 4)
    if busy:
        return "; ".join([*_first(busy, 4), *places])
    if advice:
        return "; ".join([*places, advice])
    if len(states) < 2:
        if from_launcher(os.environ).get("WORLD_SIZE", "1") != "1":
            return "the other ranks cannot be asked, because not all of them have reached their first call of hpcdist"
        return "this job has no other rank that could be the cause"
    return f"all {len(states)} ranks are waiting for each other: do they all make the same calls in the same order?"


def _suspects(states: Mapping[Peer, State]) -> list[int]:
    """Return the ranks that `verdict` names as the cause."""
    failed = [peer.rank for peer, state in states.items() if state.kind in (*DESCRIPTIONS, CUT)]
    return failed or [peer.rank for peer, state in states.items() if state.kind == BUSY]


def _first(texts: list[str], count: int) -> list[str]:
    return texts if len(texts) <= count else [*texts[:count], f"and {len(texts) - count} more"]


def _by_host(peers: Iterable[Peer]) -> dict[str, list[Peer]]:
    hosts: dict[str, list[Peer]] = defaultdict(list)
    for peer in peers:
        hosts[peer.host].append(peer)
    return hosts


OUT_OF_BAND = OutOfBand()
WATCHDOG.blame = OUT_OF_BAND.blame
WATCHDOG.deadlock = OUT_OF_BAND.confirmed_deadlock
