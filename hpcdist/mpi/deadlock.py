"""Decide from the ranks' out-of-band replies whether a wait can never end, because a rank has left the loop.

A long wait alone is no evidence. Every rank that the wait depends on, directly or through others, must have finished
its script or be blocked itself, and at least one of them must not be in the same call. A single rank that computes,
does I/O, is suspended or cannot be reached prevents the verdict.

The watchdog only warns about waits in the program's own mpi4py calls, pipelines, graphs and fault-tolerant jobs, or if
the rank left before its first hpcdist collective.
"""

from __future__ import annotations

import sysconfig
import threading
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from types import FrameType
from typing import NamedTuple

from hpcdist.mpi.collective_errors import format_rank_messages
from hpcdist.util.paths import PACKAGE
from hpcdist.util.watchdog import WATCHDOG, current_frames, handled_exception, timeout

STANDARD_LIBRARY = sysconfig.get_path("stdlib")
BATCH = 64  # ranks that are asked at once
SETTLE_SECONDS = 3.0  # the least time for which the evidence must stay the same
SLOWEST_MEMORY = 1e7  # bytes/s; a message shows no progress until it has arrived
SLOWEST_NETWORK = 1e6  # bytes/s


class Standstill(NamedTuple):
    """The state of a rank that cannot continue by itself.

    Attributes:
        text: The rank's activity, for the error message.
        calls: The operations that it waits for. Empty if its script has ended.
        ranks: The world ranks that take part in them.
        position: Changes whenever one of them makes progress.
        nbytes: The size of their buffers.
        on_device: Whether they may also wait for a GPU.
        has_threads: Whether another thread of the program could still make a call.
    """

    text: str
    calls: Sequence[str] = ()
    ranks: Sequence[int] = ()
    position: str = ""
    nbytes: int = 0
    on_device: bool = False
    has_threads: bool = False


ENDED = Standstill("has finished its script and is exiting")


def own_standstill(known: Collection[int]) -> Standstill | None:
    """Describe the main thread's wait for other ranks, or return None. `known` are all ranks that it works with."""
    needs = WATCHDOG.needs(known)
    if not needs:  # the main thread is running, and a reference to its frames would keep their variables alive
        return None
    frames = current_frames()
    entry = _entry_of(frames.get(threading.main_thread().ident or 0))
    has_other_callers = any(_may_call(thread, frames.get(thread.ident or 0)) for thread in threading.enumerate())
    frames.clear()  # it includes this frame, and that cycle would keep the arrays of all threads alive
    if not entry:
        return None
    return Standstill(
        f"waits in {entry}{_handled_exception()}",
        sorted({need.call for need in needs if need.call}),
        sorted({rank for need in needs for rank in need.ranks}),
        repr(sorted(f"{need.call} {need.position}" for need in needs)),
        sum(need.nbytes for need in needs),
        any(need.on_device for need in needs),
        has_other_callers,
    )


def _entry_of(innermost: FrameType | None) -> str:
    """Return the function of hpcdist that a thread has called, with the caller's line. "" if it runs other code."""
    function = ""
    for frame, line in traceback.walk_stack(innermost) if innermost else ():
        path = frame.f_code.co_filename
        if path.startswith(PACKAGE):
            is_wrapper = function and "<locals>" in frame.f_code.co_qualname
            function = function if is_wrapper else frame.f_code.co_qualname
        elif not path.startswith(STANDARD_LIBRARY):
            if function == "complete":  # the public function of a blocking call is in C, and has no frame
                function = "a collective call"
            return function and f"{function} ({path}, line {line})"
    return function


def _handled_exception() -> str:
    """Describe the exception whose `except` or `finally` block the main thread runs, which nothing else will print."""
    error = handled_exception(threading.main_thread())
    if error is None or error.__traceback__ is None:
        return ""
    origin = traceback.extract_tb(error.__traceback__)[-1]
    return f" while it handles {error!r} from {origin.filename}, line {origin.lineno}"


def _may_call(thread: threading.Thread, frame: FrameType | None) -> bool:
    """Return whether `thread` is a further thread of the program, other than a daemon or an idle pool worker."""
    if thread is threading.main_thread() or thread.daemon or frame is None:
        return False
    return not frame.f_code.co_filename.endswith("concurrent/futures/thread.py")


def neighbors_of(rank: int, ranks: Collection[int]) -> set[int]:
    """Return the ranks before and after `rank` in the sorted ring of `ranks`."""
    ring = sorted({rank, *ranks})
    index = ring.index(rank)
    return {ring[index - 1], ring[(index + 1) % len(ring)]} - {rank}


def find_deadlock(
    rank: int,
    own: Standstill,
    known: Collection[int],
    ask: Callable[[Collection[int]], Mapping[int, Standstill | None]],
) -> dict[int, Standstill]:
    """Return the states of all ranks that the wait of `rank` depends on, or nothing if that wait may still end.

    Only a neighbor of a rank that has left asks more than two ranks, so a slow rank causes few requests.

    Args:
        rank: This rank.
        own: Its state.
        known: The ranks that can be asked.
        ask: Returns the state of each given rank, with None for one that may still continue.
    """

    def is_elsewhere(state: Standstill) -> bool:
        return set(own.calls).isdisjoint(state.calls)

    states = {rank: own}
    needed = set(own.ranks)
    batch: Collection[int] = neighbors_of(rank, own.ranks)
    while batch:
        replies = ask(batch)
        for other in batch:
            if (state := replies.get(other)) is None:
                return {}
            states[other] = state
            # In a phase of `hpcdist.explicit`, a rank knows only its own partners.
            needed.update(state.ranks if is_elsewhere(state) else filter(known.__contains__, state.ranks))
        if not any(map(is_elsewhere, states.values())):
            return {}
        batch = sorted(needed - states.keys())[:BATCH]
    blocked = [state for state in states.values() if state.calls]
    if len(states) == 1 or (any(map(is_elsewhere, blocked)) and any(state.has_threads for state in blocked)):
        return {}
    return states


def settle_seconds(states: Collection[Standstill], is_one_host: bool) -> float:
    """Return how long `states` must stay the same, so that no message or kernel can still be under way."""
    transfer = max(state.nbytes for state in states) / (SLOWEST_MEMORY if is_one_host else SLOWEST_NETWORK)
    if is_one_host and not any(state.on_device for state in states):
        return SETTLE_SECONDS + transfer
    return max(SETTLE_SECONDS, timeout()) + transfer


def describe_deadlock(states: Mapping[int, Standstill]) -> str:
    """Return the error message for a result of `find_deadlock`."""
    texts = [states[rank].text if rank in states else None for rank in range(max(states) + 1)]
    return (
        f"the job cannot continue, because a rank has left the loop early or made other calls than the rest. "
        f"{format_rank_messages(texts)}. All ranks must stop in the same step: decide from an all-reduced value."
    )
