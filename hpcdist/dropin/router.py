"""Decide whether a call runs on hpcdist or on the MPI library. `kernels/engine/route.c` repeats the common cases.

The decision has two stages. The first uses only what all ranks necessarily share: the method, the size in bytes, and
the operator with its datatype. It never changes for a communicator, so the same call always gives the same bits. If it
picks hpcdist, all ranks enter hpcdist's same-call check. A rank whose buffers hpcdist cannot use makes that check fail,
and all ranks then call the library after all.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from mpi4py import MPI

from hpcdist.dropin import sizes
from hpcdist.dropin.datatypes import OPERATORS, Datatypes
from hpcdist.dropin.methods import RECVBUF, SENDBUF, Method
from hpcdist.dropin.report import BUFFERS, FASTER, NOT_COVERED, SERVED
from hpcdist.dropin.sizes import Sizes, common, with_method
from hpcdist.dropin.specifications import INVALID, is_in_place, measure
from hpcdist.dropin.survey import IDLE, largest_of, survey
from hpcdist.errors import ArgumentError
from hpcdist.mpi import failures  # its own import of MPI may be what loads this module
from hpcdist.mpi.comm_cache import CommCache, ranks_in
from hpcdist.mpi.world import refuse_lone_world
from hpcdist.util.signals import DeferredSignals

if TYPE_CHECKING:
    from hpcdist.dropin.engine import Engine
    from hpcdist.dropin.hooks import EngineHooks


TOO_MANY = "a rank is exiting, or hpcdist serves too many of its communicators; free those that you no longer need"


class RouterState(NamedTuple):
    """The part of a router that compiled code reads.

    Attributes:
        rank: This rank.
        size: The number of ranks.
        served: The packed sizes that are served, or for which Python has yet to decide.
        otherwise: The path of all other sizes.
        hooks: The compiled engine, if there is one yet.
    """

    rank: int
    size: int
    served: bytes
    otherwise: int
    hooks: EngineHooks | None


class Call(NamedTuple):
    """The properties of a call that are equal on all ranks. `width` is None if hpcdist does not cover the reduction."""

    nbytes: int
    width: int | None
    rounds: bool = False  # whether it is a covered reduction of floats


class _Thread(threading.local):
    is_in_hpcdist = False  # hpcdist's own calls on its private communicators must go to the library


THREAD = _Thread()


class Routers:
    """The routers of one policy. A router is freed together with its communicator.

    Attributes:
        always: Whether hpcdist runs every call that it covers.
        fixed: The sizes that are served whatever their speed, or None to go by speed.
        algorithm: That of the reductions.
        states: Each router's state.
        datatypes: The datatypes and their operators.
    """

    def __init__(self, always: bool, reproducible: bool = False) -> None:
        self.always, self.datatypes = always, Datatypes()
        self.fixed = sizes.EVERY if always else sizes.REDUCTIONS if reproducible else None
        self.algorithm = "reproducible" if reproducible else "auto"
        self.states: CommCache[RouterState] = CommCache()
        self._routers = CommCache(Router.free)
        self._has_datatypes = False

    def of(self, comm: MPI.Intracomm) -> Router | None:
        """Return the router of a communicator, or None if its calls must go to the library. This is local."""
        if THREAD.is_in_hpcdist:
            return None
        if router := self._routers.lookup(comm):
            return router
        if not comm or not MPI.Is_initialized() or MPI.Is_finalized():
            return None
        refuse_lone_world(comm)
        if not self._has_datatypes:
            self.datatypes.fill(orders_floats=self.always)
            self._has_datatypes = True
        return self._routers.store(comm, Router(MPI.Intracomm(comm), self))


class Router:
    """Routes the calls of one communicator. Its ranks communicate only when a call may be served.

    Attributes:
        is_usable: Whether hpcdist may serve the communicator at all.
    """

    def __init__(self, comm: MPI.Intracomm, routers: Routers) -> None:
        """Prepare for `comm`, which must not be wrapped. This does not communicate."""
        self._comm, self._routers, self._rank, self._size = comm, routers, comm.rank, comm.size
        self._engine: Engine | None = None
        self._release = IDLE.add  # module globals may be gone when a communicator is freed at exit
        self._is_surveyed = False
        self._duplications: list[weakref.ref[MPI.Request]] = []
        self._allowed = sizes.EVERY  # narrows so that no call moves from the library to hpcdist
        self._ranks = _world_ranks(comm)
        self._obstacle = _obstacle(self._ranks) if self._size > 1 else ""
        self.is_usable = self._size > 1 and not self._obstacle
        self._use(routers.fixed or sizes.BEFORE_SURVEY)

    def _use(self, served: Sizes) -> None:
        self._sizes = routed = common(served, self._allowed) if self.is_usable else sizes.NONE
        if self.is_usable and not self._is_surveyed and self._allowed is sizes.EVERY:
            routed = with_method(routed, "Reduce", sizes.EVERY)  # `call` must see the first one
        if self._refuses_floats:
            routed = sizes.REDUCTIONS  # `_path` must see them
        otherwise, hooks = FASTER if self.is_usable else NOT_COVERED, self._engine.hooks if self._engine else None
        self._routers.states.store(self._comm, RouterState(self._rank, self._size, routed.packed, otherwise, hooks))

    @property
    def _refuses_floats(self) -> bool:
        return not self.is_usable and bool(self._obstacle) and self._routers.algorithm == "reproducible"

    def disable(self, obstacle: str = "") -> None:
        """Send all further calls to the library. With an `obstacle`, refuse those that must be reproducible."""
        self.is_usable = False
        self._obstacle = obstacle
        self._use(sizes.NONE)

    def free(self) -> None:
        """Give up the engine of the communicator, which is being freed."""
        if self._engine and self._engine.is_reusable:
            self._engine.release_scratch()
            self._release(self._engine)

    def note_duplication(self, request: MPI.Request) -> None:
        """Remember the request of an `Idup` of the communicator, for as long as it is active."""
        self._duplications = [duplication for duplication in self._duplications if duplication()] + [
            weakref.ref(request)
        ]

    def _await_duplications(self) -> None:
        """Wait for the pending `Idup` calls, and leave their requests to the program.

        Open MPI starts their steps as nonblocking collectives whenever it makes progress, so they could match those of
        the survey and the set-up. All ranks have started them, because they precede the current collective.
        """
        while self._duplications:
            reference = self._duplications.pop()
            while (request := reference()) and not request.Get_status():
                pass

    def call(self, method: Method, arguments: dict[str, Any], library: Callable[[], object]) -> int:
        """Run a call on hpcdist or by `library`, and return its path. Collective."""
        try:
            call = self._read(method, arguments)
        except INVALID:
            library()  # raises mpi4py's error
            return BUFFERS
        if (path := self._path(method, call)) != SERVED:
            if method.name == "Reduce" and not self._is_surveyed:  # a table must not change its bits later
                self._allowed = with_method(self._allowed, "Reduce", self._sizes)
                self._use(self._sizes)
            library()
            return path
        with DeferredSignals():
            THREAD.is_in_hpcdist = True
            try:
                path = self._serve(method, call, arguments)
            finally:
                THREAD.is_in_hpcdist = False
            if path != SERVED:
                library()
        return path

    def _read(self, method: Method, arguments: dict[str, Any]) -> Call:
        if not method.collective:
            return Call(0, 1)
        buffers, root = [*arguments.values()], arguments.get("root", 0)
        if not 0 <= root < self._size:
            raise ValueError("no such root")
        has_source = not is_in_place(buffers[SENDBUF]) and (method.root_only != SENDBUF or root == self._rank)
        first = SENDBUF if has_source else RECVBUF
        has_blocks = method.has_blocks[SENDBUF if method.reduces else first]
        measured = measure(buffers[first], self._size if has_blocks else 1)
        if not method.reduces:
            return Call(measured.nbytes, 1)
        operator, plain = OPERATORS.get(arguments["op"].handle), self._routers.datatypes.get(measured.datatype.handle)
        if not (operator and plain and plain.operators & operator.bit):
            return Call(measured.nbytes, None)
        return Call(measured.nbytes, plain.size, rounds=chr(plain.code) in "fdFD")

    def _path(self, method: Method, call: Call) -> int:
        if call.rounds and self._refuses_floats:
            raise ArgumentError(
                f"{method.name} cannot be reproducible on this communicator, because {self._obstacle}. To accept the "
                "MPI library's order of sums instead, leave out the option reproducible"
            )
        if not self._sizes.serves(method, call.nbytes, None if method.reduces else 1):
            return FASTER if self.is_usable else NOT_COVERED
        if call.width is None:
            return NOT_COVERED
        return SERVED if self._sizes.serves(method, call.nbytes, call.width) else FASTER

    def _serve(self, method: Method, call: Call, arguments: dict[str, Any]) -> int:
        if not self._engine:
            self._await_duplications()
        if not self._is_surveyed:
            self._survey()
        if not self._engine and self._path(method, call) == SERVED:
            self._set_up()
        if (path := self._path(method, call)) != SERVED:
            return path
        assert self._engine
        if arguments.get("recvcounts", ()) is None and not is_in_place(arguments["sendbuf"]):  # as mpi4py does
            received = measure(arguments["recvbuf"])
            arguments = arguments | {"recvcounts": self._comm.allgather(received.nbytes // received.datatype.size)}
        return SERVED if self._engine.run(method, arguments, self._routers.algorithm) else BUFFERS

    def _survey(self) -> None:
        result, self._is_surveyed = survey(self._comm, self._ranks), True
        if result.engine:
            self._attach(result.engine)
        elif self._routers.fixed or (result.is_compiled and result.has_table):
            self._set_up()
        else:
            defaults = sizes.ON_ONE_NODE if result.is_one_host else sizes.BETWEEN_NODES
            self._allowed = common(self._allowed, defaults if result.is_compiled else sizes.NONE)
            self._allowed = common(self._allowed, sizes.LARGE if result.is_wasteful else sizes.EVERY)
            self._use(defaults)

    def _set_up(self) -> None:
        """Create an engine, unless some rank cannot have another. Collective."""
        identity = 0
        if not sys.is_finalizing():  # which rules out imports
            from hpcdist.dropin.engine import Engine

            identity = Engine.proposal()
        identity, is_refused = largest_of(self._comm, identity, not identity)
        self.disable(TOO_MANY if is_refused else "its set-up has failed")  # it stays so if the set-up raises an error
        if not is_refused:
            engine, self.is_usable = Engine(self._comm, self._ranks, identity), True
            self._attach(engine)

    def _attach(self, engine: Engine) -> None:
        self._engine = engine
        self._use(self._routers.fixed or engine.sizes)


def _obstacle(world_ranks: Sequence[int]) -> str:
    """Return why hpcdist cannot serve a communicator of several ranks, or "" if it can."""
    if failures.survives():  # a revoked communicator must interrupt its collectives
        return "the MPI library runs all calls under ULFM; start the job without --survive or --with-ft"
    if MPI.UNDEFINED in world_ranks:  # they may run without the drop-in
        return "it has processes from outside MPI.COMM_WORLD; start all ranks with one mpirun"
    return ""


def _world_ranks(comm: MPI.Intracomm) -> Sequence[int]:
    """Return the number in MPI.COMM_WORLD of each rank of `comm`, which may be MPI.UNDEFINED."""
    if comm.Compare(MPI.COMM_WORLD) in (MPI.IDENT, MPI.CONGRUENT):
        return range(comm.size)
    return ranks_in(MPI.COMM_WORLD, comm)
