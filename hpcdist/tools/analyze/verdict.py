"""Decide whether the times in the tables of a benchmark log are normal for its machine."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from statistics import median
from typing import NamedTuple

from hpcdist.simulate import nccl
from hpcdist.simulate.mpi_library import POINT_TO_POINT
from hpcdist.simulate.step_costs import Prediction
from hpcdist.simulate.topology import PRESETS
from hpcdist.sweep.record import grouped
from hpcdist.tools.analyze import designs, evidence
from hpcdist.tools.analyze.causes import (
    SLOW_PART,
    SOCKETS,
    Fault,
    is_too_fast,
    matching_faults,
    other_causes,
    over_sockets,
)
from hpcdist.tools.analyze.limits import STEADY, limits
from hpcdist.tools.analyze.logs.curve import BUCKETS, SWEEP, Curve
from hpcdist.tools.analyze.machine import Given, Machine, NoModelError, UndecidedError, machine_of, other_layouts
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import format_bytes

NORMAL, NOT_NORMAL, UNDECIDED, NO_MODEL = "normal", "not normal", "undecided", "no model"
LARGEST = 3  # number of sizes by which the bandwidth is judged
BANDWIDTH_BOUND, LATENCY_BOUND = 0.3, 0.1  # share of the transfer in the expected time: at least, and at most
LINK_BOUND = 0.5  # share of the links in the expected transfer time, from which the processor matters little
SLOW_LATENCY = 5.0  # healthy machines of one kind differ by up to this factor in latency
SLOW_NETWORK = 10.0  # the same for NCCL on an unknown network: a hop on EFA takes about ten times InfiniBand's time
USUAL_LATENCY = 0.6  # the share of those two factors up to which a latency is normal
SAME_RATE = 1.15  # a table has the rate of another algorithm or design if their times are within this factor
UNMEASURED = ("gb300", "h20")  # presets on whose networks a healthy machine may be much faster than the model
MOST_WARNINGS = 2
NOTABLE_LATENCY = 1.5
CLIFF = 4.0  # a size is an outlier if a larger one is this many times faster
STEP, STEP_BYTES = 1.5, 16 << 10  # a smaller factor that leaves no verdict, from this size up
MOST_WITNESSES = 16  # tables that are simulated with each fault
SLOW_SIZE = 1.8  # times the tolerance; smaller sizes than the largest are predicted less well
UNSTEADY = 2.0  # the factor between two times of one size that is not noise
_SETTLE = "repeat the test on idle hosts, or use `hpcdist compare` with the log of a healthy run"
_DISTURBED = (
    "other traffic, a flapping link or a throttled GPU; repeat the test on idle hosts, and watch their counters"
)


class Tolerance(NamedTuple):
    """The factors over the expected transfer time and the expected latency from which a machine is not normal."""

    transfer: float
    latency: float

    def limit(self, expected: Prediction) -> float:
        """Return the longest time in seconds that may be normal."""
        return self.transfer * expected.transfer + self.latency * (expected.seconds - expected.transfer)


# The model's errors on the accuracy page lie within these limits.
NCCL, MPI, MESSAGES = Tolerance(1.35, 3.0), Tolerance(2.5, 3.0), Tolerance(1.5, 3.0)


@dataclass
class Analysis:
    """The judgement of one table.

    Attributes:
        curve: The table.
        verdict: `NORMAL`, `NOT_NORMAL`, `UNDECIDED` if the log and the options do not show enough, or `NO_MODEL`.
        findings: What is wrong, or what the user has to say.
        causes: The causes that the log shows, followed by those that its rates allow.
        evident: The number of the former.
        remarks: Observations that do not change the verdict.
        machine: The machine, if it is known.
        expected: The prediction for each point, if the machine is known.
        limits: The longest normal time of each point in seconds, if the machine is known.
        faults: The simulated faults that explain the times.
    """

    curve: Curve
    verdict: str = NORMAL
    findings: list[str] = field(default_factory=list)
    causes: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)
    machine: Machine | None = None
    expected: list[Prediction] = field(default_factory=list)
    limits: list[float] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    evident: int = 0

    def fail(self, finding: str, *causes: str) -> None:
        """Record something that is not normal."""
        self._conclude(NOT_NORMAL, finding)
        self.causes += [cause for cause in causes if cause not in self.causes]

    def doubt(self, finding: str) -> None:
        """Record why the table does not show that the machine is normal."""
        self._conclude(UNDECIDED, finding)

    def _conclude(self, verdict: str, finding: str) -> None:
        if self.verdict != verdict:  # what was found so far is not the reason
            self.findings, self.remarks = [], [*self.findings, *self.remarks]
        self.verdict = verdict
        self.findings.append(finding)


def judge(curve: Curve, given: Given) -> Analysis:
    """Compare a table with the simulation of its machine, and with what its log reports.

    Raises:
        ValueError: If the options are invalid, or contradict the log.
    """
    found = Analysis(curve := given.complete(curve))
    if curve.points:
        _times(found, given)
        _layout(found, given)
        _against_nccl(found)
    if difference := evidence.difference(curve):
        found.fail(difference)
    logged = evidence.logged_causes(curve, found.machine)
    if found.verdict == NOT_NORMAL:
        found.causes = logged + found.causes
        found.evident = len(logged)
    else:
        found.remarks += logged
    warnings = curve.debug.warnings
    found.remarks += [f"NCCL warns at {each}" for each in warnings[:MOST_WARNINGS] if each not in curve.failures]
    if len(warnings) > MOST_WARNINGS:
        found.remarks.append(f"the run has {len(warnings)} warnings of NCCL")
    _correctness(found)
    return found


def _correctness(found: Analysis) -> None:
    """Report wrong results and a run that did not finish, ahead of any finding on its times."""
    curve = found.curve
    if not (findings := curve.problems):
        return
    slow = [*found.findings] if found.verdict == NOT_NORMAL else []
    found.fail(findings[0])
    found.findings = [*findings, *slow]
    if curve.wrong:
        found.causes.insert(0, "data is corrupted; test each host on its own")
        found.evident += 1
    elif curve.unfinished and not curve.failures:
        found.causes.insert(found.evident, "the run hung or was killed, or the log is cut off")


def _times(found: Analysis, given: Given) -> None:
    curve = found.curve
    try:
        machine = found.machine = machine_of(curve, given)
    except UndecidedError as why:
        found.verdict = NO_MODEL if isinstance(why, NoModelError) else UNDECIDED
        found.findings.append(str(why))
        return
    found.expected = machine.expect(curve)
    one_link = curve.collective in POINT_TO_POINT and machine.uses_network
    tolerance = NCCL if curve.nccl else MESSAGES if one_link else MPI
    # No preset knows the processor, which copies and reduces the data in host memory.
    guessed_processor = not one_link and (machine.preset == "cpu" or (machine.preset and not curve.device))
    if guessed_processor and not _links_decide(found, machine, tolerance):
        found.doubt(
            f"these times depend on the processor, which the preset {machine.preset} does not know; use `hpcdist "
            "compare` with the log of a healthy run, or give --topology FILE"
        )
    else:
        _bandwidth(found, machine, given, tolerance)
    if found.verdict == NORMAL:
        _smaller_sizes(found, machine, tolerance)
    _repetitions(found, tolerance)
    latency = 1.0 if guessed_processor else _latency(found, machine)
    found.limits = limits(curve, found.expected, machine.uses_network, latency)
    if found.verdict == NORMAL:
        _beyond_limits(found)
    _outliers(found)


def _beyond_limits(found: Analysis) -> None:
    """Withhold the verdict if a time exceeds its limit, but does not prove a fault."""
    curve = found.curve
    slow = [
        (seconds / limit, seconds / expected.seconds, format_bytes(curve.nbytes(point)), how)
        for point, expected, limit in zip(curve.points, found.expected, found.limits, strict=True)
        for how, seconds in curve.times(point).items()
        if seconds > limit and (not how or curve.nbytes(point) >= STEADY)
    ]
    if slow:
        sizes = ", ".join(dict.fromkeys(size for _, _, size, _ in slow))
        _, ratio, size, how = max(slow, key=lambda each: each[0])
        found.doubt(
            f"the time is above the limit at {sizes}; {size}{how} takes {ratio:.2f} times as long as expected. That "
            f"may be a fault or an error of the model; {_SETTLE}"
        )


def _links_decide(found: Analysis, machine: Machine, tolerance: Tolerance) -> bool:
    """Return whether the largest size reaches the link rate, or misses it by more than a processor explains."""
    if not machine.uses_network:
        return False
    point, expected = found.curve.points[-1], found.expected[-1]
    only_links = replace(machine.topology, inside=inf, memory=0.0, copying=0.0, reducing=0.0)
    (links,) = machine.expect(replace(found.curve, points=[point]), only_links)
    if point.seconds > tolerance.limit(expected):
        return links.transfer >= LINK_BOUND * expected.transfer
    return point.seconds <= tolerance.limit(links)


def _layout(found: Analysis, given: Given) -> None:
    """Withdraw the verdict on the times if it depends on a guessed number of ranks per host."""
    if not (machine := found.machine):
        return
    curve = found.curve
    for per_host in other_layouts(curve, machine):
        other = Analysis(replace(curve, ranks_per_host=per_host, notes=[]))
        _times(other, replace(given, topology=machine.preset))
        too_fast = curve.points[-1].seconds * NCCL.transfer < other.expected[-1].transfer
        if too_fast and curve.nccl:
            return  # fewer GPUs per host have even fewer NICs
        if not too_fast and other.verdict != found.verdict:
            if found.verdict != UNDECIDED:
                found.findings, found.causes, found.faults, found.remarks = [], [], [], []
            found.doubt(
                "the verdict depends on the number of ranks per host, which the log does not show; give "
                f"--ranks-per-host, and --nics and --nic-gbit if the NICs are not those of the preset {machine.preset}"
            )
            return


def _against_nccl(found: Analysis) -> None:
    """Compare a table of a GPU sweep with NCCL's. A slower algorithm is no fault, so the verdict stays."""
    if not (baseline := found.curve.baseline):
        return
    times = dict(baseline.points)
    ratios = [
        f"{digits(seconds / times[size])} at {format_bytes(size)}"
        for size, seconds in found.curve.points
        if size in times
    ]
    if ratios:
        ends = " and ".join(dict.fromkeys((ratios[0], ratios[-1])))
        found.findings.insert(0, f"its time over that of NCCL ({baseline.variant}) is {ends}")


