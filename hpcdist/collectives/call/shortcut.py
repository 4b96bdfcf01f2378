"""Put compiled code in front of a public blocking call, because a Python frame costs as much as a small all-reduce."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import update_wrapper
from inspect import Parameter, signature
from typing import Any, NamedTuple, TypeVar, cast

from mpi4py import MPI

from hpcdist.collectives.agree.arguments import Holds
from hpcdist.collectives.call.blocking import ENGINES, complete
from hpcdist.device.paths import AUTO
from hpcdist.kernels.extension import ENGINE, load

F = TypeVar("F", bound=Callable[..., Any])

# The values that compiled code collects, in its order, with their defaults. The last stands for all other parameters.
SLOTS = {
    "collective": None,
    "buffer": None,
    "out": None,
    "op": "sum",
    "algorithm": AUTO,
    "root": 0,
    "comm": ...,
    "": None,
}


class ShortcutSource(NamedTuple):
    """The description of a blocking call from which the C extension builds its fast path.

    Attributes:
        function: The call in Python.
        complete: Finishes a call that the engine has begun.
        engines: The engine of each communicator.
        comm_type: The class of communicators.
        handle_offset: The place of the handle in such an object, in bytes.
        handle_size: Its size.
        names: The parameters of `function`.
        slots: The index in `SLOTS` of each.
        positional: The number of parameters that may be passed by position.
        defaults: The default of each slot, or `...` if it is required.
        returns: How much of `buffer` a call without `out` returns.
    """

    function: Callable[..., Any]
    complete: Callable[..., object]
    engines: dict[int, Any]
    comm_type: type
    handle_offset: int
    handle_size: int
    names: tuple[str, ...]
    slots: bytes
    positional: int
    defaults: tuple
    returns: Holds


def with_shortcut(returns: Holds) -> Callable[[F], F]:
    """Return a decorator for a blocking call, which without `out` returns that much of `buffer`.

    The function itself runs only if the C extension is missing, or has no entry for the arguments as they are.
    """

    def decorate(function: F) -> F:
        if (extension := load(ENGINE).module) is None:
            return function
        parameters, order = signature(function).parameters, [*SLOTS]
        own = {
            name: ... if parameter.default is parameter.empty else parameter.default
            for name, parameter in parameters.items()
        }
        defaults = {name: own.get(name, value) for name, value in SLOTS.items()}
        defaults["collective"] = sys.intern(function.__name__)
        slots = bytes(order.index(name if name in SLOTS else "") for name in parameters)
        positional = sum(parameter.kind is Parameter.POSITIONAL_OR_KEYWORD for parameter in parameters.values())
        comm = MPI.COMM_SELF
        source = ShortcutSource(
            function,
            complete,
            ENGINES,
            MPI.Intracomm,
            handle_offset=MPI._addressof(comm) - id(comm),
            handle_size=MPI._sizeof(comm),
            names=(*parameters,),
            slots=slots,
            positional=positional,
            defaults=(*defaults.values(),),
            returns=returns,
        )
        return cast(F, update_wrapper(extension.Shortcut(source), function))

    return decorate
