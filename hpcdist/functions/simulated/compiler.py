"""Recover the schedule of a function: to draw it, or to run it in place of the function, with the same bits.

The function is traced with arrays whose values cannot be read. The call is then repeated, and the schedule is compared
with the function on values that include infinities, NaNs, and huge and tiny ones. The time depends on the messages, and
not on the length, unless the function builds datatypes or index arrays.

Messages may have buffers, datatypes or pickled arrays. The engine sends each slice of a packed message by itself. The
function may use `concatenate`, `roll`, `pad`, and scratch from `np.empty` or `np.zeros`, and may add several received
parts in a fixed order. Compiling has the limits of `hpcdist.functions.simulated`, and these:

- It refuses a rank that needs two versions of an element at once, as when it forwards a part and also adds to it.
- The buffer may have at most 16,384 slices.
- Above 33 ranks, the repeated calls and the comparison use 16 ranks.
- The sum of two NaNs may be another NaN than the function's.
- Blocking calls refuse a compiled function, because their programs serve many lengths. A sharded optimizer refuses it,
  because it needs two phases.
"""

from __future__ import annotations

import gc
import itertools
from collections.abc import Iterator, Sequence
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.errors import ScheduleError
from hpcdist.functions.simulated.cases import LONG_TOTAL, even_length, random_terms
from hpcdist.functions.simulated.job import UNLOADABLE, Job
from hpcdist.functions.simulated.modules import DeviceArray
from hpcdist.functions.simulated.recovered import Recovered
from hpcdist.functions.simulated.recovery import chunks_of, recover
from hpcdist.functions.simulated.traced_arrays import Traced, TracedOnDevice, allocate, following
from hpcdist.functions.simulated.traced_memory import Run, Slices, Value, joined, memory_of
from hpcdist.functions.simulated.tracing import Tracer
from hpcdist.functions.simulated.verification import QUICK_RANKS, RANDOM_RUNS, limits_for, require_feasible
from hpcdist.functions.simulated.world import Fault, NoVerdictError
from hpcdist.schedule.reference import apply
from hpcdist.util.sizes import plural
from hpcdist.util.text_files import printable_lines

STAND_IN_RANKS = 16  # on which the repeated calls are made for a larger job; a square and a power of two
MOST_CALLS = 1100  # of a function whose variables change with each call
MOST_MESSAGES = 30_000  # of those calls together
COMPARED_TOTAL = LONG_TOTAL // 2  # elements on all ranks, beyond which values are compared on a shorter buffer


class _Trace:
    """Traced calls of the function `name`, all with the same buffers."""

    def __init__(self, name: str, nodes: Sequence[int], length: int, dtype: str, on_gpu: bool, exact: bool) -> None:
        self.name = name
        self._length = length
        self._exact = exact
        self._tracer = Tracer.running = Tracer(np.dtype(dtype), is_lenient=not exact)
        self.job = Job(name, nodes, limits_for(len(nodes)))
        self.job.on_gpu &= on_gpu
        self.job.world.observe = self._tracer.observe
        self.job.world.deliver_traced = self._tracer.deliver
        kind = TracedOnDevice if self.job.on_gpu else Traced
        self._buffers = [allocate(length, dtype, [Run(length, 0, "")], kind) for _ in nodes]

    def call(self) -> list[list[Run]]:
        """Call the function, and return each rank's result."""
        tracer = self._tracer
        tracer.begin_call()
        for rank, buffer in enumerate(self._buffers):
            Slices.of(buffer).write([Run(self._length, 0, Value(rank, rank, tracer.call))])
        _require_no_fault(self.name, self.job, self._length, self.job.call_on(self._buffers))
        results = [joined(Slices.of(buffer).read()) for buffer in self._buffers]
        for rank, runs in enumerate(results):
            start = 0
            for run in runs:
                if flaw := _flaw(run, start, tracer.call):
                    part = f"on rank {rank}, buffer[{start}:{start + run.length}]"
                    raise NoVerdictError(tracer.objection or f"{part} {flaw}")
                start += run.length
        return results

    def recover(self, results: Sequence[Sequence[Run]]) -> Recovered:
        """Return the schedule of the latest call, which has returned `results`."""
        return recover(self.name, results, self._tracer.messages, self._exact)