def _bandwidth(found: Analysis, machine: Machine, given: Given, tolerance: Tolerance) -> None:
    curve = found.curve
    pairs = list(zip(curve.points, found.expected, strict=True))[-LARGEST:]
    point, expected = pairs[-1]
    nbytes, size = curve.nbytes(point), format_bytes(curve.nbytes(point))
    if not (large := [pair for pair in pairs if pair[1].transfer >= BANDWIDTH_BOUND * pair[1].seconds]):
        found.doubt(f"the sizes end at {size}, which is too small to show the bandwidth; measure larger ones")
        return
    rates = [digits(curve.busbw(nbytes, seconds) or 0.0) for seconds in (point.seconds, expected.seconds)]
    share = expected.seconds / point.seconds
    summary = f"at {size} the bus bandwidth is {rates[0]} GB/s, {share:.0%} of the expected {rates[1]} GB/s"
    largest = replace(curve, points=[each for each, _ in large])
    excess = [each.seconds / tolerance.limit(wanted) for each, wanted in large]
    # The largest size may have been disturbed, but only a size that has reached its rate can stand in for it.
    reached = any(each.size / each.seconds >= point.size / tolerance.limit(expected) for each, _ in large)
    if excess[-1] <= 1 or (reached and median(excess) <= 1):
        found.findings.append(summary)
        if excess[-1] > UNSTEADY:
            found.doubt(
                f"only {size} is that slow; repeat the test with larger sizes, to tell a limit from a disturbance"
            )
        elif machine.preset in UNMEASURED and machine.uses_network:
            found.doubt(f"the network of {machine.preset} has only nominal rates; compare with a healthy machine's log")
        elif expected.limit == nccl.PEER_CHANNELS:
            found.remarks.append("NCCL gives one peer too few channels to fill a NIC; test the NICs with all_gather")
        elif point.seconds * tolerance.transfer < expected.seconds:
            found.doubt("this is much faster than expected; check that the machine is described correctly")
        elif expected.name.startswith("NVLS") and point.seconds > 1.2 * expected.seconds:
            found.remarks.append("this is the rate without NVLink SHARP; check NCCL_NVLS_ENABLE if you expect it")
        return
    if curve.nccl and not evidence.logged_causes(curve, machine):
        found.findings.append(summary)
        if _is_ring(found, machine) or (not given.topology and _is_small_board(found, machine, given)):
            return
        found.findings.clear()
    found.faults = matching_faults(largest, machine, partial(_is_ruled_out, curve, machine))
    found.fail(summary, *map(str, found.faults), *other_causes(curve, machine))
    if machine.network_assumed:
        found.remarks.append("if the hosts have fewer or slower NICs by design, give --nics and --nic-gbit")


