"""Run blocking calls such as `hpcdist.allreduce`, and hold their state for each communicator.

A call takes one of three paths, which differ from rank to rank:

1. NumPy arrays whose kind of call and size class this rank has seen go straight to compiled code; see `shortcut`.
2. Other host arrays are validated and converted in Python, and then run the same programs.
3. Device arrays, and large arrays in shared memory, run bound plans; see `device_calls` and `plan_cache`.

Each path starts with the same check that all ranks make the same call. Only if that check fails do the ranks exchange
their arguments, to raise the same error everywhere.

The pattern of the check depends only on the communicator, so ranks that disagree about the size still meet. Between
nodes its steps have radix 4: a higher radix saves little, and costs mailboxes of 60 KiB for each further partner. On
the first path, C reads the array objects itself, because doing so in Python takes longer than a small all-reduce.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable, Hashable, Sequence
from functools import cached_property, partial
from itertools import accumulate, zip_longest
from operator import mul
from struct import Struct
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, cast

import numpy as np
from xxhash import xxh3_64_intdigest

from hpcdist.collectives.agree.arguments import (
    Arguments,
    DeviceCall,
    InvalidCallError,
    PlannedCall,
    ValidCall,
    checked_counts,
    validated,
)
from hpcdist.collectives.agree.call_info import is_shared, why_not_bounced, without_order
from hpcdist.collectives.agree.signature import Signature, compare, operator_name
from hpcdist.collectives.call.size_classes import CallKind, SizeClass, SizeClasses
from hpcdist.collectives.choose.auto import ENVIRONMENT, Table, load_selection
from hpcdist.collectives.run.averaged import host_conversions
from hpcdist.collectives.run.host.arguments import DONE, MISMATCH, REFUSED, Entry, RunArguments
from hpcdist.collectives.run.host.banks import BANK_NBYTES, Banks, buffer_nbytes
from hpcdist.collectives.run.host.executor import Executor, agreed_on_engine, engine_here
from hpcdist.collectives.run.host.programs import conversions_for, identity_of, run_arguments_of
from hpcdist.device.buffers import address_of, is_read_only
from hpcdist.device.cuda_tensors import gpu_of_tensors, on_torch_stream
from hpcdist.device.host_arrays import as_numpy
from hpcdist.device.paths import AUTO
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.mpi.collective_errors import Failure, format_rank_messages, raise_together
from hpcdist.mpi.comm_cache import CommCache
from hpcdist.schedule.hierarchy import hierarchy_of
from hpcdist.schedule.segments import EAGER_MESSAGE
from hpcdist.transport.cross_memory import Probe, can_read, own_probe
from hpcdist.transport.members import Members
from hpcdist.transport.shared_memory import OwnSegment, SharedMemoryError, memory_of, pool_of
from hpcdist.util.recorder import RECORDER, SETTING_UP, CallSpans
from hpcdist.util.shutdown import restore_imports
from hpcdist.util.watchdog import WATCHDOG

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.collectives.call.device_calls import DeviceCalls
    from hpcdist.collectives.call.plan_cache import PlanCache
    from hpcdist.transport.mpi import MpiTransport

if os.environ.get(ENVIRONMENT):  # the first call may come from a `__del__` at shutdown, when Python loads nothing
    for _module in ("hpcdist.collectives.choose.table_checks", "hpcdist.collectives.choose.table", "webencodings"):
        importlib.import_module(_module)

MAX_PROGRAMS = 1024  # per communicator; a rank that exceeds this drops them all
MAX_FORMS = 64  # likewise
MOST_STAGED = 1 << 15  # bytes; up to this, two more copies cost less than validating a call with an accumulator
ZERO_COPY_FROM = 1 << 17  # bytes; above this, a bound plan on `hpcdist.empty` arrays is worth its set-up
BOUNCE_BUFFER = -1  # the ID of the blocking calls' bounce buffer; plans use their tags, which are never negative
READ_TABLE = identity_of("read the selection table")  # a key for `same_call`
MODULUS = 1 << 63
GATHERING = CallKind("allgather", np.dtype(np.int64), "sum", AUTO, purpose="the counts of an all-to-all")

# The chunk offsets (int64) of the input and of the output, each followed by the total; the elements in the largest
# chunk of any rank; and what the ranks compare in place of the count.
AgreedCounts = tuple[bytes, bytes, int, int]

_CALLS: CommCache[BlockingCalls] = CommCache()
ENGINES: CommCache[Any] = CommCache()  # the C engines, for the communicators that have one


def _refuse(*_: object) -> int:
    return REFUSED


def complete(code: int, comm: MPI.Intracomm, *arguments: Any) -> None:
    """Finish a call that compiled code has left with the result `code`. Collective over `comm`."""
    calls_of(comm).complete(code, Arguments(*arguments))


def calls_of(comm: MPI.Comm) -> BlockingCalls:
    """Return the state of a communicator's blocking calls. The first call is collective over `comm`."""
    if hasattr(comm, "handle") and (calls := _CALLS.lookup(comm)):
        return calls
    restore_imports()
    from hpcdist.transport.mpi import transport_of  # importing this module must not start MPI

    transport = transport_of(comm)
    calls = _CALLS.store(comm, BlockingCalls(transport))
    if calls.executor.compiled:
        ENGINES.store(comm, calls.executor.engine)
    return calls


