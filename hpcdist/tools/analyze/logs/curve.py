"""One table of a benchmark log: the time of a collective at several sizes, and what the log says about the job."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, field
from typing import NamedTuple

from hpcdist.tools.analyze.logs.nccl_debug import DebugOutput

NCCL_TESTS, OSU, IMB, SWEEP = "nccl-tests", "OSU", "IMB", "hpcdist sweep"
NUMBER = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?")
MAX_BYTES = 1 << 50
LONGEST_QUOTATION = 200  # characters
NO_ROWS = "the run printed its header and no measurement"
BUCKETS = 16 << 20  # bytes, from which sizes are those of gradient buckets, and their times are steady
IN_PLACE, IN_CYCLE = " in place", " in its slowest cycle"
# Times that (p - 1) / p of the buffer crosses a link. For the other patterns, the whole buffer crosses it once.
_PASSES = {"allreduce": 2, "reduce_scatter": 1, "allgather": 1, "alltoall": 1, "gather": 1, "scatter": 1}

Line = tuple[int, str]  # (line number, text without the launcher's prefix)


def quoted(number: int, text: str) -> str:
    """Return a line of a log as a report cites it."""
    text = " ".join(text.split())
    return f'line {number}: "{text[:LONGEST_QUOTATION]}{"..." * (len(text) > LONGEST_QUOTATION)}"'


class Point(NamedTuple):
    """One measurement: the size in bytes as the log prints it, and the time of one operation."""

    size: int
    seconds: float

    @property
    def usable(self) -> bool:
        """Whether data was moved and its time was measured."""
        return 0 < self.size <= MAX_BYTES and 1e-12 < self.seconds < math.inf


@dataclass
class Curve:
    """One table of a benchmark log. A field is empty or 0 if the log does not say.

    Attributes:
        tool: The benchmark that wrote it.
        line: The line at which the table starts.
        collective: The collective, or the point-to-point pattern "pingpong" or "stream".
        variant: What distinguishes it from other tables of the same collective, such as a dtype or an algorithm.
        points: The measurements. nccl-tests has two per row, of which this is the out-of-place one.
            A run that `failed` may have none.
        per_rank: Whether the printed size is that of one rank's part, and not of the whole buffer.
        ranks: Number of ranks.
        hosts: Number of hosts.
        ranks_per_host: The most ranks on one host.
        groups: Number of groups of ranks that ran the collective at the same time. The three counts above are then
            those of one group.
        device: The name of the GPU, or just "GPU" if the buffers were on a GPU of unknown type.
        nccl: Whether NCCL ran the collective.
        wrong: Number of wrong results that the benchmark reported.
        settings: NCCL's environment variables, its transport under "network", and a lack of cores under "cores".
        notes: Remarks for the user on how the table was read.
        host_names: The hosts that the log lists for the run, in the order of their first ranks.
        groups_per_host: Number of groups that share a host; 0 if the groups differ or the log does not say.
        failures: The first lines that report a failure of the run, as `quoted` returns them.
        unfinished: How the log shows that the run stopped early.
        start: The first line of the run, if that precedes `line`.
        end: The line that shows that the run has ended.
        debug: What NCCL has reported.
        cycles: All times of each size that was measured repeatedly, in their order. `points` has their median.
        in_place: The median time of each size in place, if the log has that too.
        slowest: The longest time of each repeated size, in place or not. The first cycle is left out as a warm-up.
        failed_check: The line in which the benchmark reports a bandwidth below the minimum that it was given.
        baseline: For a sweep on GPUs, NCCL's table of the same job.
        sweep_in_place: Those of a sweep's measurements that ran in place, on any data path.
    """

    tool: str
    line: int
    collective: str = ""
    variant: str = ""
    points: list[Point] = field(default_factory=list)
    per_rank: bool = False
    ranks: int = 0
    hosts: int = 0
    ranks_per_host: int = 0
    groups: int = 1
    device: str = ""
    nccl: bool = False
    wrong: int = 0
    settings: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    host_names: tuple[str, ...] = ()
    groups_per_host: int = 0
    failures: tuple[str, ...] = ()
    unfinished: str = ""
    start: int = 0
    end: int = 0
    debug: DebugOutput = field(default_factory=DebugOutput)
    cycles: dict[int, list[float]] = field(default_factory=dict)
    in_place: dict[int, float] = field(default_factory=dict)
    slowest: dict[int, float] = field(default_factory=dict)
    failed_check: str = ""
    baseline: Curve | None = None
    sweep_in_place: list[Point] = field(default_factory=list)

    @property
    def failed(self) -> bool:
        """Whether the run reported an error or stopped early. Wrong results are counted in `wrong`."""
        return bool(self.failures or self.unfinished)

    @property
    def problems(self) -> list[str]:
        """What is wrong with the run, whatever its times are."""
        wrong = [f"the benchmark reports {self.wrong} wrong results"] if self.wrong else []
        failures = [f"the run failed, {each}" for each in self.failures[:2]]
        check = self.failed_check and f"the benchmark's own check of the bandwidth has failed, {self.failed_check}"
        return [*filter(None, (*wrong, *failures, self.unfinished, check))]

    def times(self, point: Point) -> dict[str, float]:
        """Return all times of a size: that of `point` under "", and any under `IN_PLACE` and `IN_CYCLE`."""
        times = {"": point.seconds, IN_PLACE: self.in_place.get(point.size), IN_CYCLE: self.slowest.get(point.size)}
        return {how: seconds for how, seconds in times.items() if seconds}

    def nbytes(self, point: Point) -> int:
        """Return the size of the whole buffer on one rank, as nccl-tests and `hpcdist simulate` count it."""
        return point.size * (max(1, self.ranks) if self.per_rank else 1)

    def busbw(self, nbytes: int, seconds: float) -> float | None:
        """Return the bus bandwidth in GB/s as nccl-tests defines it, or None if a fact that it needs is unknown."""
        passes = _PASSES.get(self.collective)
        if not self.collective or (passes and not self.ranks):
            return None
        return nbytes / seconds / 1e9 * (passes * (self.ranks - 1) / self.ranks if passes else 1)

    @property
    def title(self) -> str:
        """A description such as "allreduce (float sum) on 16 ranks, 2 hosts"."""
        counts = [f"{n} {what}{'s' * (n > 1)}" for n, what in ((self.ranks, "rank"), (self.hosts, "host")) if n]
        variant = f" ({self.variant})" if self.variant else ""
        name = self.collective or ("unnamed collective" if self.points else "a run")
        groups = f", in each of {self.groups} groups" * (self.groups > 1 and bool(counts))
        return f"{name}{variant}" + f" on {', '.join(counts)}" * bool(counts) + groups
