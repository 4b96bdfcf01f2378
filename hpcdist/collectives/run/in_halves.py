"""Run a float32 all-reduce with the codec "float16" or "bfloat16"."""

from __future__ import annotations

from typing import Any

from hpcdist.codecs.halves import HalfCopy
from hpcdist.collectives.run.averaged import Converting
from hpcdist.collectives.run.lifecycle import Bound
from hpcdist.device.shared_streams import shared_streams


class InHalves(Converting):
    """Casts `buffer` into `copy`, runs `inner` on that, and casts the sum into `out`."""

    def __init__(self, inner: Bound, copy: HalfCopy, buffer: Any, out: Any) -> None:
        self._copy = copy
        self._buffer = buffer.reshape(-1)
        self._out = out.reshape(-1)
        super().__init__(inner)

    def _convert_input(self) -> None:
        self._copy.fill(self._buffer)

    def _convert_result(self) -> None:
        if not self._copy.device:
            self._copy.deliver(self._out)
            return
        stream = shared_streams(self._copy.device).compute  # the caller's may have later work by now
        with stream.made_current():
            self._copy.deliver(self._out)
        stream.record().wait()

    def _run_whole(self) -> None:
        self._begin()
        self._complete()  # a blocking run of "one_kernel" would return before its sum is complete

    def _forget(self) -> None:
        for name in ("_copy", "_buffer", "_out"):
            vars(self).pop(name, None)
