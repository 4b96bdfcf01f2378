"""Plan cache for blocking calls such as `hpcdist.allreduce`, with a check that all ranks make the same call.

A call whose arguments this rank has seen before takes the fast path, a single dictionary lookup. A call that is new,
invalid or different on another rank takes the slow path, in which all ranks exchange their arguments.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.algorithms import recursive_doubling, settled
from hpcdist.collectives.decide import decide
from hpcdist.collectives.facts import Facts, gather, places_of
from hpcdist.collectives.plan import Collective, Plan, bounce_buffers_for
from hpcdist.collectives.signature import Signature, problem_of, problem_of_buffers, signature_of
from hpcdist.device import accelerator_of
from hpcdist.device.paths import AUTO, HOST, asked_for
from hpcdist.executor.bind import BoundProgram
from hpcdist.executor.intranode import bounce_layout
from hpcdist.executor.intranode.bounce_buffers import BouncedProgram
from hpcdist.mpi.collective_errors import on_all
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.ir import Schedule
from hpcdist.schedule.lower import lower
from hpcdist.transport.mpi import MpiTransport, transport_of
from hpcdist.transport.shared_memory import pool_of
from hpcdist.tuning.table import Selection

CACHED_PLANS = 64  # per communicator
ORDINARY = (None, None)  # locations of arrays that were not allocated by `empty`
DIFFERENT = "at different places"  # cache key if the locations differ between ranks, which only an exchange reveals
_ARRAY, _address = np.ndarray, MPI.Get_address  # avoids attribute lookups on the fast path
INTERRUPTED = "an earlier call with these arguments was interrupted, so the ranks are out of sync; end the job"


def run(
    comm: MPI.Intracomm,
    call: str,
    buffer: NDArray,
    out: NDArray | None,
    op: str = "sum",
    algorithm: str | Schedule = "tree",
    root: int = 0,
) -> None:
    """Run a blocking collective through the plan cache, checking that all ranks make the same call.

    Collective over `comm`.
    """
    transport = transport_of(comm)
    sight = _fast_key(call, buffer, out, op, algorithm, root)
    try:
        plan: Plan | None = transport.seen.get(sight)
    except TypeError:  # an unhashable argument is invalid; the slow path reports it
        sight = plan = None
    if plan is not None and _run_if_same(transport, plan):
        return
    args = _CallArgs(call, buffer, out, op, settled(algorithm, transport.size, transport.topology), root)
    found = _cached_plan(transport, args) if plan is None else None
    if found is None or not _run_if_same(transport, found):
        found = _agree_on_plan(transport, args)
        transport.calls += 1
        found.collective.last_call = found.last_call = transport.calls
        try:
            found.bound()
        except BaseException:
            _spoil(transport, found)
            raise
    if found.collective.key[-1] != DIFFERENT:
        _remember(transport, sight, found)


def _run_if_same(transport: MpiTransport, plan: Plan) -> bool:
    """Run `plan` if all ranks are making the same call, and return whether they are. Collective."""
    collective = plan.collective
    transport.calls += 1
    collective.last_call = plan.last_call = transport.calls
    try:
        if plan.checked is not None:
            return plan.checked()
        if not transport.same_call(collective.number):
            return False
        plan.bound()
    except BaseException:
        _spoil(transport, plan)
        raise
    return True


def _spoil(transport: MpiTransport, plan: Plan) -> None:
    """Mark the plan's collective as unusable after an exception interrupted it, leaving the ranks out of sync."""
    plan.collective.spoiled = True
    transport.seen.clear()


def _remember(transport: MpiTransport, sight: tuple | None, plan: Plan) -> None:
    """Cache `plan` under `sight`, a key built from a call's arguments, so that repeating the call skips validation.

    The plan's previous key is removed, because freeing a plan removes only one cache entry.
    """
    transport.seen.pop(plan.sight, None)
    if sight:
        transport.seen[sight], plan.sight = plan, sight


def _fast_key(call: str, buffer: Any, out: Any, op: Any, algorithm: Any, root: Any) -> tuple | None:
    """Return the key under which a repeated call finds its plan without validation, or None if it must be validated.

    The key includes every property that validation depends on, so a cache hit implies valid arguments.
    """
    if type(buffer) is not _ARRAY or not buffer.flags.carray or type(root) is not int:
        return None
    what = call, op, algorithm, root, buffer.dtype, buffer.shape, _address(buffer)
    if out is None:
        return what
    if type(out) is not _ARRAY or not out.flags.carray:
        return None
    return *what, out.dtype, out.shape, _address(out)


class _CallArgs(NamedTuple):
    """The unvalidated arguments of a blocking call."""

    call: str
    buffer: Any
    out: Any
    op: Any
    algorithm: Any
    root: Any

    @property
    def what(self) -> tuple:
        """The plan-cache key's fields that do not depend on array addresses: collective, count, dtype, op and so on."""
        device = None if type(self.buffer) is np.ndarray else accelerator_of(self.buffer)
        memory, path = (HOST, AUTO) if device is None else (device.kind, asked_for(AUTO))
        count, dtype = getattr(self.buffer, "size", -1), getattr(self.buffer, "dtype", None)
        return self.call, count, dtype, memory, path, str(self.op), str(self.algorithm), str(self.root)

    @property
    def places(self) -> Any:
        """The plan-cache key's field that describes whether and where other ranks can access the arrays directly."""
        device = accelerator_of(self.buffer)
        if device is not None:
            return tuple(device.unshareable(each) for each in (self.buffer, self.out) if accelerator_of(each))
        return places_of(self.call, self.algorithm, self.buffer, self.out)

    @property
    def signature(self) -> Signature:
        """The call's arguments that must be equal on all ranks."""
        path = asked_for(AUTO) if accelerator_of(self.buffer) else AUTO
        return signature_of(self.call, self.buffer, self.op, self.algorithm, root=self.root, path=path)


