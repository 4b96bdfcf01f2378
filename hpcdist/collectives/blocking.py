"""Run blocking calls such as `hpcdist.allreduce`, and hold their state for each communicator.

A call takes one of three paths, which differ from rank to rank:

1. Plain NumPy arrays whose kind of call and size class this rank has seen go straight to compiled code; see `shortcut`.
2. Other host arrays are validated and converted in Python, and then run the same programs.
3. Device arrays, and large arrays in shared memory, run bound plans; see `device_calls` and `plan_cache`.

Each path starts with the same check that all ranks make the same call. Only if that check fails do the ranks exchange
their arguments, to raise the same error everywhere.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import cached_property
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from hpcdist.collectives.arguments import Arguments, DeviceCall, InvalidCallError, PlannedCall, ValidCall, validated
from hpcdist.collectives.call_info import (
    Table,
    agreed_on_engine,
    engine_here,
    is_shared,
    why_not_bounced,
    without_order,
)
from hpcdist.collectives.programs import conversions_for, identity_of
from hpcdist.collectives.signature import Signature, compare
from hpcdist.collectives.size_classes import MAX_RIDING, CallKind, SizeClass, SizeClasses
from hpcdist.device.buffers import address_of, is_read_only
from hpcdist.device.cuda_tensors import gpu_of_tensors, on_torch_stream
from hpcdist.device.host_arrays import as_numpy
from hpcdist.device.paths import AUTO
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.executor.host.arguments import MISMATCH, REFUSED, Entry, RunArguments
from hpcdist.executor.host.banks import BANK_NBYTES, Banks, buffer_nbytes
from hpcdist.executor.host.executor import Executor
from hpcdist.mpi.collective_errors import format_rank_messages, raise_together
from hpcdist.mpi.comm_cache import CommCache
from hpcdist.schedule.hierarchy import hierarchy_of
from hpcdist.transport.cross_memory import Probe, can_read, own_probe
from hpcdist.transport.members import Members
from hpcdist.transport.shared_memory import Memory, SharedMemoryError, memory_of, pool_of
from hpcdist.tuning.auto import load_selection
from hpcdist.util.shutdown import restore_imports
from hpcdist.util.watchdog import WATCHDOG

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.collectives.device_calls import DeviceCalls
    from hpcdist.collectives.plan_cache import PlanCache
    from hpcdist.transport.mpi import MpiTransport

MAX_PROGRAMS = 1024  # per communicator; a rank that exceeds this drops them all
ZERO_COPY_FROM = 1 << 17  # bytes; above this, a bound plan on `hpcdist.empty` arrays is worth its set-up
BOUNCE_BUFFER = -1  # its ID, which is no plan's tag
READ_TABLE = identity_of("read the selection table")

_CALLS: CommCache[BlockingCalls] = CommCache()
ENGINES: CommCache[Any] = CommCache()  # the compiled ones


def _refuse(*_: object) -> int:
    return REFUSED


def complete(code: int, comm: MPI.Intracomm, *arguments: Any) -> None:
    """Finish a call that compiled code has left with the result `code`. Collective over `comm`."""
    calls, given = calls_of(comm), Arguments(*arguments)
    if not calls.executor.finish(code, given):
        calls.resolve(given)


def calls_of(comm: MPI.Intracomm) -> BlockingCalls:
    """Return the state of a communicator's blocking calls. The first call is collective over `comm`."""
    restore_imports()
    from hpcdist.transport.mpi import transport_of  # importing this module must not start MPI

    transport = transport_of(comm)
    if (calls := _CALLS.lookup(comm)) is None:
        calls = _CALLS.store(comm, BlockingCalls(transport))
        if calls.executor.compiled:
            ENGINES.store(comm, calls.executor.engine)
    return calls


def existing_calls_of(comm: MPI.Intracomm) -> BlockingCalls | None:
    """Return the state of a communicator's blocking calls, or None if it has made none."""
    return _CALLS.lookup(comm)


class _UnequalCounts(NamedTuple):
    """The elements in the largest chunk of any rank, and what the ranks compare in place of the count."""

    largest: int
    key: int


NOT_ALL_FUSED = "the buffer is a list or dict of arrays, but not on all ranks"


