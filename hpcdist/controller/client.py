"""A client: has devices and arrays on them, and calls programs, which run while it goes on."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import wraps
from itertools import count
from typing import Any, TypeVar
from weakref import ref

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hpcdist.compat.deprecation import Renamed
from hpcdist.controller.dispatch import Dispatcher
from hpcdist.controller.memory import Footprint, Reservation, bytes_of
from hpcdist.controller.messages import BITS, FETCHED, MOST, Kind
from hpcdist.controller.resources import NOWHERE, Island, Slice
from hpcdist.controller.runs import Held, Registered, Run, stack
from hpcdist.controller.trace import Spec, is_array, leaves, mapped, spec_of, trace, with_rows
from hpcdist.errors import ArgumentError, HostError
from hpcdist.graph.graph import Form
from hpcdist.mpi.collective_errors import naming
from hpcdist.schedule.layout import Layout, Piece
from hpcdist.simulate.timeline import Event

T = TypeVar("T")
FETCHES = count()


class ShardedArray:
    """An array whose parts lie on hosts, or will: what a program returns is there before it has run.

    Hosts keep it for as long as anybody refers to it, and its client is not closed.
    """

    reserved: Reservation | None = None  # its memory, where that has a limit

    def __init__(self, client: Client, spec: Spec, held: Held, sized: bool = True) -> None:
        self.client, self.held, self._spec, self._sized = client, held, spec, sized
        client.dispatcher.members.arrays[id(self)] = ref(self)

    @property
    def spec(self) -> Spec:
        """Who has which rows; blocks until that is known, if only the data say how many there are."""
        if not self._sized:
            self.wait()
            form, (run, number, _) = self._spec.form, self.held
            ranks = zip(form.layout.ranks, self.held.ranks, strict=True)
            rows = {device: run.rows[rank][number & MOST] for device, rank in ranks}
            self._spec = spec_of(with_rows(form, self._spec.replicated, rows), self._spec.replicated)
            self._sized = True
            if ledger := self.client.dispatcher.ledger:
                with self.client.dispatcher.lock:
                    self.reserved = ledger.reserve(bytes_of(self._spec.form))
        return self._spec

    @property
    def shape(self) -> tuple[int, ...]:
        """Of the whole array."""
        return (self.spec.form.layout.length, *self.spec.form.row)

    @property
    def dtype(self) -> np.dtype:
        """Of its elements."""
        return self.spec.form.dtype

    def call(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Run a function as a program of its own."""
        return self.client.call(function, arguments)

    def get(self) -> NDArray:
        """The whole array, once it is there.

        Raises:
            HostError: a function failed that it depends on.
        """
        return self.client.get(self)

    def wait(self) -> None:
        """Block until it is there.

        Raises:
            HostError: as `get`.
        """
        self.client.wait(self)

    def bring(self) -> None:
        """See that it lies where its devices are, if these have moved.

        Raises:
            HostError: a part of it was lost with a host.
        """
        self.client.bring(self)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray:
        return np.asarray(self.get(), dtype)

    def __del__(self) -> None:
        self.client.dispatcher.members.arrays.pop(id(self), None)
        self.client.dispatcher.orders.unneeded.append(self.held)


