"""Command, result rows, tables and figure of `hpcdist bench checkpoints`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from hpcdist.tools.bench.harness import options, page, saved
from hpcdist.tools.bench.harness.draft import Draft, ReportKind
from hpcdist.tools.bench.harness.jobs import run_jobs
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes, parse_bytes

SIZES = "1MiB,4MiB,16MiB,64MiB,256MiB,1GiB,4GiB"
ARRAYS = 16  # the fewest elements of a state
UNIT = 8 * ARRAYS  # the state size must be a multiple of this many bytes
LEAST = 3  # minimum number of rounds, regardless of the time budget

BACKGROUND, SHARDS, SINGLE, COLLECTIVE = "background", "shards", "single", "collective"
PLAIN, TORCH, TORCH_ASYNC, RAW = "plain h5py", "torch", "torch async", "raw files"
MEANING = {
    BACKGROUND: "hpcdist, sharded, asynchronous: `Store.save`, then `Store.wait`",
    SHARDS: "hpcdist, sharded, synchronous",
    SINGLE: "hpcdist, single writer, synchronous",
    COLLECTIVE: "hpcdist, all ranks write one file through parallel HDF5",
    PLAIN: "rank 0 writes one file with h5py and calls fsync; no checksums, no commit",
    TORCH: "torch.distributed.checkpoint.save over Gloo with FileSystemWriter, which calls fsync",
    TORCH_ASYNC: "torch.distributed.checkpoint.async_save, timed until its future completes",
    RAW: "baseline: each writer concurrently writes one equally sized file with os.write and fsync",
}


class Save(saved.Row, tag="save"):
    """Timings of one way of saving a checkpoint, at one checkpoint size and rank count.

    Attributes:
        ranks: Number of ranks.
        nbytes: State size in bytes.
        writers: Number of hpcdist shards, which is also the number of raw files.
        way: Save method, a key of `MEANING`.
        rounds: Number of samples.
        blocking: Seconds until the slowest rank could modify its arrays again.
        total: Seconds until the checkpoint was durable and, if the method commits, committed.
        share: Total time of the raw files divided by that of this method, paired by round.
        writing: Like `share`, but for the background write only. None for synchronous methods.
        files: Number of files per checkpoint.
        written: Disk usage of those files in bytes.
    """

    ranks: int
    nbytes: int
    writers: int
    way: str
    rounds: int
    blocking: Spread
    total: Spread
    share: Spread
    writing: Spread | None
    files: int
    written: int

    @property
    def bandwidth(self) -> float:
        """Checkpoint size divided by the median time until the checkpoint was durable, in bytes per second."""
        return self.nbytes / self.total.median


class Load(saved.Row, tag="load"):
    """Timings of one way of restoring a checkpoint, at one checkpoint size and rank count.

    Every rank restores the whole state. The raw-file baseline reads each file only once, split across the ranks.

    Attributes:
        ranks: Number of ranks that restored.
        savers: Number of ranks that saved.
        nbytes: State size in bytes.
        way: Method that wrote the checkpoint, a key of `MEANING`.
        rounds: Number of samples.
        seconds: Restore time on the slowest rank.
        share: Time of the raw files divided by that of this method, paired by round.
        cached: Fraction of the files that was in the page cache at the start; the maximum over rounds.
        wrong: Whether the restored data differed from the saved data.
    """

    ranks: int
    savers: int
    nbytes: int
    way: str
    rounds: int
    seconds: Spread
    share: Spread
    cached: float
    wrong: bool = False

    def problems(self) -> list[str]:
        """Return an error message if the restored data was wrong."""
        return [f"{format_bytes(self.nbytes)}: {self.way} restored incorrect data"] if self.wrong else []


Part = saved.ReportPart[Save | Load]
Report = saved.Report[Part]


def present(saves: Iterable[Save]) -> list[str]:
    """Return the names of the save methods that occur in `saves`, in the order in which the report shows them."""
    found = {save.way for save in saves}
    return [method for method in MEANING if method in found]


EXPLANATION = f"""\
This benchmark compares hpcdist's checkpoint methods with h5py, torch.distributed.checkpoint and raw file writes.

- The state has the 148 arrays of GPT-2, scaled to its size.
- All methods save the same arrays of random bits from the same memory to the same directory, in at least {LEAST} rounds
  with a rotating order. The disks are flushed (`sync`) before each sample, and its files are deleted afterwards.
- **Blocking time** lasts until the slowest rank may modify its arrays again. **Total time** lasts until the checkpoint
  is durable and, if the method commits, committed. **Bandwidth** is the state size divided by the median total time, in
  decimal MB/s.
- **Speed relative to raw files** is the total time of the raw files divided by that of the method, paired by round.
  Above 100 %, the method was faster than the baseline, which writes as many files as hpcdist writes shards. Tables show
  the median, with the 10th to 90th percentile in parentheses.
- Asynchronous methods first copy the state. Their **background write**, from the end of that copy to the commit, is
  also compared with the raw files.
- Before each sample, enough page cache for the files is filled and freed. A virtual machine may return idle memory to
  its host within a second, and getting it back takes longer than writing to disk.
- Only hpcdist computes checksums, commits by renaming, and starts disk writeback while it is still writing.
- Before each restore, the files are evicted from the page cache (`posix_fadvise`); **cached** is the fraction that
  remained. A virtual disk may have a host-side cache that the benchmark cannot drop.
- A restore loads the whole state into the memory of every rank, and the data is verified after timing. The raw-file
  baseline reads each file once, split across the ranks, and discards the data.
