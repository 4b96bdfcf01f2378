"""`hpcdist bench calls`: blocking calls and plans against the calls of MPI libraries and Gloo."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import cycle, product
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import numpy as np
from numpy.typing import NDArray

import hpcdist
from hpcdist.errors import AgreedError
from hpcdist.sweep.inputs import inputs
from hpcdist.sweep.timing import SAMPLE_SECONDS, paired
from hpcdist.tools.bench.harness import c_loop, options
from hpcdist.tools.bench.harness.jobs import rows_of
from hpcdist.tools.bench.harness.launch import LocalMachine, cluster
from hpcdist.tools.bench.harness.links import DRAINED, INTERFACE, tcp_ring
from hpcdist.tools.bench.harness.peers import FOLDERS, GLOO, peer_of
from hpcdist.tools.bench.harness.processes import temporary_folder
from hpcdist.tools.bench.harness.report import ABOUT, PAIRED, Report, Row, benchmark, figure, ratio
from hpcdist.tools.bench.harness.verify import verify_sum
from hpcdist.tools.cluster import plan
from hpcdist.util.parameters import shell_words
from hpcdist.util.sizes import format_bytes, plural

if TYPE_CHECKING:
    from mpi4py import MPI

RATE = 10**9  # bit/s, of the virtual hosts
ARRAYS, COUNTS = 40, 200  # that take turns
MOST_RANKS = 1024
FREED_BLOCK = 31 << 20  # bytes; glibc adapts its thresholds to freed blocks below 32 MiB
PATTERNS = ONE_ARRAY, IN_TURN, NEW_ARRAY, CHANGING = "one array", "arrays in turn", "a new array", "changing counts"
FROM_C = "allreduce, from C"
COLLECTIVES = "allreduce", "bcast", "reduce", "allgather", "reduce_scatter", "alltoall", "gather", "scatter"
OURS, LIBRARY, PLAN = "hpcdist", "library", "plan"

METHOD = f"""{PAIRED} A sample repeats a call for about {1e3 * SAMPLE_SECONDS:.0f} ms.

Each library has its own job, in which hpcdist runs on that library and alternates with it on the same float32 arrays.
Gloo is a process group in an MPI job of PyTorch's environment. Both sides have their default settings, and hpcdist has
no selection table. A ratio is the time of hpcdist's blocking call over the library's. Every element of every result is
checked first: all-reduces against the exact sum, and the other collectives against the library. A large block is freed
beforehand, as in any longer program. Otherwise glibc would return scratch memory to the system at each call.

- **The all-reduce's patterns** are one reused array; {ARRAYS} arrays in turn, or a quarter as many from 4 MiB on; a new
  array, whose creation is timed too; and {COUNTS} counts in turn, from the size shown upwards.
- **From C** compares a Python loop of `hpcdist.allreduce` with a C loop of `MPI_Allreduce`. The other rows call MPI
  through mpi4py, and give it arrays without a datatype.
- **The fastest library** is the one against which hpcdist has its highest ratio from C at that size. The jobs run at
  different times, so their times cannot be compared, but their ratios can.
- **The other collectives** work in place, except `alltoall`, `gather` and `scatter`. The size is that of the whole
  array, with at least one element per rank. The root is rank 0.