class _Answer(NamedTuple):
    """A rank's report after a failed same-call check."""

    signature: Signature | None
    problem: str | None = None
    failure: str | None = None
    plan_key: object = None  # where the arrays are, if the rank wants to run a bound plan
    counts: tuple[list[int], list[int]] | None = None  # of an all-to-all
    layout: list[tuple[Any, ...]] | None = None  # of a list or dict of arrays


class BlockingCalls:
    """The executor, programs and cached plans of one communicator.

    Attributes:
        executor: Runs the programs.
        programs: The programs for host arrays.
        not_bounced: The reason why the ranks of a node do not share memory, or None if they do.
        is_one_node: Whether all ranks share memory.
        enter: The C engine's method of that name, or a function that refuses every call.
        bare_check: The loaded program of `same_call`.
    """

    def __init__(self, transport: Members, zero_copy: bool = True) -> None:
        """Agree on compiled code and on shared memory. Collective.

        Without `zero_copy`, arrays from `hpcdist.empty` are treated like all others.

        Raises:
            AgreedError: On all ranks, if HPCDIST_COMPILED is invalid or cannot be satisfied on some rank.
        """
        self.transport, self._zero_copy = transport, zero_copy
        answers = transport.exchange((engine_here(transport), own_probe()), "prepare for blocking calls")
        compiled = agreed_on_engine([engine for engine, _ in answers])
        banks, not_bounced = _share_memory(transport, compiled)
        probes = [answers[rank][1] for rank in banks.node.ranks] if banks else []
        if banks:
            banks.processes = [probe.process for probe in probes]
        self.not_bounced, self.is_one_node = not_bounced, len(probes) == transport.size
        payload_nbytes = 0 if self.is_one_node else MAX_RIDING
        self.executor = Executor(transport, transport.take_tag(), compiled, banks, payload_nbytes=payload_nbytes)
        self.programs = SizeClasses(self.executor, not_bounced)
        self.enter: Callable[..., int] = self.executor.engine.enter if compiled else _refuse
        self.bare_check = self.executor.load(self.programs.bare_check("a blocking call", 1))
        self._entries: set[tuple] = set()
        self._repeat: Callable[[Arguments], bool | None] | None = None  # of `on_device`, once that exists
        self._has_read_table = not transport.has_messages  # a table may choose an algorithm that sends them
        self._setup_error: Exception | None = None  # why this rank could not take part in the current call
        WATCHDOG.watch(self.executor)
        transport.on_free.append(self._free)
        if banks and not (self.is_one_node and self._all_can_read(probes)):
            banks.processes = None

    def _all_can_read(self, probes: Sequence[Probe]) -> bool:
        """Return whether every rank can read the private memory of all others, given their probes. Collective."""
        readable = all(map(can_read, probes))
        return self.same_call(int(readable)) and readable

    @property
    def _mpi(self) -> MpiTransport:
        """The transport, for plans, device arrays and the library's own calls, which only MPI ranks have."""
        assert self.transport.has_messages
        return cast("MpiTransport", self.transport)

    @cached_property
    def plans(self) -> PlanCache:
        """The bound plans for large arrays in shared memory."""
        from hpcdist.collectives.plan_cache import PlanCache

        return PlanCache(self._mpi, self.same_call)

    @cached_property
    def on_device(self) -> DeviceCalls:
        """Runs the calls on device arrays."""
        from hpcdist.collectives.device_calls import DeviceCalls

        calls = DeviceCalls(self._mpi, self.same_call)
        calls.plans.rest = self.executor.rest
        self._repeat = calls.repeat
        return calls

    def _free(self) -> None:
        self._drop_entries()
        self.executor.close()

    def clear_plans(self) -> None:
        """Free the cached plans, and with them their references to arrays in shared memory. Collective."""
        if "plans" in vars(self):
            self.plans.clear()

    def release(self) -> None:
        """Drop the plans, the programs, their scratch memory and the selection table. Collective."""
        self.executor.require_idle()
        self.clear_plans()
        if "on_device" in vars(self):
            self.on_device.release()
        self.drop_programs()
        self._has_read_table = False

    def _drop_entries(self) -> None:
        self._entries.clear()
        if self.executor.compiled:
            self.executor.engine.clear_entries()

    def drop_programs(self) -> None:
        """Drop the programs and their scratch memory. No call may be running. This is local."""
        self._drop_entries()
        self.programs.clear()

    def same_call(self, key: int = MISMATCH) -> bool:
        """Return whether all ranks pass the same non-negative `key`. The default matches nothing. Collective.

        This takes the place of a call's own check, so other ranks may be running any program meanwhile.
        """
        return self.executor.run(self.bare_check, RunArguments(key=key))

    def describe(self) -> str:
        """Return what the running call is waiting for."""
        plan = self.on_device.plans.running if "on_device" in vars(self) else None
        return (plan or self.executor).describe()

    # --- calls that succeed ---

    def run(self, given: Arguments) -> None:
        """Run a call, or raise the same error on all ranks. Collective."""
        if not self.attempt(given):
            self.resolve(given)

    def attempt(self, given: Arguments) -> bool:
        """Run a call if it is valid, the same on all ranks and needs no new plan. Return whether it ran. Collective."""
        restore_imports()
        self.executor.require_idle()
        if self._repeat and (ran := self._repeat(given)) is not None:
            return ran
        if (ran := self._attempt_compiled(given)) is not None:
            return ran
        with on_torch_stream(gpu_of_tensors(given.buffer, given.out)):
            return self._attempt_validated(given)

    def _attempt_validated(self, given: Arguments) -> bool:
        try:
            call = validated(given, self.transport)
        except (InvalidCallError, MemoryError):
            return self.same_call()
        if isinstance(call, DeviceCall):
            if call.starts and call.has_own_counts and not self._same_counts(call):
                return False
            return self.on_device.attempt(call)
        if planned := self._for_plan(call):
            return self.plans.attempt(planned)
        return self._attempt_program(call, given)

    def _attempt_compiled(self, given: Arguments) -> bool | None:
        """Try the compiled entry with NumPy views of the arrays. Return None if it does not take them."""
        collective, buffer, out, op, algorithm, root, counts, out_counts = given
        if counts is not None or out_counts is not None or not self._entries:
            return None
        code = self.enter(collective, as_numpy(buffer), as_numpy(out), op, algorithm, root)
        return None if code == REFUSED else not code or self.executor.finish(code, given)

    def _for_plan(self, call: ValidCall) -> PlannedCall | None:
        """Return the arguments for a bound plan if a call on host arrays needs one, or gains from one."""
        if isinstance(call, DeviceCall) or not self._may_be_zero_copy(call):
            return None
        assert call.target is not None
        needs_zero_copy = is_shared(call.algorithm) and self.not_bounced
        if needs_zero_copy or (call.target.nbytes > ZERO_COPY_FROM and memory_of(call.target)):
            return PlannedCall(call.signature, call.source, None if call.form.in_place else call.target)
        return None

    def _may_be_zero_copy(self, call: ValidCall) -> bool:
        algorithm = without_order(call.algorithm, self.transport.size)
        return self._zero_copy and call.collective == "allreduce" and (algorithm == AUTO or is_shared(algorithm))

    def _attempt_program(self, call: ValidCall, given: Arguments) -> bool:
        kind = CallKind(call.collective, call.dtype, call.op, call.algorithm, call.root, bool(call.starts))
        self._setup_error = None
        if kind.uses_table and not self._has_table():
            return False
        counts = _UnequalCounts(0, call.count)
        if call.starts:
            if not (unequal := self._unequal_counts(call.collective, *call.starts)):
                return False
            counts = unequal
        try:
            size_class = self._size_class(kind, counts.largest * self.transport.size if call.starts else call.count)
            arguments, convert_back = self._converted(call, size_class, counts)
            scratch = size_class.own_scratch()
        except Exception as error:
            self._setup_error = error
            return self.same_call()
        needs_python = call.starts or size_class.accumulator or size_class.uses_library or scratch is not None
        if self.executor.compiled and not needs_python:
            self._add_entry(call, given, size_class)
        if not self.executor.run(size_class.loaded, arguments, (call, convert_back), scratch):
            return False
        convert_back()
        call.copy_back()
        return True

    def _has_table(self) -> bool:
        """Read the selection table if that is yet to be done. Return False if not all ranks want to. Collective."""
        if not self._has_read_table and self.same_call(READ_TABLE):
            self.read_table()
        return self._has_read_table

    def read_table(self, selection: Table = None) -> None:
        """Read rank 0's `selection`, or else the table that its HPCDIST_SELECTION names, if any. Collective.

        Raises:
            ArgumentError: On all ranks, if the table cannot be used.
        """
        table = problem = None
        if self.transport.rank == 0:
            try:
                table = load_selection(selection)
            except Exception as error:
                problem = f"the selection table cannot be used: {error}"
        table, problem = self.transport.from_rank_0((table, problem), "receive the selection table")
        if problem:
            raise ArgumentError(problem)
        self.programs.table, self._has_read_table = table, True

    def _size_class(self, kind: CallKind, count: int) -> SizeClass:
        if len(self.programs) >= MAX_PROGRAMS:
            self.drop_programs()
        return self.programs.get(kind, count)

    def _converted(
        self, call: ValidCall, size_class: SizeClass, counts: _UnequalCounts
    ) -> tuple[RunArguments, Callable[[], object]]:
        """Return the arguments for the executor, and a function that completes the output."""
        if size_class.uses_library:
            from hpcdist.collectives.library import LibraryCall

            return RunArguments(key=counts.key), LibraryCall(self._mpi.comm, call)
        may_send_input = size_class.accumulator is None
        if may_send_input and is_read_only(call.source) and size_class.program.sends_input(call.target is not None):
            call.source = call.source.view(np.uint8).copy().view(call.source.dtype)  # with any padding bytes
        arguments = call.run_arguments(counts.largest)._replace(key=counts.key)
        if size_class.accumulator is None:
            return arguments, tuple
        wide = np.empty(size_class.accumulator.each * call.count, size_class.accumulator.dtype)
        fill, deliver = conversions_for(call, wide, self.transport.size)
        fill()
        address = address_of(wide)
        return arguments._replace(source=address, target=address), lambda: (wide, deliver())  # keeps `wide` alive

    def _add_entry(self, call: ValidCall, given: Arguments, size_class: SizeClass) -> None:
        """Let compiled code take further calls of this kind and size class."""
        key = sys.intern(call.collective), call.dtype, given.op, given.algorithm, call.root, given.out is not None
        try:
            if (key, size_class.smallest) in self._entries:
                return
        except TypeError:  # a schedule with a list of steps may change
            return
        self._entries.add((key, size_class.smallest))
        is_large = size_class.largest * call.dtype.itemsize > ZERO_COPY_FROM
        refused = Memory if is_large and self._may_be_zero_copy(call) else None
        limits = size_class.smallest, size_class.largest, self.transport.rank, self.transport.size
        sends_input = size_class.program.sends_input(call.target is not None)
        self.executor.engine.add_entry(Entry(*key, size_class.loaded, refused, *call.form, *limits, sends_input))

    # --- unequal counts ---

    def _unequal_counts(self, collective: str, source: NDArray, target: NDArray) -> _UnequalCounts | None:
        """Describe chunks with the offsets `source` and `target`. Return None if the ranks turn out to disagree.

        Each rank of an all-to-all knows only its own counts, so the ranks first all-gather two numbers: their largest
        count, and a hash of their counts. The hashes cancel out if every rank expects what its peers send.
        """
        sent, received = np.diff(source), np.diff(target)
        largest = int(max(sent.max(), received.max()))
        if collective != "alltoall":
            return _UnequalCounts(largest, identity_of(source.tobytes()))
        numbers = np.zeros((self.transport.size, 2), np.int64)
        to_each, from_each = self._pair_hashes
        numbers[self.transport.rank] = largest, np.sum(sent * to_each - received * from_each)
        kind = CallKind("allgather", numbers.dtype, "sum", AUTO, purpose="the counts of an all-to-all")
        address, program = address_of(numbers), self._size_class(kind, numbers.size).loaded
        arguments = RunArguments(address, address, length=numbers.size)
        if not self.executor.run(program, arguments, numbers) or numbers[:, 1].sum():
            return None
        return _UnequalCounts(int(numbers[:, 0].max()), 0)

    def _same_counts(self, call: DeviceCall) -> bool:
        """Return whether each rank of an all-to-all on devices expects what its peers send. Collective."""
        assert call.starts
        return self._has_table() and self._unequal_counts(call.collective, *call.starts) is not None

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
        with on_torch_stream(gpu_of_tensors(given.buffer, given.out)):
            self._resolve(given)

    def _resolve(self, given: Arguments) -> None:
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

    def agree_on_layout(self, layout: list[tuple[Any, ...]], problem: str | None) -> None:
        """Raise `ArgumentError` on all ranks unless all pass valid, equal lists or dicts of arrays. Collective.

        Args:
            layout: The key, dtype and shape of each array.
            problem: Why this rank's arrays are invalid, if they are.
        """
        if self.same_call(MISMATCH if problem else identity_of(layout)):
            return
        mine = _Answer(None, problem or NOT_ALL_FUSED, layout=layout)
        answers = self.transport.exchange(mine, "agree on allreduce")
        problems = [answer.problem for answer in answers]
        if any(answer.layout is None for answer in answers):  # the other ranks raise this in `_agree`
            raise_together(problems, ArgumentError)
        raise_together([None if text == NOT_ALL_FUSED else text for text in problems], ArgumentError)
        entries = next(row for row in zip_longest(*(answer.layout or () for answer in answers)) if len(set(row)) > 1)
        texts = [f"{entry[0]!r} is {np.dtype(entry[1])}{list(entry[2])}" if entry else "no more" for entry in entries]
        raise ArgumentError(f"the arrays must match on all ranks, but {format_rank_messages(texts)}")

    def _has_program_for(self, call: ValidCall) -> bool:
        return not is_shared(call.algorithm) or not self.not_bounced

    def _agree(self, given: Arguments) -> tuple[ValidCall, list[_Answer]]:
        """Raise the same error on all ranks unless their calls are valid and equal. Collective."""
        own_error, self._setup_error = self._setup_error, None
        call = None
        try:
            call = validated(given, self.transport)
            mine = _Answer(call.signature)
            if planned := self._for_plan(call):
                mine = mine._replace(plan_key=self.plans.key_of(planned))
            if call.starts and call.has_own_counts:
                mine = mine._replace(counts=(np.diff(call.starts[0]).tolist(), np.diff(call.starts[1]).tolist()))
        except (InvalidCallError, MemoryError) as error:
            mine, own_error = _Answer(None), error
        if isinstance(own_error, InvalidCallError | ArgumentError):
            mine = mine._replace(problem=str(own_error))
        elif own_error:
            mine = mine._replace(failure=f"the call cannot be set up: {type(own_error).__name__}: {own_error}")
        answers = self.transport.exchange(mine, f"agree on {given.collective}")
        raise_together([answer.problem for answer in answers], ArgumentError)
        try:
            raise_together([answer.failure for answer in answers])
        except AgreedError as agreed:
            raise agreed from own_error
        compare([answer.signature for answer in answers])
        if mine.counts:
            _compare_counts([answer.counts for answer in answers])
        assert call is not None
        return call, answers


