"""Command definition, result types and report tables of `hpcdist bench gpu`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import click

from hpcdist.algorithms import ALLREDUCE, SHARED, check
from hpcdist.device.paths import AUTO, AWARE, PEER, SELECTABLE_PATHS, STAGED
from hpcdist.kernels.device import cupy_with_gpu
from hpcdist.sweep.record import LIBRARY, of_library
from hpcdist.tools.bench.harness import options, page, saved
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.tools.bench.harness.jobs import run_jobs
from hpcdist.util.parameters import Chosen, Listed
from hpcdist.util.sampling import Spread, digits
from hpcdist.util.sizes import format_bytes

SIZES = "4KiB,16KiB,64KiB,256KiB,1MiB,4MiB,16MiB,64MiB,256MiB"
ALGORITHMS = ",".join((*(name for name in ALLREDUCE if name != "hierarchical"), SHARED))  # single node only
PATHS = tuple(path for path in SELECTABLE_PATHS if path != AUTO)
LEAST = 5  # minimum rounds per size, regardless of the time budget
ROW = 10  # consecutive copies per call for large buffers
LARGE = 1 << 20  # buffers of at least this many bytes count as large
TURN = 256 << 20  # bytes read and written before a buffer is reused; several times the cache size


class Limit(saved.Row, tag="limit"):
    """GPU memory copy bandwidth at one buffer size, and the lower bound on all-reduce time that follows from it.

    Values are medians over timing rounds.

    Bandwidths are in decimal GB/s and count both the bytes read and the bytes written.

    Attributes:
        ranks: Number of ranks.
        nbytes: Buffer size per rank, in bytes.
        one_GBps: Bandwidth of one rank copying while the others wait.
        all_GBps: Aggregate bandwidth of all ranks copying at once.
        floor_us: Microseconds needed to read and write every rank's buffer once; a lower bound for an all-reduce.
    """

    ranks: int
    nbytes: int
    one_GBps: float
    all_GBps: float
    floor_us: float


class Record(saved.Row, tag="record"):
    """Timing of an in-place float32 sum on GPUs, for one all-reduce algorithm and one way of moving device data.

    Attributes:
        ranks: Number of ranks.
        nbytes: Buffer size in bytes.
        algorithm: Name of an hpcdist algorithm, the MPI library's all-reduce, or NCCL.
        path: How device data moves, such as "staged" (through host memory), "aware" (CUDA-aware MPI) or "peer".
        segment_nbytes: Segment size in bytes; None for MPI and NCCL.
        us: Microseconds per all-reduce on the slowest rank.
        busbw: Bus bandwidth at the median time, in decimal GB/s.
        share: Efficiency: the time to copy the buffers once, divided by the measured time. None for a single rank.
        to_staged: Speedup over the same algorithm on the staged path, paired by round; None on that path.
        to_library: Speedup over the MPI library on its fastest path, paired by round; None for that baseline itself.
        wrong: Number of incorrect result elements, summed over all ranks.
    """

    ranks: int
    nbytes: int
    algorithm: str
    path: str
    segment_nbytes: int | None
    us: Spread
    busbw: float
    share: Spread | None
    to_staged: float | None
    to_library: float | None
    wrong: int

    def problems(self) -> list[str]:
        """Return an error message if any result element was incorrect."""
        what = f"{self.algorithm} {self.path}, {format_bytes(self.nbytes)}: {self.wrong} wrong elements"
        return [what] if self.wrong else []


Part = saved.ReportPart[Limit | Record]


EXPLANATION = f"""\
- Each case is an in-place float32 sum in device memory. Before timing, every result element is compared with its exact
  value on every rank. A sample is the host wall-clock time from the call to completion on the slowest rank. All cases
  of a size run in the same rounds (at least {LEAST}), and ratios are medians of the per-round ratios.
- **Paths**: `staged` copies through pinned host memory, `aware` passes device pointers to CUDA-aware MPI, and `peer`
  reads the other ranks' device memory directly. `{LIBRARY}` on the `staged` path copies to pinned host memory,
  runs the MPI library's all-reduce there, and copies back.
- **Device copy** is measured in the same rounds, on one rank while the others wait and on all ranks at once. Its
  bandwidth counts bytes read plus bytes written. Buffers of {format_bytes(LARGE)} or more are copied {ROW} times in a
  row, rotating through {format_bytes(TURN)} of reads and writes to defeat the cache. Smaller buffers are copied once.
- **Lower bound**: an all-reduce must read and write every rank's buffer, which moves as many bytes as one copy per
  rank. The bound is the time of those copies on the GPU shared by the most ranks, using the faster of the two copy
  measurements. For small buffers, which may be cached, it is the cost of one launch and synchronization. It does not
  include the links between GPUs.
