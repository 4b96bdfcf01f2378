"""The communicators with which a sweep's late check looks for messages that work only by chance."""

from __future__ import annotations

import sys
from time import monotonic
from typing import Any, NoReturn

from mpi4py import MPI

from hpcdist.functions.calls import SENDS, Call, Form, Mode
from hpcdist.functions.places import place_in
from hpcdist.functions.sleeping import SleepingComm
from hpcdist.functions.stand_in import Below, Bound, StandIn, is_open, observed
from hpcdist.util.backoff import wait_until
from hpcdist.util.sizes import plural

_LEFT: list[MPI.Request] = []  # they keep their buffers alive, because MPI may still use those


class CheckedComm(StandIn, intercepts=lambda call: call.form is not Form.BLOCKING and not call.is_probe):
    """Keeps all requests, and can make standard sends synchronous, as MPI does with large ones."""

    _requests: list[tuple[MPI.Request, str]]
    _stalled: list[str]
    _until: float

    @classmethod
    def of(cls, comm: MPI.Intracomm, unbuffered_seconds: float = 0.0) -> CheckedComm:
        """Return a stand-in for `comm`, whose sends are synchronous for a time. After it, they no longer block."""
        checked: Any = cls.over(comm, _requests=[], _stalled=[], _until=monotonic() + unbuffered_seconds)
        return SleepingComm.over(checked) if unbuffered_seconds else checked  # type: ignore[return-value]

    def Abort(self, errorcode: int = 0) -> NoReturn:
        """Raise an error. A function that refuses a length must not end the job with its own exit code."""
        raise RuntimeError(f"it calls Abort({errorcode})")

    def intercept(self, call: Call, bound: Bound, below: Below) -> Any:
        """See `StandIn`."""
        peer = bound.get("source", MPI.ANY_SOURCE)
        what = f"receive from {'any rank' if peer == MPI.ANY_SOURCE else f'rank {peer}'}"
        what = f"send to rank {bound['dest']}" if call.mode else what
        what += f" at {place}" if (place := place_in(sys._getframe())) else ""
        if call is SENDS.get((call.form, Mode.STANDARD, call.is_pickled)) and monotonic() < self._until:
            request = observed(below(SENDS[call.form, Mode.SYNCHRONOUS, call.is_pickled], bound))
            request.is_waived = lambda: self._stalls(request, what)
        else:
            request = observed(below(call, bound))
        self._requests.append((request, what))
        return request

    def _stalls(self, send: MPI.Request, what: str) -> bool:
        wait_until(lambda: send.Get_status() or monotonic() > self._until)
        if send.Get_status():
            return False
        self._stalled.append(what)
        return True

    def problem(self, rank: int) -> str:
        """After the function, return what it has done on this `rank` that works only by chance, or ""."""
        _LEFT.extend(request for request, _ in self._requests)  # a completed one has released its buffer
        if self._stalled:
            return (
                f"on rank {rank}, the {self._stalled[0]} is received only after it has ended, so it hangs once the "
                "message is too large for MPI to buffer; use Sendrecv, or post the receive first"
            )
        left = [what for request, what in self._requests if is_open(request)]
        return f"rank {rank} never waits for {plural(len(left), 'request')}, such as its {left[0]}" if left else ""
