"""The state and attributes of a simulated communicator, apart from its messages and collectives."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Self

from hpcdist.functions.simulated.groups import CONGRUENT, IDENT, Group
from hpcdist.functions.simulated.handles import Handle, MpiError
from hpcdist.functions.simulated.requests import UNDEFINED
from hpcdist.functions.simulated.stubs import c_int
from hpcdist.functions.simulated.world import current, unsupported

WORLD, SELF, GIVEN = "world", "self", "given"  # the communicators that each `World` has from its start
PREDEFINED = (WORLD, SELF, None, GIVEN)  # in the order of their handles
KEYVAL_INVALID = -1
TAG_UB = 0  # the key of that attribute
LARGEST_TAG = 32767  # all that the standard promises


class _Callbacks(NamedTuple):
    """The callbacks that copy and delete the attributes of one key."""

    copy: Callable[..., Any] | bool | None
    delete: Callable[..., Any] | bool | None


@dataclass
class Local:
    """One rank's state for a communicator. `kind` is the class of the objects that MPI returns for it."""

    kind: type[Communicator]
    handle: int
    topology: Any = None
    name: str = ""
    attributes: dict[int, Any] = field(default_factory=dict)


class Context:
    """The shared state of one communicator's ranks. `members` are their numbers in the world.

    Attributes:
        meetings: The unfinished collectives, by their number.
        collectives: How many collectives each rank has started.
        subgroups: The contexts in which some of the ranks meet for `Create_group`.
        locals: What each member keeps for itself.
        freed: The members that have freed the communicator.
    """

    def __init__(self, members: Sequence[int]) -> None:
        self.members = tuple(members)
        self.ranks = {member: rank for rank, member in enumerate(members)}
        self.meetings: dict[int, Any] = {}
        self.collectives = [0] * len(members)
        self.subgroups: dict[object, Context] = {}
        self.locals: dict[int, Local] = {}
        self.freed: set[int] = set()


class _Tables:
    """One rank's communicators by their handles, and its keys of attributes, of which the first is `TAG_UB`."""

    def __init__(self) -> None:
        self.handles: dict[int, Context | str | None] = dict(enumerate(PREDEFINED))
        self.keyvals = [_Callbacks(True, None)]


def _checked_keyval(keyval: int, least: int = TAG_UB + 1) -> int:
    if not least <= c_int(keyval) < len(current().state(_Tables).keyvals):
        raise MpiError(f"MPI_ERR_KEYVAL: the key {keyval} is invalid")
    return c_int(keyval)


