"""Build the collective methods of the drop-in's communicators."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, update_wrapper, wraps
from time import perf_counter_ns
from typing import Any, NamedTuple

from mpi4py import MPI

from hpcdist.dropin.datatypes import OPERATORS, Datatypes, Operator, PlainType
from hpcdist.dropin.hooks import EngineHooks
from hpcdist.dropin.methods import SIZED, SLOTS, UNSIZED, Method
from hpcdist.dropin.objects import allreduce_method
from hpcdist.dropin.report import FASTER, NOT_COVERED, CallReport, nbytes_of
from hpcdist.dropin.router import THREAD, Routers, RouterState
from hpcdist.kernels.extension import ENGINE, load

# The collectives that always go to the library. Nonblocking ones do so because their requests must work in `Waitall`.
_BLOCKING = ("Scan", "Exscan", "Alltoallw")
_OF_OBJECTS = ("barrier", "bcast", "gather", "scatter", "allgather", "alltoall", "reduce", "scan", "exscan")
_NONBLOCKING = [f"I{name.lower()}" for name in (*_BLOCKING, *(method.name for method in (*SIZED, *UNSIZED)))]
UNCOVERED = (*_BLOCKING, *_OF_OBJECTS, *_NONBLOCKING)

# mpi4py's own methods, taken before `startup` replaces any.
LIBRARY = {
    name: getattr(MPI.Intracomm, name)
    for name in (*UNCOVERED, "allreduce", *(method.name for method in (*SIZED, *UNSIZED)))
}


def methods_for(routers: Routers, report: CallReport | None) -> dict[str, Any]:
    """Return the methods that replace mpi4py's, by name. Those that would only call the library are left out."""
    methods = {method.name: _routed(method, routers, report) for method in SIZED}
    if routers.always or report:
        methods |= {method.name: _in_python(method, routers, report) for method in UNSIZED}
    if report:
        methods |= {name: report.timed(name, LIBRARY[name], lambda: THREAD.is_in_hpcdist) for name in UNCOVERED}
    if MPI.get_vendor()[0] == "Open MPI":
        methods |= {name: _duplicating(getattr(MPI.Comm, name), routers) for name in ("Idup", "Idup_with_info")}
    methods["Revoke"] = _revoking(MPI.Comm.Revoke, routers)
    buffer_method = partial(_call, SIZED[0], routers) if report else methods["Allreduce"]
    return methods | {"allreduce": allreduce_method(routers, report, buffer_method)}


def _duplicating(library: Callable[..., Any], routers: Routers) -> Callable[..., Any]:
    """Return a nonblocking constructor of mpi4py that also passes its request to the router."""

    @wraps(library)
    def duplicate(comm: MPI.Intracomm, /, *arguments: Any, **keywords: Any) -> Any:
        copy, request = library(comm, *arguments, **keywords)
        if router := routers.of(comm):
            router.note_duplication(request)
        return copy, request

    return duplicate


def _revoking(library: Callable[[MPI.Comm], None], routers: Routers) -> Callable[[MPI.Intracomm], None]:
    """Return a `Revoke` after which all calls go to the library, which raises its error for them."""

    @wraps(library)
    def revoke(comm: MPI.Intracomm, /) -> None:
        router = routers.of(comm)
        library(comm)
        if router:
            router.disable()

    return revoke


def _call(method: Method, routers: Routers, comm: MPI.Intracomm, /, *arguments: Any, **keywords: Any) -> int:
    """Run one call, and return its path."""
    library = partial(LIBRARY[method.name], comm, *arguments, **keywords)
    path, router = FASTER, None
    if method.collective or routers.always:
        try:
            bound, path = method.bind(arguments, keywords), NOT_COVERED
        except (KeyError, TypeError):
            pass  # mpi4py raises its own error below
        else:
            router = routers.of(comm)
    if router:
        return router.call(method, bound, library)
    library()
    return path


def _in_python(method: Method, routers: Routers, report: CallReport | None) -> Callable[..., None]:
    def function(comm: MPI.Intracomm, /, *arguments: Any, **keywords: Any) -> None:
        began = perf_counter_ns()
        path = _call(method, routers, comm, *arguments, **keywords)
        if report and not THREAD.is_in_hpcdist:
            report.record(method.name, path, nbytes_of(*arguments, *keywords.values()), perf_counter_ns() - began)

    return update_wrapper(function, LIBRARY[method.name])


class RouteSource(NamedTuple):
    """What compiled code needs to route the calls of one method.

    Attributes:
        function: The same method in Python, for any unusual call.
        library: mpi4py's method.
        record: None, or a function of a call's path, bytes and nanoseconds.
        states: The state of each communicator's router.
        datatypes: The datatypes and their operators.
        handle_offset: The place of the handle in mpi4py's objects, in bytes.
        handle_size: Its size.
        number: The method's index in `SIZED`.
        collective: hpcdist's name for it, or None if only Python can run it.
        algorithm: The algorithm.
        names: The method's parameters after `self`.
        slots: The value in `SLOTS` of each.
        sends_blocks: With the next two, as in `Method`.
        no_op: The operator's name for a method that does not reduce. The other defaults are what their names say.
    """

    function: Callable[..., None]
    library: Callable[..., None]
    record: Callable[[int, int, int], None] | None
    states: dict[int, RouterState]
    datatypes: Datatypes
    handle_offset: int
    handle_size: int
    number: int
    collective: str | None
    algorithm: str
    names: tuple[str, ...]
    slots: bytes
    sends_blocks: bool
    receives_blocks: bool
    root_only: int
    no_op: str = "sum"
    operators: dict[int, Operator] = OPERATORS
    sum: MPI.Op = MPI.SUM
    in_place: object = MPI.IN_PLACE
    comm_class: type = MPI.Intracomm
    datatype_class: type = MPI.Datatype
    state_class: type = RouterState
    hooks_class: type = EngineHooks
    operator_class: type = Operator
    plain_type_class: type = PlainType


def _routed(method: Method, routers: Routers, report: CallReport | None) -> Callable[..., None]:
    """Return a method that takes the common forms of its arguments to the library or the engine in compiled code."""
    function, library = _in_python(method, routers, report), LIBRARY[method.name]
    if (extension := load(ENGINE).module) is None:
        return function
    world = MPI.COMM_WORLD
    source = RouteSource(
        function,
        library,
        record=partial(report.record, method.name) if report else None,
        states=routers.states,
        datatypes=routers.datatypes,
        handle_offset=MPI._addressof(world) - id(world),
        handle_size=MPI._sizeof(world),
        number=SIZED.index(method),
        collective=None if "recvcounts" in method.parameters else method.collective,
        algorithm=routers.algorithm if method.reduces else "auto",
        names=method.parameters,
        slots=bytes(SLOTS[name] for name in method.parameters),
        sends_blocks=method.has_blocks[0],
        receives_blocks=method.has_blocks[1],
        root_only=method.root_only,
    )
    return update_wrapper(extension.Route(source), library)
