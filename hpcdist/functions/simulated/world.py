"""The simulated ranks: threads of which one runs at a time, until all have returned or none can continue."""

from __future__ import annotations

import ctypes
import faulthandler
import heapq
import itertools
import random
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, NoReturn, Protocol, TypeVar, cast

from hpcdist.functions.places import place_in, place_of
from hpcdist.functions.simulated.rank_modules import RankModules
from hpcdist.util.sizes import abridged, format_bytes

LISTED_RANKS = 8  # in the report of a deadlock
# Failed polls after each of which the other ranks get a turn; later they get one ever more rarely.
ROUND_ROBIN_POLLS = 8
MOST_NBYTES = 1 << 30  # in the messages of one call, which may all be in memory at once
MOST_OPEN = 20_000  # operations of one rank
OPERATIONS_PER_MESSAGE = 3  # its send, its receive, and one without a peer
SECONDS_PER_MESSAGE = 3e-4  # of processor time, by which the limit on messages also bounds a whole call
IDLE_SECONDS = 30.0  # without a message or any use of the processor, after which a function is given up
IMPORT_SECONDS = 300.0

_LOCAL = threading.local()
_State = TypeVar("_State")


class NoVerdictError(ValueError):
    """The function cannot be verified. The message is a clause that says why."""


class UnendingError(NoVerdictError):
    """The function has exceeded a limit on its messages or its time."""


class Stop(BaseException):
    """Unwinds the thread of a rank whose call is over."""


class Fault(NamedTuple):
    """A mistake that was found in a function. Faults of one `kind` probably have one cause."""

    kind: str
    lines: Sequence[str]


class Limits(NamedTuple):
    """When a call is given up.

    Attributes:
        messages: The most messages and collectives of all ranks together.
        seconds: The most processor time between two of those.
        polls: The failed polls of a rank, while no rank makes progress, after which it counts as blocked.
    """

    messages: int
    seconds: float = 10.0
    polls: int = 10_000


class Pending(Protocol):
    """A started operation."""

    call: str
    place: str


class Wait(NamedTuple):
    """The call in which a rank stands, and the operations that it needs."""

    call: str
    operations: Sequence[Pending]


def current() -> Rank:
    """Return the rank of the calling thread."""
    return getattr(_LOCAL, "rank", None) or unsupported("MPI in a thread of its own")


def node_name() -> str:
    """Return the name of the calling rank's node."""
    rank = current()
    rank.world.asks_for_nodes = True
    return f"node{rank.world.nodes[rank.number]}"


def unsupported(what: str) -> NoReturn:
    """End the call without a verdict. The user's code cannot catch that."""
    place = place_in(sys._getframe())
    give_no_verdict(f"it uses {what}{f' at {place}' if place else ''}, which is not simulated")


def give_no_verdict(reason: str) -> NoReturn:
    """End the call with a `NoVerdictError`, from the thread of a rank."""
    if world := World.running:
        world.end(NoVerdictError(reason))
    raise Stop


