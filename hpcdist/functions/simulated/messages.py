"""The simulated point-to-point calls, and how their messages are matched."""

from __future__ import annotations

import operator
import pickle
import sys
import warnings
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from functools import partial
from itertools import islice
from typing import Any

import mpi4py
import numpy as np

from hpcdist.functions.calls import CALLS, Call, Form, Mode
from hpcdist.functions.places import place_in
from hpcdist.functions.simulated import datatypes
from hpcdist.functions.simulated.buffers import Region, Scattered, region_of
from hpcdist.functions.simulated.communicators import LARGEST_TAG, Communicator, Context
from hpcdist.functions.simulated.datatypes import BYTE
from hpcdist.functions.simulated.handles import CONSTANTS, Handle, MpiError
from hpcdist.functions.simulated.requests import (
    ANY_SOURCE,
    ANY_TAG,
    CONSIDERED,
    PROC_NULL,
    UNDEFINED,
    Operation,
    Polled,
    Prequest,
    Request,
    Status,
    fill,
    require_status,
)
from hpcdist.functions.simulated.stubs import c_int, require_simulated, stub_in_mpi
from hpcdist.functions.simulated.traced_memory import memory_of, snapshot
from hpcdist.functions.simulated.world import Rank, Wait, current

IRECV_NBYTES = 1 << 15  # mpi4py's default room for the pickle of an `irecv`
BSEND_OVERHEAD = 128  # bytes of the attached buffer for each message, as in Open MPI
FROM_NO_RANK = PROC_NULL, ANY_TAG, 0


def _details(direction: str, context: Context, peer: int, tag: int) -> str:
    who = {ANY_SOURCE: "any rank", PROC_NULL: "no rank"}.get(peer) or f"rank {context.members[peer]}"
    return f"{direction} {who}, {'any tag' if tag == ANY_TAG else f'tag {tag}'}"


class _Queues(defaultdict[tuple[int, int], OrderedDict[Any, None]]):
    """Operations by a source and a tag, oldest first."""

    def __init__(self) -> None:
        super().__init__(OrderedDict)

    def oldest(self, key: tuple[int, int]) -> Any:
        return next(iter(self.get(key, ())), None)

    def remove(self, key: tuple[int, int], operation: Operation) -> None:
        del self[key][operation]
        if not self[key]:
            del self[key]


class _Mailbox:
    """The unmatched messages and receives of one rank in one communicator.

    Attributes:
        under_way: Each sender's messages that have not arrived. They arrive in order, which is all that MPI promises.
        sends: The messages that have arrived, each under all four keys that match it.
    """

    def __init__(self) -> None:
        self.under_way: dict[int, deque[Send]] = defaultdict(deque)
        self.sends = _Queues()
        self.receives = _Queues()

    def arrive(self, source: int, rank: Rank) -> None:
        """Let the next message of `source` arrive at this mailbox's `rank`."""
        send = self.under_way[source].popleft()
        rank.world.progress += 1
        if receive := self.receive_for(send):
            self.receives.remove(receive.key, receive)
            receive.take(send)
            return
        for key in send.keys:
            self.sends[key][send] = None
        rank.wake()  # it may be in a probe

    def receive_for(self, send: Send) -> Receive | None:
        """Return the oldest receive that matches `send`."""
        matching = [self.receives.oldest(key) for key in send.keys if key in self.receives]
        return min(matching, key=operator.attrgetter("number"), default=None)

    def send_for(self, source: int, tag: int) -> Send | None:
        """Return a message that matches. For a wildcard, a random run draws its sender."""
        if source == ANY_SOURCE and (source, tag) in self.sends and (luck := current().world.luck):
            source = luck.choice([*islice(self.sends[source, tag], CONSIDERED)]).source
        return self.sends.oldest((source, tag))

    def remove(self, send: Send) -> Send:
        """Take out a message that has arrived, and return it."""
        for key in send.keys:
            self.sends.remove(key, send)
        return send


class _Attached:
    """A rank's buffer for buffered sends, the messages in it, and the bytes that are left."""

    def __init__(self) -> None:
        self.buffer: Any = None
        self.sends: dict[Send, None] = {}
        self.room = 0