def _flaw(run: Run, start: int, call: int) -> str:
    if isinstance(run.value, str):
        return run.value
    if run.value.call != call:
        return f"holds values of an earlier call, from {run.value.place}"
    return "" if run.position == start else f"holds the elements from buffer[{run.position}] on"


def _require_no_fault(name: str, job: Job, length: int, fault: Fault | None) -> None:
    if fault and fault.kind == UNLOADABLE:
        raise ValueError(fault.lines[0])
    if fault and fault.kind != "rounding":
        first, *others = fault.lines
        others += ["no send is buffered here, as none need be"] if fault.kind == "deadlock" else []
        heading = f"{name} is wrong on {plural(len(job.world.ranks), 'rank')}, with {length} elements: {first}"
        raise ScheduleError(printable_lines(heading, *(f"    {line}" for line in others)))


def _require_right(name: str, nodes: Sequence[int], length: int) -> None:
    """Raise `ScheduleError` with the explanation of `verify`, if the function's sums of float32 are wrong."""
    job = Job(name, nodes, limits_for(len(nodes)))
    _require_no_fault(name, job, length, job.fault_for(random_terms(len(nodes), length), explains=True))


def _shortened(length: int, size: int) -> int:
    """Return a length that can be simulated with real values, and leaves the same remainders as `length`."""
    unit = even_length(size, 1)
    most = COMPARED_TOTAL // size // max(1, size // 16)
    return min(length, max(1, most // unit) * unit + length % unit)


def draw(name: str, nodes: Sequence[int], length: int) -> Recovered:
    """Return the steps of a function on about `length` or fewer elements. It may also round or scale the values.

    Raises:
        ScheduleError: If the function is wrong.
        ValueError: If it cannot be loaded. It is a `NoVerdictError` if its messages form no schedule.
    """
    require_feasible(name, [len(nodes)])
    length = even_length(len(nodes), max(64, _shortened(length, len(nodes))))
    _require_right(name, nodes, length)
    with following():
        trace = _Trace(name, nodes, length, "float32", on_gpu=True, exact=False)
        return trace.recover(trace.call())


def compile_function(name: str, nodes: Sequence[int], length: int, dtype: str, on_gpu: bool) -> Recovered:
    """Return the schedule that has the bits of the function `name`. It raises what `draw` raises."""
    size = len(nodes)
    require_feasible(name, [size])
    is_checked = False
    if size > QUICK_RANKS:
        with suppress(ScheduleError, ValueError):
            _checked(name, nodes[:STAND_IN_RANKS], length, dtype, on_gpu)
            is_checked = True
    try:
        if is_checked:
            recovered = _compiled(name, nodes, length, dtype, on_gpu, is_repeated=False)
        else:
            recovered = _checked(name, nodes, length, dtype, on_gpu)
    except NoVerdictError:
        if size <= QUICK_RANKS:
            with suppress(NoVerdictError):
                _require_right(name, nodes, _shortened(length, size))
        raise
    return recovered


def _checked(name: str, nodes: Sequence[int], length: int, dtype: str, on_gpu: bool) -> Recovered:
    """Compile a function, repeat its call, and compare the schedule with it on real values."""
    recovered = compared = _compiled(name, nodes, length, dtype, on_gpu, is_repeated=True)
    if (short := _shortened(length, len(nodes))) < length:
        try:
            compared = _compiled(name, nodes, short, dtype, on_gpu, is_repeated=False)
        except (ScheduleError, NoVerdictError):  # it chooses by size, and the trace of the full length stands alone
            return recovered
    job = Job(name, nodes, limits_for(len(nodes)))
    job.on_gpu &= on_gpu
    for seed in range(2):
        _compare(name, job, compared, _extreme_terms(len(nodes), short, np.dtype(dtype), seed))
    return recovered


@following()
def _compiled(name: str, nodes: Sequence[int], length: int, dtype: str, on_gpu: bool, is_repeated: bool) -> Recovered:
    trace = _Trace(name, nodes, length, dtype, on_gpu, exact=True)
    results = trace.call()
    recovered = trace.recover(results)
    for start, runs in chunks_of(results):
        if other := next((run.value for run in runs if _order_of(run) != _order_of(runs[0])), None):
            assert isinstance(other, Value)
            raise NoVerdictError(f"ranks 0 and {other.rank} add buffer[{start}] in different orders, at {other.place}")
    world = trace.job.world
    orders = _orders(results)
    for number in _repetitions(trace.job) if is_repeated or world.race else ():
        if _orders(trace.call()) != orders:
            cause = (
                f"the timing of its {world.race}" if world.luck else f"earlier calls or chance: call {number} differs"
            )
            raise NoVerdictError(f"the order of the sums of {trace.job.definition} depends on {cause}")
    return recovered


def _order_of(run: Run) -> tuple[object, bool]:
    return getattr(run.value, "order", None), run.zeroed


def _orders(results: Sequence[Sequence[Run]]) -> list[list[Run]]:
    """Return what decides the bits of each rank's result."""
    return [joined(run._replace(value=str(_order_of(run))) for run in runs) for runs in results]


def _repetitions(job: Job) -> Iterator[int]:
    """Yield the number of each further call: many if the function keeps count, and random ones if it has a race."""
    state = None
    for number in range(2, MOST_CALLS):
        before, state = state, [*_state_of(job)]
        if state == before or (number > 3 and number * job.world.messages > MOST_MESSAGES):
            break
        yield number
    for seed in range(RANDOM_RUNS) if job.world.race else ():
        job.world.randomize(seed)
        yield number + seed


def _state_of(job: Job) -> Iterator[object]:
    """Yield the integers and texts that can be reached from the variables of the user's modules and communicators."""
    pending: list[Any] = [*map(vars, job.comms)]
    pending += [vars(module) for rank in job.world.ranks for module in rank.modules.modules.values()]
    own_modules = {name for rank in job.world.ranks for name in rank.modules.modules}
    seen = set()
    while pending:
        item = pending.pop()
        if isinstance(item, int | str | bytes | np.integer | itertools.count):
            yield repr(item)
        elif isinstance(item, float):  # probably a measured time
            yield None
        elif isinstance(item, np.ndarray):
            yield None if memory_of(item) else item.tobytes()
        elif id(item) not in seen and not isinstance(item, ModuleType):
            seen.add(id(item))
            module = item.__module__ if isinstance(item, type | FunctionType) else type(item).__module__
            if module in own_modules or module in ("builtins", "collections", "functools", "types"):
                pending += gc.get_referents(item)


def _extreme_terms(size: int, length: int, dtype: np.dtype, seed: int) -> NDArray:
    """Return each rank's buffer: usual values, and from the seed 1 on also infinite, undefined, huge and tiny ones."""
    random = np.random.default_rng(seed)
    if dtype.kind not in "fc":
        return random.integers(2 if dtype.kind == "b" else 100, size=(size, length)).astype(dtype)
    limits = np.finfo(dtype)
    terms = random.standard_normal((size, length * (1 + (dtype.kind == "c"))), np.float32).astype(limits.dtype)
    if seed:
        terms[:, 1::5] *= limits.smallest_normal
        terms[:, 2::5] = terms[:, 2::5].clip(-1, 1) * limits.max
        terms[:, 3::5] = -0.0
        is_special = random.random(terms[:, ::5].shape) < 1 / size
        terms[:, ::5][is_special] = random.choice([np.nan, np.inf, -np.inf], is_special.sum())
    return terms.view(dtype)


def _compare(name: str, job: Job, recovered: Recovered, terms: NDArray) -> None:
    planned = apply(recovered.schedule, terms, recovered.starts.tolist())
    planned[:, np.repeat(recovered.zeroed, np.diff(recovered.starts))] += terms.dtype.type(0)
    buffers = [row.copy().view(DeviceArray if job.on_gpu else np.ndarray) for row in terms]
    _require_no_fault(name, job, terms.shape[1], job.call_on(buffers))
    own = np.array(buffers)
    is_same = (own == planned) | ((own != own) & (planned != planned))
    is_same &= ~((own == 0) & (np.signbit(own.real) != np.signbit(planned.real)))
    for rank, index in np.argwhere(~is_same)[:1].tolist():
        raise NoVerdictError(
            f"{job.definition} does more than its trace shows: on rank {rank}, it leaves {own[rank, index]!s} in "
            f"buffer[{index}], and its steps leave {planned[rank, index]!s}"
        )
