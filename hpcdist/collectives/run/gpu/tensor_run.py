"""Run a plan on PyTorch's CUDA tensors, after the work on the stream that is current in PyTorch at each start."""

from __future__ import annotations

from typing import NamedTuple

from hpcdist.collectives.run.lifecycle import Bound, BoundWrapper
from hpcdist.device import Accelerator, DeviceArray, Event
from hpcdist.device.cuda_tensors import on_torch_stream
from hpcdist.device.shared_streams import shared_streams


class StandIns(NamedTuple):
    """The copies to and from stand-in arrays, which a plan uses if no other process can map the caller's arrays.

    Attributes:
        device: The GPU.
        before: The (target, source) of the copy of the input.
        after: The (target, source) of the copy of the result.
    """

    device: Accelerator
    before: tuple[DeviceArray, DeviceArray]
    after: tuple[DeviceArray, DeviceArray]


class TensorRun(BoundWrapper):
    """Runs the executor `inner`, which follows CuPy's current stream, after the work on PyTorch's current stream.

    Args:
        inner: The executor.
        gpu: The index of the GPU that holds the tensors.
        stand_ins: The copies, if `inner` is not bound to the tensors themselves.
    """

    def __init__(self, inner: Bound, gpu: int, stand_ins: StandIns | None) -> None:
        self._gpu = gpu
        self._stand_ins = stand_ins
        self._stream = shared_streams(stand_ins.device).compute if stand_ins else None
        self._delivered: Event | None = None
        super().__init__(inner)

    def _copy_in(self) -> None:
        if self._stand_ins:
            self._stand_ins.device.current().copy(*self._stand_ins.before)

    def _begin(self) -> None:
        self._delivered = None
        with on_torch_stream(self._gpu):
            self._copy_in()
            self._inner.start()

    def _attempt(self) -> bool:
        if not self._inner.test():
            return False
        if not (self._stand_ins and self._stream):
            return True
        if self._delivered is None:  # any thread may poll, and the caller's stream may have later work by now
            self._stream.copy(*self._stand_ins.after)
            self._delivered = self._stream.record()
        return self._delivered.done()

    def _complete(self) -> None:
        self._inner.wait()
        super()._complete()

    def _run_whole(self) -> None:
        with on_torch_stream(self._gpu):
            self._copy_in()
            self._inner()
            if self._stand_ins:
                stream = self._stand_ins.device.current()
                stream.copy(*self._stand_ins.after)
                stream.record().wait()  # the next run may fill the stand-ins from another stream

    def _forget(self) -> None:
        self._stand_ins = None
