"""Run blocking calls such as `hpcdist.allreduce`, and hold their state for each communicator.

A call takes one of three paths, which differ from rank to rank:

1. Plain NumPy arrays whose kind of call and size class this rank has seen go straight to compiled code.
2. Other host arrays are validated and converted in Python, and then run the same programs.
3. Device arrays, and large arrays in shared memory, run bound plans; see `device_calls` and `plan_cache`.

Each path starts with the same check that all ranks make the same call. Only if that check fails do the ranks exchange
their arguments, to raise the same error everywhere.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives.arguments import Arguments, DeviceCall, InvalidCallError, PlannedCall, ValidCall, validated
from hpcdist.collectives.device_calls import DeviceCalls
from hpcdist.collectives.facts import FAULT_TOLERANT_JOB, NO_FLAGS, NOT_ONE_NODE, Table, is_shared
from hpcdist.collectives.plan_cache import PlanCache
from hpcdist.collectives.programs import CallKind, Programs, SizeClass, identity_of
from hpcdist.collectives.signature import Signature, compare
from hpcdist.device.host_arrays import as_numpy
from hpcdist.device.paths import AUTO
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.executor.averaged import host_conversions
from hpcdist.executor.unbound import shared
from hpcdist.executor.unbound.entry import Entry
from hpcdist.executor.unbound.executor import ENTER, UnboundExecutor, UnequalChunks, load_machine_code
from hpcdist.executor.unbound.state import REFUSED
from hpcdist.kernels.jit import compiled_or_none
from hpcdist.kernels.machine_code import code_of
from hpcdist.mpi.collective_errors import raise_together
from hpcdist.mpi.failures import survives
from hpcdist.transport.cross_memory import Probe, own_probe
from hpcdist.transport.mpi import MpiTransport, transport_of
from hpcdist.transport.shared_memory import SharedMemoryError, memory_of, pool_of
from hpcdist.tuning.auto import load_selection

MAX_PROGRAMS = 1024  # per communicator; a rank that exceeds this drops them all
ZERO_COPY_FROM = 1 << 17  # bytes; from here, a bound plan on `hpcdist.empty` arrays is worth its set-up
MAX_BOUNCE_BUFFERS = 64  # per process; the blocking calls of further communicators send messages
READ_TABLE = identity_of("read the selection table")

_handleof: Callable[[Any], int] = MPI._handleof
_BY_HANDLE: dict[int, BlockingCalls] = {}
_bouncing: set[MpiTransport] = set()  # those whose blocking calls have a bounce buffer


def run(comm: MPI.Intracomm, name: str, buffer: Any, out: Any, typed: Any, op: Any, algorithm: Any, root: Any) -> None:
    """Run the collective `name` with equal counts, through compiled code if possible. Collective over `comm`.

    `typed` is `buffer` or `out`, whichever every rank must pass.
    """
    try:
        calls = _BY_HANDLE[_handleof(comm)]
        entry = calls.entries[name, op, algorithm, root, out is None, typed.dtype]
    except (AttributeError, KeyError, TypeError):
        calls, code = calls_of(comm), REFUSED
    else:
        code = calls.enter(entry.address, id(buffer), id(out))
        if not code:
            return
    given = Arguments(name, buffer, out, op, algorithm, root)
    if code == REFUSED:
        calls.run(given)
    elif not calls.executor.finish(code, given):
        calls.resolve(given)


def calls_of(comm: MPI.Intracomm) -> BlockingCalls:
    """Return the state of a communicator's blocking calls. The first call is collective over `comm`."""
    transport, handle = transport_of(comm), _handleof(comm)
    if handle not in _BY_HANDLE:
        _BY_HANDLE[handle] = BlockingCalls(transport)
        transport.on_free.append(partial(_BY_HANDLE.pop, handle))
    return _BY_HANDLE[handle]


def existing_calls_of(comm: MPI.Intracomm) -> BlockingCalls | None:
    """Return the state of a communicator's blocking calls, or None if it has made none."""
    return _BY_HANDLE.get(_handleof(comm))


class _Answer(NamedTuple):
    """A rank's report after a failed same-call check."""

    signature: Signature | None
    problem: str | None = None
    failure: str | None = None
    plan_key: object = None  # where the arrays are, if the rank wants to run a bound plan
    counts: tuple[list[int], list[int]] | None = None  # of an all-to-all