Virtual hosts have one rank each, and run only the patterns. {DRAINED}"""

Call = Callable[[], object]
Allreduce = Callable[[NDArray], object]  # sums an array in place
Times = dict[str, NDArray[np.float64]]
Timer = Callable[[dict[str, Call]], Times]


@dataclass(frozen=True)
class Settings:
    """What one job measures, in about `seconds`."""

    sizes: Sequence[int]
    rounds: int
    seconds: float
    is_gloo: bool = False
    is_on_hosts: bool = False


def rows(comm: MPI.Intracomm, settings: Settings) -> Iterator[Row]:
    """Yield a row for each call and size."""
    from mpi4py import MPI

    from hpcdist.collectives.choose.auto import ENVIRONMENT
    from hpcdist.mpi.collective_errors import on_all

    os.environ.pop(ENVIRONMENT, None)
    np.empty(FREED_BLOCK, np.uint8)
    with ExitStack() as stack:
        library: Allreduce = partial(comm.Allreduce, MPI.IN_PLACE)
        if settings.is_gloo:
            library = stack.enter_context(_gloo(comm, INTERFACE if settings.is_on_hosts else "lo"))
        calls: dict[str, Callable[[MPI.Intracomm, int, Timer], Times]]
        calls = {f"allreduce, {name}": partial(_time_pattern, name, library) for name in PATTERNS}
        if not settings.is_gloo and not settings.is_on_hosts:
            try:
                on_all(comm, c_loop.compiled)
                calls[FROM_C] = _time_from_c
            except AgreedError as error:  # compute nodes often have no compiler
                yield {ABOUT: f"no library was called from C ({error})"}
            calls |= {name: partial(_time_collective, name) for name in COLLECTIVES}

        drain = stack.enter_context(tcp_ring(comm, RATE)).drain if settings.is_on_hosts else None
        seconds = settings.seconds / (len(calls) * len(settings.sizes))
        timer = partial(paired, comm, rounds=settings.rounds, seconds=seconds, before=drain)
        for name, nbytes in product(calls, settings.sizes):
            times = calls[name](comm, nbytes // 4, timer)
            hpcdist.release(comm)
            row: Row = {"call": name, "size": format_bytes(nbytes)}
            row |= {side: figure(1e6 * times[side], "us") for side in (OURS, LIBRARY)}
            row["ratio"] = ratio(times[OURS], times[LIBRARY])
            if PLAN in times:
                row["plan over blocking call"] = ratio(times[PLAN], times[OURS])
            yield row


@contextmanager
def _gloo(comm: MPI.Intracomm, interface: str) -> Iterator[Allreduce]:
    import torch
    import torch.distributed as dist

    os.environ["GLOO_SOCKET_IFNAME"] = interface
    torch.set_num_threads(1)
    with temporary_folder() as folder:
        store = comm.bcast(folder / "store")
        dist.init_process_group("gloo", store.as_uri(), rank=comm.rank, world_size=comm.size)
        yield lambda x: dist.all_reduce(torch.from_numpy(x))
        dist.destroy_process_group()
        comm.Barrier()  # rank 0 then removes the store


def _time_pattern(pattern: str, library: Allreduce, comm: MPI.Intracomm, count: int, timer: Timer) -> Times:
    number = 1 if pattern != IN_TURN else ARRAYS if count < 1 << 20 else ARRAYS // 4
    arrays = [np.full(count + COUNTS * (pattern == CHANGING), 0, np.float32) for _ in range(number)]

    def calling(allreduce: Allreduce) -> Call:
        x, turns, counts = arrays[0], cycle(arrays), cycle(range(count, count + COUNTS))
        calls: dict[str, Call] = {
            ONE_ARRAY: lambda: allreduce(x),
            IN_TURN: lambda: allreduce(next(turns)),
            NEW_ARRAY: lambda: allreduce(x * 1),
            CHANGING: lambda: allreduce(x[: next(counts)]),
        }
        return calls[pattern]

    def verify(side: str, x: NDArray) -> None:
        verify_sum(comm, f"{side} with {pattern}", x, partial(sides[side], x))

    sides: dict[str, Allreduce] = {OURS: partial(hpcdist.allreduce, comm), LIBRARY: library}
    for side in sides:
        call = calling(partial(verify, side))
        call()
        call()  # with another array or count
    return timer({side: calling(allreduce) for side, allreduce in sides.items()})


def _time_from_c(comm: MPI.Intracomm, count: int, timer: Timer) -> Times:
    x = np.empty(count, np.float32)

    def in_python(repeats: int) -> None:
        for _ in range(repeats):
            hpcdist.allreduce(comm, x)

    loops: dict[str, Callable[[int], object]] = {OURS: in_python, LIBRARY: c_loop.allreduce_loop(comm, x)}
    for side, loop in loops.items():
        verify_sum(comm, f"{side}'s loop", x, partial(loop, 1))
    repeats = max(1, min(200, (1 << 18) // count))  # so many that entering the loop costs nothing
    times = timer({side: partial(loop, repeats) for side, loop in loops.items()})
    return {side: each / repeats for side, each in times.items()}


def _time_collective(name: str, comm: MPI.Intracomm, count: int, timer: Timer) -> Times:
    from mpi4py import MPI

    from hpcdist.mpi.collective_errors import agree

    part = max(1, count // comm.size)
    x, y = np.empty(comm.size * part, np.float32), np.empty(comm.size * part, np.float32)
    gathered = x[:part], None if comm.rank else y
    scattered = None if comm.rank else x, y[:part]
    choices: dict[str, tuple[Call, tuple[Any, ...]]] = {  # mpi4py's call, and hpcdist's arrays
        "allreduce": (partial(comm.Allreduce, MPI.IN_PLACE, x), (x,)),
        "bcast": (partial(comm.Bcast, x), (x,)),
        "reduce": (partial(comm.Reduce, *((x, None) if comm.rank else (MPI.IN_PLACE, x))), (x,)),
        "allgather": (partial(comm.Allgather, MPI.IN_PLACE, x), (x,)),
        "reduce_scatter": (partial(comm.Reduce_scatter_block, MPI.IN_PLACE, x), (x,)),
        "alltoall": (partial(comm.Alltoall, x, y), (x, y)),
        "gather": (partial(comm.Gather, *gathered), gathered),
        "scatter": (partial(comm.Scatter, *scattered), scattered),
    }
    library, arrays = choices[name]

    def result(side: str) -> NDArray:
        x[:] = inputs(comm.rank, comm.size, x.size, x.dtype, "sum")
        y[:] = 0
        cases[side]()
        if name == "reduce_scatter":  # MPI moves a rank's part to the start of the array
            return x.reshape(comm.size, part)[0 if side == LIBRARY else comm.rank].copy()
        return np.concatenate([x, y])

    with hpcdist.plan(comm, *arrays, collective=name) as planned:
        ours = partial(getattr(hpcdist, name), comm, *arrays)
        cases: dict[str, Call] = {OURS: ours, LIBRARY: library, PLAN: planned}
        reference = result(LIBRARY)
        for side in (OURS, PLAN):
            agree(comm, np.array_equal(result(side), reference), f"{side}'s {name} differs from the library's")
        x[:] = 0
        return timer(cases)


def _rows_with(library: str, python: Path, ranks: int, settings: Settings) -> Iterator[Row]:
    """Yield the rows of a job in the environment of `library`, on this machine or on virtual hosts."""
    peer = peer_of(library, python)
    if library == GLOO:
        yield {ABOUT: peer.versions}
    with ExitStack() as stack:
        launch = None
        if settings.is_on_hosts:
            launch = stack.enter_context(cluster(f"bench{os.getpid()}", plan.network(ranks, RATE))).ranks
        yield from rows_of(partial(rows, settings=settings), ranks, launch, peer)


def fastest(measured: dict[str, list[Row]]) -> list[Row]:
    """Return for each size the row from C that is least favourable to hpcdist, given each library's rows."""
    by_size: dict[str, list[Row]] = {}
    for library, its_rows in measured.items():
        for row in its_rows:
            if row["call"] == FROM_C:
                by_size.setdefault(row["size"], []).append({"fastest": library, **row})
    return [max(each, key=lambda row: row["ratio"]["median"]) for each in by_size.values()]