- **Efficiency** is the lower bound divided by the measured time, paired by round. 100 % is not attainable, and a
  single rank has no efficiency figure.
"""


def _section(name: str, part: Part) -> Iterator[str]:
    limits = [row for row in part.rows if isinstance(row, Limit)]
    return Tables(name, limits).all([row for row in part.rows if isinstance(row, Record)])


class Tables:
    """Markdown tables of the GPU report for one rank count, with a column per buffer size."""

    def __init__(self, title: str, limits: Sequence[Limit]) -> None:
        self.title, self.limits = title, limits
        self.sizes = [format_bytes(limit.nbytes) for limit in limits]

    def all(self, records: Sequence[Record]) -> Iterator[str]:
        """Yield the lines of the copy, time, efficiency and speedup tables."""
        yield from [f"## {self.title}: device copy", ""]
        limits = {
            "by one rank [GB/s]": [limit.one_GBps for limit in self.limits],
            "by all ranks at once [GB/s]": [limit.all_GBps for limit in self.limits],
            "lower bound [us]": [limit.floor_us for limit in self.limits],
        }
        yield from page.rows(["", *self.sizes], [[name, *map(digits, values)] for name, values in limits.items()])
        yield from self._table("time [us]", records, lambda r: digits(r.us.median))
        if self.limits[0].ranks == 1:
            return
        yield from self._table("efficiency", records, lambda r: page.percent(r.share) if r.share else "-")
        ours = [record for record in records if not of_library(record.algorithm)]
        compared = [record for record in ours if record.to_staged is not None]
        fastest = ["fastest", PEER, *(_fastest(ours, limit.nbytes) for limit in self.limits)]
        title = "speedup over the same algorithm on the staged path"
        yield from self._table(title, compared, lambda r: _times(r.to_staged), fastest)
        others = [record for record in records if record.to_library is not None]
        yield from self._table(f"speedup over {LIBRARY} on its fastest path", others, lambda r: _times(r.to_library))

    def _table(
        self, title: str, records: Sequence[Record], cell: Callable[[Record], str], *more: list[str]
    ) -> Iterator[str]:
        """Yield a Markdown table with one row per algorithm and GPU transfer path, and a column per size."""
        yield from [f"## {self.title}: {title}", ""]
        cells = {(record.algorithm, record.path, record.nbytes): cell(record) for record in records}
        lines = [
            [*key, *(cells.get((*key, limit.nbytes), "-") for limit in self.limits)]
            for key in dict.fromkeys((record.algorithm, record.path) for record in records)
        ]
        yield from page.rows(["algorithm", "path", *self.sizes], [*lines, *more])


def _fastest(records: Sequence[Record], nbytes: int) -> str:
    """Format the speedup of direct GPU-to-GPU access over staging through host memory, each with its best algorithm."""
    times = {
        path: [record.us.median for record in records if (record.nbytes, record.path) == (nbytes, path)]
        for path in (STAGED, PEER)
    }
    return _times(min(times[STAGED]) / min(times[PEER])) if all(times.values()) else "-"


def _times(ratio: float | None) -> str:
    return "-" if ratio is None else f"{ratio:.2f}"


text = page.by_part("GPU all-reduce on a single node", EXPLANATION, _section, "All results were correct.")
KIND = ReportKind("gpu", "gpu", Part, text)


def measure(draft: Draft[Part], ranks: tuple[int, ...], **asked: Any) -> None:
    """Run one benchmark job per rank count in `ranks`. Fails at once if CuPy or a GPU is missing."""
    try:
        cupy_with_gpu()
    except RuntimeError as error:
        raise click.ClickException(f"cannot run the GPU benchmark: {error}") from None
    run_jobs(draft, "hpcdist.tools.bench.gpu.ranks", asked, ranks)


command = options.subcommand(
    KIND,
    "gpu",
    "Measure all-reduce of device buffers on this machine. Ranks share GPUs if there are fewer GPUs than ranks.",
    measure,
    options.sizes(SIZES),
    click.option(
        "--algorithms",
        type=Listed("names", check),
        default=ALGORITHMS,
        help="Comma-separated hpcdist algorithms to measure.",
    ),
    click.option(
        "--paths",
        type=Chosen("paths", "path", PATHS),
        default=",".join((STAGED, AWARE, PEER)),
        help="Comma-separated ways to move GPU data, such as staged (through host memory), aware (CUDA-aware MPI) "
        "and peer (direct GPU access). Unsupported ones are skipped, and the report gives the reason.",
    ),
    options.numbers("--ranks", "1,2,4,8", "Comma-separated rank counts to run on this machine.", least=1),
    options.rounds(31, least=LEAST),
    options.seconds(0.3, f"Approximate seconds per algorithm, path and size. At least {LEAST} rounds always run."),
)