class Send(Operation):
    """A send of a region's elements, or of a pickle's bytes."""

    is_freed = False
    receive: Receive | None = None

    def __init__(self, call: Call, context: Context, payload: Region | bytes, dest: int, tag: int) -> None:
        self.is_pickled = call.is_pickled
        is_traced = bool(memory_of(payload))
        reads = [] if isinstance(payload, bytes) or call.replaces or is_traced else [payload]
        super().__init__(call.name, _details("to", context, dest, tag), reads)
        world = self.rank.world
        self.source = source = context.ranks[self.rank.number]
        self.tag = tag
        if dest == PROC_NULL:
            self.can_complete = True
            self.has_peer = False
            return
        if isinstance(payload, bytes):
            self.data = np.frombuffer(payload, BYTE)
        elif is_traced:
            self.data = snapshot(payload)
        else:
            self.data = self.sent[0] if reads else payload.copy()
        self.keys = (source, tag), (source, ANY_TAG), (ANY_SOURCE, tag), (ANY_SOURCE, ANY_TAG)
        self.arrival = Polled()
        world.count_message(0 if is_traced else self.data.nbytes)
        if world.observe:
            world.observe(self, False)
        receiver = world.ranks[context.members[dest]]
        mailbox = receiver.state(_Mailbox, context)
        if call.mode is Mode.BUFFERED:
            self._take_room()
        elif call.mode is not Mode.SYNCHRONOUS and world.buffered_share:
            self.can_complete = not world.luck or world.luck.random() < world.buffered_share
        if call.mode is Mode.READY:
            world.note_race(self.call)
            if not mailbox.receive_for(self):
                text = f"{self.rank} calls {self} at {self.place} before {receiver} has started the receive; use Send"
                self.rank.fail(f"ready {self.place}", text)
        mailbox.under_way[source].append(self)
        world.transmit(partial(mailbox.arrive, source, receiver))

    def _take_room(self) -> None:
        self.rank.world.note_race(self.call)
        attached = self.rank.state(_Attached)
        needed = self.data.nbytes + BSEND_OVERHEAD
        if needed > attached.room:
            raise MpiError(f"MPI_ERR_BUFFER: it needs {needed} bytes, but MPI.Attach_buffer has left {attached.room}")
        attached.room -= needed
        attached.sends[self] = None
        self.can_complete = True

    def note_match(self, receive: Receive) -> None:
        """Note that `receive` has taken this message."""
        self.receive = receive
        if self.is_freed:
            self.require_untouched()
        if self in (attached := self.rank.state(_Attached)).sends:
            del attached.sends[self]
            attached.room += self.data.nbytes + BSEND_OVERHEAD
        self.allow_completion()

    def free(self) -> None:
        """Let the send continue without its request."""
        self.rank.world.note_race("Free")
        self.is_freed = True
        self.close()


class Receive(Operation):
    """A receive into the region `target`, or of a pickle of at most that many bytes.

    Attributes:
        send: Its message. That of a matched probe is known from the start.
    """

    def __init__(
        self, call: str, context: Context, target: Region | float, source: int, tag: int, send: Send | None = None
    ) -> None:
        writes = [] if isinstance(target, int | float) or memory_of(target) else [target]
        super().__init__(call, _details("from", context, source, tag), (), writes)
        world = self.rank.world
        self.key = source, tag
        self.send = send
        self._target = target
        if source == PROC_NULL:
            self.can_complete = True
            self.has_peer = False
            self.envelope = FROM_NO_RANK
            return
        if source == ANY_SOURCE:
            world.note_race(f"{call} from any rank")
            self.rank.linger()
        if world.observe:
            world.observe(self, False)
        self._mailbox = mailbox = self.rank.state(_Mailbox, context)
        if send:
            self.take(send)
        elif send := mailbox.send_for(source, tag):
            self.take(mailbox.remove(send))
        else:
            self.number = world.progress  # orders this rank's receives
            mailbox.receives[self.key][self] = None

    def take(self, send: Send) -> None:
        """Match this receive with `send`."""
        self.send = send
        self.envelope = send.source, send.tag, send.data.nbytes
        self.deliver = partial(self._deliver, send)
        send.note_match(self)
        self.allow_completion()

    def cancel(self) -> None:
        """Withdraw the receive, unless it has been matched."""
        if not self.can_complete:
            self._mailbox.receives.remove(self.key, self)
            self.is_cancelled = self.can_complete = True

    def _deliver(self, send: Send) -> Any:
        data = send.data
        target = self._target
        if isinstance(target, int | float):
            if data.size and data.dtype != BYTE:
                self._refuse(send, data.dtype, "a pickle")
            if data.nbytes > target:
                advice = "its first argument is a buffer, not the source" if self.call == "recv" else ""
                room = f"at most {target}; {advice or 'pass it a larger buffer'}"
                self._refuse(send, f"a pickle of {data.nbytes} bytes", room)
            return pickle.loads(data.tobytes()) if data.size else None
        dtype = target.dtype
        if data.size and data.dtype != dtype and (BYTE not in (data.dtype, dtype) or send.is_pickled):
            self._refuse(send, "a pickled object" if send.is_pickled else data.dtype, dtype)
        if data.nbytes > target.nbytes:
            self._refuse(
                send, f"{data.nbytes // dtype.itemsize} elements", f"at most {target.nbytes // dtype.itemsize}"
            )
        if (deliver := self.rank.world.deliver_traced) and (memory_of(data) or memory_of(target)):
            return deliver(data, target)
        elements = target[...]
        elements.view(BYTE)[: data.nbytes] = data.view(BYTE)
        if isinstance(target, Scattered):
            target[...] = elements
        return None

    def _refuse(self, send: Send, sent: object, expected: object) -> None:
        receive = f"the {self.call} of {self.rank} at {self.place} takes {expected}"
        self.rank.fail(f"mismatch {self.place}", f"{send.rank} sends {sent} at {send.place}, but {receive}")


