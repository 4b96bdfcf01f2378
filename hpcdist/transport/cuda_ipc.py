"""CUDA IPC transport for ranks on one node: messages carry memory handles, and the receiver copies the data.

A send passes the receiver a token that identifies the sender's device memory. The receiver copies from that memory
and then acknowledges. The send completes when the acknowledgement arrives.
"""

from __future__ import annotations

import struct
from collections import defaultdict, deque

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.device.accelerator import Accelerator, DeviceArray, Event, Stream
from hpcdist.device.ipc_handles import Share
from hpcdist.device.shared_streams import shared_streams
from hpcdist.transport import PersistentRequest, PolledRequest, TransferError
from hpcdist.transport.mpi import MpiTransport

TOKEN = 512  # size of a serialized `Share` in bytes
_HEADER = struct.Struct("<QQH")  # offset, nbytes, length of the allocation handle


def packed(share: Share) -> NDArray[np.uint8]:
    """Serialize a CUDA IPC handle with its offset and size to 512 bytes. Raise ValueError if the handle is too long."""
    max_length = TOKEN - _HEADER.size
    if len(share.allocation) > max_length:
        raise ValueError(f"an IPC handle must be at most {max_length} bytes long, got {len(share.allocation)}")
    data = _HEADER.pack(share.offset, share.nbytes, len(share.allocation)) + share.allocation
    return np.frombuffer(data.ljust(TOKEN, b"\0"), np.uint8)


def unpacked(token: NDArray[np.uint8]) -> Share:
    """Deserialize `token` into the CUDA IPC handle, offset and size that identify another rank's GPU memory."""
    offset, nbytes, length = _HEADER.unpack_from(token.data)
    return Share(token[_HEADER.size : _HEADER.size + length].tobytes(), offset, nbytes)


class PeerMemory:
    """A mapping of another rank's GPU memory, which is reopened only when that rank sends a different IPC handle."""

    def __init__(self, accelerator: Accelerator, rank: int, like: DeviceArray) -> None:
        """Expect memory from `rank` that has the same dtype and size as the local array `like`."""
        self._accelerator = accelerator
        self._rank = rank
        self._dtype = like.dtype
        self._nbytes = like.nbytes
        self._token = b""
        self._memory: DeviceArray = None

    def at(self, token: NDArray[np.uint8]) -> DeviceArray:
        """Map the serialized IPC handle `token` as a flat GPU array. Raise TransferError if its size is wrong."""
        if token.tobytes() != self._token:
            share = unpacked(token)
            if share.nbytes != self._nbytes:
                raise TransferError.of(share.nbytes, self._nbytes, self._rank)
            self._memory = self._accelerator.opened(share, self._dtype)
            self._token = token.tobytes()
        return self._memory


class IpcTransport:
    """A transport that uses CUDA IPC within a node, and MPI between nodes. The constructor is not collective."""

    def __init__(self, transport: MpiTransport, accelerator: Accelerator, exported: list[object] | None = None) -> None:
        """Use the MPI `transport` for IPC handles and acknowledgements. Local buffers must be on `accelerator`.

        Each array that other ranks will map is appended to `exported`, if that is given.
        """
        self._exported = exported
        self.rank = transport.rank
        self.size = transport.size
        self._transport = transport
        self._accelerator = accelerator
        self._stream = shared_streams(accelerator).peer
        self._queues: defaultdict[tuple[int, int], deque[_Receive]] = defaultdict(deque)  # by peer and tag

    def send(self, memory: DeviceArray, peer: int, tag: int) -> PersistentRequest:
        """Create a persistent send of `memory` to rank `peer`."""
        if self._is_remote(peer):
            return self._transport.send(memory, peer, tag)
        if self._exported is not None:
            self._exported.append(memory)
        token = packed(self._accelerator.share(memory))
        return _Send(self._transport, token, memory, peer, tag)

    def receive(self, memory: DeviceArray, peer: int, tag: int) -> PersistentRequest:
        """Create a persistent receive into `memory` from rank `peer`."""
        if self._is_remote(peer):
            return self._transport.receive(memory, peer, tag)
        source = PeerMemory(self._accelerator, peer, memory)
        return _Receive(self._transport, self._stream, self._queues[peer, tag], source, memory, peer, tag)

    def _is_remote(self, peer: int) -> bool:
        return self._transport.topology[peer] != self._transport.topology[self.rank]


