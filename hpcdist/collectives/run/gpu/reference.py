"""Run a `DeviceGraph` in Python: the reference of `kernels/engine/graph.c`, and the fallback."""

from __future__ import annotations

import heapq
import os
from collections import deque
from collections.abc import Callable, Iterable

import numpy as np

from hpcdist.collectives.run.gpu.device_run import DeviceRun
from hpcdist.collectives.run.gpu.graph import BUFFER, NOWHERE, Node, NodeKind, RegionElement
from hpcdist.collectives.run.lifecycle import Loan
from hpcdist.collectives.run.stream_order import device_work
from hpcdist.device.accelerator import Event
from hpcdist.transport import PersistentRequest
from hpcdist.transport.mpi import progress_mpi
from hpcdist.util.recorder import RECORDER

EMPTY = np.empty(0, np.uint8)


class PythonRun(DeviceRun):
    """Starts each node as soon as its dependencies allow, and polls the oldest node of each lane."""

    def connect(self) -> None:
        """See `DeviceRun`."""
        super().connect()
        self._events: dict[Node, Event] = {}
        self._recorded: dict[Node, int] = {}  # their numbers in the timeline
        self._lanes: list[deque[Node]] = [deque() for _ in range(self.graph.lane_count)]
        self._unbind()

    def _bind(self, loan: Loan | None) -> None:
        """Create the request of each message, and the function that enqueues each launch and copy."""
        for node in self.graph.nodes:
            count = node.count
            if loan and node.first != NOWHERE:
                count = self._view(RegionElement(BUFFER, node.first), count, loan).size
            arrays = [self._view(place, count, loan) for place in node.places] if count else [EMPTY]
            if node.note and (count or node.announced):
                self._recorded_nbytes[node] = (count + node.announced) * self._dtype.itemsize
            if node.is_message:
                create = self._transport.send if node.kind is NodeKind.SEND else self._transport.receive
                self._messages[node] = create(arrays[0], node.peer, self._tag_of(node))
            elif count:
                self._work[node] = device_work(getattr(self._streams, node.stream), self._call(node, arrays))
        self.requests += self._messages.values()

    def _unbind(self) -> None:
        while self.requests:
            self.requests.pop().free()
        self._messages: dict[Node, PersistentRequest] = {}
        self._recorded_nbytes: dict[Node, int] = {}
        self._work: dict[Node, Callable[[], object]] = {}

    def _begin(self) -> None:
        if self.loan or not (self._messages or self._work):
            self._unbind()
            self._bind(self.loan)
        self._unmet = [node.dependencies for node in self.graph.nodes]
        self._ready = [number for number, unmet in enumerate(self._unmet) if not unmet]  # a sorted list is a heap
        self._start_ready()

    def _attempt(self) -> bool:
        while self._poll():
            self._start_ready()
        if any(self._lanes):
            progress_mpi()  # another rank may wait for other messages
            return False
        if self.loan:  # keep no array of the caller alive
            self._unbind()
        return True

    def _complete(self) -> None:
        while not self._attempt():
            os.sched_yield()

    def _start_ready(self) -> None:
        while self._ready:
            node = self.graph.nodes[heapq.heappop(self._ready)]
            if self._spans and node in self._recorded_nbytes:
                self._recorded[node] = self._spans.track.begin_detail(node.note, self._recorded_nbytes[node])
            if node in self._messages:
                self._messages[node].start()
            else:
                self._enqueue(node)
            if node.lane != NOWHERE:
                self._lanes[node.lane].append(node)
            self._release(node.on_start)

    def _enqueue(self, node: Node) -> None:
        stream = getattr(self._streams, node.stream) if node.stream else self._device.current()
        for earlier in node.follows:
            stream.follow(self._events[earlier])
        if node in self._work:
            self._work[node]()
        if node.has_event:
            self._events[node] = stream.record()

    def _poll(self) -> bool:
        """Return whether any node has ended."""
        has_ended = False
        for lane in self._lanes:
            while lane and (self._events[lane[0]].done() if lane[0].has_event else self._messages[lane[0]].test()):
                for node in lane[0].witnessed:
                    RECORDER.details.end(self._recorded.pop(node, 0))
                self._release(lane.popleft().on_done)
                has_ended = True
        return has_ended

    def _release(self, waiting: Iterable[Node]) -> None:
        for node in waiting:
            self._unmet[node.number] -= 1
            if not self._unmet[node.number]:
                heapq.heappush(self._ready, node.number)

    def _position(self) -> int:
        return min((node.number for lane in self._lanes for node in [*lane][:1]), default=NOWHERE)

    def _forget(self) -> None:
        super()._forget()
        self._unbind()
