"""The `MPI.Intracomm` subclass of the drop-in. Importing this module makes no MPI call and does not import NumPy."""

from __future__ import annotations

import atexit
import ctypes
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar, Self

from mpi4py import MPI

from hpcdist.dropin.report import NOT_COVERED, Report

if TYPE_CHECKING:
    from hpcdist.dropin.router import Router

_handleof: Callable[[Any], int] = MPI._handleof
_LIBRARY = MPI.Intracomm
_LIBRARY_ONLY = ("Scan", "Exscan", "Alltoallw")  # so are all nonblocking calls, whose requests must work in `Waitall`


class _NoRouter:
    """Stands in for the router of MPI.COMM_NULL, so that the library reports the error."""

    def serve(self, *_: Any) -> bool:
        return False

    allreduce = serve


class _Routers(dict[int, "Router"]):
    """The routers of one routing policy, by communicator handle. A router is freed together with its communicator."""

    def __init__(self, always: bool, report: Report | None = None) -> None:
        self._always, self._report = always, report
        self._keyval: int | None = None

    def __missing__(self, handle: int) -> Router | _NoRouter:
        from hpcdist.dropin.router import Router

        comm: Any = _LIBRARY.fromhandle(handle)
        if comm == MPI.COMM_NULL:
            return _NoRouter()
        if self._keyval is None:
            self._keyval = MPI.Comm.Create_keyval(delete_fn=lambda _comm, _keyval, key: self.pop(key).free())
        self[handle] = Router(comm, self._always, self._report)
        comm.Set_attr(self._keyval, handle)
        return self[handle]


class WrappedComm(MPI.Intracomm):
    """An intracommunicator whose blocking buffer collectives run on hpcdist where that is faster. See `wrap`.

    `Dup`, `Idup`, `Split`, `Split_type`, `Create` and `Create_group` return communicators of the same class.
    """

    _routers: ClassVar[_Routers] = _Routers(always=False)

    @property
    def unwrapped(self) -> MPI.Intracomm:
        """The same communicator as a plain `MPI.Intracomm`, whose calls all go to the MPI library."""
        return _LIBRARY(self)

    def __reduce__(self) -> Any:
        # mpi4py pickles the world by its name in `mpi4py.MPI`, which the launcher has rebound.
        return (_world, ()) if self is MPI.COMM_WORLD else super().__reduce__()

    def Split(self, color: int = 0, key: int = 0) -> Self:
        """See `MPI.Comm.Split`."""
        return type(self)(_LIBRARY.Split(self, color, key))

    def Split_type(self, split_type: int, key: int = 0, info: MPI.Info = MPI.INFO_NULL) -> Self:
        """See `MPI.Comm.Split_type`."""
        return type(self)(_LIBRARY.Split_type(self, split_type, key, info))

    def Create(self, group: MPI.Group) -> Self:
        """See `MPI.Comm.Create`."""
        return type(self)(_LIBRARY.Create(self, group))

    def Create_group(self, group: MPI.Group, tag: int = 0) -> Self:
        """See `MPI.Intracomm.Create_group`."""
        return type(self)(_LIBRARY.Create_group(self, group, tag))

    def Barrier(self) -> None:
        """See `MPI.Comm.Barrier`."""
        if not self._routers[_handleof(self)].serve("Barrier"):
            _LIBRARY.Barrier(self)

    def Allreduce(self, sendbuf: Any, recvbuf: Any, op: MPI.Op = MPI.SUM) -> None:
        """See `MPI.Comm.Allreduce`."""
        if not self._routers[_handleof(self)].allreduce(sendbuf, recvbuf, op):
            _LIBRARY.Allreduce(self, sendbuf, recvbuf, op)

    def Reduce(self, sendbuf: Any, recvbuf: Any, op: MPI.Op = MPI.SUM, root: int = 0) -> None:
        """See `MPI.Comm.Reduce`."""
        if not self._routers[_handleof(self)].serve("Reduce", sendbuf, recvbuf, op, root):
            _LIBRARY.Reduce(self, sendbuf, recvbuf, op, root)

    def Reduce_scatter_block(self, sendbuf: Any, recvbuf: Any, op: MPI.Op = MPI.SUM) -> None:
        """See `MPI.Comm.Reduce_scatter_block`."""
        if not self._routers[_handleof(self)].serve("Reduce_scatter_block", sendbuf, recvbuf, op):
            _LIBRARY.Reduce_scatter_block(self, sendbuf, recvbuf, op)

    def Reduce_scatter(self, sendbuf: Any, recvbuf: Any, recvcounts: Any = None, op: MPI.Op = MPI.SUM) -> None:
        """See `MPI.Comm.Reduce_scatter`."""
        if not self._routers[_handleof(self)].serve("Reduce_scatter", sendbuf, recvbuf, recvcounts, op):
            _LIBRARY.Reduce_scatter(self, sendbuf, recvbuf, recvcounts, op)

    def Bcast(self, buf: Any, root: int = 0) -> None:
        """See `MPI.Comm.Bcast`."""
        if not self._routers[_handleof(self)].serve("Bcast", buf, root):
            _LIBRARY.Bcast(self, buf, root)

    def Gather(self, sendbuf: Any, recvbuf: Any, root: int = 0) -> None:
        """See `MPI.Comm.Gather`."""
        if not self._routers[_handleof(self)].serve("Gather", sendbuf, recvbuf, root):
            _LIBRARY.Gather(self, sendbuf, recvbuf, root)

    def Gatherv(self, sendbuf: Any, recvbuf: Any, root: int = 0) -> None:
        """See `MPI.Comm.Gatherv`."""
        if not self._routers[_handleof(self)].serve("Gatherv", sendbuf, recvbuf, root):
            _LIBRARY.Gatherv(self, sendbuf, recvbuf, root)

    def Scatter(self, sendbuf: Any, recvbuf: Any, root: int = 0) -> None:
        """See `MPI.Comm.Scatter`."""
        if not self._routers[_handleof(self)].serve("Scatter", sendbuf, recvbuf, root):
            _LIBRARY.Scatter(self, sendbuf, recvbuf, root)

    def Scatterv(self, sendbuf: Any, recvbuf: Any, root: int = 0) -> None:
        """See `MPI.Comm.Scatterv`."""
        if not self._routers[_handleof(self)].serve("Scatterv", sendbuf, recvbuf, root):
            _LIBRARY.Scatterv(self, sendbuf, recvbuf, root)

    def Allgather(self, sendbuf: Any, recvbuf: Any) -> None:
        """See `MPI.Comm.Allgather`."""
        if not self._routers[_handleof(self)].serve("Allgather", sendbuf, recvbuf):
            _LIBRARY.Allgather(self, sendbuf, recvbuf)

    def Allgatherv(self, sendbuf: Any, recvbuf: Any) -> None:
        """See `MPI.Comm.Allgatherv`."""
        if not self._routers[_handleof(self)].serve("Allgatherv", sendbuf, recvbuf):
            _LIBRARY.Allgatherv(self, sendbuf, recvbuf)

    def Alltoall(self, sendbuf: Any, recvbuf: Any) -> None:
        """See `MPI.Comm.Alltoall`."""
        if not self._routers[_handleof(self)].serve("Alltoall", sendbuf, recvbuf):
            _LIBRARY.Alltoall(self, sendbuf, recvbuf)

    def Alltoallv(self, sendbuf: Any, recvbuf: Any) -> None:
        """See `MPI.Comm.Alltoallv`."""
        if not self._routers[_handleof(self)].serve("Alltoallv", sendbuf, recvbuf):
            _LIBRARY.Alltoallv(self, sendbuf, recvbuf)


