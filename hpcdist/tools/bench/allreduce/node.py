"""`hpcdist bench node`: hpcdist's all-reduce on one machine, compared with MPI libraries, Gloo and memcpy.

hpcdist is measured on ordinary NumPy arrays and on registered arrays (shared memory from `hpcdist.empty`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import click
import psutil

from hpcdist.tools.bench.allreduce import peer_report, tuning
from hpcdist.tools.bench.allreduce.peer_report import PeerSelection
from hpcdist.tools.bench.allreduce.record import AllreducePart
from hpcdist.tools.bench.allreduce.rounds import Rounds, RoundSettings, case_seconds
from hpcdist.tools.bench.allreduce.task import AUTO, CALL, COPY, LIBRARY, REGISTERED, Samples, Task
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.draft import Draft
from hpcdist.tools.bench.harness.launch import LocalMachine
from hpcdist.tools.bench.harness.peers import NAMES, Peer
from hpcdist.tools.bench.harness.processes import temporary_folder
from hpcdist.util.host.cgroups import available_memory
from hpcdist.util.sizes import format_bytes

PART = "node"
SIZES = "8,32,128,512,2KiB,8KiB,32KiB,64KiB,128KiB,512KiB,2MiB,8MiB,32MiB,128MiB,256MiB"
MPI_CASES = (LIBRARY, AUTO, REGISTERED, CALL, COPY)
GLOO_CASES = (LIBRARY, COPY)
PAIRS = (
    (AUTO, LIBRARY),
    (REGISTERED, LIBRARY),
    (CALL, LIBRARY),
    (REGISTERED, COPY),
    (REGISTERED, AUTO),
    (CALL, AUTO),
    (AUTO, COPY),
)
SAMPLES = Samples(3, 21, 50, 2)
SECONDS = 1500.0
SHARED_MEMORY = Path("/dev/shm")  # backs registered arrays
ARRAYS = 6  # buffers per rank: three of the benchmark, plus the workspaces of plans and of the library
FEWER = 2  # divides the number of rounds for every rank count after the first


def cases(peer: Peer) -> tuple[str, ...]:
    """Return the names of the operations to time with the library `peer`; hpcdist's are included only for MPI."""
    return MPI_CASES if peer.mpi else GLOO_CASES


def measure(
    draft: Draft[AllreducePart],
    asked: PeerSelection,
    sizes: tuple[int, ...],
    ranks: tuple[int, ...],
    rounds: int,
    seconds: float,
    tune: bool,
) -> None:
    """Compare hpcdist's all-reduce with other libraries on this machine, for each rank count in `ranks`.

    If there are several rank counts, the first gets half of the time budget `seconds`.
    """
    part, found = asked.begin(draft, PART, NAMES)
    with temporary_folder() as folder:
        for number, count in enumerate(ranks):
            some = rounds if number == 0 else max(1, rounds // FEWER)
            parts = 1 if len(ranks) == 1 else 2 * (1 if number == 0 else len(ranks) - 1)
            tables = tune_tables(part, found, count, folder) if tune else {}
            effort = RoundSettings(PART, count, some, some, seconds / parts, PAIRS)
            here(draft, part, found, effort, sizes, SAMPLES, cases, tables)


def here(
    draft: Draft[AllreducePart],
    part: AllreducePart,
    found: Sequence[Peer],
    asked: RoundSettings,
    sizes: tuple[int, ...],
    samples: Samples,
    cases: Callable[[Peer], tuple[str, ...]],
    tables: dict[str, Path] | None = None,
    launcher: Sequence[str] = (),
) -> None:
    """Run the benchmark rounds of all libraries on this machine, skipping sizes that do not fit in memory."""
    sizes = fitting(part, sizes, asked.ranks)
    seconds = case_seconds(asked, len(found), len(sizes), max((len(cases(peer)) for peer in found), default=1))
    task = Task(sizes, (), "", seconds, *samples, 0)
    Rounds(draft, part, LocalMachine(launcher), found, asked, task, cases, tables).run()


def fitting(part: AllreducePart, sizes: tuple[int, ...], ranks: int) -> tuple[int, ...]:
    """Return the buffer sizes that fit in memory on `ranks` local ranks.

    The other sizes are recorded as skipped in the report section `part`.
    """
    why = {size: memory_shortage(size, ranks) for size in sizes}
    for size, what in why.items():
        if what:
            part.miss(f"{ranks} ranks: {format_bytes(size)} left out: {what}")
    return tuple(size for size in sizes if not why[size])


def memory_shortage(size: int, ranks: int) -> str:
    """Return why `ranks` ranks lack the memory or /dev/shm space for buffers of `size` bytes, or "" if they fit."""
    need, available = ranks * ARRAYS * size, available_memory()
    if need > available:
        return f"needs about {format_bytes(need)} of memory, but only {format_bytes(available)} is available"
    need = ranks * size
    shared = psutil.disk_usage(str(SHARED_MEMORY)).free if SHARED_MEMORY.is_dir() else available
    if need > shared:
        return f"registered arrays need {format_bytes(need)}, but {SHARED_MEMORY} has {format_bytes(shared)} free"
    return ""


def tune_tables(part: AllreducePart, found: Sequence[Peer], ranks: int, folder: Path) -> dict[str, Path]:
    """Tune a selection table on each MPI library, and return the tables' paths by library name.

    A failed sweep is recorded in the report section `part`. On that library, "auto" then uses the default cost model.
    """
    sweep = tuning.Sweep(64 << 20, 0.03)
    tables = {}
    for peer in found:
        if peer.mpi:
            click.echo(f"{PART}: tuning on {ranks} ranks of {peer.name}", err=True)
            table = folder / f"{peer.python.parent.parent.name}-{ranks}.json"
            _, why = tuning.tune(LocalMachine(), peer, ranks, sweep, table)
            if why:
                part.miss(f"{peer.name}, {ranks} ranks: tuning failed, so auto used the default cost model: {why}")
            else:
                tables[peer.name] = table
    return tables


command = peer_report.peer_subcommand(
    PART,
    "Compare hpcdist's all-reduce on ordinary and registered (shared-memory) arrays with MPI libraries, Gloo and "
    "memcpy, on this machine.",
    measure,
    options.sizes(SIZES),
    options.numbers("--ranks", "2,4", "Comma-separated rank counts to run on this machine."),
    options.rounds(11, "Measurement rounds for the first value of --ranks. The other values get half as many."),
    options.seconds(
        SECONDS, "Approximate total time budget in seconds. If --ranks has several values, the first gets half."
    ),
    click.option(
        "--tune/--no-tune", default=True, help="Tune a selection table for the auto algorithm before measuring."
    ),
)
