"""Time a blocking all-reduce on one node against each algorithm of Open MPI, MPICH and Intel MPI."""

import sys
from collections.abc import Iterator
from pathlib import Path

from hpcdist.sweep.record import of_library
from hpcdist.tools.bench.harness.launch import LocalMachine
from hpcdist.tools.bench.harness.peers import FOLDERS, INTEL, Peer
from hpcdist.tools.bench.harness.processes import temporary_folder
from hpcdist.util.sizes import format_bytes
from soak.library_speed import ratio
from soak.on_hosts import sweep, write_report

SIZE = "16MiB"
INTEL_ALGORITHMS = range(1, 13)
METHOD = (
    "`make bench-forced`. `hpcdist sweep` times float32 sums in place on 2 local ranks, and calls the library through "
    "mpi4py. The algorithms of Open MPI and MPICH alternate with `hpcdist.allreduce` in one job. Intel MPI needs a job "
    "for each. A ratio is that of the medians, with the range that the samples' spreads allow."
)


def rows_of(peer: Peer, options: str, **variables: int) -> Iterator[list[str]]:
    with temporary_folder() as folder:
        options += f" --algorithms call:auto --sizes {SIZE} --time-limit 1"
        ((nbytes, records),) = sweep(LocalMachine(), peer, 2, options, folder, **variables).items()
    ours = next(record for record in records if not of_library(record.algorithm))
    setting = "".join(f"`{name}={value}`" for name, value in variables.items())
    for theirs in records:
        if of_library(theirs.algorithm):
            yield [peer.name, format_bytes(nbytes), setting or theirs.algorithm, ratio(ours, theirs)]


def main(environments: str, out: str) -> None:
    rows: list[list[str]] = []
    for library, folder in FOLDERS.items():
        peer = Peer(library, Path(environments, folder, "bin", "python").absolute(), "")
        if library == INTEL:
            for number in INTEL_ALGORITHMS:
                rows += rows_of(peer, "", I_MPI_ADJUST_ALLREDUCE=number)
        else:
            rows += rows_of(peer, "--library-algorithms")
    header = ["Library", "Size", "Its algorithm", "hpcdist's time over that"]
    write_report(out, "Each algorithm of the libraries on one node", METHOD, header, rows)


if __name__ == "__main__":
    main(*sys.argv[1:])