def existing_calls_of(comm: MPI.Comm) -> BlockingCalls | None:
    """Return the state of a communicator's blocking calls, or None if it has made none."""
    return _CALLS.lookup(comm)


class _UnequalCounts:
    """Reads the counts of one communicator's calls. It avoids NumPy's functions, which take longer than a call."""

    def __init__(self, executor: Executor, programs: SizeClasses) -> None:
        self._executor = executor
        self._programs = programs
        self._rank = rank = executor.transport.rank
        self._size = size = executor.transport.size
        self._pack = Struct(f"{size + 1}q").pack
        self._weights = [identity_of(rank, peer) | 1 for peer in range(size)]  # of the sent and the received counts
        self._weights += [-(identity_of(peer, rank) | 1) for peer in range(size)]
        gathered = np.zeros((size, 2), np.int64)
        self._largest, self._hashes = (column.data for column in gathered.T)
        self._gathering = RunArguments(address_of(gathered), address_of(gathered), length=gathered.size)

    def agree(self, given: Arguments) -> AgreedCounts | None:
        """Describe the counts of a call. Return None if the ranks turn out to disagree.

        Each rank of an all-to-all knows only its own counts, so the ranks first all-gather two numbers: their largest
        count, and a hash of their counts. The hashes cancel out if every rank expects what its peers send.

        Raises:
            InvalidCallError: Before any communication, if this rank's counts are invalid.
        """
        sent = checked_counts("counts", given.counts, self._size)
        source = self._pack(0, *accumulate(sent))
        if given.collective != "alltoall":
            return source, source, max(sent), xxh3_64_intdigest(source) >> 1
        received = checked_counts("out_counts", given.out_counts, self._size)
        both = sent + received
        self._largest[self._rank] = max(both)
        self._hashes[self._rank] = sum(map(mul, both, self._weights)) % MODULUS
        program = self._programs.get(GATHERING, 2 * self._size).loaded
        if not self._executor.run(program, self._gathering, self) or sum(self._hashes) % MODULUS:
            return None
        return source, self._pack(0, *accumulate(received)), max(self._largest), 0


TIED = "tied"
NOT_ALL_FUSED = "the buffer is a list or dict of arrays, but not on all ranks"


class _Report(NamedTuple):
    """A rank's description of its call, which all ranks exchange after a failed same-call check."""

    signature: Signature | None
    problem: str | None = None  # why the arguments are invalid
    failure: str | None = None  # why a valid call could not be set up
    plan_key: object = None  # where the arrays are, if the rank wants to run a bound plan
    counts: tuple[list[int], list[int]] | None = None  # of an all-to-all
    layout: list[tuple[Any, ...]] | None = None  # of a list or dict of arrays
    number: Any = None  # the buffer, if it is a scalar