class Rank:
    """One rank of a `World`. Only its own thread calls the methods that wait.

    Attributes:
        open: Its operations that have been started and not completed.
    """

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        self.number = number
        self.open: dict[Any, None] = {}
        self.modules = RankModules()
        self.turn = threading.Lock()
        self.turn.acquire()
        self.wait: Wait | None = None
        self.is_blocked = False
        self.has_returned = False
        self.progress_seen = -1
        self._failed_polls = 0
        self._states: dict[object, Any] = {}

    def __str__(self) -> str:
        return f"rank {self.number}"

    def state(self, kind: Callable[[], _State], key: object = None) -> _State:
        """Return this rank's object of a `kind` for `key`. It is created at its first use."""
        if (kind, key) not in self._states:
            self._states[kind, key] = kind()
        return self._states[kind, key]

    def fail(self, kind: str, *lines: str) -> NoReturn:
        """End the call with a fault."""
        self.world.end(Fault(kind, lines))
        raise Stop

    def block(self, wait: Wait, is_over: Callable[[], bool]) -> None:
        """Let the other ranks run until `is_over`. Whatever can end the wait must `wake` this rank."""
        self.wait = wait
        while not is_over():
            self.is_blocked = True
            self._hand_over()

    def wake(self) -> None:
        """Let this rank check its wait again."""
        if self.is_blocked:
            self.is_blocked = False
            self.world.make_ready(self)

    def note_failed_poll(self, wait: Wait) -> None:
        """Let the other ranks run after a call such as `Test` has returned False."""
        world = self.world
        self.wait = wait
        if self.progress_seen != world.progress:
            self.progress_seen = world.progress
            self._failed_polls = 0
        self._failed_polls += 1
        if self._failed_polls > world.limits.polls:
            world.stalled.append(self)
            self._hand_over()
        elif self._failed_polls <= ROUND_ROBIN_POLLS or self._failed_polls.bit_count() == 1:
            world.polling.append(self)
            self._hand_over()

    def begin_operation(self) -> None:
        """Count an operation that this rank is about to start. In a random run, other ranks may come first."""
        world = self.world
        if world.outcome:
            raise Stop
        world.progress += 1
        world.operations += 1
        if len(self.open) >= MOST_OPEN:
            world.give_up(f"{MOST_OPEN:,} open requests on a rank")
        if world.operations > OPERATIONS_PER_MESSAGE * world.limits.messages:
            world.give_up(f"{OPERATIONS_PER_MESSAGE * world.limits.messages:,} sends and receives")
        if world.luck:
            world.make_ready(self)
            self._hand_over()

    def linger(self) -> None:
        """In a random run, perhaps let the other ranks get as far as they can, so that more messages are there."""
        world = self.world
        if world.luck and self.progress_seen != world.progress and (world.is_prompt or world.luck.random() < 0.5):
            world.polling.append(self)
            self._hand_over()

    def _hand_over(self) -> None:
        if not self.world.outcome:
            self.modules.leave()
            self.world.pass_turn()
            self.turn.acquire()
            self.modules.enter()
        if self.world.outcome:
            raise Stop

    def run(self, body: Callable[[Rank], None]) -> None:
        """Be this rank's thread for one call."""
        _LOCAL.rank = self
        self.turn.acquire()
        self.modules.enter()
        try:
            if not self.world.outcome:
                body(self)
        except Stop:
            pass
        except BaseException as error:
            self.world.end(self._fault_of(error))
        finally:
            self.has_returned = True
            self.world.progress += 1
            self.modules.leave()
            self.world.pass_turn()

    def _fault_of(self, error: BaseException) -> Fault | NoVerdictError:
        place = place_of(error)
        text = " ".join("".join(traceback.format_exception_only(error)).split())[:300].removeprefix(
            f"{type(error).__module__}."
        )
        if isinstance(error, MemoryError | ImportError):
            return NoVerdictError(f"it fails at {place} with {text}")
        return Fault(f"exception {place}", [f"{self} raises an exception{f' at {place}' if place else ''}: {text}"])