class _Probe:
    """Describes a rank's wait for a message, which it does not receive."""

    def __init__(self, call: str, context: Context, source: int, tag: int) -> None:
        self.call = call
        self.place = place_in(sys._getframe(1))
        self._details = _details("from", context, source, tag)

    def __str__(self) -> str:
        return f"{self.call} {self._details}"


def _target_of(call: str, buffer: Any, source: int) -> Region | float:
    """Return the region that a receive with the argument `buffer` writes, or the most bytes of its pickle."""
    if call in ("recv", "sendrecv") and buffer is not None:
        warnings.warn("the 'buf' argument is deprecated", stacklevel=1)
    if source == PROC_NULL:  # mpi4py does not look at the buffer
        return 0
    if not call.islower():
        return region_of(buffer, is_written=True)
    if buffer is None:
        return getattr(mpi4py.rc, "irecv_bufsz", IRECV_NBYTES) if call == "irecv" else np.inf
    return int(buffer) if isinstance(buffer, int | np.integer) else region_of([buffer, "B"], is_written=True).nbytes


class Message(Handle):
    """See `MPI.Message`. It stands for a context and a send, which is None if the source was `PROC_NULL`."""

    __slots__ = ()

    def _receive(self, call: str, buffer: Any) -> Receive:
        if not self:
            raise MpiError("MPI_ERR_REQUEST: the message is MESSAGE_NULL, or has been received")
        context, send = self._target
        source, tag = (send.source, send.tag) if send else (PROC_NULL, ANY_TAG)
        target = np.inf if call.islower() else _target_of(call, buffer, source)
        if self is not CONSTANTS["MESSAGE_NO_PROC"]:
            self._make_null()
        return Receive(call, context, target, source, tag, send)

    def Recv(self, buf: Any, status: Status | None = None) -> None:
        """See `MPI.Message.Recv`."""
        self._receive("Recv", buf).wait(status)

    def Irecv(self, buf: Any) -> Request:
        """See `MPI.Message.Irecv`."""
        return Request(self._receive("Irecv", buf))

    def recv(self, status: Status | None = None) -> Any:
        """See `MPI.Message.recv`."""
        return self._receive("recv", None).wait(status)

    def irecv(self) -> Request:
        """See `MPI.Message.irecv`."""
        return Request(self._receive("irecv", None))

    Probe = probe = staticmethod(lambda comm, *arguments, **keywords: comm.Mprobe(*arguments, **keywords))
    Iprobe = iprobe = staticmethod(lambda comm, *arguments, **keywords: comm.Improbe(*arguments, **keywords))


CONSTANTS.update(MESSAGE_NULL=Message(), MESSAGE_NO_PROC=Message._of((None, None)))


def _address(context: Context, peer: int, tag: int, *wildcards: int) -> tuple[int, int]:
    """Return a peer and a tag that MPI takes. `wildcards` are those for the two."""
    peer = c_int(peer)
    tag = c_int(tag)
    if not (0 <= peer < len(context.members) or peer == PROC_NULL or peer in wildcards[:1]):
        raise MpiError(f"MPI_ERR_RANK: there is no rank {peer} among {len(context.members)}")
    if not (tag >= 0 or tag in wildcards[1:]):
        raise MpiError(f"MPI_ERR_TAG: the tag {tag} is invalid")
    if tag > LARGEST_TAG and "tag" not in (remarks := current().world.remarks):
        where = f"the tag {tag:,} at {place_in(sys._getframe())}"
        remarks["tag"] = f"{where} is unportable: MPI promises only tags up to {LARGEST_TAG:,}"
    return peer, tag