class BlockingCalls:
    """The executor, programs and cached plans of one communicator.

    Attributes:
        executor: Runs the programs.
        programs: The programs for host arrays.
        not_bounced: The reason why the ranks of a node do not share memory, or None if they do.
        is_one_node: Whether all ranks share memory.
        enter: The C engine's method of that name, or a function that refuses every call.
        enter_on_device: `device_entry.DeviceEntries.enter`, once there has been a call on device arrays.
        bare_check: The loaded program of `same_call`.
        by_form: What repeats a recent call without validating it: a function for an array with an accumulator, and
            for a list or dict a `fusion.FusedCalls`, with `Segments` on a GPU.
    """

    @RECORDER.spanning(SETTING_UP)
    def __init__(self, transport: Members, zero_copy: bool = True) -> None:
        """Agree on compiled code and on shared memory. Collective.

        Without `zero_copy`, arrays from `hpcdist.empty` are treated like all others.

        Raises:
            AgreedError: On all ranks, if HPCDIST_COMPILED is invalid or cannot be satisfied on some rank.
        """
        self.transport = transport
        self._zero_copy = zero_copy
        capabilities = transport.exchange((engine_here(transport), own_probe()), "prepare for blocking calls")
        engines, probes = zip(*capabilities, strict=True)
        compiled = agreed_on_engine(engines)

        banks, not_bounced = _share_memory(transport, compiled)
        node_probes = []
        if banks:
            node_probes = [probes[rank] for rank in banks.node.ranks]
            banks.processes = [probe.process for probe in node_probes]
        self.not_bounced = not_bounced
        self.is_one_node = len(node_probes) == transport.size
        payload_nbytes = 0 if self.is_one_node else EAGER_MESSAGE
        self.executor = Executor(transport, transport.take_tag(), compiled, banks, payload_nbytes=payload_nbytes)
        self.programs = SizeClasses(self.executor, not_bounced)
        self.enter: Callable[..., int] = self.executor.engine.enter if compiled else _refuse
        self.bare_check = self.executor.load(self.programs.bare_check("a blocking call", 1))
        self._entries: set[tuple] = set()
        self.by_form: dict[Hashable, Any] = {}
        self.enter_on_device: Callable[..., bool | None] | None = None
        self._has_read_table = not transport.has_messages  # a table may choose an algorithm that sends them
        self._setup_error: Exception | None = None  # why this rank could not take part in the current call
        WATCHDOG.watch(self.executor)
        transport.on_free.append(self._free)

        # Single-copy transfers read the other processes' arrays, which the kernel may forbid on any rank.
        if banks and not (self.is_one_node and self._all_can_read(node_probes)):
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
    def _counts(self) -> _UnequalCounts:
        return _UnequalCounts(self.executor, self.programs)

    @cached_property
    def plans(self) -> PlanCache:
        """The bound plans for large arrays in shared memory."""
        from hpcdist.collectives.call.plan_cache import PlanCache

        return PlanCache(self._mpi, self.same_call)

    @cached_property
    @RECORDER.spanning(SETTING_UP)
    def on_device(self) -> DeviceCalls:
        """Runs the calls on device arrays."""
        from hpcdist.collectives.call.device_calls import DeviceCalls
        from hpcdist.collectives.call.device_entry import DeviceEntries

        entries = DeviceEntries(partial(self.executor.run, self.bare_check), self.transport.rank, self.transport.size)
        calls = DeviceCalls(self._mpi, self.same_call, entries)
        calls.plans.rest = self._rest_on_device if self.executor.rest else None
        self.enter_on_device = entries.enter
        return calls

    def _rest_on_device(self, progress: Hashable) -> None:
        """Let the owner of the waits check its deadline, and then wait for a device graph as the engine would."""
        executor = self.executor
        plan = self.on_device.plans.running
        assert executor.rest
        assert plan
        executor.rest(progress)
        plan.bound.linger(executor.engine.patience_ns, executor.engine.awake_ns)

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
        self.by_form.clear()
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
        if "on_device" in vars(self) and (plan := self.on_device.plans.running):
            return plan.describe()
        return self.executor.describe()

    # --- calls that succeed ---

    def run(self, given: Arguments) -> None:
        """Run a call, or raise the same error on all ranks. Collective."""
        if not self.attempt(given):
            self.resolve(given)

    def complete(self, code: int, given: Arguments) -> None:
        """Like `run`, for a call that `enter` has left with the result `code`."""
        if not (self.attempt(given) if code == REFUSED else self.executor.finish(code, given)):
            self.resolve(given)

    def repeat_on_device(self, collective: str, buffer: Any, out: Any, op: Any, algorithm: Any) -> bool:
        """Run a call through the short entry for GPUs. Return False, without communicating, if that cannot take it."""
        ran = self.enter_on_device and self.enter_on_device(collective, buffer, out, op, algorithm)
        if ran is False:
            self.resolve(Arguments(collective, buffer, out, op, algorithm))
        return ran is not None

    def attempt(self, given: Arguments) -> bool:
        """Run a call if it is valid, the same on all ranks and needs no new plan. Return whether it ran. Collective."""
        restore_imports()
        self.executor.require_idle()
        counts = None
        if given.counts is not None or given.out_counts is not None:
            try:
                counts = self._counts.agree(given)
            except InvalidCallError:
                return self.same_call()
            if counts is None:
                return False
        elif self.enter_on_device:
            ran = self.enter_on_device(given.collective, given.buffer, given.out, given.op, given.algorithm)
            if ran is not None:
                return ran
        collective, buffer, out, op, algorithm, root, _, _ = given
        code = self.enter(collective, as_numpy(buffer), as_numpy(out), op, algorithm, root, counts)
        if code != REFUSED:
            return code == DONE or self.executor.finish(code, (given, counts))
        if repeat := self.by_form.get(_form_of_small(given)):
            return repeat(buffer)
        with on_torch_stream(gpu_of_tensors(buffer, out)):
            return self._attempt_validated(given, counts)

    def _attempt_validated(self, arguments: Arguments, counts: AgreedCounts | None) -> bool:
        try:
            call = validated(arguments, self.transport)
        except (InvalidCallError, MemoryError):
            return self.same_call()  # makes the check fail on all ranks, which then raise together in `resolve`
        if isinstance(call, DeviceCall):
            return self.on_device.attempt(call)
        if planned := self._for_plan(call):
            return self.plans.attempt(planned)
        return self._attempt_program(call, arguments, counts)

    def _for_plan(self, call: ValidCall) -> PlannedCall | None:
        """Return the arguments for a bound plan if a call on host arrays needs one, or gains from one."""
        if isinstance(call, DeviceCall) or not self._may_be_zero_copy(call):
            return None
        assert call.target is not None
        needs_zero_copy = is_shared(call.algorithm) and self.not_bounced
        if needs_zero_copy or (call.target.nbytes > ZERO_COPY_FROM and memory_of(call.target)):
            out = None if call.form.in_place else call.target
            return PlannedCall(call.signature, call.source, out)
        return None

    def _may_be_zero_copy(self, call: ValidCall) -> bool:
        algorithm = without_order(call.algorithm, self.transport.size)
        return self._zero_copy and call.collective == "allreduce" and (algorithm == AUTO or is_shared(algorithm))

    def _attempt_program(self, call: ValidCall, arguments: Arguments, counts: AgreedCounts | None) -> bool:
        """Run a call on host arrays with the program of its size class. Return whether it ran. Collective."""
        kind = CallKind(call.collective, call.dtype, call.op, call.algorithm, call.root, bool(call.starts))
        self._setup_error = None
        if kind.uses_table and not self._has_table():
            return False
        largest, key = counts[2:] if counts else (0, call.count)
        padded_count = largest * self.transport.size if counts else call.count
        try:
            size_class = self._size_class(kind, padded_count)
            run_arguments, finish_output = self._prepare_run(call, size_class, largest, key)
            scratch = size_class.own_scratch()
        except Exception as error:
            self._setup_error = error  # `_agree` reports it to all ranks after the check has failed
            return self.same_call()
        needs_python = size_class.accumulator or size_class.uses_library or scratch is not None
        if self.executor.compiled and not (needs_python or RECORDER.nvtx):
            self._add_entry(call, arguments, size_class)
        elif size_class.accumulator and scratch is None and not RECORDER.nvtx and (form := _form_of_small(arguments)):
            self.remember(form, self._converting(call, size_class, arguments.buffer))
        marked = RECORDER.nvtx and RECORDER.begin_range(size_class.program.title)
        try:
            if not self.executor.run(size_class.loaded, run_arguments, (call, finish_output), scratch):
                return False
            if finish_output is not None:
                finish_output()
        finally:
            if marked is not None:
                RECORDER.end_range(marked)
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
                problem = Failure.of(error, f"the selection table cannot be used: {error}")
        table, problem = self.transport.from_rank_0((table, problem), "receive the selection table")
        if problem:
            raise ArgumentError(problem)
        self.programs.table = table
        self._has_read_table = True

    def _size_class(self, kind: CallKind, count: int) -> SizeClass:
        if len(self.programs) >= MAX_PROGRAMS:
            self.drop_programs()
        return self.programs.get(kind, count)

    def _prepare_run(
        self, call: ValidCall, size_class: SizeClass, largest: int, key: int
    ) -> tuple[RunArguments, Callable[[], object] | None]:
        """Return the arguments for the executor, and the function that completes the output, if one is needed."""
        if size_class.uses_library:
            from hpcdist.collectives.run.library.host import LibraryCall

            library_call: Callable[[], object] = LibraryCall(self._mpi.comm, call)
            if track := self.executor.track:
                title = f"{call.collective} by mpi"
                library_call = partial(CallSpans(track, title, call.count * call.dtype.itemsize).around, library_call)
            return RunArguments(key=key), library_call
        may_send_input = size_class.accumulator is None
        if may_send_input and is_read_only(call.source) and size_class.program.sends_input(call.target is not None):
            call.source = call.source.view(np.uint8).copy().view(call.source.dtype)  # with any padding bytes
        run_arguments = run_arguments_of(call, largest)._replace(key=key)
        if size_class.accumulator is None:
            return run_arguments, None
        accumulator = np.empty(size_class.accumulator.each * call.count, size_class.accumulator.dtype)
        fill, deliver = conversions_for(call, accumulator, self.transport.size)
        fill()
        address = address_of(accumulator)
        # The executor gets only the address, so the function must keep the accumulator alive.
        return run_arguments._replace(source=address, target=address), lambda: (accumulator, deliver())

    def _converting(self, call: ValidCall, size_class: SizeClass, like: np.ndarray) -> Callable[[np.ndarray], bool]:
        """Return the function that repeats an all-reduce with an accumulator on arrays of the form of `like`."""
        assert size_class.accumulator
        staged = np.empty_like(like)
        flat = staged.reshape(-1)
        accumulator = np.empty(size_class.accumulator.each * call.count, size_class.accumulator.dtype)
        fill, deliver = host_conversions(accumulator, flat, flat, self.transport.size)
        address = address_of(accumulator)
        arguments = RunArguments(address, address, length=call.count, key=call.count)

        def repeat(buffer: np.ndarray) -> bool:
            self._setup_error = None
            staged[...] = buffer
            fill()
            if not self.executor.run(size_class.loaded, arguments, accumulator):
                return False
            deliver()
            buffer[...] = staged
            return True

        return repeat

    def remember(self, form: Hashable, value: Any) -> None:
        """Add an entry to `by_form`, whose size is limited."""
        if len(self.by_form) >= MAX_FORMS:
            self.by_form.clear()
        self.by_form[form] = value

    def _add_entry(self, call: ValidCall, arguments: Arguments, size_class: SizeClass) -> None:
        """Let compiled code take further calls of this kind and size class."""
        has_out = arguments.out is not None
        has_counts = bool(call.starts)
        key = sys.intern(call.collective), call.dtype, arguments.op, arguments.algorithm, call.root, has_out
        try:
            if (key, has_counts, size_class.smallest) in self._entries:
                return
        except TypeError:  # a schedule with a list of steps may change
            return
        self._entries.add((key, has_counts, size_class.smallest))
        is_large = size_class.largest * call.dtype.itemsize > ZERO_COPY_FROM
        # Large shared arrays must come back to Python, which runs a zero-copy plan on them.
        shared_type = OwnSegment if is_large and self._may_be_zero_copy(call) else None
        entry = Entry(
            *key,
            program=size_class.loaded,
            shared_type=shared_type,
            buffer_holds=call.form.buffer,
            out_holds=call.form.out,
            is_in_place=call.form.in_place,
            is_even=call.form.even and not has_counts,
            smallest=size_class.smallest,
            largest=size_class.largest,
            rank=self.transport.rank,
            size=self.transport.size,
            mpi_op=getattr(sys.modules.get("mpi4py.MPI"), call.op.upper(), arguments.op),
            has_counts=has_counts,
            sends_input=size_class.program.sends_input(call.target is not None),
        )
        self.executor.engine.add_entry(entry)

    # --- after a failed check ---

    @RECORDER.spanning(SETTING_UP)
    def resolve(self, given: Arguments) -> None:
        """Exchange the arguments of all ranks after a failed check. Raise their error, or run the call. Collective.

        Valid and equal calls fail the check if they need a new plan, or if only some ranks would use a plan.
        """
        with on_torch_stream(gpu_of_tensors(given.buffer, given.out)):
            self._resolve(given._replace(op=operator_name(given.op)))  # a short entry passes on mpi4py's operators

    def _resolve(self, arguments: Arguments) -> None:
        call, reports = self._agree(arguments)
        has_same_plan = len({report.plan_key for report in reports}) == 1
        planned = self._for_plan(call)
        if isinstance(call, DeviceCall):
            self.on_device.run(call)
        elif planned and (has_same_plan or not self._has_program_for(call)):
            self.plans.run(planned)
        elif not self._attempt_program(call, arguments, self._counts.agree(arguments) if call.starts else None):
            self._agree(arguments)  # raises if a rank could not set the program up
            raise AgreedError(
                f"the ranks made the same {arguments.collective} call, but built different programs for it"
            )

    def refuse_layout(self, layout: list[tuple[Any, ...]], problem: str | None) -> NoReturn:
        """After a failed check of lists or dicts of arrays, raise `ArgumentError` on all ranks. Collective.

        Args:
            layout: The key, dtype and shape of each array. A scalar has the dtype None. An array that occurs again
                has the dtype `TIED`, and its first key in place of the shape.
            problem: Why this rank's arrays are invalid, if they are.
        """
        # A rank that passes a single array is in `_agree`, and raises only if some rank reports a problem.
        own_report = _Report(None, problem or NOT_ALL_FUSED, layout=layout)
        reports = self.transport.exchange(own_report, "agree on allreduce")
        problems = [report.problem for report in reports]
        if any(report.layout is None for report in reports):
            raise_together(problems, ArgumentError)
        real_problems = [None if text == NOT_ALL_FUSED else text for text in problems]
        raise_together(real_problems, ArgumentError)
        difference = _first_difference([report.layout for report in reports])
        raise ArgumentError(f"the arrays must match on all ranks, but {difference}")

    def exchange_numbers(self, number: Any) -> list[Any]:
        """After a failed check, return each rank's `number`. Raise `ArgumentError` unless all have one. Collective."""
        self._setup_error = None
        own_report = _Report(None, "the buffer is a scalar, but not on all ranks", number=number)
        reports = self.transport.exchange(own_report, "exchange their numbers")
        if any(report.number is None for report in reports):
            raise_together([report.problem for report in reports], ArgumentError)
        return [report.number for report in reports]

    def _has_program_for(self, call: ValidCall) -> bool:
        return not is_shared(call.algorithm) or not self.not_bounced

    def _agree(self, arguments: Arguments) -> tuple[ValidCall, list[_Report]]:
        """Raise the same error on all ranks unless their calls are valid and equal. Collective."""
        own_error = self._setup_error
        self._setup_error = None
        call = None
        try:
            call = validated(arguments, self.transport)
            own_report = self._report_of(call)
        except (InvalidCallError, MemoryError) as error:
            own_report = _Report(None)
            own_error = error
        if isinstance(own_error, InvalidCallError | ArgumentError):
            own_report = own_report._replace(problem=str(own_error))
        elif own_error:
            failure = f"the call cannot be set up: {type(own_error).__name__}: {own_error}"
            own_report = own_report._replace(failure=failure)

        reports = self.transport.exchange(own_report, f"agree on {arguments.collective}")
        raise_together([report.problem for report in reports], ArgumentError)
        try:
            raise_together([report.failure for report in reports])
        except AgreedError as agreed:
            raise agreed from own_error
        compare([report.signature for report in reports])
        if own_report.counts:
            _compare_counts([report.counts for report in reports])
        assert call is not None
        return call, reports

    def _report_of(self, call: ValidCall) -> _Report:
        report = _Report(call.signature)
        if planned := self._for_plan(call):
            report = report._replace(plan_key=self.plans.key_of(planned))
        if call.starts and call.has_own_counts:
            source_starts, target_starts = call.starts
            report = report._replace(counts=(np.diff(source_starts).tolist(), np.diff(target_starts).tolist()))
        return report