class Client:
    """Who calls programs; `controller.run` makes the first."""

    def __init__(self, dispatcher: Dispatcher, weight: float = 1.0) -> None:
        self.dispatcher = dispatcher
        self._account = dispatcher.orders.scheduler.account(weight)
        self._programs: dict[Any, Registered] = {}
        self._footprints: dict[Registered, Footprint] = {}  # of what has still to be reserved for a run
        self._reserved: list[Reservation] = []  # for its programs
        self._slices: list[Slice] = []
        self._closed = False

    def new_client(self, weight: float = 1.0) -> Client:
        """A client with a share of its own, for another thread; at the end of a `with` block it is closed."""
        return Client(self.dispatcher, weight)

    another = Renamed("new_client")

    def close(self) -> None:
        """Give back its arrays, programs and devices, whoever still refers to them; blocks for runs under way."""
        with self.dispatcher.lock:
            self._closed = True
            known = [each() for each in [*self.dispatcher.members.arrays.values()]]
        arrays = [each for each in known if isinstance(each, ShardedArray) and each.client is self]
        self.dispatcher.close({each.program for each in self._programs.values()}, arrays)
        for each in arrays:
            each.reserved = None
        self._reserved.clear()
        for devices in [*self._slices]:
            self.release(devices)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _check_open(self) -> None:
        if self._closed:
            raise ArgumentError("a client was closed, and its arrays are gone: get() before that what is to last.")

    def timeline(self) -> list[Event]:
        """Which functions hosts have called when, for all clients; `simulate.timeline` and `draw_timeline` show it."""
        return self.dispatcher.timeline()

    def run(self, program: Callable[[Client], T]) -> T:
        """Call a program with this client; errors show the stack from there on."""
        return program(self)

    # --- islands ---

    def islands(self) -> list[Island]:
        """Those that there are."""
        with self.dispatcher.lock:
            self.dispatcher.listen()
            return self.dispatcher.resources.list_islands()

    def drain(self, island: int) -> None:
        """Do without an island, while programs run: its job ends, or its hosts if they are of this one.

        Blocks until what is under way there has ended, and its arrays were carried to where its slices are from now on.

        Raises:
            ArgumentError: there is no such island, or no other has room for its slices.
        """
        self.dispatcher.members.drain(island)

    # --- devices and arrays ---

    def allocate(self, shape: int | Sequence[int], island: int | None = None) -> Slice:
        """Get devices; see `Resources.allocate`."""
        with self.dispatcher.lock:
            self.dispatcher.listen()  # to who has come
            self._slices.append(self.dispatcher.resources.allocate(shape, island))
            return self._slices[-1]

    def release(self, devices: Slice) -> None:
        """Give back a slice, as this client has allocated it."""
        if devices not in self._slices:
            raise ArgumentError(f"devices {devices.devices} are no slice of this client's, or were released before.")
        self._slices.remove(devices)
        with self.dispatcher.lock:
            self.dispatcher.resources.release(devices)

    def scatter(self, array: ArrayLike, devices: Slice) -> ShardedArray:
        """Put an array on devices: to each the next part of its rows."""
        whole = np.atleast_1d(array)
        return self._put(whole, Layout.sharded(len(whole), devices.devices), replicated=False)

    def replicate(self, array: ArrayLike, devices: Slice) -> ShardedArray:
        """Put an array on devices: to each all of it."""
        whole = np.atleast_1d(array)
        return self._put(whole, Layout.replicated(len(whole), devices.devices), replicated=True)

    def _put(self, array: NDArray, layout: Layout, replicated: bool) -> ShardedArray:
        spec = spec_of(Form(layout, array.shape[1:], array.dtype), replicated)
        if not self.dispatcher.ledger:
            with self.dispatcher.lock:
                return self._send(array, spec)
        with self.dispatcher.admitted(f"an array of shape {array.shape}", [bytes_of(spec.form)]) as reserved:
            made = self._send(array, spec)
            made.reserved = reserved[0]
        return made

    def _send(self, array: NDArray, spec: Spec) -> ShardedArray:
        self._check_open()
        pieces = spec.form.layout.pieces
        ranks = self.dispatcher.resources.ranks_of(piece.rank for piece in pieces)
        parts = zip(ranks, pieces, strict=True)
        held = self.dispatcher.send({rank: array[piece.start : piece.stop] for rank, piece in parts})
        return ShardedArray(self, spec, held)

    def bring(self, array: ShardedArray) -> None:
        """See `ShardedArray.bring`."""
        members = self.dispatcher.members
        while self._has_to_move(array):
            if members.can_leave(array.held.run):
                self.wait(array)  # which fails if a function has that should have made it
                self._carry(array)
            elif members.beginning:
                return

    def _has_to_move(self, array: ShardedArray) -> bool:
        """Whether an array lies elsewhere than its devices, if these are anywhere."""
        if id(array) not in self.dispatcher.members.arrays:  # its client was closed
            return False
        wanted = self._wanted_at(array)
        return NOWHERE not in wanted and wanted != [*array.held.ranks]

    def _carry(self, array: ShardedArray) -> None:
        """Let hosts send an array to where its devices are, unless one of them dies."""
        dispatcher, members = self.dispatcher, self.dispatcher.members
        with dispatcher.lock:
            if not self._has_to_move(array):  # any more
                return
            here, sources = array.held, self._sources(array)
            there = members.carry(here, sources, self._wanted_at(array))
        if members.has_come(there, sources):
            with dispatcher.lock:
                if array.held is here and there.ranks == self._wanted_at(array):  # neither has moved meanwhile
                    there, array.held = here, there
        dispatcher.orders.unneeded.append(there)

    def _wanted_at(self, array: ShardedArray) -> list[int]:
        """The ranks that its devices have now."""
        if array.held.run.gone:
            raise array.held.run.gone.error()
        rank_of = self.dispatcher.resources.rank_of
        return [rank_of[device] for device in array.spec.form.layout.ranks]

    def wait(self, array: ShardedArray) -> None:
        """See `ShardedArray.wait`."""
        run = array.held.run
        self.dispatcher.wait(lambda: self.dispatcher.is_settled(run))
        if run.cause:
            raise run.cause.error()

    def get(self, array: ShardedArray) -> NDArray:
        """See `ShardedArray.get`."""
        while (whole := self._gathered(array)) is None:
            pass
        return whole

    def _gathered(self, array: ShardedArray) -> NDArray | None:
        """The whole array; None if a host was lost or let go before its piece came."""
        dispatcher, members, mail = self.dispatcher, self.dispatcher.members, self.dispatcher.links.mail
        with dispatcher.when(lambda: array.held.run.placed):
            if array.held.run.gone:
                raise array.held.run.gone.error()
            lost, pieces, asked = len(members.lost), self._fetch(array), {*self._sources(array)}

        def have_come() -> bool:
            mail.look()
            return all(map(mail.has, pieces))

        dispatcher.wait(lambda: have_come() or len(members.lost) > lost or not asked <= members.hosts)
        if not all(map(mail.has, pieces)):
            return None
        whole = np.empty(array.shape, array.dtype)
        for number, piece in pieces.items():
            whole[piece.start : piece.stop] = mail.take(number)
        self.wait(array)  # as it is known only then whether it is right
        return whole

    def _fetch(self, array: ShardedArray) -> dict[int, Piece]:
        """Let hosts send an array; returns under which number which piece of it will come.

        Raises:
            HostError: a piece is lost.
        """
        self._check_open()
        layout = array.spec.form.layout
        sources = dict(zip(layout.ranks, self._sources(array), strict=True))
        pieces = {next(FETCHES): piece for piece in (layout.pieces[:1] if array.spec.replicated else layout.pieces)}
        for number, piece in pieces.items():
            content = FETCHED.pack(array.held.number, number)
            self.dispatcher.links.send(sources[piece.rank], Kind.FETCH, content)
        return pieces

    def _sources(self, array: ShardedArray) -> list[int]:
        """For each device of an array a rank that has its part.

        Raises:
            HostError: a part is lost.
        """
        hosts, ranks = self.dispatcher.members.hosts, array.held.ranks
        left = [rank for rank in ranks if rank in hosts]
        if not left or (len(left) < len(ranks) and not array.spec.replicated):
            gone = naming([rank for rank in ranks if rank not in hosts])
            raise HostError(f"a part of an array of shape {array.shape} is lost with {gone}; put it on devices again.")
        return [rank if rank in hosts else left[0] for rank in ranks]

    # --- programs ---

    def program(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Let all sharded functions that a function calls be one program: `@client.program`."""

        @wraps(function)
        def call(*arguments: Any) -> Any:
            return self.call(function, arguments)

        return call

    def call(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Run a function as a program; it is traced once for each kind of arguments.

        Returns:
            What the function returns: at once, unless hosts have to make room for it.

        Raises:
            MemoryError: they cannot.
        """
        self._check_open()
        key = function, _key(arguments)
        if key not in self._programs:
            specs = mapped(lambda each: each.spec if is_array(each) else each, arguments)
            self._programs[key] = self.dispatcher.register(trace(function, specs))
        registered = self._programs[key]
        arrays = [each for each in leaves(arguments) if is_array(each)]
        self.dispatcher.prepare(self._account, arrays)
        results = iter(
            self._admit(registered, arrays) if self.dispatcher.ledger else self._start(registered, arrays)[1]
        )
        return mapped(lambda _: next(results), registered.program.returned)

    def _start(self, registered: Registered, arrays: list[ShardedArray]) -> tuple[Run, list[ShardedArray]]:
        """A run, and its results."""
        program, called = registered.program, stack(until=Client.run)
        with self.dispatcher.lock:
            for each in arrays:
                each.client._check_open()
            run = self.dispatcher.submit(self._account, registered, arrays, called)
            return run, [
                ShardedArray(self, spec, Held(run, run.number << BITS | place), program.sized)
                for place, spec in enumerate(program.specs)
            ]

    def _admit(self, registered: Registered, arrays: list[ShardedArray]) -> list[ShardedArray]:
        """The results of a run that is started when there is room for all that it needs."""
        program = registered.program
        footprint = self._footprints.get(registered) or Footprint.of(program.graph)
        wanted = [*footprint, *(bytes_of(spec.form) for spec in program.specs)]
        with self.dispatcher.admitted(program.graph.name, wanted) as (lasting, *needed):
            run, results = self._start(registered, arrays)
            run.reserved = [needed.pop(0), *needed, *(each.reserved for each in arrays)]
            for each, reserved in zip(results, needed, strict=True):
                each.reserved = reserved
            if registered not in self._footprints:
                self._footprints[registered] = footprint._replace(lasting=Counter())
                self._reserved.append(lasting)
        return results


def _key(value: Any) -> Any:
    """What tells kinds of arguments apart."""
    if isinstance(value, dict):
        return dict, tuple((name, _key(each)) for name, each in value.items())
    if isinstance(value, (tuple, list)):
        return type(value), *map(_key, value)
    if isinstance(value, np.ndarray):
        raise ArgumentError("an array has to be put on devices before functions are called: scatter or replicate it.")
    return value.spec if is_array(value) else value
