"""The figures of `hpcdist bench controller`, and the tables that they stand in."""

from __future__ import annotations

from collections.abc import Iterator

from hpcdist.bench.harness import page, saved
from hpcdist.util.sampling import Spread, digits

OURS, FUTURES, RANKS = "hpcdist.controller", "mpi4py.futures", "no client: each rank by itself"
CALLS, CHAIN, FUSED = "a call for each (OpByOp)", "128 in a call (Chained)", "128 inside of a function (Fused)"
SUMS, SUM_CHAIN = "with a sum over all hosts, a call for each", "with a sum over all hosts, 128 in a call"

RATES, STAGES, BUSY = "computations in a second", "ms of a run through stages", "% of the time in functions of 3.3 ms"
SHARES, PARITY = "slots away from the shares, at most in 150", "% of the rate of ranks without a client"
PIPELINES, ISLANDS = "% of the time in which hosts compute", "ms of a step with a sum of 1 MiB"
CHANGES, SCALE = "ms for islands that come and go", "in virtual time"

EXPLANATION = """\
A client on a rank of its own commands hosts, each on one, on few cores. Functions of a given length sleep, as a GPU
leaves the cores alone. Figures are medians; in brackets stands what a formula or virtual time says.

- A computation adds one to a number that each host has, and takes the result of the one before. The client of
  mpi4py.futures has to wait for each result. Those of Ray, Dask and Monarch call actors that keep the number, and wait
  after 16 or 128 calls; each runs by itself, after our job.
- Stages lie on a host each. A stage takes 40 ms to prepare, and then 10 ms for what the stage before has made. With
  parallel dispatch all prepare at once; with sequential dispatch a stage is called when the one before is prepared.
- Pipelines have the same work on the same 16 hosts in 4 islands: S stages of 16 / S hosts, and 4 S micro-batches. With
  one stage they are data parallel (SPMD). Arrays are small, so that figures show the bubble and the cost of dispatch.
  1F1B beats its formula, since a gradient leaves a stage before that by its weights is computed.
- A step with a sum computes for 500 ms on 8 virtual hosts; with two racks each is an island.
- Islands that come and go are MPI jobs of 2 hosts, killed whole at random moments. Times count from the signal.
- In virtual time a real client dispatches to hosts that are not there, and sums take what they would on H100 hosts.
  What hosts spend on dispatch themselves is left out.
"""


class Found(saved.Row):
    """A figure.

    Attributes:
        table: What it is, with its unit.
        what: Its line.
        who: Its column.
        value: As measured.
        wanted: What a formula says; 0 if there is none.
    """

    table: str
    what: str
    who: str
    value: Spread
    wanted: float = 0.0

    def __str__(self) -> str:
        return digits(self.value.median) + (f" ({digits(self.wanted)})" if self.wanted else "")


Part = saved.Part[Found]


def _section(name: str, part: Part) -> Iterator[str]:
    yield from [f"## {name}", ""]
    for table in dict.fromkeys(row.table for row in part.rows):
        found = {(row.what, row.who): str(row) for row in part.rows if row.table == table}
        lines, columns = (dict.fromkeys(each) for each in zip(*found, strict=True))
        yield from page.rows(
            (table, *columns), ([what, *(found.get((what, who), "") for who in columns)] for what in lines)
        )


text = page.by_part("One client, many hosts", EXPLANATION, _section, "All results were right.")
