"""Give communicators the drop-in's methods. Importing this module makes no MPI call and does not import NumPy."""

from __future__ import annotations

import ctypes
import gc
from collections.abc import Callable
from functools import cache, wraps
from typing import Any, ClassVar, TypeVar, overload

from mpi4py import MPI

from hpcdist.dropin.dispatch import LIBRARY, methods_for
from hpcdist.dropin.report import CallReport
from hpcdist.dropin.router import Routers
from hpcdist.mpi.world import guard

Comm = TypeVar("Comm", bound=MPI.Intracomm)
WithTopology = TypeVar("WithTopology", bound=MPI.Topocomm)

# The methods for which mpi4py returns one of its own classes, and not that of `self`.
CONSTRUCTORS = (
    *("Split", "Split_type", "Create", "Create_group"),
    *("Create_cart", "Sub", "Create_graph", "Create_dist_graph", "Create_dist_graph_adjacent"),
)
BASES = (MPI.Cartcomm, MPI.Graphcomm, MPI.Distgraphcomm, MPI.Intracomm)


class Policy:
    """The routers and the classes of all communicators that are wrapped with the same options."""

    report: ClassVar[CallReport | None] = None  # of the whole process

    def __init__(self, always: bool, reproducible: bool = False) -> None:
        self._options, self.routers = (always, reproducible), Routers(always, reproducible)
        self.methods = methods_for(self.routers, self.report)
        self._classes: dict[type, type] = {}

    def wrap(self, comm: Comm) -> Comm:
        """Return `comm` as an instance of this policy's class for its topology."""
        base = _base_of(comm)
        if base not in self._classes:
            created = {name: self._wrapping(getattr(base, name)) for name in CONSTRUCTORS if hasattr(base, name)}
            members = {**LIBRARY, **self.methods, **created, "_options": self._options, "__module__": __name__}
            self._classes.setdefault(base, type(f"Wrapped{base.__name__}", (WrappedComm, base), members))
        wrapped = self._classes[base]()
        # Copy the handle directly: the copy constructor calls MPI, which the program may not have initialized yet.
        ctypes.memmove(MPI._addressof(wrapped), MPI._addressof(comm), MPI._sizeof(comm))
        wrapped._is_constant = comm is MPI.COMM_WORLD or comm is MPI.COMM_SELF or getattr(comm, "_is_constant", False)
        return wrapped

    def _wrapping(self, constructor: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(constructor)
        def create(*arguments: Any, **keywords: Any) -> Any:
            return self.wrap(constructor(*arguments, **keywords))

        return create


@cache
def policy(always: bool, reproducible: bool) -> Policy:
    """Return the process's policy for the options of `wrap`."""
    return Policy(always, reproducible)


def _base_of(comm: MPI.Intracomm) -> type:
    return next(base for base in BASES if isinstance(comm, base))


@cache
def _library_class(base: type) -> type:
    """Return a class like `base` with mpi4py's own methods."""
    is_replaced = any(getattr(base, name) is not method for name, method in LIBRARY.items())
    return type(f"Library{base.__name__}", (base,), dict(LIBRARY)) if is_replaced else base


def _unwrapped(self: MPI.Intracomm) -> MPI.Intracomm:
    """The same communicator, but all its calls go to the MPI library."""
    return _library_class(_base_of(self))(self)


class WrappedComm(MPI.Intracomm):
    """The base class of the communicators that `wrap` returns."""

    _options = False, False
    _is_constant = False
    unwrapped = property(_unwrapped)

    def free(self) -> None:
        """See `MPI.Comm.free`, which does nothing to MPI.COMM_WORLD and MPI.COMM_SELF."""
        if not self._is_constant:
            super().free()

    def __reduce__(self) -> Any:
        plain = next((predefined for predefined in (MPI.COMM_WORLD, MPI.COMM_SELF) if self == predefined), None)
        return _unpickled, (plain or _base_of(self)(self), *self._options)


def _unpickled(comm: MPI.Intracomm, always: bool, reproducible: bool = False) -> MPI.Intracomm:
    return wrap(comm, always=always, reproducible=reproducible)


@overload
def wrap(comm: WithTopology, *, always: bool = ..., reproducible: bool = ...) -> WithTopology: ...  # type: ignore[overload-overlap]
@overload
def wrap(comm: MPI.Comm, *, always: bool = ..., reproducible: bool = ...) -> WrappedComm: ...
def wrap(comm: MPI.Comm, *, always: bool = False, reproducible: bool = False) -> MPI.Comm:
    """Return `comm` as a communicator whose blocking collectives run on hpcdist where that is faster.

    All other calls go to the MPI library. The result is the same MPI communicator, not a duplicate, and wrapping does
    not communicate. For each collective, either all ranks or none must use a wrapped communicator with equal options.
    The result's attribute `unwrapped` is the communicator without hpcdist.

    Intracommunicators that are created from the result are wrapped too, except through `f2py`, `fromhandle` or `Merge`.

    Between nodes, only all-reduces above 64 KiB run on hpcdist by default. On one node, these calls do:

    - `Allreduce` and `Reduce_scatter_block` of any size;
    - `allreduce` of NumPy arrays with `MPI.SUM`, from 16 KiB, and then without overflow warnings;
    - `Allgather` and `Alltoall` up to 256 KiB per rank;
    - `Reduce` above 64 KiB, and `Scatter` above 64 KiB per rank;
    - `Reduce_scatter` above 256 KiB.

    A selection table in rank 0's HPCDIST_SELECTION changes these sizes, but not for `Barrier` or methods that end in
    `v`.

    The library keeps nonblocking calls, scans, `Alltoallw`, other Python objects, derived datatypes, device memory,
    user-defined operators, `MINLOC` and `MAXLOC`, and all calls under ULFM or without the C extension. `MAX` and `MIN`
    of floats need `always`, because libraries differ on NaN. Do not pass device memory through
    `MPI.buffer.fromaddress`, where hpcdist cannot recognize it.

    Each communicator takes 788 KiB of shared memory per rank, and between nodes keeps up to 64 MiB of scratch memory.
    Its first call on hpcdist needs the GIL, and may include the time to load hpcdist. Calls advance your pending sends
    and receives, but a tight loop of calls that never wait does so only every few milliseconds. Signal handlers run
    when a call has ended, and `Revoke` does not interrupt one. Profilers see point-to-point messages instead of
    collectives.

    Args:
        comm: An mpi4py intracommunicator. A Cartesian or graph communicator keeps its methods; those of any other
            subclass are not kept.
        always: Use hpcdist for every call that it covers. Small rooted collectives then synchronize the ranks.
        reproducible: Run every reduction that hpcdist covers with `algorithm="reproducible"`. Unless `always` is set,
            all other calls go to the library. Where hpcdist cannot serve the communicator, as under ULFM, such a
            reduction of floats raises `ArgumentError` on all ranks.

    Raises:
        TypeError: If `comm` is not an intracommunicator.
    """
    guard(comm)
    if not isinstance(comm, MPI.Intracomm):
        raise TypeError(f"comm must be an mpi4py intracommunicator, not {type(comm).__name__}.")
    return policy(bool(always), bool(reproducible)).wrap(comm)


def replace_methods(always: bool, reproducible: bool) -> None:
    """Give `MPI.Intracomm` itself the drop-in's methods.

    Communicators then keep their identity and class, however the program obtains them. Python refuses to set the
    attributes of an extension type, so this writes to the type's dictionary and invalidates its method cache.
    """
    (members,) = gc.get_referents(vars(MPI.Intracomm))
    members.update(policy(always, reproducible).methods, unwrapped=property(_unwrapped))
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(MPI.Intracomm))
    _library_class.cache_clear()
