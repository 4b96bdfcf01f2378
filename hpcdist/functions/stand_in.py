"""The base of the communicators that stand in for mpi4py's while a user's function runs.

Each subclass intercepts some of the `CALLS`, and the others cost nothing. `over` combines subclasses by inheritance.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache
from types import FrameType
from typing import Any, Self

import numpy as np
from mpi4py import MPI

from hpcdist.device import accelerator_of
from hpcdist.device.transfers import on_gpu_of
from hpcdist.functions.calls import CALLS, Call

Bound = dict[str, Any]  # a result of `Call.bind`
Below = Callable[[Call, Bound], Any]  # makes a call on the next stand-in, or on MPI

_DERIVING = "Dup Dup_with_info Idup Idup_with_info Clone Split Split_type Create Create_group Create_cart"


class StandIn(MPI.Intracomm):
    """A communicator whose class names the calls that it `intercepts`. Those derived from it share its attributes."""

    def __init_subclass__(cls, intercepts: Callable[[Call], object] = lambda _: False) -> None:
        for call in filter(intercepts, CALLS.values()):
            setattr(cls, call.name, _intercepted(cls, call))

    @classmethod
    def over(cls, comm: MPI.Intracomm, **attributes: Any) -> Self:
        """Return a communicator with the handle of `comm`, which intercepts before any stand-in that `comm` is."""
        # A program's own subclass may have another constructor, or other kinds of request.
        kinds = type(comm).__mro__
        lower = next(kind for kind in kinds if issubclass(kind, StandIn) or kind.__module__ == MPI.__name__)
        stand_in = _combined(cls, lower)(comm)
        vars(stand_in).update(getattr(comm, "__dict__", {}), **attributes)
        return stand_in

    def hpcdist_stand_in_for(self, duplicate: MPI.Intracomm) -> Self:
        """Return a communicator that intercepts like this one. `hpcdist.explicit` looks for this name."""
        stand_in = type(self)(duplicate)
        vars(stand_in).update(vars(self))
        return stand_in

    def intercept(self, call: Call, bound: Bound, below: Below) -> Any:
        """Make a call that the class intercepts, and return its result."""
        raise NotImplementedError


def _combine(upper: type, lower: type) -> type:
    if issubclass(upper, lower):
        return upper
    return lower if issubclass(lower, upper) else type(upper.__name__, (upper, lower), {})


_combined: Callable[[type, type], Any] = cache(_combine)


def _intercepted(cls: type[StandIn], call: Call) -> Callable[..., Any]:
    def method(comm: StandIn, *arguments: Any, **keywords: Any) -> Any:
        def below(other: Call, bound: Bound) -> Any:
            return getattr(super(cls, comm), other.name)(**other.keywords(bound))

        return cls.intercept(comm, call, call.bind(arguments, keywords), below)

    return method


def _is_hpcdist(caller: FrameType) -> bool:
    """Return whether hpcdist derives a communicator for its own messages, which must not count as the function's."""
    return str(caller.f_globals.get("__name__")).startswith("hpcdist.")


def _deriving(name: str) -> Callable[..., Any]:
    def method(comm: StandIn, *arguments: Any, **keywords: Any) -> Any:
        result = getattr(MPI.Intracomm, name)(comm, *arguments, **keywords)
        if isinstance(result, tuple):  # mpi4py has chosen the class, and MPI may still write the handle
            result[0].__dict__.update(vars(comm))
            return result
        if _is_hpcdist(sys._getframe(1)):
            return MPI.Intracomm(result)
        derived = _combined(type(comm), type(result))(result)
        vars(derived).update(vars(comm))
        return derived

    return method


for _name in _DERIVING.split():
    setattr(StandIn, _name, _deriving(_name))


class Observed(MPI.Request):
    """A request whose own methods call hooks. Those that take a list, such as `MPI.Request.Waitall`, call none.

    Attributes:
        on_end: Gets the status of the completed request.
        is_waived: Runs before a wait, and returns whether to skip that.
    """

    on_end: Callable[[MPI.Status], object] = staticmethod(lambda _: None)
    is_waived: Callable[[], bool] = staticmethod(lambda: False)

    def Wait(self, status: MPI.Status | None = None) -> Any:
        """See `MPI.Request.Wait`."""
        return self.is_waived() or self._complete(super().Wait, status)

    def wait(self, status: MPI.Status | None = None) -> Any:
        """See `MPI.Request.wait`."""
        return None if self.is_waived() else self._complete(super().wait, status)

    def Test(self, status: MPI.Status | None = None) -> bool:
        """See `MPI.Request.Test`."""
        return self._complete(super().Test, status, bool)

    def test(self, status: MPI.Status | None = None) -> tuple[bool, Any]:
        """See `MPI.Request.test`."""
        return self._complete(super().test, status, lambda result: result[0])

    def _complete(self, method: Callable, status: MPI.Status | None, has_ended: Callable = lambda _: True) -> Any:
        status = MPI.Status() if status is None else status
        was_open = bool(self)
        result = method(status)
        if was_open and has_ended(result):
            self.on_end(status)
        return result


class ObservedPersistent(Observed, MPI.Prequest):
    """A persistent request whose `Start` also calls a hook."""

    on_start: Callable[[], object] = staticmethod(lambda: None)

    def Start(self) -> None:
        """See `MPI.Prequest.Start`."""
        self.on_start()
        super().Start()


def observed(request: MPI.Request) -> Any:
    """Return an `Observed` request that replaces `request`."""
    if isinstance(request, Observed):
        return request
    return ObservedPersistent(request) if isinstance(request, MPI.Prequest) else Observed(request)


def is_open(request: MPI.Request) -> bool:
    """Return whether `request` is known to need a wait. A persistent one has the same handle after its wait."""
    return bool(request) and not (isinstance(request, MPI.Prequest) and request.Get_status())


def parts_of(message: Any) -> list[Any]:
    """Return the array of a message in any of mpi4py's notations, and then any count and datatype."""
    return [*message] if isinstance(message, list | tuple) and message else [message]


def copy_of(message: Any) -> Any:
    """Return a complete copy of a NumPy or CuPy message. Return None for others, and for a derived datatype."""
    array, *layout = parts_of(message)
    device = accelerator_of(array)
    is_derived = any(isinstance(each, MPI.Datatype) and not each.is_predefined for each in layout)
    if is_derived or not (device or isinstance(array, np.ndarray)):
        return None
    with on_gpu_of(array):
        copy = array.copy(order="A")
        if device:
            device.current().record().wait()
    return [copy, *layout] if layout else copy
