"""`hpcdist compression`: whether gradients in fewer bytes take less time on a link."""

from __future__ import annotations

import math
import os
import sys
from typing import TYPE_CHECKING

import click

from hpcdist.cluster.plan import format_rate, parse_rate
from hpcdist.errors import AgreedError
from hpcdist.gradients.methods import METHODS
from hpcdist.mpi.launcher import AS_HOSTS, started
from hpcdist.util.parameters import Parsed
from hpcdist.util.sampling import digits
from hpcdist.util.sizes import BYTES, format_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

HPCDIST = (sys.executable, "-m", "hpcdist")


@click.command()
@click.option("--nbytes", type=BYTES, default="64MiB", show_default=True, help="Of gradients, in float32.")
@click.option("--link", type=Parsed("rate", parse_rate), default="1gbit", show_default=True, help="Rate of a link.")
@click.option("-n", "--ranks", type=click.IntRange(2), help="How many add them up.  [default: one on each core]")
def compression(nbytes: int, link: int, ranks: int | None) -> None:
    """Say whether codecs of `hpcdist train --codec` pay on a link.

    Ranks on this machine add up gradients with and without each codec, which shows what it costs the cores; to that
    comes the time of the bytes on the link. "Pays below" is the rate of links on which both take as long.
    """
    if not started(os.environ):
        ranks = ranks or max(2, len(os.sched_getaffinity(0)))
        again = [*HPCDIST, "compression", "--nbytes", str(nbytes), "--link", format_rate(link)]
        os.execve(HPCDIST[0], [*HPCDIST, "run", "-n", str(ranks), "--", *again], {**AS_HOSTS, **os.environ})
    from hpcdist.mpi.world import run_on_world  # MPI starts with it

    run_on_world(lambda comm: _measure(comm, nbytes, link))


def _measure(comm: MPI.Intracomm, nbytes: int, link: int) -> int:
    """What every rank does."""
    from mpi4py import MPI
    from rich.console import Console
    from rich.table import Table

    from hpcdist.gradients.trial import costs_of

    if len({*comm.allgather(MPI.Get_processor_name())}) > 1:
        raise AgreedError(
            "these ranks are on several hosts, and what codecs cost the cores is measured on one; start it there "
            "without mpirun or srun. To measure steps over the links between hosts: hpcdist bench compression"
        )
    costs = costs_of(comm, ("", *METHODS), nbytes)
    plain = costs.pop("")
    if comm.rank:
        return 0
    grid = Table()
    grid.add_column("codec", no_wrap=True)
    for head in ("payload", "link", "cores", "in all", "pays below", ""):
        grid.add_column(head, justify="right", no_wrap=True)
    for name, cost in {"none": plain, **costs}.items():
        even = cost.even(plain)
        pays = "any" if math.isinf(even) else format_rate(int(float(f"{even:.2g}"))) if even >= 1 else "no link"
        verdict = "" if cost is plain else "go" if cost.took(link) < plain.took(link) else "no go"
        times = (f"{digits(1e3 * each)} ms" for each in (8 * cost.payload / link, cost.cores, cost.took(link)))
        grid.add_row(name, format_bytes(round(cost.payload)), *times, "" if cost is plain else pays, verdict)
    Console(color_system=None).print(grid)  # ranks take what mpirun reads for a terminal
    click.echo(
        f"{format_bytes(nbytes)} on {comm.size} ranks by a ring, links of {format_rate(link)}. Whether training learns "
        "as well is for a run to say."
    )
    return 0
