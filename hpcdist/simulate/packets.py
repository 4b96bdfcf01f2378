"""Messages as packets: they pass link after link, each a FIFO queue, and a window limits how many are under way.

Fair shares (`flows`) describe links with short queues. Where a queue holds whole messages, the one that came first
leaves first, a sender goes on while its bytes still wait, and acknowledgements wait behind the data of others.
No packet is lost.

D. Bertsekas, R. Gallager, "Data Networks", 1992, section 6.2.1: end-to-end windows.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hpcdist.simulate.workload import NONE, Ints, Workload

PACKET = 64 << 10  # bytes, at most: what Linux hands to an interface in one piece
SMALL_QUEUE = 2 * PACKET  # bytes of a connection in its own host's queue, by Linux's TCP Small Queues
ACKNOWLEDGEMENT = 66  # bytes: the headers of Ethernet, IP and TCP


class Sent(NamedTuple):
    """The tasks that messages have become."""

    buffered: Ints  # [messages]: ends when all of it is in the window, so that its sender can go on
    arrived: Ints  # [messages]: ends when all of it has come
    message: Ints  # [tasks that were added]: which one each belongs to


def send(work: Workload, src: Ints, dst: Ints, nbytes: NDArray, after: Ints) -> Sent:
    """Add messages to a workload whose topology has a `window`.

    Args:
        work: To add them to.
        src: Ranks [messages]. The messages of a connection stand together, in the order in which they are sent.
        dst: Ranks [messages].
        nbytes: Of each.
        after: The task that each waits for; `NONE` for none.
    """
    counts = np.maximum(1, np.ceil(nbytes / PACKET)).astype(np.int64)
    message = np.repeat(np.arange(len(counts)), counts)
    src, dst, sizes, tasks_before = src[message], dst[message], (nbytes / counts)[message], work.count
    buffered = work.add("packets", src, 0.0, np.full((len(message), 1), NONE), after=[after[message]])
    left, *_, arrived = _travel(work, "packets", src, dst, sizes, buffered)
    *_, acknowledged = _travel(work, "acknowledgements", dst, src, ACKNOWLEDGEMENT, arrived)
    offsets = np.cumsum(sizes) - sizes

    def wait(tasks: Ints, awaited: Ints, ahead: float) -> None:
        """Let each packet wait for the last one of its connection that began at least so many bytes before it."""
        earlier = np.minimum(np.searchsorted(offsets, offsets - ahead, "right"), np.arange(len(offsets))) - 1
        same = (earlier >= 0) & (src[earlier] == src) & (dst[earlier] == dst)
        work.order(awaited[earlier[same]], tasks[same])

    wait(buffered, buffered, 0)
    wait(buffered, acknowledged, work.network.topology.window)
    wait(left, left, SMALL_QUEUE)
    last = np.cumsum(counts) - 1
    return Sent(buffered[last], arrived[last], np.resize(message, work.count - tasks_before))


def _travel(work: Workload, what: str, src: Ints, dst: Ints, nbytes: ArrayLike, after: Ints) -> Iterator[Ints]:
    """Add a task for each packet at each link of its way, link by link; the latency lies behind the first."""
    links, latency = work.network.hops(src, dst)
    for number, link in enumerate(links.T):
        after = work.add(what, src, nbytes, link[:, np.newaxis], latency * (number == 1), after=[after], queued=True)
        yield after
