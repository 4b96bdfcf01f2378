"""Run code that calls MPI itself as a case of a sweep: `hpcdist.explicit`, or a user's function of (comm, buffer)."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from mpi4py import MPI

from hpcdist import explicit
from hpcdist.device import Accelerator
from hpcdist.sweep.collectives import ALLREDUCE, EXPLICIT, EXPLICIT_MAIN
from hpcdist.util.user_code import load_function

Function = Callable[[MPI.Intracomm, Any], Any]


def functions_of(name: str, collective: str = ALLREDUCE) -> tuple[Function, ...]:
    """Return the functions that make up a call of the algorithm `name`.

    Raises:
        ValueError: If a user's function cannot be loaded, or does not take a communicator and a buffer.
    """
    own_name = name.removeprefix(EXPLICIT)
    if name in EXPLICIT_MAIN:
        phases = explicit.ALGORITHMS[own_name]
        return {ALLREDUCE: phases, "reduce_scatter": phases[:1], "allgather": phases[1:]}[collective]
    try:
        function = load_function(own_name)
        inspect.signature(function).bind("comm", "buffer")
    except SystemExit:
        raise ValueError(f"{name}: the file exits as it is imported; guard its main program by __name__") from None
    except TypeError as error:
        raise ValueError(f"{name} must be a function of (comm, buffer): {error}") from None
    return (function,)


def call(
    name: str, collective: str, comm: MPI.Intracomm, buffer: Any, device: Accelerator | None
) -> Callable[[], None]:
    """Return a function that runs the algorithm `name` on `buffer` until its result is ready."""
    functions = functions_of(name, collective)

    def run() -> None:
        try:
            for function in functions:
                function(comm, buffer)
        except (Exception, SystemExit) as error:  # the sweep would take some of these for an end on all ranks
            raise RuntimeError(f"{name} has failed on {buffer.size} elements of {buffer.dtype}") from error
        if device:
            device.current().record().wait()

    return run


def own_part(name: str, comm: MPI.Intracomm, buffer: Any) -> slice:
    """Return the part of `buffer` that this rank has between the phases of `name`. This reduces it. Collective."""
    (scatter_reduce,) = functions_of(name, "reduce_scatter")
    part: slice = scatter_reduce(comm, buffer)
    return part
