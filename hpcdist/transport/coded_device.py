"""Compressed messages for a buffer in device memory. The codec runs on the device, so only its output is moved."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import DTypeLike

from hpcdist.codecs import Codec
from hpcdist.device.accelerator import Accelerator, DeviceArray, Event
from hpcdist.device.shared_streams import shared_streams
from hpcdist.transport import PersistentRequest, PolledRequest, Transport
from hpcdist.transport.coded import CodedTransport


class DeviceCodedTransport(CodedTransport):
    """A `CodedTransport` whose buffer, state and messages are on `accelerator`.

    Args:
        transport: The underlying transport.
        codec: A codec instance that no other plan uses.
        starts: Start offset of each chunk in elements, followed by the length of the buffer.
        accelerator: The device.
        staged: For each peer, whether `transport` needs its messages in host memory.

    Attributes:
        stream: Runs the codec. All other work on the buffer must be enqueued on it too, in program order.
    """

    def __init__(
        self,
        transport: Transport,
        codec: Codec,
        starts: Sequence[int],
        accelerator: Accelerator,
        staged: Sequence[bool],
    ) -> None:
        self._accelerator = accelerator
        self._staged = staged
        self.stream = shared_streams(accelerator).compute
        self._encoding: deque[tuple[Event, _Message]] = deque()  # (end of the encoding, send), in stream order
        self._in_flight: list[_Message] = []
        super().__init__(transport, codec, starts)

    def zeros(self, count: int, dtype: DTypeLike) -> DeviceArray:
        """Return a device array of zeros that any stream, or MPI, may use at once."""
        array = self._accelerator.empty(count, dtype)
        array.fill(0)
        self._accelerator.current().record().wait()
        return array

    def drop_overflow(self, residual: DeviceArray) -> None:
        """Enqueue one kernel for it, because a test would wait for the device."""
        np.nan_to_num(residual, copy=False, posinf=0, neginf=0)

    def sending(self, message: DeviceArray, peer: int, tag: int, encode: Callable[[], None]) -> PersistentRequest:
        """Create a persistent send that starts once the device has run `encode`."""
        transfer_buffer = self._transfer_buffer(message, peer)

        def start(send: _Message) -> None:
            with self.stream.made_current():
                encode()
            if self._staged[peer]:
                self.stream.copy(transfer_buffer, message)
            self._encoding.append((self.stream.record(), send))

        request = self.transport.send(transfer_buffer, peer, tag)
        return _Message(request, begin=start, finish=lambda: None, advance=self._advance)

    def receiving(self, message: DeviceArray, peer: int, tag: int, decode: Callable[[], None]) -> PersistentRequest:
        """Create a persistent receive that enqueues `decode` when the caller sees it complete."""
        transfer_buffer = self._transfer_buffer(message, peer)

        def finish() -> None:
            if self._staged[peer]:
                self.stream.copy(message, transfer_buffer)
            with self.stream.made_current():
                decode()

        request = self.transport.receive(transfer_buffer, peer, tag)
        return _Message(request, begin=self._post, finish=finish, advance=self._advance)

    def _transfer_buffer(self, message: DeviceArray, peer: int) -> Any:
        """Return the array that the underlying transport gets: pinned memory for a staged peer, or else `message`."""
        return self._accelerator.pinned(message.size, np.uint8) if self._staged[peer] else message

    def _post(self, message: _Message) -> None:
        message.request.start()
        self._in_flight.append(message)

    def _advance(self) -> None:
        """Post the sends that are encoded, and poll all messages, because CUDA IPC moves only those that are polled."""
        while self._encoding and self._encoding[0][0].done():
            self._post(self._encoding.popleft()[1])
        for message in self._in_flight:
            message.is_transferred = message.request.test()
        self._in_flight = [message for message in self._in_flight if not message.is_transferred]


class _Message(PolledRequest):
    """A request that does device work before or after a transfer.

    Args:
        request: The transfer.
        begin: Is called by `start`. It posts `request`, at once or when the device is ready.
        finish: Is called once, after the transfer has completed.
        advance: Polls all messages of the transport, and updates their `is_transferred`.
    """

    def __init__(
        self,
        request: PersistentRequest,
        begin: Callable[[_Message], None],
        finish: Callable[[], None],
        advance: Callable[[], None],
    ) -> None:
        self.request = request
        self.free = request.free
        self._begin = begin
        self._finish = finish
        self._advance = advance
        self.is_transferred = True
        self._is_finished = True

    def start(self) -> None:
        self.is_transferred = False
        self._is_finished = False
        self._begin(self)

    def test(self) -> bool:
        self._advance()
        if self.is_transferred and not self._is_finished:
            self._is_finished = True
            self._finish()
        return self._is_finished