def _share_memory(transport: Members, compiled: bool) -> tuple[Banks | None, str | None]:
    """Allocate the banks of a communicator's blocking calls. Collective.

    Returns:
        The banks, unless this rank is alone on its node; and the reason why no node has any, or None.
    """
    if reason := why_not_bounced(transport, compiled):
        return None, reason
    try:
        memory = pool_of(transport).bounce_buffer(BOUNCE_BUFFER, buffer_nbytes(BANK_NBYTES), is_optional=True)
    except SharedMemoryError as error:
        return None, error.reason
    banks = Banks(transport, hierarchy_of(transport.topology, transport.domains, transport.nics), memory, BANK_NBYTES)
    return banks if len(banks.node.ranks) > 1 else None, None


def _compare_counts(counts: Sequence[tuple[list[int], list[int]]]) -> None:
    """Raise ArgumentError if a rank of an all-to-all expects another count than its peer sends."""
    sent, expected = (np.array(column) for column in zip(*counts, strict=True))
    for sender, receiver in np.argwhere(sent != expected.T)[:1].tolist():
        raise ArgumentError(
            f"the ranks' counts do not match: rank {sender} has counts[{receiver}]={sent[sender, receiver]}, but rank "
            f"{receiver} has out_counts[{sender}]={expected[receiver, sender]}"
        )
