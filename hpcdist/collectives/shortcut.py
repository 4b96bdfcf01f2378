"""Put compiled code in front of a public blocking call, because a Python frame costs as much as a small all-reduce."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import update_wrapper
from inspect import Parameter, signature
from typing import Any, TypeVar, cast

from mpi4py import MPI

from hpcdist.collectives.arguments import Holds
from hpcdist.collectives.blocking import ENGINES, complete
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
        lookup = ENGINES, MPI.Intracomm, MPI._addressof(comm) - id(comm), MPI._sizeof(comm)
        how = (*parameters,), slots, positional, (*defaults.values(),), returns
        return cast(F, update_wrapper(extension.Shortcut(function, complete, lookup, *how), function))

    return decorate
