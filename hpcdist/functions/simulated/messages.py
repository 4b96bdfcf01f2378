"""The simulated point-to-point calls, and how their messages are matched."""

from __future__ import annotations

import operator
import pickle
from functools import partial
from typing import Any

import mpi4py
import numpy as np
from numpy.typing import NDArray

from hpcdist.functions.simulated.buffers import BYTE, elements_of
from hpcdist.functions.simulated.communicators import Communicator, Context
from hpcdist.functions.simulated.requests import (
    ANY_SOURCE,
    ANY_TAG,
    PROC_NULL,
    MpiError,
    Operation,
    Prequest,
    Request,
    Status,
)
from hpcdist.functions.simulated.world import Wait

IRECV_NBYTES = 1 << 15  # mpi4py's default room for the pickle of an `irecv`


def _details(direction: str, context: Context, peer: int, tag: int) -> str:
    who = {ANY_SOURCE: "any rank", PROC_NULL: "no rank"}.get(peer) or f"rank {context.members[peer]}"
    return f"{direction} {who}, {'any tag' if tag == ANY_TAG else f'tag {tag}'}"


class Send(Operation):
    """A send of an array's elements, or of a pickle's bytes."""

    is_freed = False
    was_probed = False
    receive: Receive | None = None

    def __init__(self, call: str, context: Context, payload: NDArray | bytes, dest: int, tag: int) -> None:
        self.is_pickled = isinstance(payload, bytes)
        reads = [] if isinstance(payload, bytes) or dest == PROC_NULL else [payload]
        super().__init__(call, _details("to", context, dest, tag), reads)
        world = self.rank.world
        self.source = context.ranks[self.rank.number]
        self.tag = tag
        if dest == PROC_NULL:
            self.can_complete = True
            self.has_peer = False
            return
        self.data = np.frombuffer(payload, BYTE) if isinstance(payload, bytes) else self.sent[0]
        world.count_message(self.data.nbytes)
        if world.observe:
            world.observe(self, False)
        if world.buffered_share and "ssend" not in call.lower():
            self.can_complete = not world.luck or world.luck.random() < world.buffered_share
        for receive in context.receives[dest]:
            if self.matches(receive.source, receive.tag):
                context.receives[dest].remove(receive)
                receive.take(self)
                return
        context.sends[dest].append(self)
        world.ranks[context.members[dest]].wake()  # it may be in a probe

    def matches(self, source: int, tag: int) -> bool:
        """Return whether a receive with these arguments takes this message."""
        return source in (ANY_SOURCE, self.source) and tag in (ANY_TAG, self.tag)


class Receive(Operation):
    """A receive into the array `target`, or of a pickle of at most that many bytes."""

    send: Send | None = None

    def __init__(self, call: str, context: Context, target: NDArray | float, source: int, tag: int) -> None:
        writes = [target] if isinstance(target, np.ndarray) and source != PROC_NULL else []
        super().__init__(call, _details("from", context, source, tag), (), writes)
        world = self.rank.world
        self.source = source
        self.tag = tag
        self._target = target
        if source == PROC_NULL:
            self.can_complete = True
            self.has_peer = False
            self.envelope = PROC_NULL, ANY_TAG, 0
            return
        if source == ANY_SOURCE:
            world.note_race(f"{call} from any rank")
        if world.observe:
            world.observe(self, False)
        rank = context.ranks[self.rank.number]
        for send in context.sends[rank]:
            if send.matches(source, tag):
                context.sends[rank].remove(send)
                self.take(send)
                return
        context.receives[rank].append(self)

    def take(self, send: Send) -> None:
        """Match this receive with `send`."""
        self.send = send
        send.receive = self
        self.envelope = send.source, send.tag, send.data.nbytes
        self.deliver = partial(self._deliver, send)
        if send.is_freed:
            send.require_untouched()
        send.allow_completion()
        self.allow_completion()

    def _deliver(self, send: Send) -> Any:
        data = send.data
        target = self._target
        is_typed = isinstance(target, np.ndarray)
        dtype = target.dtype if isinstance(target, np.ndarray) else BYTE
        room = target.nbytes if isinstance(target, np.ndarray) else target
        if data.size and data.dtype != dtype and (BYTE not in (data.dtype, dtype) or send.is_pickled or not is_typed):
            self._refuse(send, "a pickled object" if send.is_pickled else data.dtype, dtype if is_typed else "a pickle")
        if data.nbytes > room and is_typed:
            self._refuse(send, f"{data.nbytes // dtype.itemsize} elements", f"at most {room // dtype.itemsize}")
        if data.nbytes > room:
            self._refuse(send, f"a pickle of {data.nbytes} bytes", f"at most {room}; pass it a larger buffer")
        if not isinstance(target, np.ndarray):
            return pickle.loads(data.tobytes()) if data.size else None
        target.view(BYTE)[: data.nbytes] = data.view(BYTE)
        return None

    def _refuse(self, send: Send, sent: object, expected: object) -> None:
        receive = f"the {self.call} of {self.rank} at {self.place} takes {expected}"
        self.rank.fail(f"mismatch {self.place}", f"{send.rank} sends {sent} at {send.place}, but {receive}")