def _is_ruled_out(curve: Curve, machine: Machine, fault: Fault) -> bool:
    return evidence.rules_out(curve, fault) or is_too_fast(curve, machine, fault)


def _smaller_sizes(found: Analysis, machine: Machine, tolerance: Tolerance) -> None:
    """Judge the sizes of gradient buckets, in a table whose largest sizes are normal.

    The prediction is first scaled to the table's own latency and rate, which have their own checks.
    """
    curve = found.curve
    pairs = list(zip(curve.points, found.expected, strict=True))
    latency, transfer = (max(1.0, point.seconds / expected.seconds) for point, expected in (pairs[0], pairs[-1]))
    own = Tolerance(transfer, latency)
    slow = [
        (curve.nbytes(point), point.seconds / expected.seconds)
        for point, expected in pairs[:-1]
        if curve.nbytes(point) >= BUCKETS
        and expected.transfer >= BANDWIDTH_BOUND * expected.seconds
        and point.seconds > max(SLOW_SIZE * tolerance.transfer * own.limit(expected), tolerance.limit(expected))
    ]
    if slow:
        sizes = " to ".join(dict.fromkeys(format_bytes(nbytes) for nbytes, _ in (slow[0], slow[-1])))
        worst = max(ratio for _, ratio in slow)
        found.fail(
            f"at {sizes} it takes up to {worst:.1f} times as long as expected",
            other_causes(curve, machine)[0],
            _DISTURBED,
        )