def _form_of_small(given: Arguments) -> Hashable:
    """Return all that the validation reads of a plain in-place all-reduce of a small array. Otherwise return None."""
    collective, buffer, out, op, algorithm, *_ = given
    is_plain = collective == "allreduce" and out is None and type(op) is type(algorithm) is str
    if is_plain and type(buffer) is np.ndarray and buffer.flags.carray and buffer.nbytes <= MOST_STAGED:
        return buffer.shape, op, algorithm, buffer.dtype
    return None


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
    if len(banks.node.ranks) > 1:
        return banks, None
    return None, None


def _first_difference(layouts: Sequence[list[tuple[Any, ...]]]) -> str:
    """Describe, for each rank, the first array in which the ranks' lists or dicts differ."""
    arrays = next(row for row in zip_longest(*layouts) if len(set(row)) > 1)
    texts = []
    for array in arrays:
        if array is None:
            texts.append("no more")
            continue
        key, dtype, shape = array
        if dtype == TIED:
            texts.append(f"{key!r} is the same array as {shape!r}")
        else:
            texts.append(f"{key!r} is {np.dtype(dtype)}{list(shape)}" if dtype else f"{key!r} is a scalar")
    return format_rank_messages(texts)


def _compare_counts(counts: Sequence[tuple[list[int], list[int]]]) -> None:
    """Raise ArgumentError if a rank of an all-to-all expects another count than its peer sends."""
    sent = np.array([send_counts for send_counts, _ in counts])
    expected = np.array([receive_counts for _, receive_counts in counts])
    mismatches = np.argwhere(sent != expected.T)
    if len(mismatches):
        sender, receiver = mismatches[0].tolist()
        raise ArgumentError(
            f"the ranks' counts do not match: rank {sender} has counts[{receiver}]={sent[sender, receiver]}, but rank "
            f"{receiver} has out_counts[{sender}]={expected[receiver, sender]}"
        )