class AlwaysWrappedComm(WrappedComm):
    """A wrapped communicator that runs every covered call on hpcdist, even where the MPI library is faster."""

    _routers = _Routers(always=True)


def wrap(comm: MPI.Intracomm, *, always: bool = False) -> WrappedComm:
    """Return `comm` as an `MPI.Intracomm` whose blocking buffer collectives run on hpcdist where that is faster.

    All other calls go to the MPI library. The result is the same MPI communicator, not a duplicate, and wrapping does
    not communicate. For each collective, either all ranks or none must use a wrapped communicator with equal `always`.

    Args:
        comm: An mpi4py intracommunicator. The methods of a subclass, such as those of `MPI.Cartcomm`, are not kept.
        always: Use hpcdist for every call that it covers. Small rooted collectives then synchronize the ranks.

    Raises:
        TypeError: If `comm` is not an intracommunicator.
    """
    if not isinstance(comm, MPI.Intracomm):
        raise TypeError(f"comm must be an mpi4py intracommunicator, not {type(comm).__name__}.")
    wrapped = AlwaysWrappedComm() if always else WrappedComm()
    # Copy the handle directly: the copy constructor calls MPI, which the program may not have initialized yet.
    ctypes.memmove(MPI._addressof(wrapped), MPI._addressof(comm), MPI._sizeof(comm))
    return wrapped


def replace_world(always: bool, report: bool) -> None:
    """Rebind `MPI.COMM_WORLD` to a wrapped communicator. With `report`, count the calls and print them at exit."""
    if report:
        counts = Report()
        atexit.register(counts.print_on_rank_0)
        WrappedComm._routers, AlwaysWrappedComm._routers = _Routers(False, counts), _Routers(True, counts)
        nonblocking = {f"I{name.lower()}" for name in (*_LIBRARY_ONLY, *vars(WrappedComm))} & {*dir(_LIBRARY)}
        for method in (*_LIBRARY_ONLY, *nonblocking):
            setattr(WrappedComm, method, _counted(method, counts))
    MPI.COMM_WORLD = wrap(MPI.COMM_WORLD, always=always)  # type: ignore[misc]


def _counted(method: str, report: Report) -> Callable[..., Any]:
    def counted(self: WrappedComm, *arguments: Any, **keywords: Any) -> Any:
        report.count(method, NOT_COVERED)
        return getattr(_LIBRARY, method)(self, *arguments, **keywords)

    return counted


def _world() -> MPI.Intracomm:
    return MPI.COMM_WORLD