def _repetitions(found: Analysis, tolerance: Tolerance) -> None:
    """Judge the times that `Curve.points` leaves out: the single cycles, and those in place."""
    curve = found.curve
    cycles, in_place = "", ""
    for point, expected in zip(curve.points, found.expected, strict=True):
        if curve.nbytes(point) < BUCKETS or expected.transfer < BANDWIDTH_BOUND * expected.seconds:
            continue
        size, times = format_bytes(curve.nbytes(point)), curve.cycles.get(point.size, [point.seconds])
        limit = max(UNSTEADY * min(times), tolerance.limit(expected))
        if any(seconds > limit for seconds in times[1:]):  # the first cycle may include a warm-up
            count = sum(seconds > limit for seconds in times)
            cycles = (
                f"at {size}, {count} of {len(times)} cycles take up to {max(times) / min(times):.1f} times the fastest"
            )
        if (seconds := curve.in_place.get(point.size, 0)) > max(UNSTEADY * point.seconds, tolerance.limit(expected)):
            in_place = f"at {size}, it takes {seconds / point.seconds:.1f} times as long in place"
    for finding in filter(None, (cycles, in_place)):
        found.fail(finding, _DISTURBED)


def _has_rate_of(curve: Curve, machine: Machine) -> bool:
    expected = machine.expect(replace(curve, points=curve.points[-1:]))[0]
    return 1 / SAME_RATE <= curve.points[-1].seconds / expected.seconds <= SAME_RATE


def _is_ring(found: Analysis, machine: Machine) -> bool:
    """Judge an all-reduce that has the rate of a ring. On two hosts a tree is faster, but NCCL may not choose it."""
    curve, ring = found.curve, replace(machine, forced=replace(machine.forced, algorithms=(nccl.RING,)))
    possible = curve.collective == "allreduce" and machine.uses_network and nccl.RING in machine.forced.algorithms
    if not (possible and _has_rate_of(curve, ring)):
        return False
    found.doubt(
        "this is the rate of a healthy ring, but also of a tree over slower or fewer NICs; give --algorithm ring "
        "if the run set NCCL_ALGO=Ring, or repeat it with that setting"
    )
    return True


def _is_small_board(found: Analysis, machine: Machine, given: Given) -> bool:
    """Judge a run on a few GPUs that has the rate of a board without NVSwitch, which no log tells from a large one."""
    board = designs.SMALL_BOARDS.get(machine.preset)
    if not board or machine.uses_network or machine.ranks > PRESETS[board]["board"]:
        return False
    if not _has_rate_of(found.curve, machine_of(replace(found.curve, notes=[]), replace(given, topology=board))):
        return False
    found.doubt(
        f"this is the rate of a healthy 4-GPU board without NVSwitch, but too low for 8 GPUs with NVSwitch; give "
        f"--topology {board} or --topology {machine.preset}"
    )
    return True


