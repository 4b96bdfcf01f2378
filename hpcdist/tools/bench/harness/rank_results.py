"""Collect results inside an MPI benchmark job. Rank 0 saves them to a JSON file after each buffer size."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Generic, TypeVar

from mpi4py import MPI

from hpcdist.errors import AgreedError
from hpcdist.mpi import machine
from hpcdist.mpi.collective_errors import agree
from hpcdist.mpi.world import run_on_world, topology_of
from hpcdist.tools.bench.harness.saved import ReportPart, builtins
from hpcdist.util import atomic_files, typed_json
from hpcdist.util.sizes import format_bytes

P = TypeVar("P", bound=ReportPart)


class ResultCollector(Generic[P]):
    """Collects the results of an MPI benchmark job in one section ("part") of a report.

    All methods are collective over `comm`.

    Args:
        comm: Communicator of the job.
        out: JSON file that rank 0 writes, or None to write nothing.
        part: Report part that receives the results.
        accelerator: This rank's device, if it has one.
    """

    def __init__(self, comm: MPI.Intracomm, out: Path | None, part: P, accelerator: Any = None) -> None:
        self.comm, self.out, self.part, self.accelerator = comm, out, part, accelerator
        self.topology = topology_of(comm)
        part.machine.update(machine.describe(comm, self.topology, accelerator))

    def sizes(self, sizes: Sequence[int], measure: Callable[[int, int], Iterable[Any]]) -> None:
        """Measure each buffer size in turn, and save the results after each one.

        `measure` receives the size in bytes and the number of sizes left, including this one, and returns result rows.
        If it raises `AgreedError` (an error raised on all ranks), that size is recorded as skipped.
        """
        for number, nbytes in enumerate(sizes):
            try:
                self.part.rows += measure(nbytes, len(sizes) - number)
            except AgreedError as error:  # for example, out of memory
                self.miss(nbytes, f"left out: {error}")
            self.write()

    def miss(self, nbytes: int, what: str) -> None:
        """Record that a measurement at size `nbytes` was skipped, with the explanation `what`."""
        self.part.missing.append(f"{format_bytes(nbytes)} {what}")

    def write(self) -> None:
        """Write the results collected so far to the job's JSON output file, atomically. Only rank 0 writes."""
        if self.comm.rank == 0 and self.out:
            atomic_files.write_text(self.out, typed_json.text(builtins(self.part), None))


def main(
    work: Callable[..., None], part: type[ReportPart], accelerator: Any = None, no_device: str | None = None
) -> None:
    """Run a benchmark on this rank, as `python -m MODULE TASK`, where TASK is a JSON file of options.

    Args:
        work: The benchmark function. It receives a `ResultCollector` and the options as keyword arguments.
        part: Class of the report part that holds the results.
        accelerator: This rank's device, if it has one.
        no_device: Reason why a required device is unavailable on this rank. If set, all ranks fail.
    """
    asked = json.loads(Path(sys.argv[1]).read_text())
    out = Path(asked.pop("out"))

    def on_ranks(comm: MPI.Intracomm) -> int:
        agree(comm, no_device is None, f"nothing was measured: {no_device}")
        work(ResultCollector(comm, out, part(), accelerator), **asked)
        return 0

    run_on_world(on_ranks)