def _cached_plan(transport: MpiTransport, args: _CallArgs) -> Plan | None:
    """Return a plan for `args` if the same collective is cached, even for other arrays; otherwise return None.

    On a miss, the other ranks are told that the calls differ, so that all ranks go on to exchange their arguments.
    """
    if transport.same_call is None:  # no rank has a cached plan yet
        return None
    known: Collective | None = transport.cache.get((*args.what, args.places))
    if known and not known.spoiled and not problem_of_buffers(args.call, args.buffer, args.out):
        with suppress(Exception):  # the slow path tries again
            return known.plan_for(args.buffer, args.out)
    transport.same_call(-2 - transport.rank)  # unique to this rank, so all ranks take the slow path
    return None


def _agree_on_plan(transport: MpiTransport, args: _CallArgs) -> Plan:
    """Exchange and validate the arguments of all ranks, and return a cached or new plan for them. Collective."""
    _, buffer, out, _, _, _ = args
    signature, places = args.signature, args.places
    known: Collective | None = transport.cache.get((*args.what, places))
    problem = problem_of(signature, transport, buffer, out)
    if not problem and known and known.spoiled:
        problem = INTERRUPTED
    differing = transport.cache.get((*args.what, DIFFERENT))
    if not problem and differing and differing.spoiled:
        problem = INTERRUPTED
    nbytes = 0 if problem or places is None else signature.nbytes
    facts, table, alike = gather(transport, signature, problem, buffer, out, None, bounce_buffers_for(nbytes))
    key = (*args.what, places if alike else DIFFERENT)
    known = transport.cache.get(key)
    if known is None:
        known = _create_collective(transport, facts, table, key, buffer, out)
    return known.plan_for(buffer, out)


def _create_collective(
    transport: MpiTransport, facts: Facts, table: Selection | None, key: tuple, buffer: NDArray, out: NDArray | None
) -> Collective:
    """Choose the algorithm for a new blocking call, and cache its set-up with a plan for `buffer` and `out`.

    All ranks must call this. The first call also creates the check that all ranks make the same call.
    """
    if len(transport.cache) == CACHED_PLANS:
        oldest = min(transport.cache.values(), key=lambda collective: collective.last_call)  # the same on all ranks
        transport.cache.pop(oldest.key).free()
    decision = decide(facts, table)
    if transport.same_call is None:
        transport.same_call = _create_check(transport, facts, facts.nbytes if decision.bounced else 0)
    made = Collective(transport, decision, call=facts.signature.number(key[-1]) or 1)
    made.key = key
    first = made.bind_together(buffer, out)
    made.plans[first.key] = first
    transport.cache[key] = made
    return made


def _create_check(transport: MpiTransport, facts: Facts, nbytes: int) -> SharedMemoryCallCheck | MessageCallCheck:
    """Create the object with which each blocking call checks that all ranks make the same call. Collective.

    If the check uses shared memory, the bounce buffer for an all-reduce of `nbytes` is allocated at the same time.
    """
    if facts.not_bounced is None:
        return SharedMemoryCallCheck(transport, pool_of(transport).bounce_buffers(bounce_buffers_for(nbytes))[0])
    return on_all(transport.comm, partial(MessageCallCheck, transport))


def forget_shared(transport: MpiTransport) -> None:
    """Free the cached plans that keep arrays from `hpcdist.empty` alive. Collective."""
    for key, collective in list(transport.cache.items()):
        if collective.shared and key[-1] != ORDINARY:
            transport.cache.pop(key).free()
        else:
            collective.forget_shared()


# --- the same-call check ---
#
# On one node, the call ID is sent with the data of a small bounce-buffer all-reduce and compared before anything is
# reduced. Otherwise the check is a separate message exchange.

NAME = "the check that all ranks make the same call"  # shown in watchdog reports


class SharedMemoryCallCheck:
    """Checks that all ranks of a single node make the same blocking call, by comparing IDs in shared memory."""

    def __init__(self, transport: MpiTransport, bounce: np.ndarray) -> None:
        nothing = np.empty(0, np.float32)
        schedule = bounce_layout.schedule(transport.size, 0)
        self._nothing = BouncedProgram(schedule, transport, nothing, nothing, "sum", bounce, name=NAME)

    def __call__(self, number: int) -> bool:
        """Return whether all ranks passed the same `number`, a checksum of a call's arguments. Collective."""
        self._nothing.number(number)
        return self._nothing.checked()

    def free(self) -> None:
        """Drop the reference to the bounce buffer."""
        self._nothing.free()


class MessageCallCheck:
    """Checks that all ranks make the same blocking call, by a max all-reduce of the call's ID and its negation.

    Every blocking call waits for this all-reduce, so it is set up only once. The constructor is collective.
    """

    def __init__(self, transport: MpiTransport) -> None:
        numbers = np.zeros(2, np.int64)
        self._numbers = numbers.data  # indexing a memoryview is faster than indexing an array
        schedule = replace(recursive_doubling(transport.size), name=NAME)
        chunk_map = ChunkMap.near_equal(schedule, numbers.size)
        program = lower(schedule, transport.rank, chunk_map, numbers.size)
        self._largest = BoundProgram(program, transport, numbers, op="max", tag=transport.take_tag())

    def __call__(self, number: int) -> bool:
        """Return whether all ranks passed the same `number`, a checksum of a call's arguments. Collective."""
        numbers = self._numbers
        numbers[0], numbers[1] = number, -number
        self._largest()
        return numbers[0] == -numbers[1]

    def free(self) -> None:
        """Free the message requests."""
        self._largest.free()