def _latency(found: Analysis, machine: Machine) -> float:
    """Judge the sizes whose time is latency, and return their ratio to the expected time; 1 if there are none."""
    pairs = zip(found.curve.points, found.expected, strict=True)
    small = [(point.seconds, each.seconds) for point, each in pairs if each.transfer <= LATENCY_BOUND * each.seconds]
    if not small or not all(expected for _, expected in small):
        return 1.0
    ratio, seconds = median(one / other for one, other in small), median(one for one, _ in small)
    summary = f"small sizes take {digits(seconds * 1e6)} us, {ratio:.1f} times as long as expected"
    any_network = found.curve.nccl and machine.uses_network and not evidence.on_infiniband(found.curve)
    most = SLOW_NETWORK if any_network else SLOW_LATENCY
    if found.curve.nccl and found.curve.tool == SWEEP:
        if ratio > NOTABLE_LATENCY:
            found.remarks.append(f"{summary}, but a sweep also times the Python call and the wait for the GPU")
    elif ratio > most:
        found.fail(summary, "ranks share cores or are not bound to them")
        if machine.uses_network and all(fault.kind != SOCKETS for fault in found.faults):
            sockets = over_sockets(found.curve, machine.topology)._replace(matches=False)
            if not _is_ruled_out(found.curve, machine, sockets):
                found.faults.append(sockets)
                found.causes.append(str(sockets))
    elif ratio > USUAL_LATENCY * most and found.verdict == NORMAL:
        found.doubt(f"{summary}; {_SETTLE}")
    elif ratio > NOTABLE_LATENCY:
        usual = "on networks such as EFA and RoCE" if machine.uses_network else "if one thread drives several GPUs"
        found.remarks.append(summary + f", which is usual {usual}" * found.curve.nccl)
    return ratio


def _outliers(found: Analysis) -> None:
    """Report the size that is slowest compared with a larger one."""
    curve = found.curve
    worst, small, large = _steepest_drop(curve, 0)
    if worst > CLIFF:
        found.fail(
            f"{small} takes {worst:.0f} times as long as {large}",
            "the library chooses a poor algorithm or protocol at that size, or the run was disturbed; repeat it, and "
            "tune the library if it persists",
        )
    worst, small, large = _steepest_drop(curve, STEP_BYTES)
    if worst > STEP and found.verdict == NORMAL:
        found.doubt(f"{small} takes {worst:.1f} times as long as {large}; {_SETTLE}")


def _steepest_drop(curve: Curve, least: int) -> tuple[float, str, str]:
    """Return the highest ratio of the time at `least` bytes or more to that at a larger size, and both sizes."""
    faster = curve.points[-1]
    worst, pair = 1.0, (faster, faster)
    for point in reversed(curve.points):
        if curve.nbytes(point) >= least and point.seconds / faster.seconds > worst:
            worst, pair = point.seconds / faster.seconds, (point, faster)
        faster = min(faster, point, key=lambda each: each.seconds)
    return worst, format_bytes(curve.nbytes(pair[0])), format_bytes(curve.nbytes(pair[1]))


def cross_checked(found: Sequence[Analysis]) -> list[Analysis]:
    """Return the analyses of a log without the causes that another table of the same hosts rules out.

    A fault of the hardware slows down every test that uses it.
    """
    modelled = ((each, each.machine) for each in found if each.machine and each.expected)
    for job in grouped(
        modelled, lambda pair: (pair[0].curve.host_names, pair[0].curve.nccl, pair[1].topology)
    ).values():
        tables = [each for each, _ in job]
        fastest = sorted(tables, key=lambda each: each.curve.points[-1].seconds / max(each.expected[-1].seconds, 1e-12))
        for each in tables:
            _remove_causes(each, [other for other in fastest[:MOST_WITNESSES] if other is not each])
    return list(found)


def _remove_causes(found: Analysis, others: Sequence[Analysis]) -> None:
    witness = None
    for fault in tuple(found.faults):
        if other := next((other for other in others if _is_too_fast(other, fault)), None):
            found.faults.remove(fault)
            found.causes.remove(str(fault))
            witness = witness or other.curve
            found.remarks.append(f"the table at line {other.curve.line} is too fast for {fault.rate_of}")
    if witness and not found.faults:
        found.causes = [cause for cause in found.causes if cause != SLOW_PART]
        found.causes.insert(
            found.evident,
            f"the same hosts are faster in the {witness.collective} at line {witness.line}, so suspect this test's "
            "settings, congestion between switches, or a disturbance; repeat it",
        )


def _is_too_fast(other: Analysis, fault: Fault) -> bool:
    return other.machine is not None and is_too_fast(other.curve, other.machine, fault)
