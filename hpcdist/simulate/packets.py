"""Messages as packets: they pass link after link, each a FIFO queue, and a window limits how many are under way.

Fair shares (`flows`) describe links with short queues. Where a queue holds whole messages, the one that came first
leaves first, a sender goes on while its bytes still wait, and acknowledgements wait behind the data of others.
No packet is lost.

A message above the eager limit goes by rendezvous, as Open MPI's does over TCP: a request, the receiver's answer, the
data, and a note that they are complete. A connection takes one message after the other, so each of these waits behind
the whole messages that were handed to it before: two ranks that send to each other often take turns. Without a progress
thread, a rank notices a request or an answer only while it waits.

D. Bertsekas, R. Gallager, "Data Networks", 1992, chapter 6: window flow control.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hpcdist.simulate.flows import QUEUES, YIELDS
from hpcdist.simulate.workload import Ints, Workload

PACKET = 64 << 10  # bytes, at most: what Linux hands to an interface in one piece
SMALL_QUEUE = 2 * PACKET  # bytes of a connection in its own host's queue, by Linux's TCP Small Queues
HEADERS = 66  # bytes of a packet without data: Ethernet, IP and TCP


class Sent(NamedTuple):
    """The tasks that messages have become."""

    buffered: Ints  # [messages]: ends when all of it is in the window, so that its sender can go on
    arrived: Ints  # [messages]: ends when all of it has come
    message: Ints  # [tasks that were added]: which one each belongs to


def send(work: Workload, src: Ints, dst: Ints, nbytes: NDArray, started: Ints, expected: Ints) -> Sent:
    """Add messages to a workload whose topology has a `window`.

    Args:
        work: To add them to.
        src: Ranks [messages]. The messages of a connection stand together, in the order in which they are sent.
        dst: Ranks [messages].
        nbytes: Of each.
        started: The task after which its sender has started each.
        expected: The task after which its receiver has.
    """
    size, first = work.network.topology.size, work.count
    there, back = 1 + np.unique([src * size + dst, dst * size + src], return_inverse=True)[1].reshape(2, -1)
    is_large, follows = nbytes > work.network.topology.eager, np.flatnonzero(there[1:] == there[:-1])

    ready, arrived = work.mark("packets", src, [started]), work.mark("packets", src)
    turn, over = work.mark("packets", src, [ready], lock=there), work.mark("packets", src, lock=-there)
    work.order(ready[follows], ready[follows + 1])
    of_marks = np.resize(np.arange(len(src)), work.count - first)

    data, left = _stream(work, src, dst, nbytes, turn)
    work.order(np.where(is_large, left, data.buffered), over)  # lest short messages overtake the last window
    work.order(data.arrived, arrived)

    large, first = np.flatnonzero(is_large), work.count
    src, dst, there, back = src[large], dst[large], there[large], back[large]
    asked = _noticed(work, dst, _control(work, src, dst, there, [started[large]]))
    work.order(_noticed(work, src, _control(work, dst, src, back, [asked, expected[large]])), ready[large])
    work.order(_control(work, src, dst, there, [data.buffered[large]]), arrived[large])
    return Sent(data.buffered, arrived, np.concatenate([of_marks, data.message, np.resize(large, work.count - first)]))


def _control(work: Workload, src: Ints, dst: Ints, connection: Ints, after: list[Ints]) -> Ints:
    """Add short messages of a rendezvous, each in its turn on its connection; returns their arrivals."""
    turn = work.mark("rendezvous", src, after, lock=connection)
    *_, arrived = _travel(work, "rendezvous", src, dst, HEADERS, work.mark("rendezvous", src, [turn], lock=-connection))
    return arrived


def _noticed(work: Workload, ranks: Ints, arrived: Ints) -> Ints:
    """Add the moments after arrivals at which ranks have nothing else to do."""
    processors = work.network.processors.first + ranks[:, np.newaxis]
    return work.add("rendezvous", ranks, 0.0, processors, after=[arrived], sort=YIELDS)


def _stream(work: Workload, src: Ints, dst: Ints, nbytes: NDArray, after: Ints) -> tuple[Sent, Ints]:
    """Add the packets of messages, and their acknowledgements; returns also when each has left its host."""
    counts = np.maximum(1, np.ceil(nbytes / PACKET)).astype(np.int64)
    message = np.repeat(np.arange(len(counts)), counts)
    src, dst, sizes, tasks_before = src[message], dst[message], (nbytes / counts)[message], work.count
    buffered = work.mark("packets", src, [after[message]])
    left, *_, arrived = _travel(work, "packets", src, dst, sizes, buffered)
    *_, acknowledged = _travel(work, "acknowledgements", dst, src, HEADERS, arrived)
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
    return Sent(buffered[last], arrived[last], np.resize(message, work.count - tasks_before)), left[last]


def _travel(work: Workload, what: str, src: Ints, dst: Ints, nbytes: ArrayLike, after: Ints) -> Iterator[Ints]:
    """Add a task for each packet at each link of its way, link by link; the latency lies behind the first."""
    links, latency = work.network.hops(src, dst)
    for number, link in enumerate(links.T):
        after = work.add(what, src, nbytes, link[:, np.newaxis], latency * (number == 1), after=[after], sort=QUEUES)
        yield after
