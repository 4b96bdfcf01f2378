"""Time hpcdist against the default and the fastest all-reduce of Open MPI and MPICH, on virtual hosts."""

import sys
from pathlib import Path

from hpcdist.sweep.record import LIBRARY, of_library
from hpcdist.tools.bench.harness.processes import temporary_folder
from hpcdist.util.sizes import format_bytes
from soak.on_hosts import hosts, libraries, sweep, write_report

THREE = "ring,halving_doubling,binary_blocks"
SIZES = "1KiB,64KiB,1MiB,4MiB"
METHOD = (
    "`make bench-library`. Each setting is one `hpcdist sweep --library-algorithms` of float32 sums in place, on "
    "lossless virtual hosts. All cases of a size alternate in the same rounds. A ratio is that of the medians, with "
    "the range that the samples' spreads allow. The library is called through mpi4py."
)


def ratio(ours, theirs):
    one, other = ours.spread, theirs.spread
    return f"{one.median / other.median:.2f} ({one.low / other.high:.2f}-{one.high / other.low:.2f})"


def rows_of(count, mbit, library, algorithms, sizes):
    with hosts(count, mbit) as place, temporary_folder(Path()) as folder:
        options = f"--algorithms {algorithms} --sizes {sizes} --library-algorithms --warmup 1 --time-limit 0.2"
        by_size = sweep(place, library, count, options, folder)
    for nbytes, results in by_size.items():
        theirs = [row for row in results if of_library(row.algorithm)]
        default = next(row for row in theirs if row.algorithm == LIBRARY)
        for ours in (row for name in algorithms.split(",") for row in results if row.algorithm == name):
            setting = [ours.library, f"{count} at {mbit} Mbit/s", format_bytes(nbytes), ours.algorithm]
            row = [*setting, ratio(ours, default), ratio(ours, theirs[0]), theirs[0].algorithm]
            print(*row, sep=" | ", flush=True)
            yield row


def main(mpich_environment, out):
    open_mpi, mpich = libraries(mpich_environment)
    table = [
        *rows_of(6, 200, open_mpi, THREE, SIZES),
        *rows_of(8, 200, open_mpi, THREE, SIZES),
        *rows_of(6, 200, mpich, THREE, "4MiB"),
        *rows_of(6, 1000, open_mpi, "call:auto", "64KiB,1MiB,16MiB"),
        *rows_of(6, 1000, mpich, "call:auto", "64KiB,1MiB,16MiB"),
    ]
    header = ["Library", "Hosts", "Size", "hpcdist", "Time over its default", "Over its fastest", "Which is"]
    write_report(out, "The libraries at their best", METHOD, header, table)


if __name__ == "__main__":
    main(*sys.argv[1:])
