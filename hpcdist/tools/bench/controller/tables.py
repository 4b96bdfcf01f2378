"""Result rows and Markdown tables of `hpcdist bench controller`."""

from __future__ import annotations

from collections.abc import Iterator

from hpcdist.tools.bench.harness import page, saved
from hpcdist.util.sampling import Spread, digits

OURS, FUTURES, RANKS = "hpcdist.controller", "mpi4py.futures", "no client: each rank by itself"
CALLS, CHAIN, FUSED = "a call for each (OpByOp)", "128 in a call (Chained)", "128 inside of a function (Fused)"
SUMS, SUM_CHAIN = "with a sum over all hosts, a call for each", "with a sum over all hosts, 128 in a call"

RATES, STAGES, BUSY = "computations in a second", "ms of a run through stages", "% of the time in functions of 3.3 ms"
SHARES, PARITY = "slots away from the shares, at most in 150", "% of the rate of ranks without a client"
PIPELINES, ISLANDS = "% of the time in which hosts compute", "ms of a step with a sum of 1 MiB"
REMOTE, TRANSFORMER = "hpcdist.controller, as a service", "a Transformer on 2 hosts"
ISLAND_SHARES, TRAFFIC = "share of an island's processor time [%]", "sent by a client process per run"
CHANGES, SCALE = "ms for islands that come and go", "in virtual time"

# Display labels of the table, row and column names that are stored in the JSON report.
LABELS = {
    RANKS: "SPMD, no controller",
    CALLS: "one call per computation (OpByOp)",
    CHAIN: "128 computations per call (Chained)",
    FUSED: "128 computations in one function (Fused)",
    SUMS: "with all-reduce, one call per computation",
    SUM_CHAIN: "with all-reduce, 128 computations per call",
    RATES: "throughput [computations/s]",
    STAGES: "time through S stages [ms]",
    BUSY: "host utilization with 3.3 ms functions [%]",
    SHARES: "largest deviation from fair share in 150 slots [slots]",
    PARITY: "throughput relative to SPMD, by function duration [%]",
    PIPELINES: "host utilization in a pipeline [%]",
    ISLANDS: "step time with a 1 MiB all-reduce [ms]",
    CHANGES: "island attach, drain and failover time [ms]",
    SCALE: "simulated scaling",
    "by weights": "by client weights",
    "by clients": "by number of clients",
    "a call for each function and sum": "one call per function and all-reduce",
    "one slice, a ring": "one slice, ring all-reduce",
    "two slices, in two levels": "two slices, hierarchical all-reduce",
    "longest": "maximum",
    "start a job, until it is attached": "from job launch to attachment",
    "trace, lower and first run of a program": "tracing, lowering and first run of a program",
    "kill, until the program is lowered anew and has ended": "from kill to completion of the recompiled program",
    "drain, until the next run has ended": "from drain to completion of the next run",
    "nodes of an addition with a sum": "graph nodes for an addition with all-reduce",
    "bytes of a run to each host, at most": "largest run message per island [bytes]",
    "ms of the client for a run": "controller's dispatch time per run [ms]",
    "ms of the sum": "all-reduce time [ms]",
    "computations in a second, a call for each": "computations/s, one call per computation",
    "computations in a second, 128 in a call": "computations/s, 128 per call",
    "ms of the shortest function at 95 % of the rate without a client": "shortest function at 95 % of SPMD speed [ms]",
}

EXPLANATION = """\
One client rank dispatches work to hosts, each of which is one MPI rank; all ranks share a few CPU cores. Fixed-duration
functions sleep, because a GPU kernel would also leave the cores free. Figures are medians. Values in parentheses are
predictions from a formula or from the pipeline simulator.

- **Throughput**: a computation increments a number on every host and depends on the previous result. The mpi4py.futures
  client must wait for each result. The Ray, Dask and Monarch clients call actors that hold the number, and wait after
  every 16 or 128 calls. Each of those three runs separately, after the MPI job.
- **Relative to SPMD**: each function is followed by an all-reduce over the hosts, with one call for both. The baseline
  is an mpi4py loop on the same hosts. Parentheses hold the 10th to 90th percentile of the paired rounds.
- **Service**: the controller, each island and each client are separate processes. The Transformer really computes. Its
  SPMD steps run in the same two host processes, without the controller, in alternating rounds. The client
  fetches the losses of all steps at the end of a round. The competing clients' functions have different lengths.
- **Stages**: each stage runs on its own host. It needs 40 ms of preparation and then 10 ms to process the previous
  stage's output. With parallel dispatch, all stages prepare concurrently. With sequential dispatch, a stage is called
  only when the previous one is prepared.
- **Pipelines**: the same work runs on 16 hosts in 4 islands, as S stages of 16 / S hosts with 4 S micro-batches. S = 1
  is plain data parallelism (SPMD). The arrays are small, so the figures show the pipeline bubble and the dispatch
  overhead. 1F1B beats its prediction because a stage sends the input gradient before it computes the weight gradient.
- **Step time**: 8 virtual hosts compute for 500 ms and then all-reduce. With two racks, each rack is an island.
- **Failover**: an island is an MPI job of 2 hosts, all of whose processes are killed at a random moment. Times are
  measured from the signal.
- **Simulated scaling**: a real controller dispatches to fake hosts, and all-reduce times are simulated for H100 hosts.
  Host-side dispatch overhead and relaying are not included.
"""


class ControllerResult(saved.Row):
    """One measured value of the controller benchmark, with its position in a table of the report.

    Attributes:
        table: Name of the measured quantity, including its unit.
        what: Row name.
        who: Column name.
        value: Measured value.
        wanted: Predicted value, or 0 if there is no prediction.
    """

    table: str
    what: str
    who: str
    value: Spread
    wanted: float = 0.0

    def __str__(self) -> str:
        if self.table == PARITY:
            return f"{self.value.median:.0f} ({self.value.low:.0f} to {self.value.high:.0f})"
        return digits(self.value.median) + (f" ({digits(self.wanted)})" if self.wanted else "")


Part = saved.ReportPart[ControllerResult]


def label(name: str) -> str:
    """Translate a table, row or column name from the JSON report into the label shown in the Markdown report.

    A repetition count at the end of the name, such as ", 10 times", is kept.
    """
    stem, comma, count = name.rpartition(", ") if name.endswith(" times") else (name, "", "")
    return LABELS.get(stem, stem) + comma + count


def _section(name: str, part: Part) -> Iterator[str]:
    yield from [f"## {name}", ""]
    for table in dict.fromkeys(row.table for row in part.rows):
        found = {(row.what, row.who): str(row) for row in part.rows if row.table == table}
        lines, columns = (dict.fromkeys(each) for each in zip(*found, strict=True))
        cells = ([label(what), *(found.get((what, who), "") for who in columns)] for what in lines)
        yield from page.rows([label(each) for each in (table, *columns)], cells)


text = page.by_part("Single-controller runtime", EXPLANATION, _section, "All results were correct.")