def _probe(call: Call, context: Context, source: int, tag: int, status: Status | None) -> bool | Message | None:
    rank = current()
    if source == PROC_NULL:
        fill(status, FROM_NO_RANK)
        return Message(CONSTANTS["MESSAGE_NO_PROC"]) if call.matches else True
    is_poll = call.form is Form.NONBLOCKING
    wait = Wait(call.name, [_Probe(call.name, context, source, tag)])
    mailbox = rank.state(_Mailbox, context)
    if not is_poll:
        rank.block(wait, lambda: (source, tag) in mailbox.sends)
    if source == ANY_SOURCE or is_poll:
        rank.world.note_race(call.name)
        rank.linger()
    send = mailbox.send_for(source, tag)
    if not send or (is_poll and not send.arrival.is_seen(rank)):
        rank.note_failed_poll(wait)
        return None if call.matches else False
    fill(status, (send.source, send.tag, send.data.nbytes))
    return Message._of((context, mailbox.remove(send))) if call.matches else True


def _perform(call: Call, context: Context, given: Mapping[str, Any]) -> Any:
    """Make a point-to-point call with the arguments that `call.bind` has returned."""
    status = given.get("status")
    require_status(status)
    starts: list[Callable[[], Operation]] = []
    if call.mode:
        dest, tag = _address(context, given["dest"], given.get("sendtag", 0))
        payload: Region | bytes = b""
        if dest != PROC_NULL:
            value = given["sendbuf"]
            payload = pickle.dumps(value, pickle.HIGHEST_PROTOCOL) if call.is_pickled else region_of(value)
        starts.append(partial(Send, call, context, payload, dest, tag))
    if call.receives or call.is_probe:
        wildcards = ANY_SOURCE, ANY_TAG
        source, tag = _address(context, given.get("source", ANY_SOURCE), given.get("recvtag", ANY_TAG), *wildcards)
        if call.is_probe:
            return _probe(call, context, source, tag, status)
        target = _target_of(call.name, given.get("recvbuf"), source)
        starts.append(partial(Receive, call.name, context, target, source, tag))
    if call.form is Form.PERSISTENT:
        return Prequest(lambda: Request(starts[0]()))
    *sends, last = [start() for start in starts]
    for send in sends:
        last.require_apart(send)
    if call.form is Form.NONBLOCKING:
        return Request(*sends, last)
    last.rank.block(Wait(call.name, [last]), lambda: last.can_complete)
    for send in sends:
        send.wait()
    return last.complete(status)


class Comm(Communicator):
    """See `MPI.Comm`. Its point-to-point methods are made from the list of calls."""


def _method(call: Call) -> Callable[..., Any]:
    def method(comm: Comm, /, *arguments: Any, **keywords: Any) -> Any:
        return _perform(call, comm._context, call.bind(arguments, keywords))

    return method


for _call in CALLS.values():
    if "partitions" not in _call.parameters:
        setattr(Comm, _call.name, _method(_call))


class _Allocation(np.ndarray):
    """Stands for the `MPI.buffer` of `Alloc_mem`."""

    def __getattr__(self, name: str) -> Any:
        return stub_in_mpi(name, "buffer")


def _attach_buffer(buf: Any) -> None:
    require_simulated(buf)
    attached = current().state(_Attached)
    if attached.buffer is not None:
        raise MpiError("MPI_ERR_BUFFER: a buffer is attached already; call MPI.Detach_buffer first")
    attached.room = region_of([buf, "B"], is_written=True).nbytes
    attached.buffer = buf


def _detach_buffer() -> Any:
    attached = current().state(_Attached)
    if not current().world.is_prompt:
        current().block(Wait("Detach_buffer", [*attached.sends]), lambda: not attached.sends)
    buffer = attached.buffer
    vars(attached).update(vars(_Attached()))
    return buffer


DTLIB = datatypes.DTLIB
NAMES = {
    **CONSTANTS,
    **datatypes.NAMES,
    **{kind.__name__: kind for kind in (Request, Prequest, Status, Message)},
    **{"ANY_SOURCE": ANY_SOURCE, "ANY_TAG": ANY_TAG, "PROC_NULL": PROC_NULL, "UNDEFINED": UNDEFINED},
    **{"SUCCESS": 0, "ERR_ARG": 13, "ERR_OTHER": 16},
    "Exception": MpiError,
    "BSEND_OVERHEAD": BSEND_OVERHEAD,
    "Attach_buffer": _attach_buffer,
    "Detach_buffer": _detach_buffer,
    "Alloc_mem": lambda size, info=None: np.zeros(size, BYTE).view(_Allocation),
    "Free_mem": lambda mem: None,
}