"""


def text(report: Report, figures: Mapping[str, str]) -> str:
    """Render the report as Markdown."""
    saves = [row for row in report.rows if isinstance(row, Save)]
    loads = [row for row in report.rows if isinstance(row, Load)]
    body = [*page.picture("Save speed and blocking time by state size", figures.get(KIND.name)), EXPLANATION]
    body += page.rows(["method", "description"], [[f"`{name}`", MEANING[name]] for name in present(saves)])
    for ranks in dict.fromkeys(save.ranks for save in saves):
        body += _saves([save for save in saves if save.ranks == ranks])
    body += _loads(loads) if loads else []
    right = "All restored data matched the saved data bit for bit." if loads else ""
    return page.page("Saving and restoring checkpoints", report, body, right)


FIGURES: Sequence[tuple[str, Callable[[Save], str]]] = (
    ("Speed relative to raw files", lambda save: page.percent(save.share)),
    (
        "Background write speed relative to raw files",
        lambda save: page.percent(save.writing) if save.writing else "-",
    ),
    ("Blocking time [ms]", lambda save: page.milliseconds(save.blocking)),
    ("Total time [ms]", lambda save: page.milliseconds(save.total)),
    ("Bandwidth [MB/s]", lambda save: f"{save.bandwidth / 1e6:.0f}"),
    (
        "File count and disk usage relative to the state size",
        lambda save: f"{save.files}: {save.written / save.nbytes:.2f}",
    ),
)


def _saves(saves: Sequence[Save]) -> Iterator[str]:
    """Yield the save tables for one rank count, with a row per size and a column per method."""
    methods = present(saves)
    sizes = list(dict.fromkeys(save.nbytes for save in saves))
    for title, cell in FIGURES:
        yield from [f"## {saves[0].ranks} ranks: {title[0].lower()}{title[1:]}", ""]
        lines = [_size(nbytes, {s.way: s for s in saves if s.nbytes == nbytes}, methods, cell) for nbytes in sizes]
        yield from page.rows(["state", "shards", "rounds", *methods], lines)


def _size(nbytes: int, found: dict[str, Save], methods: Sequence[str], cell: Callable[[Save], str]) -> list[str]:
    raw = found[RAW]
    cells = [cell(found[method]) if method in found else "-" for method in methods]
    return [format_bytes(nbytes), str(raw.writers), str(raw.rounds), *cells]


def _loads(loads: Sequence[Load]) -> Iterator[str]:
    yield from ["## Restoring", ""]
    head = ["ranks saving", "ranks restoring", "state", "method", "rounds", "time [ms]", "MB/s"]
    head += ["speed relative to raw files", "cached"]
    yield from page.rows(head, [_load(load) for load in loads])


def _load(load: Load) -> list[str]:
    return [
        f"{load.savers}",
        f"{load.ranks}",
        format_bytes(load.nbytes),
        f"{load.way}",
        f"{load.rounds}",
        page.milliseconds(load.seconds),
        f"{load.nbytes / load.seconds.median / 1e6:.0f}",
        page.percent(load.share),
        f"{100 * load.cached:.0f} %",
    ]


def draw(folder: Path, report: Report) -> list[Path]:
    """Plot relative save speed and blocking time against state size for each rank count; return the image paths."""
    from matplotlib.ticker import PercentFormatter

    from hpcdist.util import charts

    saves = [row for row in report.rows if isinstance(row, Save)]
    numbers = sorted({each.ranks for each in saves})
    if not numbers:
        return []
    grid = charts.panels(2 * len(numbers), (4.4, 3.0), (2.2, 0.4), sharex=True, sharey="col")
    for (share, blocking), ranks in zip(grid, numbers, strict=True):
        for axes, value in ((share, lambda each: each.share), (blocking, lambda each: each.blocking)):
            methods = {
                method: sorted(
                    ((e.nbytes, value(e)) for e in saves if (e.way, e.ranks) == (method, ranks)),
                    key=lambda pair: pair[0],
                )
                for method in present(saves)
            }
            charts.draw(axes, methods, RAW)
        share.set_title(f"{ranks} rank{'s' if ranks > 1 else ''}", fontsize="medium", loc="left")
        share.set_ylabel("speed relative to raw files")
        share.yaxis.set_major_formatter(PercentFormatter(1, decimals=0))
        share.set_ylim(bottom=0)
        blocking.set(ylabel="blocking time [s]", yscale="log")
    return charts.save(charts.finish(grid[0, 0].figure, "Checkpoints"), [folder / f"{KIND.name}.png"])


KIND = ReportKind("checkpoints", "checkpoints", Part, text, draw)


def measure(draft: Draft[Part], ranks: tuple[int, ...], scratch: Path, torch: Path | None, **asked: Any) -> None:
    """Run one benchmark job per rank count in `ranks`."""
    asked["torch"] = torch and torch.absolute()
    run_jobs(draft, "hpcdist.tools.bench.checkpoints.ranks", asked, ranks, scratch=scratch)


def _nbytes(text: str) -> int:
    nbytes = parse_bytes(text)
    if nbytes < UNIT or nbytes % UNIT:
        raise ValueError(f"the state size must be a positive multiple of {UNIT} bytes, got {text!r}")
    return nbytes


command = options.subcommand(
    KIND,
    "checkpoints",
    "Compare checkpoint save and restore with h5py, torch.distributed.checkpoint and raw file I/O.",
    measure,
    options.sizes(SIZES, _nbytes, "Comma-separated sizes of the checkpointed state."),
    options.numbers("--ranks", "1,2,4,8", "Comma-separated rank counts to run on this machine.", least=1),
    options.rounds(20, least=LEAST),
    options.seconds(
        300, f"Approximate time budget per rank count, in seconds. Each size runs at least {LEAST} rounds."
    ),
    options.scratch(),
    options.path(
        "--torch",
        None,
        "Python interpreter with torch installed. If omitted, the PyTorch methods are skipped.",
        dir_okay=False,
        exists=True,
    ),
)
