"""The communicator of explicit code that runs in a thread."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from mpi4py import MPI

from hpcdist.functions.calls import CALLS, SENDS, Call, Form
from hpcdist.functions.stand_in import Below, Bound, StandIn, copy_of

_UNFINISHED: list[MPI.Request] = []  # they keep their buffers alive, because data may still arrive


class _Thread(threading.local):
    poll: Callable[[Callable[[], bool]], bool] = staticmethod(lambda _: False)


SLEEPER = _Thread()  # a thread sets `poll` to a function that sleeps until a test passes, or says that it may block


class SleepingComm(StandIn, intercepts=lambda call: call.form is Form.BLOCKING):
    """A communicator whose blocking point-to-point calls run as nonblocking ones, between whose polls a thread sleeps.

    MPI's own waits spin, and would take half of a core from the backward pass. Other threads get those unchanged.
    """

    def intercept(self, call: Call, bound: Bound, below: Below) -> Any:
        """See `StandIn`."""
        if call.replaces:
            if (copy := copy_of(bound["sendbuf"])) is None:
                return below(call, bound)
            bound["sendbuf"] = copy
        # A late rank that received first would get its answer to the rendezvous only after the partner's whole message.
        sends = [below(SENDS[Form.NONBLOCKING, call.mode, call.is_pickled], bound)] if call.mode else []
        try:
            result = self._receive(call, bound, below) if call.receives or call.is_probe else None
        except BaseException:
            _UNFINISHED.extend(sends)
            raise
        for send in sends:
            complete(send)
        return result

    @staticmethod
    def _receive(call: Call, bound: Bound, below: Below) -> Any:
        if call.is_probe or call.is_pickled:  # `irecv` would need the size
            SLEEPER.poll(partial(below, CALLS["Iprobe"], bound))
            return below(call if call.is_probe else CALLS["recv"], bound)
        return complete(below(CALLS["Irecv"], {"recvbuf": None, **bound}), bound.get("status"))


def complete(request: MPI.Request, status: MPI.Status | None = None) -> None:
    """Wait for `request`, asleep if this thread has a `SLEEPER`."""
    try:
        if not SLEEPER.poll(partial(request.Test, status)):
            request.Wait(status)
    except BaseException:
        _UNFINISHED.append(request)
        raise
