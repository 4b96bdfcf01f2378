"""`hpcdist compression`: estimate whether gradient compression saves time at a given link bandwidth."""

from __future__ import annotations

import math
import os
import sys
from typing import TYPE_CHECKING

import click

from hpcdist.errors import AgreedError
from hpcdist.launch.launcher import AS_HOSTS
from hpcdist.sgd.reduction.methods import METHODS
from hpcdist.tools.cluster.plan import format_rate, parse_rate
from hpcdist.util.host.cgroups import available_memory, require_memory
from hpcdist.util.launcher_variables import started
from hpcdist.util.parameters import Parsed, reported
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import BYTES, format_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

HPCDIST = (sys.executable, "-m", "hpcdist")
COPIES = 6  # measured peak memory of a rank, in multiples of --nbytes
PROCESS = 32 << 20  # bytes that a rank needs before it allocates any gradient


@click.command()
@click.option("--nbytes", type=BYTES, default="64MiB", help="Size of the uncompressed float32 gradients.")
@click.option(
    "--link", type=Parsed("rate", parse_rate), default="1gbit", help="Link bandwidth, such as 200mbit or 10gbit."
)
@click.option(
    "-n",
    "--ranks",
    type=click.IntRange(2),
    help="Number of ranks in the all-reduce.  [default: one per core, at least 2]",
)
@reported()
def compression(nbytes: int, link: int, ranks: int | None) -> None:
    """Estimate whether the codecs of `hpcdist train --codec` save time at a given link bandwidth.

    Runs a gradient all-reduce on this machine with and without each codec to measure its CPU time, then adds the
    calculated transfer time of the payload. A codec is faster than no compression on links slower than its "break-even"
    bandwidth, which comes out too low if ranks share cores. A size that does not fit in this machine's memory is
    refused.
    """
    if not started(os.environ):
        ranks = ranks or max(2, len(os.sched_getaffinity(0)))
        _check_memory(nbytes, ranks)
        again = [*HPCDIST, "compression", "--nbytes", str(nbytes), "--link", format_rate(link)]
        os.execve(HPCDIST[0], [*HPCDIST, "run", "-n", str(ranks), "--", *again], {**AS_HOSTS, **os.environ})
    from hpcdist.mpi.world import run_on_world  # this import initialises MPI

    run_on_world(lambda comm: _measure(comm, nbytes, link))


def _check_memory(nbytes: int, ranks: int) -> None:
    """Raise `ValueError` if the gradients of `ranks` ranks do not fit in this machine's memory."""
    what, advice = f"--nbytes {format_bytes(nbytes)}", "use a smaller --nbytes"
    require_memory(COPIES * nbytes, f"each rank with {what}", advice)
    if (need := ranks * (COPIES * nbytes + PROCESS)) > (free := available_memory()):
        raise ValueError(
            f"{what} on {ranks} ranks needs about {format_bytes(need)} of memory, but only {format_bytes(free)} is "
            f"available; {advice} or fewer ranks"
        )


def _measure(comm: MPI.Intracomm, nbytes: int, link: int) -> int:
    """Measure every gradient compression codec, and print a comparison table on rank 0. Collective over `comm`."""
    from mpi4py import MPI
    from rich.console import Console
    from rich.table import Table

    from hpcdist.mpi.collective_errors import on_root
    from hpcdist.sgd.reduction.trial import costs_of

    if len({*comm.allgather(MPI.Get_processor_name())}) > 1:
        raise AgreedError(
            "hpcdist compression measures the CPU time of codecs on one host, but these ranks are on several "
            "hosts; run it without mpirun or srun. To measure training steps across hosts, use hpcdist bench "
            "compression"
        )
    on_root(comm, lambda: _check_memory(nbytes, comm.size))
    costs = costs_of(comm, ("", *METHODS), nbytes)
    plain = costs.pop("")
    if comm.rank:
        return 0
    grid = Table()
    grid.add_column("codec", no_wrap=True)
    for head in ("payload", "transfer", "CPU", "total", "break-even", ""):
        grid.add_column(head, justify="right", no_wrap=True)
    for name, cost in {"none": plain, **costs}.items():
        even = cost.even(plain)
        pays = "any" if math.isinf(even) else format_rate(int(float(f"{even:.2g}"))) if even >= 1 else "none"
        verdict = "" if cost is plain else "faster" if cost.took(link) < plain.took(link) else "slower"
        times = (f"{digits(1e3 * each)} ms" for each in (8 * cost.payload / link, cost.cores, cost.took(link)))
        grid.add_row(name, format_bytes(round(cost.payload)), *times, "" if cost is plain else pays, verdict)
    Console(color_system=None).print(grid)  # mpirun's pipe looks like a terminal to the ranks
    click.echo(
        f"{format_bytes(nbytes)} on {comm.size} ranks, ring all-reduce, links of {format_rate(link)}. The effect "
        "on model accuracy is not measured."
    )
    return 0