class World:
    """Some ranks with their own copies of the user's modules. After a fault, it must not be used again.

    Attributes:
        nodes: The node of each rank.
        outcome: What has ended the present call early, if anything.
        luck: In a random run, it draws the order of the ranks, and each choice that the standard leaves open.
        buffered_share: The probability that a standard send is buffered.
        is_prompt: Whether messages arrive at once, no poll misses one, and `Waitsome` returns all that it can.
        race: The first call whose result can depend on timing, with its place, or "".
        asks_for_nodes: Whether the code has asked where its ranks are.
        remarks: What is legal on some libraries only, by kind. Each is a clause for the verdict.
        unfreed: For each communicator that a rank has created and not freed, the place of its creation.
        observe: Gets each operation when it is started, and when it is completed, with True.
        deliver_traced: Writes a message's data into a region, if either is in traced memory.
        messages: The messages and collectives of the last call.
        nbytes: Their size.
    """

    running: World | None = None

    def __init__(self, nodes: Sequence[int], limits: Limits) -> None:
        self.nodes = nodes
        self.limits = limits
        self.ranks = [Rank(self, number) for number in range(len(nodes))]
        self.contexts: dict[object, Any] = {}
        self.outcome: Fault | NoVerdictError | None = None
        self.luck: random.Random | None = None
        self.buffered_share = 0.0
        self.is_prompt = False
        self.race = ""
        self.asks_for_nodes = False
        self.remarks: dict[str, str] = {}
        self.unfreed: dict[object, str] = {}
        self.observe: Callable[[Any, bool], None] | None = None
        self.deliver_traced: Callable[[Any, Any], None] | None = None
        self.messages = self.nbytes = self.operations = self.progress = self._pending_nbytes = 0
        self.polling: deque[Rank] = deque()
        self.stalled: list[Rank] = []
        self._ready: list[tuple[float, int, Rank | Callable[[], None]]] = []
        self._tickets = itertools.count()
        self._priorities: list[float] = []
        self._active = self.ranks[0]
        self._threads: list[threading.Thread] = []
        self._main_turn = threading.Lock()
        self._main_turn.acquire()

    def randomize(self, seed: int | None) -> None:
        """Make the following calls random, or with None plain again. With an odd seed, some ranks are always ahead."""
        self.luck = None
        self.buffered_share = 0.0
        self.is_prompt = False
        self._priorities = []
        if seed is not None:
            self.luck = luck = random.Random(seed)
            self.buffered_share = (1.0, 1.0, 0.5, 0.0)[seed // 2 % 4]
            self.is_prompt = seed % 3 == 1
            self._priorities = [luck.random() for _ in self.ranks] if seed % 2 else []

    def note_race(self, call: str) -> None:
        """Note that the result of the present `call` can depend on timing."""
        self.race = self.race or f"{call} at {place_in(sys._getframe())}"

    def count_message(self, nbytes: int) -> None:
        """Count a message, and end a call that has too many."""
        self.messages += 1
        self.nbytes += nbytes
        if self.messages > self.limits.messages or self.nbytes > MOST_NBYTES:
            amount = f"{format_bytes(MOST_NBYTES)} of" if self.nbytes > MOST_NBYTES else f"{self.limits.messages:,}"
            self.give_up(f"{amount} messages")

    def count_pending(self, nbytes: int) -> None:
        """Count bytes that nonblocking calls are to receive. Each is held three times."""
        self._pending_nbytes += nbytes
        if self._pending_nbytes > MOST_NBYTES // 2:
            self.give_up(f"{format_bytes(MOST_NBYTES // 2)} in open receives")

    def give_up(self, limit: str) -> NoReturn:
        """End a call that has exceeded a `limit`."""
        where = f"{self._active} is at {place_in(sys._getframe())}"
        self.end(UnendingError(f"it has not ended within the limit of {limit}; {where}"))
        raise Stop

    def end(self, outcome: Fault | NoVerdictError) -> None:
        """End the call early, unless that has happened already."""
        self.outcome = self.outcome or outcome

    def make_ready(self, rank: Rank) -> None:
        """Queue a rank for a turn."""
        if self._priorities:
            key = self._priorities[rank.number]
        else:
            key = self.luck.random() if self.luck else next(self._tickets)
        heapq.heappush(self._ready, (key, next(self._tickets), rank))

    def transmit(self, arrive: Callable[[], None]) -> None:
        """Let a message `arrive`. In a random run, that may happen only when no rank can continue without it."""
        if self.luck and not self.is_prompt and self.luck.random() < 0.5:
            heapq.heappush(self._ready, (2 * self.luck.random(), next(self._tickets), arrive))
        else:
            arrive()

    def pass_turn(self) -> None:
        """Let the next rank run, or else the main thread."""
        while self._ready and not self.outcome and callable(arrive := self._ready[0][2]):
            heapq.heappop(self._ready)
            with suppress(Stop):  # the fault is the outcome
                arrive()
        if not (self._ready or self.polling):
            self.polling += [rank for rank in self.stalled if rank.progress_seen != self.progress]
            self.stalled = [rank for rank in self.stalled if rank.progress_seen == self.progress]
        if self.outcome or not (self._ready or self.polling):
            self._main_turn.release()
            return
        self._active = cast(Rank, heapq.heappop(self._ready)[2]) if self._ready else self.polling.popleft()
        self._active.turn.release()

    def call(self, body: Callable[[Rank], None]) -> Fault | None:
        """Run `body` on all ranks, and return the first fault, if any.

        Raises:
            NoVerdictError: It makes a call that is not simulated, or does not end.
        """
        World.running = self
        self.messages = self.nbytes = self.operations = 0
        self._threads = [threading.Thread(target=rank.run, args=[body], daemon=True) for rank in self.ranks]
        for rank, thread in zip(self.ranks, self._threads, strict=True):
            rank.has_returned = False
            self.make_ready(rank)
            thread.start()
        self.pass_turn()
        self._await_turn()
        if not (self.outcome or all(rank.has_returned for rank in self.ranks)):
            self.outcome = self._deadlock()
        for rank in self.ranks:
            if not rank.has_returned:
                self._active = rank
                rank.turn.release()
                self._await_turn()
        if isinstance(self.outcome, NoVerdictError):
            raise self.outcome
        return self.outcome

    def _await_turn(self) -> None:
        """Wait in the main thread, and interrupt a rank that computes or sleeps for too long."""
        progress = None
        is_interrupted = False
        most_seconds = self.limits.seconds + SECONDS_PER_MESSAGE * self.limits.messages
        deadline = time.process_time() + most_seconds
        while True:
            faulthandler.dump_traceback_later(IDLE_SECONDS, exit=True)  # for a loop in C that keeps the GIL
            if progress != self.progress:
                progress = self.progress
                began = time.monotonic()
                began_computing = time.process_time()
            if self._main_turn.acquire(timeout=0.5):
                return faulthandler.cancel_dump_traceback_later()
            identity = self._threads[self._active.number].ident or 0
            frame = sys._current_frames().get(identity)
            waited = time.monotonic() - began
            if frame and any("importlib" in caller.f_code.co_filename for caller, _ in traceback.walk_stack(frame)):
                is_late = waited > IMPORT_SECONDS
                deadline += 0.5
            else:
                is_late = waited > IDLE_SECONDS or time.process_time() - began_computing > self.limits.seconds
            if time.process_time() > deadline:  # the ranks stop at their next operation
                where = f"{self._active} is at {place_in(frame)}"
                self.end(UnendingError(f"it has not ended within the limit of {most_seconds:.0f} s; {where}"))
            if is_late and progress == self.progress:
                where = f"{self._active} has been at {place_in(frame)} for {waited:.0f} s without a message"
                if is_interrupted:
                    raise NoVerdictError(f"it does not end: {where}")
                self.end(UnendingError(f"it does not end: {where}"))
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(identity), ctypes.py_object(Stop))
                is_interrupted = True

    def _deadlock(self) -> Fault:
        frames = sys._current_frames()
        waiting = [rank for rank in self.ranks if not rank.has_returned]
        lines = ["deadlock"]
        for rank in waiting[:LISTED_RANKS]:
            assert rank.wait
            call, (first, *others) = rank.wait
            place = place_in(frames[self._threads[rank.number].ident or 0])
            more = f", and for {len(others)} more" if others else ""
            if call == first.call:
                lines.append(f"{rank} waits in {first}, at {place}")
            else:
                lines.append(f"{rank} waits in {call} at {place} for its {first}, of {first.place}{more}")
        if unlisted := waiting[LISTED_RANKS:]:
            lines.append(f"{len(unlisted)} more ranks wait")
        if returned := [rank.number for rank in self.ranks if rank.has_returned]:
            lines.append(
                f"ranks {abridged(returned)} have returned" if returned[1:] else f"rank {returned[0]} has returned"
            )
        return Fault("deadlock", lines)