class Communicator(Handle):
    """The local calls of `MPI.Comm`. Its target is a `Context`, or one of `PREDEFINED`, which any `World` can use."""

    _plain: type[Communicator]  # the class of the predefined communicators
    _topology_kind = UNDEFINED

    def __new__(cls, comm: Any = None) -> Self:
        """Return another reference to `comm`. The simulation itself may pass a target."""
        return cls._of(comm) if type(comm) in (Context, str) else super().__new__(cls, comm)

    def __reduce__(self) -> tuple[Any, ...]:
        return unsupported("a copy or pickle of a communicator") if self._target == GIVEN else super().__reduce__()

    @property
    def _context(self) -> Context:
        target = self._target
        if target is None or (isinstance(target, Context) and target.freed and current().number in target.freed):
            raise MpiError("MPI_ERR_COMM: the communicator is COMM_NULL, or has been freed")
        if isinstance(target, Context):
            return target
        rank = current()
        key = rank.number if target == SELF else target
        if key not in rank.world.contexts:
            rank.world.contexts[key] = Context([rank.number] if target == SELF else range(len(rank.world.ranks)))
        return rank.world.contexts[key]

    @property
    def _local(self) -> Local:
        known = self._context.locals
        number = current().number
        if number not in known:
            name = {WORLD: "MPI_COMM_WORLD", SELF: "MPI_COMM_SELF"}.get(self._target, "")
            known[number] = Local(self._plain, PREDEFINED.index(self._target), None, name, {TAG_UB: LARGEST_TAG})
        return known[number]

    def _adopt(self, context: Context, place: str, kind: type[Communicator], topology: Any) -> None:
        """Become a communicator that was created at `place`. As in real libraries, it may get a freed one's handle."""
        rank = current()
        handles = rank.state(_Tables).handles
        handle = next(handle for handle in itertools.count() if handle not in handles)
        self._target = handles[handle] = context
        context.locals[rank.number] = Local(kind, handle, topology)
        rank.world.unfreed[context, rank.number] = place

    def Get_rank(self) -> int:
        """Return the calling rank."""
        return self._context.ranks[current().number]

    def Get_size(self) -> int:
        """Return the number of ranks."""
        return len(self._context.members)

    def Get_group(self) -> Group:
        """See `MPI.Comm.Get_group`."""
        return Group._of(self._context.members)

    def Get_name(self) -> str:
        """See `MPI.Comm.Get_name`."""
        return self._local.name

    def Set_name(self, name: str) -> None:
        """See `MPI.Comm.Set_name`."""
        self._local.name = name

    def Get_topology(self) -> int:
        """See `MPI.Comm.Get_topology`."""
        return self._local.kind._topology_kind

    def Is_intra(self) -> bool:
        """Return True, because no intercommunicator can be created."""
        return bool(self._context)

    def Is_inter(self) -> bool:
        """See `MPI.Comm.Is_inter`."""
        return not self.is_intra

    def py2f(self) -> int:
        """Return the handle."""
        return PREDEFINED.index(None) if self._target is None else self._local.handle

    @classmethod
    def f2py(cls, arg: int) -> Communicator:
        """Return the communicator with a handle."""
        handles = current().state(_Tables).handles
        if c_int(arg) not in handles:
            unsupported("a handle that names no communicator")
        comm = cls._plain(handles[c_int(arg)])
        return comm._local.kind(comm) if comm else comm

    @classmethod
    def fromhandle(cls, handle: int) -> Communicator:
        """Return the communicator with a handle."""
        return cls.f2py(handle)

    toint = py2f
    fromint = f2py
    rank = property(Get_rank)
    size = property(Get_size)
    group = property(Get_group)
    name = property(Get_name, Set_name)
    topology = property(Get_topology)
    is_topo = property(lambda self: self.topology != UNDEFINED)
    is_intra = property(Is_intra)
    is_inter = property(Is_inter)
    handle = property(py2f)

    def Compare(self, comm: Communicator) -> int:
        """See `MPI.Comm.Compare`."""
        if self._context is comm._context:
            return IDENT
        return max(CONGRUENT, self.group.Compare(comm.group))

    @classmethod
    def Create_keyval(cls, copy_fn: Any = None, delete_fn: Any = None, nopython: bool = False) -> int:
        """See `MPI.Comm.Create_keyval`."""
        keyvals = current().state(_Tables).keyvals
        keyvals.append(_Callbacks(copy_fn, delete_fn))
        return len(keyvals) - 1

    @classmethod
    def Free_keyval(cls, keyval: int) -> int:
        """See `MPI.Comm.Free_keyval`. Attributes with that key keep their callbacks."""
        _checked_keyval(keyval)
        return KEYVAL_INVALID

    def Get_attr(self, keyval: int) -> Any:
        """See `MPI.Comm.Get_attr`. As in Open MPI, a communicator from `Split` has no `TAG_UB`."""
        return self._local.attributes.get(_checked_keyval(keyval, TAG_UB))

    def Set_attr(self, keyval: int, attrval: Any) -> None:
        """See `MPI.Comm.Set_attr`."""
        if _checked_keyval(keyval) in self._local.attributes:
            self._delete_attribute(keyval)
        self._local.attributes[keyval] = attrval

    def Delete_attr(self, keyval: int) -> None:
        """See `MPI.Comm.Delete_attr`."""
        if _checked_keyval(keyval) not in self._local.attributes:
            raise MpiError(f"MPI_ERR_OTHER: the communicator has no attribute with the key {keyval}")
        self._delete_attribute(keyval)

    def _delete_attribute(self, keyval: int) -> None:
        if callable(delete := current().state(_Tables).keyvals[keyval].delete):
            delete(self._local.kind(self), keyval, self._local.attributes[keyval])
        del self._local.attributes[keyval]

    def _copied_attributes(self) -> dict[int, Any]:
        """Return the attributes of a duplicate."""
        copies = {}
        for keyval, value in [*self._local.attributes.items()]:
            if copy := current().state(_Tables).keyvals[keyval].copy:
                copies[keyval] = copy(self._local.kind(self), keyval, value) if callable(copy) else value
        return {keyval: value for keyval, value in copies.items() if value is not NotImplemented}

    def Free(self) -> None:
        """Delete the attributes, and make this `COMM_NULL`."""
        if self._target in (None, WORLD, SELF):
            raise MpiError("MPI_ERR_COMM: the communicator is predefined, or has been freed")
        for keyval in reversed([*self._local.attributes]):
            self._delete_attribute(keyval)
        rank = current()
        rank.world.unfreed.pop((self._context, rank.number), None)
        del rank.state(_Tables).handles[self._local.handle]
        self._context.freed.add(rank.number)
        self._target = None

    def free(self) -> None:
        """Call `Free` if that is allowed."""
        if self._target not in (None, WORLD, SELF):
            self.Free()