def _split_command(_context: click.Context, option: click.Parameter, text: str | None) -> list[str]:
    words = shell_words(option.opts[0], text or "")
    if words and not shutil.which(words[0]):
        raise click.BadParameter(f"{words[0]} is not in PATH")
    return words


@benchmark("bench", "bench", "Blocking calls compared with MPI libraries and Gloo", METHOD)
@options.sizes("64,4KiB,64KiB,1MiB,16MiB")
@options.numbers(
    "--ranks", "2", "Comma-separated rank counts to run on this machine. 0 runs none.", none=True, most=MOST_RANKS
)
@click.option(
    "--launcher",
    metavar="COMMAND",
    callback=_split_command,
    help='Start the jobs on this machine with COMMAND -n RANKS, e.g. "srun --mpi=pmix". They then use only the MPI '
    "library of the current environment.",
)
@options.virtual_hosts("6")
@options.rounds(21)
@options.seconds(300, "Approximate time for each rank or host count, in seconds.")
@options.path(
    "--environments",
    ".venv-bench",
    "Directory with the Python environments openmpi, mpich and impi, as created by `make bench-peers`.",
    file_okay=False,
)
@options.TORCH
def command(
    report: Report,
    sizes: Sequence[int],
    ranks: Sequence[int],
    launcher: Sequence[str],
    hosts: Sequence[int],
    rounds: int,
    seconds: float,
    environments: Path,
    torch: Path,
) -> None:
    """Compare hpcdist's blocking calls with those of Open MPI, MPICH, Intel MPI and Gloo."""
    pythons = {library: environments / folder / "bin" / "python" for library, folder in FOLDERS.items()} | {GLOO: torch}

    def with_each_library(place: str, count: int, is_on_hosts: bool) -> dict[str, list[Row]]:
        measured = {}
        for library, python in pythons.items():
            settings = Settings(sizes, rounds, seconds / len(pythons), library == GLOO, is_on_hosts)
            measured[library] = report.add(f"{place}, {library}", _rows_with(library, python, count, settings))
        return measured

    for count in filter(None, ranks):
        place = plural(count, "rank")
        if launcher:
            measure = partial(rows, settings=Settings(sizes, rounds, seconds))
            report.add(place, rows_of(measure, count, LocalMachine(launcher).ranks))
        else:
            report.add(f"{place}, the fastest library", fastest(with_each_library(place, count, is_on_hosts=False)))
    for count in filter(None, hosts):
        with_each_library(f"{count} hosts, {plan.format_rate(RATE)}", count, is_on_hosts=True)
