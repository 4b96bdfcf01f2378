"""`hpcdist verify` for a function: which cases it is tried on, and the report."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import groupby

from hpcdist.algorithms.custom import EXPLICIT_MAIN
from hpcdist.errors import ScheduleError
from hpcdist.functions.simulated import cases
from hpcdist.functions.simulated.cases import LONG_TOTAL, Case, Kind, Setting, Values, even_length, random_terms
from hpcdist.functions.simulated.job import UNLOADABLE, Job
from hpcdist.functions.simulated.process import Verdict
from hpcdist.functions.simulated.users_code import UsersCode
from hpcdist.functions.simulated.world import Fault, Limits, NoVerdictError, UnendingError
from hpcdist.util.paths import GivenPath
from hpcdist.util.sizes import abridged, plural
from hpcdist.util.text_files import printable, printable_lines

MOST_RANKS = 1024
MOST_THREADS = 20_000  # the sum of all rank counts
MOST_MESSAGES = 1_000_000  # of one call on each of the rank counts together
FEW_RANKS = 8  # up to here, a call is cheap enough to try every short length
QUICK_RANKS = 33  # up to here, long buffers are tried too
LONG_SECONDS = 2.0  # between two messages, beyond which long buffers are left out
NAMED_TOTAL = 1 << 27  # elements, in all the calls on one rank count whose lengths the code names
MOST_NAMED = 100  # such calls
CALLS = range(40, 1100)  # in a row; more than the least if the code names such a number
RANDOM_RUNS = 8  # for each length, if the result can depend on timing
FEW_POLLS = 100  # that show a deadlock, once one has been found with the full number
SHOWN_FAULTS = 3
ARRAYS = "NumPy arrays", "CuPy arrays"


def limits_for(size: int) -> Limits:
    """Return the limits of one call on `size` ranks."""
    return Limits(min(100_000 + 16 * size**2, 2 * MOST_MESSAGES))


def require_feasible(name: str, sizes: Sequence[int]) -> None:
    """Raise `NoVerdictError` if the function would take too long. Its messages on 8 and 16 ranks predict that."""
    if max(sizes) > MOST_RANKS or sum(sizes) > MOST_THREADS:
        raise NoVerdictError(
            f"a function can be simulated on at most {MOST_RANKS} ranks, and {MOST_THREADS} for all rank counts "
            "together; give -n fewer or smaller ones"
        )
    if max(sizes) <= QUICK_RANKS:
        return
    counts = []
    for size in (8, 16):
        job = Job(name, [0] * size, limits_for(size))
        job.call(random_terms(size, even_length(size, 64)))
        counts.append(max(size, job.world.messages))
    power = min(2.0, math.log2(counts[1] / counts[0]))
    if (messages := sum(counts[1] * (size / 16) ** power for size in sizes)) > MOST_MESSAGES:
        raise NoVerdictError(
            f"it would send about {round(messages, -4):,.0f} messages, and the limit is {MOST_MESSAGES:,}; "
            "give -n fewer or smaller rank counts"
        )


class Verification:
    """Tries the function `name` on each rank count of `sizes`. `ranks_per_node` fixes their nodes."""

    def __init__(self, name: str, sizes: Sequence[int], ranks_per_node: int | None) -> None:
        self._name = name
        self._sizes = sorted({*sizes})
        self._ranks_per_node = ranks_per_node
        self._polls = Limits(0).polls
        self._code = UsersCode()
        self._on_gpu: bool | None = None  # in most cases
        self._has_both_arrays = False
        self._asks_for_nodes = False
        self._present: tuple[Setting, Job] | None = None
        self._failed: dict[Kind, set[int]] = {kind: set() for kind in Kind}
        self._faults: dict[str, tuple[Case, Fault, list[Case]]] = {}  # the first of each kind, and its job's history
        self._history: list[Case] = []
        self._passed: list[Case] = []
        self._too_long = math.inf
        self._remarks: dict[str, str] = {}

    def run(self) -> Verdict:
        """Return what was checked of a correct function.

        Raises:
            ScheduleError: With the report, if the function is wrong.
            ValueError: If it cannot be loaded. It is a `NoVerdictError` if it cannot be verified.
        """
        require_feasible(self._name, self._sizes)
        self._sizes = [size for size in self._sizes if self._job(Setting((0,) * size)).is_supported]
        if not self._sizes:
            raise NoVerdictError("it supports none of these rank counts")
        thorough = cases.thorough_sizes(self._sizes)
        self._choose_arrays(thorough[-1])
        for size in self._sizes:
            self._try_size(size, size in thorough and size <= QUICK_RANKS)
            if size == max(thorough) and not self._code.unreached():
                self._code.stop()
        if not self._faults:
            self._try_every_length(sorted(thorough)[:3])
        if not self._faults:
            self._try_named_lengths(thorough)
        if not self._faults:
            self._try_for_unreached(thorough[0])
        self._code.stop()
        if not self._passed and [*self._faults] == [UNLOADABLE]:
            raise ValueError(self._faults[UNLOADABLE][1].lines[0])
        if self._faults:
            raise ScheduleError(printable_lines(f"{self._name} is wrong", *self._explanations(), self._what_works()))
        self._try_other_uses(thorough[0])
        unreached = [f"{os.path.relpath(file, GivenPath())}:{node.lineno}" for file, node in self._code.unreached()]
        return Verdict(self._sizes, printable(abridged(unreached, 12)), [*map(printable, self._coverage())])

    # --- the cases ---

    def _usual(self, size: int) -> Setting:
        return Setting(tuple(rank // (self._ranks_per_node or size) for rank in range(size)), bool(self._on_gpu))

    def _choose_arrays(self, size: int) -> None:
        """Try both kinds of array if the code mentions CuPy. It may reject one of them at once."""
        self._on_gpu = self._job(self._usual(size)).mentions_cupy
        if self._on_gpu or self._name in EXPLICIT_MAIN:
            self._remarks["streams"] = (
                "NumPy stood in for CuPy, so waits for the stream were not checked; sweep with --device cuda"
            )
        if self._on_gpu:
            on_host, on_gpu = (self._rejection(self._usual(size)._replace(on_gpu=each)) for each in (False, True))
            self._has_both_arrays = not (on_host or on_gpu)
            self._on_gpu = bool(on_host) or self._has_both_arrays
            if bool(on_host) != bool(on_gpu):
                self._remarks["streams" if on_gpu else "arrays"] = (
                    f"{ARRAYS[bool(on_gpu)]} were not checked, because {on_host or on_gpu}"
                )

    def _rejection(self, setting: Setting) -> str:
        """Return why the function does not take such buffers, or ""."""
        job = self._job(setting)
        try:
            fault = _fault_in(job, next(cases.short_cases(setting)))
        except UnendingError:
            raise
        except NoVerdictError as error:
            return str(error)
        is_early = fault and fault.kind.startswith("exception") and not job.world.messages
        return fault.lines[0] if fault and is_early and "NameError" not in fault.lines[0] else ""

    def _try_size(self, size: int, is_thorough: bool) -> None:
        usual = self._usual(size)
        self._try_setting(usual, is_thorough)
        if self._has_failed(size):
            return
        if self._job_for(usual).is_lossy:
            self._remarks["lossy"] = "it is lossy: errors up to 0.5 were accepted, and only terms near 1 were tried"
        if is_thorough:
            first = next(cases.short_cases(usual))
            for values in [*Values][1:] if size in self._sizes[:4] else ():
                if not (values.exponents and self._job_for(usual).is_lossy):
                    longer = cases.BEYOND_16_BITS if values is Values.RARE else cases.MEDIUM[1] + 1
                    for length in (first.length, longer):
                        self._try(Case(usual, length, Kind.VALUES, 3, values))
            if self._has_both_arrays:
                self._try_setting(usual._replace(on_gpu=False), size <= 4, Kind.ARRAYS)
        if self._asks_for_nodes and not self._ranks_per_node:
            for nodes in cases.placements(size)[: None if is_thorough else 1]:
                self._try_setting(usual._replace(nodes=nodes), is_thorough, Kind.NODES)

    def _try_setting(self, setting: Setting, is_thorough: bool, kind: Kind | None = None) -> None:
        """Call the function as one job would, with short and long buffers and with some again."""
        size = len(setting.nodes)
        short = [case._replace(kind=kind or case.kind) for case in cases.short_cases(setting)]
        traffic = 0.0  # a rank's bytes over its buffer's
        for case in short:
            self._try(case, draws=case in short[:3:2])
            traffic = traffic or self._job_for(setting).world.nbytes / (4 * size * case.length)
        if size in self._failed[short[0].kind]:
            return
        self._try(short[0]._replace(kind=kind or Kind.REPEATED, calls=4 if is_thorough else 2))
        if size > QUICK_RANKS or (kind and not is_thorough):
            return
        longest = int(LONG_TOTAL / max(2, size) / max(1, traffic / 8))
        remainder = size not in self._failed[Kind.UNDIVIDED]
        medium = cases.MEDIUM if is_thorough else [cases.MEDIUM[size % len(cases.MEDIUM)]]
        for least in [*(length for length in medium if length < longest), longest]:
            case = Case(setting, even_length(size, least) + remainder, kind or Kind.LONG)
            self._try(case, draws=is_thorough)
            if is_thorough and not self._has_failed(size) and (least < longest or size <= 3):
                self._try(case._replace(kind=kind or Kind.REPEATED, calls=3))
        for case in short if is_thorough and not self._has_failed(size) else ():
            self._try(case._replace(kind=kind or Kind.REPEATED, calls=2))

    def _try_every_length(self, sizes: Sequence[int]) -> None:
        for size in sizes:
            for length in cases.EVERY_LENGTH if size <= FEW_RANKS else ():
                self._try(Case(self._usual(size), length, Kind.OTHER))

    def _try_named_lengths(self, sizes: Sequence[int]) -> None:
        """Try the numbers of the code as lengths, and as a number of calls. The first rank count gets the longest."""
        numbers = self._code.numbers()
        for size in sizes[: 3 if sizes[0] <= QUICK_RANKS else 0]:
            usual = self._usual(size)
            lengths = cases.named_lengths(numbers, size)
            left = NAMED_TOTAL if size == sizes[0] else 4 * LONG_TOTAL
            for length in lengths[:: 1 + len(lengths) // MOST_NAMED]:
                calls = 3 if length * size <= LONG_TOTAL // 8 else 1
                if (left := left - length * size * calls) >= 0:
                    self._try(Case(usual, length, Kind.LONG, calls), draws=calls > 1 and size == sizes[0])
        if sizes[0] <= QUICK_RANKS and not self._faults:
            calls = 2 + max(number for number in {*numbers, CALLS[0]} if number in CALLS)
            first = next(cases.short_cases(self._usual(sizes[0])))
            self._try(first._replace(kind=Kind.REPEATED, calls=min(calls, CALLS[0] + 10_000 // sizes[0] ** 2)))

    def _try_for_unreached(self, size: int) -> None:
        """Try other types of array. A fault counts only if the code has a branch for the type."""
        usual = self._usual(size)
        for setting in (usual._replace(on_gpu=True), usual._replace(dtype="float64")):
            before = self._code.unreached()
            if before and setting != usual:
                rejection = self._rejection(setting)
                if self._code.unreached() != before and rejection:
                    self._remarks[str(setting)] = f"{_arrays_of(setting)} were not checked, because {rejection}"
                elif self._code.unreached() != before:
                    self._try_setting(setting, True, Kind.ARRAYS)

    def _try_other_uses(self, size: int) -> None:
        """Remark on failures with float64 or a second communicator. A function need not be written for those."""
        usual = self._usual(size)
        case = next(cases.short_cases(usual))
        with suppress(NoVerdictError):
            if fault := _fault_in(self._job(usual._replace(dtype="float64")), case, explains=True):
                self._remarks["float64"] = f"it fails on float64: {'; '.join(fault.lines[:2])}"
        with suppress(NoVerdictError):
            job = self._job(usual)
            _fault_in(job, case)
            job.reverse_ranks()
            if fault := _fault_in(job, case, explains=True):
                self._remarks["communicator"] = (
                    f"it fails on a second communicator with the ranks in another order: {'; '.join(fault.lines[:2])}"
                )

    # --- one case ---

    def _job(self, setting: Setting) -> Job:
        job = Job(self._name, setting.nodes, limits_for(len(setting.nodes))._replace(polls=self._polls))
        job.on_gpu = setting.on_gpu
        job.dtype = setting.dtype
        self._code.add(job.world.ranks[0].modules.modules.values())
        return job

    def _job_for(self, setting: Setting) -> Job:
        """Return the job of the previous case, unless that had another setting or has ended."""
        if not self._present or self._present[0] != setting or self._present[1].world.outcome:
            self._present = setting, self._job(setting)
            self._history = []
        return self._present[1]

    def _has_failed(self, size: int) -> bool:
        return any(size in sizes for sizes in self._failed.values())

    def _try(self, case: Case, draws: bool = False) -> None:
        """Try a case. If its result can depend on timing and it `draws`, also try it with MPI's choices at random."""
        if case.size in self._failed[case.kind] or case.length >= self._too_long:
            return
        job = self._job_for(case.setting)
        world = job.world
        is_long = case.length >= cases.MEDIUM[0] and case.length > even_length(case.size, 64) + case.size
        messages = limits_for(case.size).messages * min(case.calls, 3)
        world.limits = world.limits._replace(messages=messages, seconds=LONG_SECONDS if is_long else Limits(0).seconds)
        world.race = ""
        unfreed = {*world.unfreed}
        try:
            fault = _fault_in(job, case)
        except UnendingError as error:  # such as a loop over the elements
            if not is_long:
                raise
            self._too_long = case.length
            self._remarks["long"] = f"buffers of {case.length} elements or more were not checked, because {error}"
            return
        self._code.add(world.ranks[-1].modules.modules.values())
        self._asks_for_nodes |= world.asks_for_nodes
        self._remarks = world.remarks | self._remarks
        if fault:
            self._failed[case.kind].add(case.size)
            self._faults.setdefault(fault.kind, (case, fault, self._history))
            self._polls = FEW_POLLS if fault.kind == "deadlock" else self._polls
            self._present = None
            return
        leaked = [place for comm, place in world.unfreed.items() if comm not in unfreed]
        if case.calls >= CALLS[0] and len(leaked) >= case.calls - 2:
            self._remarks["leak"] = (
                f"it leaks communicators: each call creates one at {leaked[-1]}, and never calls Free. MPICH fails "
                "after about 2,000; free it, or create it once"
            )
        self._history.append(case)
        self._passed.append(case)
        if draws and world.race and case.size > 1:
            if "reorder" in world.race:  # the function may keep its communicator
                self._present = None
            for seed in range(
                RANDOM_RUNS if case.size <= QUICK_RANKS and case.length * case.size <= LONG_TOTAL // 8 else 2
            ):
                self._try(case._replace(calls=2, seed=seed))

    # --- the report ---

    def _explanations(self) -> Iterator[str]:
        for case, fault, history in [*self._faults.values()][:SHOWN_FAULTS]:
            remarks = []
            job = self._job(case.setting)
            again = _fault_in(job, case, explains=True)
            if again is None:
                job = self._job(case.setting)
                again = next(filter(None, (_fault_in(job, each, explains=True) for each in (*history, case))), None)
                remarks.append("this happens only after earlier calls in the same process")
            elif case.seed is not None:
                remarks.append("this happens only if the messages arrive in another order, or belong to the next call")
            elif fault.kind == "deadlock" and self._works_if_buffered(case):
                remedy = (
                    "sendrecv or isend" if any(" in send " in line for line in fault.lines) else "Sendrecv or Isend"
                )
                remarks.append(f"it works only while MPI buffers the sends, as it does for small ones; use {remedy}")
            if job.world.race and (case.seed is not None or "from any rank" in job.world.race):
                remarks.append(f"the order of arrival decides what its {job.world.race} gets")
            if case.kind is Kind.NODES:
                remarks.append(
                    f"the ranks are on the nodes {abridged(case.setting.nodes, 12)}; --ranks-per-node sets them"
                )
            if case.kind is Kind.ARRAYS or (self._has_both_arrays and not self._fails_on_hosts(case)):
                remarks.append(f"the buffers are {_arrays_of(case.setting)}")
            if case.values.value:
                scaled = "; any values above are scaled to terms from 1 to 2" if case.values.exponents else ""
                remarks.append(f"the buffers hold {case.values.value}{scaled}")
            first, *others = (again or fault).lines
            yield f"  on {plural(case.size, 'rank')}, with {plural(case.length, 'element')}: {first}"
            yield from (f"    {line}" for line in (*others, *remarks))

    def _fails_on_hosts(self, case: Case) -> bool:
        with suppress(NoVerdictError):
            return bool(_fault_in(self._job(case.setting._replace(on_gpu=False)), case))
        return False

    def _works_if_buffered(self, case: Case) -> bool:
        job = self._job(case.setting)
        job.world.buffered_share = 1.0
        with suppress(NoVerdictError):
            return not isinstance(job.call(*case.terms()), Fault)
        return False

    def _what_works(self) -> str:
        working = [size for size in self._sizes if size not in self._failed[Kind.DIVIDED]]
        several = {*working} - {1}
        powers = [size for size in self._sizes if size.bit_count() == 1]
        if not several:
            return f"  It fails on each rank count that was tried{', except 1' if working else ''}."
        if working == self._sizes:
            counts = "on each rank count that was tried"
        elif working == powers:
            counts = f"only for powers of two ({abridged(working, 12)} ranks)"
        else:
            counts = f"only on {_in_ranges(working)} ranks"
        exceptions = []
        for kind in [*Kind][1:]:
            if failed := sorted(self._failed[kind] & {*working}):
                where = "" if several <= {*failed} else f" on {_in_ranges(failed)} ranks"
                exceptions.append(f"{kind.value}{where}")
        if self._failed[Kind.UNDIVIDED] >= several and len(exceptions) <= 1 + bool(self._failed[Kind.SHORT]):
            if working != self._sizes:  # the code may divide the buffer by another number, such as a power of two
                return f"  It works only with {Kind.DIVIDED.value}, and {counts}. A remainder may explain both."
            return f"  It works {counts}, but only with {Kind.DIVIDED.value}."
        return f"  It works {counts}" + (f", but not with {', nor with '.join(exceptions)}." if exceptions else ".")

    def _coverage(self) -> Iterator[str]:
        yield from (remark for kind, remark in self._remarks.items() if kind != "streams")
        lengths = [case.length for case in self._passed]
        calls = sum(case.calls for case in self._passed if case.seed is None)
        random_runs = sum(case.seed is not None for case in self._passed)
        nodes = max(max(case.setting.nodes) for case in self._passed) + 1
        yield (
            f"{' and '.join(dict.fromkeys(case.setting.dtype for case in self._passed))}, {calls} calls with "
            f"{min(lengths)} to {max(lengths)} elements"
            + (f", on up to {nodes} nodes" if nodes > 1 else "")
            + (f", and {random_runs} random orders of the messages" if random_runs else "")
        )
        if "streams" in self._remarks:
            yield self._remarks["streams"]


def _arrays_of(setting: Setting) -> str:
    return f"{ARRAYS[setting.on_gpu]} of {setting.dtype}"


def _in_ranges(sizes: Sequence[int]) -> str:
    """Return increasing rank counts as in "2-4, 8"."""
    runs = [[size for _, size in run] for _, run in groupby(enumerate(sizes), lambda pair: pair[1] - pair[0])]
    return abridged([f"{run[0]}-{run[-1]}" if run[1:] else run[0] for run in runs], 12)


def _fault_in(job: Job, case: Case, explains: bool = False) -> Fault | None:
    job.world.randomize(case.seed)
    return job.fault_for(*case.terms(), explains=explains, exponents=case.values.exponents)


def verify(name: str, sizes: Sequence[int], ranks_per_node: int | None) -> Verdict:
    """See `Verification.run`."""
    return Verification(name, sizes, ranks_per_node).run()