class BlockingCalls:
    """The executor, programs and cached plans of one communicator.

    Attributes:
        executor: Runs the programs and the same-call check.
        programs: The programs for host arrays.
        plans: The bound plans for large arrays in shared memory.
        on_device: Runs the calls on device arrays.
        entries: The compiled entry for each (collective, op, algorithm, root, whether `out` is None, dtype).
        enter: Compiled function of (address of an entry, id of `buffer`, id of `out`); see `entry_loops.enter`.
    """

    def __init__(self, transport: MpiTransport, zero_copy: bool = True) -> None:
        """Agree on compiled code and on shared memory. Collective.

        Without `zero_copy`, arrays from `hpcdist.empty` are treated like all others.

        Raises:
            AgreedError: On all ranks, if HPCDIST_COMPILED is invalid or cannot be satisfied on some rank.
        """
        self.transport, self._zero_copy = transport, zero_copy
        compiled, not_bounced, probes = _agree_on_means(transport)
        bounce = None
        try:
            bounce = None if not_bounced else _bounce_buffer(transport)
        except SharedMemoryError as error:
            not_bounced = error.reason
        self.executor = UnboundExecutor(transport, compiled, bounce)
        if bounce is not None:
            self.executor.allow_single_copy(probes)
        self.programs = Programs(self.executor, not_bounced)
        self.plans = PlanCache(transport, self.executor.same_call)
        self.on_device = DeviceCalls(transport, self.executor.same_call)
        self.entries: dict[tuple, Entry] = {}
        self.enter: Callable[..., int] = code_of(*ENTER).call if compiled else lambda *_: REFUSED
        self._has_read_table = False
        self._trouble: Exception | None = None  # why this rank could not take part in the current call
        transport.on_free.append(self._free)

    def _free(self) -> None:
        self.entries.clear()
        self.executor.close()

    def release(self) -> None:
        """Drop the programs, their scratch memory and the selection table. All ranks must call this."""
        self.executor.require_idle()
        self.on_device.release()
        self._drop_programs()
        self._has_read_table = False

    def _drop_programs(self) -> None:
        self.entries.clear()
        self.programs.clear()

    # --- calls that succeed ---

    def run(self, given: Arguments) -> None:
        """Run a call, or raise the same error on all ranks. Collective."""
        if not self.attempt(given):
            self.resolve(given)

    def attempt(self, given: Arguments) -> bool:
        """Run a call if it is valid, the same on all ranks and needs no new plan. Return whether it ran. Collective."""
        self.executor.require_idle()
        if (ran := self._attempt_compiled(given)) is not None:
            return ran
        try:
            call = validated(given, self.transport)
        except (InvalidCallError, MemoryError):
            return self.executor.same_call()
        if isinstance(call, DeviceCall):
            return self.on_device.attempt(call)
        if planned := self._for_plan(call):
            return self.plans.attempt(planned)
        return self._attempt_program(call, given)

    def _attempt_compiled(self, given: Arguments) -> bool | None:
        """Try the compiled entry with NumPy views of the arrays. Return None if it does not take them."""
        collective, buffer, out, op, algorithm, root, counts, out_counts = given
        if counts is not None or out_counts is not None:
            return None
        buffer, out = as_numpy(buffer), as_numpy(out)
        try:
            entry = self.entries[collective, op, algorithm, root, out is None, typed_by(collective, buffer, out).dtype]
        except (AttributeError, KeyError, TypeError):
            return None
        code = self.enter(entry.address, id(buffer), id(out))
        return None if code == REFUSED else not code or self.executor.finish(code, given)

    def _for_plan(self, call: ValidCall) -> PlannedCall | None:
        """Return the arguments for a bound plan if a call on host arrays needs one, or gains from one."""
        if isinstance(call, DeviceCall) or not self._may_be_zero_copy(call):
            return None
        assert call.target is not None
        needs_zero_copy = call.algorithm != AUTO and not self.executor.buffers
        if needs_zero_copy or (call.target.nbytes >= ZERO_COPY_FROM and memory_of(call.target)):
            return PlannedCall(call.signature, call.source, None if call.form.in_place else call.target)
        return None

    def _may_be_zero_copy(self, call: ValidCall) -> bool:
        return (
            self._zero_copy and call.collective == "allreduce" and (call.algorithm == AUTO or is_shared(call.algorithm))
        )

    def _attempt_program(self, call: ValidCall, given: Arguments) -> bool:
        kind = CallKind(call.collective, call.dtype, call.op, call.algorithm, call.root)
        self._trouble = None
        if kind.uses_table and not self._has_read_table:
            if not self.executor.same_call(READ_TABLE):
                return False
            self.read_table()
        chunks = None
        if call.starts and not (chunks := self._unequal_chunks(call.collective, *call.starts)):
            return False
        try:
            size_class = self._size_class(kind, chunks.largest * self.transport.size if chunks else call.count)
            source, target, convert_back = self._converted(call, size_class)
        except Exception as error:
            self._trouble = error
            return self.executor.same_call()
        if self.executor.compiled and not (chunks or size_class.accumulator):
            self._add_entry(call, given, size_class)
        if not self.executor.run(size_class.program, source, target, call.count, chunks, (call, convert_back)):
            return False
        convert_back()
        call.copy_back()
        return True

    def read_table(self, selection: Table = None) -> None:
        """Read rank 0's `selection`, or else the table that its HPCDIST_SELECTION names, if any. Collective.

        Raises:
            ArgumentError: On all ranks, if the table cannot be used.
        """
        table = problem = None
        if self.transport.rank == 0:
            try:
                table = load_selection(selection)
            except (OSError, TypeError, ValueError) as error:
                problem = f"the selection table cannot be used: {error}"
        table, problem = self.transport.from_rank_0((table, problem), "receive the selection table")
        if problem:
            raise ArgumentError(problem)
        self.programs.table, self._has_read_table = table, True

    def _size_class(self, kind: CallKind, count: int) -> SizeClass:
        if len(self.programs) >= MAX_PROGRAMS:
            self._drop_programs()
        return self.programs.get(kind, count)

    def _converted(self, call: ValidCall, size_class: SizeClass) -> tuple[int, int, Callable[[], object]]:
        """Return the source and target addresses for the executor, and a function that completes the output."""
        if size_class.accumulator is None:
            arrays = ((call.source, call.source_first), (call.target, call.target_first))
            bases = [MPI.Get_address(_bytes(a)) - first * a.itemsize for a, first in arrays if a is not None] or [0]
            return bases[0], bases[-1], tuple
        assert call.source is not None
        each, dtype, _ = size_class.accumulator
        room, size = np.empty(each * call.count, dtype), self.transport.size
        host_conversions(room, call.source, call.source, size)[0]()
        target = call.source[:0] if call.target is None else call.target
        delivered = room[each * call.target_first :][: each * target.size]
        leave = host_conversions(delivered, target, target, size)[1]
        address = MPI.Get_address(_bytes(room))
        return address, address, lambda: (room, leave())  # the closure keeps `room` alive

    def _add_entry(self, call: ValidCall, given: Arguments, size_class: SizeClass) -> None:
        key = call.collective, given.op, given.algorithm, call.root, given.out is None, call.dtype
        try:
            entry = self.entries.get(key)
        except TypeError:  # a schedule with a list of steps is not hashable
            return
        if entry is None:
            zero_copy_from = ZERO_COPY_FROM // call.dtype.itemsize if self._may_be_zero_copy(call) else 1 << 62
            where = self.executor.address, self.transport.rank, self.transport.size
            entry = self.entries[key] = Entry(*where, call.dtype.itemsize, call.form, zero_copy_from)
        entry.add(size_class.smallest, size_class.largest, size_class.program.stages[0].address)

    # --- unequal counts ---

    def _unequal_chunks(self, collective: str, source: NDArray, target: NDArray) -> UnequalChunks | None:
        """Describe chunks with the offsets `source` and `target`. Return None if the ranks turn out to disagree.

        Each rank of an all-to-all knows only its own counts, so the ranks first all-gather two numbers: their largest
        count, and a hash of their counts. The hashes cancel out if every rank expects what its peers send.
        """
        sent, received = np.diff(source), np.diff(target)
        largest = int(max(sent.max(), received.max()))
        if collective != "alltoall":
            return UnequalChunks(source, target, largest, identity_of(source.tobytes()))
        numbers = np.zeros((self.transport.size, 2), np.int64)
        to_each, from_each = self._pair_hashes
        numbers[self.transport.rank] = largest, np.sum(sent * to_each - received * from_each)
        kind = CallKind("allgather", numbers.dtype, "sum", AUTO, purpose="the counts of an all-to-all")
        address = MPI.Get_address(numbers)
        program = self._size_class(kind, numbers.size).program
        if not self.executor.run(program, address, address, numbers.size, arrays=numbers) or numbers[:, 1].sum():
            return None
        return UnequalChunks(source, target, int(numbers[:, 0].max()), -1)

    @cached_property
    def _pair_hashes(self) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """An odd number for the pair (this rank, peer), and for the pair (peer, this rank), for each peer."""
        rank, peers = self.transport.rank, range(self.transport.size)
        to_each = np.array([identity_of(rank, peer) | 1 for peer in peers], np.int64)
        return to_each, np.array([identity_of(peer, rank) | 1 for peer in peers], np.int64)

    # --- after a failed check ---

    def resolve(self, given: Arguments) -> None:
        """Exchange the arguments of all ranks after a failed check. Raise their error, or run the call. Collective.

        Valid and equal calls fail the check if they need a new plan, or if only some ranks would use a plan.
        """
        call, answers = self._agree(given)
        keys = {answer.plan_key for answer in answers}
        planned = self._for_plan(call)
        if isinstance(call, DeviceCall):
            self.on_device.run(call)
        elif planned and (len(keys) == 1 or not self._has_program_for(call)):
            self.plans.run(planned)
        elif not self._attempt_program(call, given):
            self._agree(given)
            raise AgreedError(f"the ranks made the same {given.collective} call, but built different programs for it")

    def _has_program_for(self, call: ValidCall) -> bool:
        return call.algorithm == AUTO or self.executor.buffers is not None

    def _agree(self, given: Arguments) -> tuple[ValidCall, list[_Answer]]:
        """Raise the same error on all ranks unless their calls are valid and equal. Collective."""
        trouble, self._trouble = self._trouble, None
        call = None
        try:
            call = validated(given, self.transport)
            mine = _Answer(call.signature)
            if planned := self._for_plan(call):
                mine = mine._replace(plan_key=self.plans.key_of(planned))
            if call.starts and call.has_own_counts:
                mine = mine._replace(counts=(np.diff(call.starts[0]).tolist(), np.diff(call.starts[1]).tolist()))
        except (InvalidCallError, MemoryError) as error:
            mine, trouble = _Answer(None), error
        if isinstance(trouble, InvalidCallError | ArgumentError):
            mine = mine._replace(problem=str(trouble))
        elif trouble:
            mine = mine._replace(failure=f"the call cannot be set up: {type(trouble).__name__}: {trouble}")
        answers = self.transport.exchange(mine, f"agree on {given.collective}")
        raise_together([answer.problem for answer in answers], ArgumentError)
        try:
            raise_together([answer.failure for answer in answers])
        except AgreedError as agreed:
            raise agreed from trouble
        compare([answer.signature for answer in answers])
        if mine.counts:
            _compare_counts([answer.counts for answer in answers])
        assert call is not None
        return call, answers


