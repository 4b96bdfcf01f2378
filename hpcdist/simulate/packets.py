"""Packet-level simulation: each link is a FIFO queue, and each connection has a TCP-like send window.

The simulator's default, fair sharing of bandwidth, is accurate only for links with short queues. This module is for
queues that can hold whole messages: messages leave in arrival order, a sender continues while its data is still
queued, and acknowledgements wait behind other data. Packet loss is not modelled.

Messages above the eager limit use a rendezvous, as in Open MPI over TCP: request, reply, data, completion notice. A
connection sends one message at a time, so each of these waits behind earlier messages, and two ranks that send to each
other often alternate. Without a progress thread, a rank handles a request or reply only while it is waiting.

D. Bertsekas, R. Gallager, "Data Networks", 1992, chapter 6: window flow control.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hpcdist.simulate.flows import QUEUES, YIELDS
from hpcdist.simulate.workload import Ints, Workload

PACKET = 64 << 10  # maximum packet size in bytes: the largest unit that Linux passes to an interface
SMALL_QUEUE = 2 * PACKET  # bytes that a connection may queue on its own host (Linux's TCP Small Queues)
HEADERS = 66  # bytes of a packet without data: Ethernet, IP and TCP


class Sent(NamedTuple):
    """The indices of the simulator tasks that represent a batch of messages, for use as dependencies of other tasks."""

    buffered: Ints  # per message: ends when the last packet enters the window, so the sender can continue
    arrived: Ints  # per message: ends when the last packet has arrived
    message: Ints  # per created task: the message that it belongs to


def send(work: Workload, src: Ints, dst: Ints, nbytes: NDArray, started: Ints, expected: Ints) -> Sent:
    """Split messages into packets and add them to a workload (the simulator's task graph).

    The workload's topology must set `window`, the maximum number of unacknowledged bytes per connection.

    Args:
        work: The workload to extend.
        src: The sender of each message. The messages of one connection must be adjacent and in sending order.
        dst: The receiver of each message.
        nbytes: The size of each message in bytes.
        started: For each message, the task after which the send is posted.
        expected: For each message, the task after which the receive is posted.
    """
    size, first = work.network.topology.size, work.count
    there, back = 1 + np.unique([src * size + dst, dst * size + src], return_inverse=True)[1].reshape(2, -1)
    is_large, follows = nbytes > work.network.topology.eager, np.flatnonzero(there[1:] == there[:-1])

    ready, arrived = work.mark("packets", src, [started]), work.mark("packets", src)
    turn, over = work.mark("packets", src, [ready], lock=there), work.mark("packets", src, lock=-there)
    work.order(ready[follows], ready[follows + 1])
    of_marks = np.resize(np.arange(len(src)), work.count - first)

    data, left = _stream(work, src, dst, nbytes, turn)
    work.order(np.where(is_large, left, data.buffered), over)  # short messages must not overtake the last window
    work.order(data.arrived, arrived)

    large, first = np.flatnonzero(is_large), work.count
    src, dst, there, back = src[large], dst[large], there[large], back[large]
    requested = _noticed(work, dst, _control(work, src, dst, there, [started[large]]))
    work.order(_noticed(work, src, _control(work, dst, src, back, [requested, expected[large]])), ready[large])
    work.order(_control(work, src, dst, there, [data.buffered[large]]), arrived[large])
    return Sent(data.buffered, arrived, np.concatenate([of_marks, data.message, np.resize(large, work.count - first)]))


def _control(work: Workload, src: Ints, dst: Ints, connection: Ints, after: list[Ints]) -> Ints:
    """Simulate control messages of MPI's rendezvous protocol, and return the tasks that end when they arrive.

    Each one waits behind the earlier messages on its connection.
    """
    turn = work.mark("rendezvous", src, after, lock=connection)
    *_, arrived = _traverse(
        work, "rendezvous", src, dst, HEADERS, work.mark("rendezvous", src, [turn], lock=-connection)
    )
    return arrived


def _noticed(work: Workload, ranks: Ints, arrived: Ints) -> Ints:
    """Model the delay until `ranks` notice rendezvous control messages, and return the tasks that end at that time.

    Without a progress thread, a rank notices a message that has arrived only when it is not computing.
    """
    processors = work.network.processors.first + ranks[:, np.newaxis]
    return work.add("rendezvous", ranks, 0.0, processors, after=[arrived], sort=YIELDS)


def _stream(work: Workload, src: Ints, dst: Ints, nbytes: NDArray, after: Ints) -> tuple[Sent, Ints]:
    """Add simulator tasks for the data packets of messages and for their acknowledgements.

    Return the messages' task indices, and for each message the task that ends when its last packet leaves the sender.
    """
    counts = np.maximum(1, np.ceil(nbytes / PACKET)).astype(np.int64)
    message = np.repeat(np.arange(len(counts)), counts)
    src, dst, sizes, tasks_before = src[message], dst[message], (nbytes / counts)[message], work.count
    buffered = work.mark("packets", src, [after[message]])
    left, *_, arrived = _traverse(work, "packets", src, dst, sizes, buffered)
    *_, acknowledged = _traverse(work, "acknowledgements", dst, src, HEADERS, arrived)
    offsets = np.cumsum(sizes) - sizes

    def wait(tasks: Ints, awaited: Ints, ahead: float) -> None:
        """Limit each connection's outstanding data to about `ahead` bytes.

        A packet's entry in `tasks` waits for the entry in `awaited` of the packet that is `ahead` bytes before it.
        """
        earlier = np.minimum(np.searchsorted(offsets, offsets - ahead, "right"), np.arange(len(offsets))) - 1
        same = (earlier >= 0) & (src[earlier] == src) & (dst[earlier] == dst)
        work.order(awaited[earlier[same]], tasks[same])

    wait(buffered, buffered, 0)
    wait(buffered, acknowledged, work.network.topology.window)
    wait(left, left, SMALL_QUEUE)
    last = np.cumsum(counts) - 1
    return Sent(buffered[last], arrived[last], np.resize(message, work.count - tasks_before)), left[last]


def _traverse(work: Workload, what: str, src: Ints, dst: Ints, nbytes: ArrayLike, after: Ints) -> Iterator[Ints]:
    """Send packets along their routes: add one simulator task per packet and link, and yield the tasks hop by hop.

    The latency of the whole route is charged once, after the first link.
    """
    links, latency = work.network.hops(src, dst)
    for number, link in enumerate(links.T):
        after = work.add(what, src, nbytes, link[:, np.newaxis], latency * (number == 1), after=[after], sort=QUEUES)
        yield after
