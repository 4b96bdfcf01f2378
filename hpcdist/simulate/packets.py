"""Messages as packets: they pass link after link, each a FIFO queue, and a window limits how many are under way.

Fair shares (`flows`) describe links with short queues. Where a queue holds whole messages, the one that came first
leaves first, a sender goes on while its bytes still wait, and acknowledgements wait behind the data of others.
No packet is lost.

D. Bertsekas, R. Gallager, "Data Networks", 1992, section 6.2.1: end-to-end windows.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hpcdist.simulate.workload import NONE, Ints, Workload

PACKET = 64 << 10  # bytes, at most: what Linux hands to an interface in one piece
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
    arrived = _travel(work, "packets", src, dst, sizes, buffered)
    acknowledged = _travel(work, "acknowledgements", dst, src, ACKNOWLEDGEMENT, arrived)

    def wait(tasks: Ints, earlier: Ints) -> None:
        """Let each packet wait for a task of an earlier one, if that is of its connection."""
        same = (earlier >= 0) & (src[earlier] == src) & (dst[earlier] == dst)
        work.order(tasks[earlier[same]], buffered[same])

    offsets = np.cumsum(sizes) - sizes
    wait(buffered, np.arange(len(message)) - 1)
    wait(acknowledged, np.searchsorted(offsets, offsets - work.network.topology.window, "right") - 1)
    last = np.cumsum(counts) - 1
    return Sent(buffered[last], arrived[last], np.resize(message, work.count - tasks_before))


def _travel(work: Workload, what: str, src: Ints, dst: Ints, nbytes: ArrayLike, after: Ints) -> Ints:
    """Add a task for each packet at each link of its way; returns those at the last link."""
    links, latency = work.network.hops(src, dst)
    for number, link in enumerate(links.T):
        after = work.add(what, src, nbytes, link[:, np.newaxis], latency * (number == 0), after=[after], queued=True)
    return after
