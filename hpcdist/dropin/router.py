"""Decide whether a call of a wrapped communicator runs on hpcdist or on the MPI library.

The decision has two stages. The first uses only what all ranks necessarily share: the method, the operator, the size
in bytes, and the number of earlier calls. If it picks hpcdist, all ranks enter hpcdist's same-call check. A rank whose
buffers hpcdist cannot use makes that check fail, and all ranks then call the library after all.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.blocking import BlockingCalls
from hpcdist.dropin import requests
from hpcdist.dropin.messages import INVALID
from hpcdist.dropin.report import BUFFERS, FASTER, NOT_COVERED, SERVED, Report
from hpcdist.dropin.requests import DTYPES, OPS, Position, Request
from hpcdist.executor.unbound.arguments import REFUSED
from hpcdist.kernels.reduce import LOGICAL
from hpcdist.mpi.failures import survives
from hpcdist.transport.mpi import MpiTransport
from hpcdist.util import watchdog

# The size in bytes (see `Request.nbytes`) above which hpcdist is faster, for each method that ever is. The limits are
# ends of size classes, because the compiled entry of `Allreduce` serves every size of a class that it knows.
ON_ONE_NODE = {"Allreduce": -1, "Reduce": 1 << 20, "Reduce_scatter": 1 << 17, "Reduce_scatter_block": 1 << 15}
if MPI.get_vendor()[0] != "Intel MPI":  # which copies large blocks up to twice as fast
    ON_ONE_NODE |= dict.fromkeys(("Allgather", "Alltoall", "Bcast", "Gather", "Scatter"), 1 << 20)
BETWEEN_NODES = {"Allreduce": 1 << 16}

MAX_SERVED = 64  # communicators per process; each takes up to three of the library's, of which MPICH has 2048
SHORT_LIVED = 8  # calls that another communicator than the world leaves to the library, as set-up takes milliseconds
WORTH_SET_UP = 1 << 22  # bytes; a call of this size does not wait for those

_served: set[Router] = set()


class Router:
    """Routes the calls of one communicator. hpcdist is set up when the first call needs it."""

    def __init__(self, comm: MPI.Intracomm, always: bool, report: Report | None) -> None:
        """Prepare for `comm`, which must not be wrapped. This does not communicate."""
        self._comm, self._always, self._report = comm, always, report
        self._at = Position(comm.rank, comm.size)
        self._limits = ON_ONE_NODE  # until the set-up has shown where the ranks are
        self._calls: BlockingCalls | None = None
        self._enter: Callable[..., int] = lambda *_: REFUSED
        self._usable = comm.size > 1 and not survives()  # a revoked communicator must interrupt its collectives
        self._calls_to_skip = 0 if always or comm == MPI.COMM_WORLD else SHORT_LIVED

    def free(self) -> None:
        """Release what hpcdist holds for the communicator, which is being freed."""
        _served.discard(self)
        if self._calls and not MPI.Is_finalized():
            self._calls.transport.free()

    def allreduce(self, sendbuf: Any, recvbuf: Any, op: Any) -> bool:
        """Like `serve` for `Allreduce`, but take the common forms of its arguments straight to compiled code."""
        try:
            if sendbuf is MPI.IN_PLACE:
                buffer, out = _plain(recvbuf) if type(recvbuf) is list else recvbuf, None
            elif type(recvbuf) is list:
                buffer, out = _plain(sendbuf), _plain(recvbuf)
            else:
                buffer, out = sendbuf, recvbuf
            name = OPS[op.handle]
        except (AttributeError, KeyError, TypeError, ValueError):
            return self.serve("Allreduce", sendbuf, recvbuf, op)
        is_valid = out is not None or sendbuf is MPI.IN_PLACE
        code = self._enter("allreduce", buffer, out, name, "auto", 0) if is_valid else REFUSED
        if code == REFUSED:
            return self.serve("Allreduce", sendbuf, recvbuf, op)
        ran = not code or self._finish(code, (buffer, out))
        if self._report:
            self._report.count("Allreduce", SERVED if ran else BUFFERS)
        return ran

    def serve(self, method: str, *arguments: Any) -> bool:
        """Run the mpi4py method on hpcdist if all ranks can and should, and return whether they did. Collective."""
        path = self._path(method, arguments)
        if self._report:
            self._report.count(method, path)
        return path is SERVED

    def _path(self, method: str, arguments: tuple) -> str:
        if not self._usable:
            return NOT_COVERED
        if not self._always and (method not in self._limits or _is_at_most(self._limits[method], method, arguments)):
            return FASTER
        try:
            request: Request | None = getattr(requests, method.lower())(self._at, *arguments)
        except INVALID:
            return BUFFERS  # the library raises the error
        if request is None:
            return NOT_COVERED
        if self._calls is None and self._is_faster(method, request):
            self._calls_to_skip -= 1
            if self._calls_to_skip < 0 or request.nbytes >= WORTH_SET_UP:
                self._set_up()
        if self._calls is None or not self._is_faster(method, request):
            return FASTER if self._usable else NOT_COVERED
        if request.prepare is None:
            self._calls.same_call()
            return BUFFERS
        given, finish = request.prepare()
        if not self._calls.attempt(given):
            return BUFFERS
        finish()
        return SERVED

    def _is_faster(self, method: str, request: Request) -> bool:
        if self._always:
            return True
        return method in self._limits and request.nbytes > self._limits[method] and request.op not in LOGICAL

    def _set_up(self) -> None:
        """Set hpcdist up on a private communicator, unless some rank serves too many already. Collective."""
        has_room = np.array([len(_served) < MAX_SERVED])
        self._comm.Allreduce(MPI.IN_PLACE, has_room, MPI.LAND)
        self._usable = bool(has_room[0])
        if not self._usable:
            return
        private: Any = self._comm.Split()  # unlike Dup, this does not call the program's attribute callbacks
        with watchdog.only_on_request():
            calls = BlockingCalls(MpiTransport(private), zero_copy=False)
            private.Free()
            self._calls = calls
            _served.add(self)
            calls.read_table()
        self._enter, self._finish = calls.enter, calls.executor.finish
        if not calls.is_one_node:
            self._limits = BETWEEN_NODES if calls.executor.compiled and len(set(calls.transport.topology)) > 1 else {}


def _plain(specification: Any) -> Any:
    """Return the array of `[array, datatype]` if the datatype is the array's own. Otherwise raise an exception."""
    if type(specification) is not list:
        raise TypeError
    array, datatype = specification
    if DTYPES[datatype.handle] != array.dtype or datatype == MPI.BYTE:
        raise TypeError
    return array


def _is_at_most(limit: int, method: str, arguments: tuple) -> bool:
    """Return True if one plain array shows that a call's routed size is at most `limit` bytes.

    This spares small calls the time to read their specifications. It uses no argument that MPI ignores.
    """
    first, second = (arguments[1], arguments[0]) if method == "Scatter" else arguments[:2]
    specification = second if first is MPI.IN_PLACE else first
    if type(specification) is list and len(specification) == 2:
        specification, datatype = specification
        if type(datatype) is not MPI.Datatype or not datatype.is_predefined:
            return False
    return type(specification) is np.ndarray and specification.nbytes <= limit