class _Send(PolledRequest):
    """A send that passes an IPC handle to the receiver, which copies the GPU data itself and then replies.

    An empty reply confirms the copy. A non-empty reply rejects the message and holds the expected size.
    """

    def __init__(
        self, transport: MpiTransport, token: NDArray[np.uint8], memory: DeviceArray, peer: int, tag: int
    ) -> None:
        self._memory = memory
        self._peer = peer
        self._expected_nbytes = np.empty(1, np.int64)
        self._status = MPI.Status()
        self._token_request = transport.comm.Send_init([token, MPI.BYTE], peer, tag)
        reply_tag = transport.answering(tag)
        self._reply_request = transport.comm.Recv_init([self._expected_nbytes, MPI.BYTE], peer, reply_tag)
        self._has_reply = True

    def start(self) -> None:
        """Send the buffer's IPC handle and post the receive for the acknowledgement."""
        self._has_reply = False
        self._reply_request.Start()
        self._token_request.Start()

    def test(self) -> bool:
        """Return whether the receiver has copied the data. Raise TransferError if it rejected the size."""
        if not self._has_reply:
            if not self._reply_request.Test(self._status):
                return False
            self._has_reply = True
            if self._status.Get_count(MPI.BYTE):
                raise TransferError.refused(self._memory.nbytes, int(self._expected_nbytes[0]), self._peer)
        return self._token_request.Test()

    def free(self) -> None:
        """Release the MPI requests."""
        self._token_request.Free()
        self._reply_request.Free()


class _Receive(PolledRequest):
    """A receive that copies directly from the sender's GPU memory, once the sender's IPC handle has arrived.

    `queue` holds the pending receives with this sender and tag, which are copied and acknowledged in start order.
    """

    def __init__(
        self,
        transport: MpiTransport,
        stream: Stream,
        queue: deque[_Receive],
        source: PeerMemory,
        memory: DeviceArray,
        peer: int,
        tag: int,
    ) -> None:
        self._comm = transport.comm
        self._peer = peer
        self._reply_tag = transport.answering(tag)
        self._stream = stream
        self._queue = queue
        self._source = source
        self._memory = memory
        self._token = np.empty(TOKEN, np.uint8)
        self._expected_nbytes = np.array([memory.nbytes])
        self._token_request = transport.comm.Recv_init([self._token, MPI.BYTE], peer, tag)
        self._copied: Event | None = None

    def start(self) -> None:
        """Post the receive for the sender's IPC handle, and queue this request behind earlier ones from that sender."""
        self._copied = None
        self._token_request.Start()
        self._queue.append(self)

    def test(self) -> bool:
        """Return whether the data has been copied. Raise TransferError if the sender's buffer has the wrong size."""
        for receive in self._queue:
            if receive._copied is None:
                if not receive._token_request.Test():
                    break
                receive._start_copy()
        while self._queue and (copied := self._queue[0]._copied) and copied.done():
            self._queue.popleft()
            self._comm.Isend([self._expected_nbytes, 0, MPI.BYTE], self._peer, self._reply_tag).Free()
        return self not in self._queue

    def _start_copy(self) -> None:
        try:
            source = self._source.at(self._token)
        except TransferError:  # the sender must raise too, or it would wait forever
            self._comm.Isend([self._expected_nbytes, MPI.BYTE], self._peer, self._reply_tag).Free()
            raise
        self._stream.copy(self._memory, source)
        self._copied = self._stream.record()

    def free(self) -> None:
        """Release the MPI request."""
        self._token_request.Free()