class _Probe(Operation):
    """Describes a rank's wait for a message, which it does not receive."""

    def __init__(self, call: str, context: Context, source: int, tag: int) -> None:
        super().__init__(call, _details("from", context, source, tag))
        del self.rank.open[self]
        self.rank.world.progress -= 1  # or a loop of probes would never count as blocked


def _room(buffer: Any, default: float) -> float:
    """Return the most bytes of a pickle that a receive with the argument `buffer` takes."""
    if buffer is None:
        return default
    return int(buffer) if isinstance(buffer, int | np.integer) else elements_of(buffer, is_written=True).nbytes


class Comm(Communicator):
    """See `MPI.Comm`."""

    def _checked(self, peer: int, tag: int, *wildcards: int) -> tuple[int, int]:
        peer = operator.index(peer)
        tag = operator.index(tag)
        if not (0 <= peer < self.size or peer == PROC_NULL or peer in wildcards):
            raise MpiError(f"MPI_ERR_RANK: there is no rank {peer} among {self.size}")
        if not (0 <= tag < 1 << 31 or tag in wildcards):
            raise MpiError(f"MPI_ERR_TAG: the tag {tag} is invalid")
        return peer, tag

    def _send(self, call: str, value: Any, dest: int, tag: int) -> Send:
        payload = pickle.dumps(value, pickle.HIGHEST_PROTOCOL) if call.islower() else elements_of(value)
        return Send(call, self._context, payload, *self._checked(dest, tag))

    def _receive(self, call: str, buffer: Any, source: int, tag: int) -> Receive:
        if call.islower():
            limit = getattr(mpi4py.rc, "irecv_bufsz", IRECV_NBYTES) if call == "irecv" else np.inf
            target: NDArray | float = _room(buffer if call == "irecv" else None, limit)
        else:
            target = elements_of(buffer, is_written=True)
        return Receive(call, self._context, target, *self._checked(source, tag, ANY_SOURCE, ANY_TAG))

    def _exchange(self, send: Send, receive: Receive, status: Status | None) -> Any:
        send.rank.block(Wait(receive.call, [receive]), lambda: receive.can_complete)
        send.wait()
        return receive.complete(status)

    def Send(self, buf: Any, dest: int, tag: int = 0) -> None:
        """See `MPI.Comm.Send`."""
        self._send("Send", buf, dest, tag).wait()

    def Ssend(self, buf: Any, dest: int, tag: int = 0) -> None:
        """See `MPI.Comm.Ssend`."""
        self._send("Ssend", buf, dest, tag).wait()

    def Isend(self, buf: Any, dest: int, tag: int = 0) -> Request:
        """See `MPI.Comm.Isend`."""
        return Request(self._send("Isend", buf, dest, tag))

    def Issend(self, buf: Any, dest: int, tag: int = 0) -> Request:
        """See `MPI.Comm.Issend`."""
        return Request(self._send("Issend", buf, dest, tag))

    def Send_init(self, buf: Any, dest: int, tag: int = 0) -> Prequest:
        """See `MPI.Comm.Send_init`."""
        return Prequest(partial(self.Isend, buf, dest, tag))

    def Recv(self, buf: Any, source: int = ANY_SOURCE, tag: int = ANY_TAG, status: Status | None = None) -> None:
        """See `MPI.Comm.Recv`."""
        self._receive("Recv", buf, source, tag).wait(status)

    def Irecv(self, buf: Any, source: int = ANY_SOURCE, tag: int = ANY_TAG) -> Request:
        """See `MPI.Comm.Irecv`."""
        return Request(self._receive("Irecv", buf, source, tag))

    def Recv_init(self, buf: Any, source: int = ANY_SOURCE, tag: int = ANY_TAG) -> Prequest:
        """See `MPI.Comm.Recv_init`."""
        return Prequest(partial(self.Irecv, buf, source, tag))

    def Sendrecv(
        self,
        sendbuf: Any,
        dest: int,
        sendtag: int = 0,
        recvbuf: Any = None,
        source: int = ANY_SOURCE,
        recvtag: int = ANY_TAG,
        status: Status | None = None,
    ) -> None:
        """See `MPI.Comm.Sendrecv`."""
        send = self._send("Sendrecv", sendbuf, dest, sendtag)
        self._exchange(send, self._receive("Sendrecv", recvbuf, source, recvtag), status)

    def Sendrecv_replace(
        self,
        buf: Any,
        dest: int,
        sendtag: int = 0,
        source: int = ANY_SOURCE,
        recvtag: int = ANY_TAG,
        status: Status | None = None,
    ) -> None:
        """See `MPI.Comm.Sendrecv_replace`."""
        send = self._send("Sendrecv_replace", elements_of(buf).copy(), dest, sendtag)
        self._exchange(send, self._receive("Sendrecv_replace", buf, source, recvtag), status)

    def Isendrecv(
        self,
        sendbuf: Any,
        dest: int,
        sendtag: int = 0,
        recvbuf: Any = None,
        source: int = ANY_SOURCE,
        recvtag: int = ANY_TAG,
    ) -> Request:
        """See `MPI.Comm.Isendrecv`."""
        send = self._send("Isendrecv", sendbuf, dest, sendtag)
        return Request(send, self._receive("Isendrecv", recvbuf, source, recvtag))

    def send(self, obj: Any, dest: int, tag: int = 0) -> None:
        """See `MPI.Comm.send`."""
        self._send("send", obj, dest, tag).wait()

    def ssend(self, obj: Any, dest: int, tag: int = 0) -> None:
        """See `MPI.Comm.ssend`."""
        self._send("ssend", obj, dest, tag).wait()

    def isend(self, obj: Any, dest: int, tag: int = 0) -> Request:
        """See `MPI.Comm.isend`."""
        return Request(self._send("isend", obj, dest, tag))

    def issend(self, obj: Any, dest: int, tag: int = 0) -> Request:
        """See `MPI.Comm.issend`."""
        return Request(self._send("issend", obj, dest, tag))

    def recv(self, buf: Any = None, source: int = ANY_SOURCE, tag: int = ANY_TAG, status: Status | None = None) -> Any:
        """See `MPI.Comm.recv`."""
        return self._receive("recv", buf, source, tag).wait(status)

    def irecv(self, buf: Any = None, source: int = ANY_SOURCE, tag: int = ANY_TAG) -> Request:
        """See `MPI.Comm.irecv`."""
        return Request(self._receive("irecv", buf, source, tag))

    def sendrecv(
        self,
        sendobj: Any,
        dest: int,
        sendtag: int = 0,
        recvbuf: Any = None,
        source: int = ANY_SOURCE,
        recvtag: int = ANY_TAG,
        status: Status | None = None,
    ) -> Any:
        """See `MPI.Comm.sendrecv`."""
        send = self._send("sendrecv", sendobj, dest, sendtag)
        return self._exchange(send, self._receive("sendrecv", recvbuf, source, recvtag), status)

    def Probe(self, source: int = ANY_SOURCE, tag: int = ANY_TAG, status: Status | None = None) -> bool:
        """See `MPI.Comm.Probe`."""
        return self._probe("Probe", source, tag, status)

    def Iprobe(self, source: int = ANY_SOURCE, tag: int = ANY_TAG, status: Status | None = None) -> bool:
        """See `MPI.Comm.Iprobe`. MPI may take its time, so the first probe of a message misses it."""
        return self._probe("Iprobe", source, tag, status)

    probe = Probe
    iprobe = Iprobe

    def _probe(self, call: str, source: int, tag: int, status: Status | None) -> bool:
        source, tag = self._checked(source, tag, ANY_SOURCE, ANY_TAG)
        if source == PROC_NULL:
            return True
        probe = _Probe(call, self._context, source, tag)
        rank = probe.rank
        sends = self._context.sends[self.rank]
        if source == ANY_SOURCE or call == "Iprobe":
            rank.world.note_race(call)
        if call == "Probe":
            rank.block(Wait(call, [probe]), lambda: any(send.matches(source, tag) for send in sends))
        found = next((send for send in sends if send.matches(source, tag)), None)
        if not found or not (found.was_probed or call == "Probe"):
            if found:
                found.was_probed = True
            rank.note_failed_poll(Wait(call, [probe]))
            return False
        if status is not None:
            status.source, status.tag, status.count = found.source, found.tag, found.data.nbytes
        return True