def typed_by(collective: str, buffer: Any, out: Any) -> Any:
    """Return the argument that determines a call's dtype. The other one may be ignored on this rank."""
    return out if out is not None and collective in ("bcast", "scatter") else buffer


def _bytes(array: NDArray) -> NDArray[np.uint8]:
    """View a flat array as bytes, because some dtypes, such as bfloat16, do not support the buffer protocol."""
    return array.view(np.uint8)


def _agree_on_means(transport: MpiTransport) -> tuple[bool, str | None, Sequence[Probe]]:
    """Return whether all ranks have compiled code, any reason against bounce buffers, and their probes. Collective."""
    one_node = len(set(transport.topology)) == 1 < transport.size <= shared.MAX_RANKS
    not_bounced = FAULT_TOLERANT_JOB if survives() else None if one_node else NOT_ONE_NODE
    loaded, problem = compiled_or_none(partial(load_machine_code, not not_bounced))
    answers = transport.exchange((problem, bool(loaded), own_probe()), "prepare for blocking calls")
    problems, compiled, probes = zip(*answers, strict=True)
    raise_together(problems)
    return all(compiled), not_bounced or (None if all(compiled) else NO_FLAGS), probes


def _bounce_buffer(transport: MpiTransport) -> NDArray[np.uint8]:
    """Allocate the bounce buffer of a communicator's blocking calls, or raise `SharedMemoryError`. Collective."""
    is_full = len(_bouncing) >= MAX_BOUNCE_BUFFERS
    refusal = f"{MAX_BOUNCE_BUFFERS} other communicators have one; free some" if is_full else None
    memory = pool_of(transport).allocate(shared.NBYTES, "a bounce buffer", refusal)
    _bouncing.add(transport)
    transport.on_free.append(partial(_bouncing.discard, transport))
    return memory


def _compare_counts(counts: Sequence[tuple[list[int], list[int]]]) -> None:
    """Raise ArgumentError if a rank of an all-to-all expects another count than its peer sends."""
    sent, expected = (np.array(each) for each in zip(*counts, strict=True))
    for sender, receiver in np.argwhere(sent != expected.T)[:1].tolist():
        raise ArgumentError(
            f"the ranks' counts do not match: rank {sender} has counts[{receiver}]={sent[sender, receiver]}, but rank "
            f"{receiver} has out_counts[{sender}]={expected[receiver, sender]}"
        )
