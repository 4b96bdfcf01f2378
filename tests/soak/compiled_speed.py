"""Time the README's all-reduce, compiled and as a function, against `ring`."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

from support.pages import ROOT, programs

from hpcdist.tools.bench.harness import launch
from hpcdist.tools.bench.harness.processes import temporary_folder
from hpcdist.tools.cluster import plan
from hpcdist.util.sizes import format_bytes
from soak.latency_report import LATENCY, RATE, SLOWDOWN
from soak.library_speed import ratio
from soak.on_hosts import THIS_MPI, sweep, write_report

SIZES = "1KiB,32KiB,512KiB,4MiB,25MiB"
HOSTS = 6
METHOD = (
    "`make bench-compiled`. Each place is one `hpcdist sweep` of float32 sums in place, with `ring` and the README's "
    "function as `compiled:` and `explicit:`. The hosts have the links of `make bench-latency`. A ratio is that of the "
    "medians, with the range that the samples' spreads allow. A cell is empty if the sweep skipped a slow case."
)


def rows_of(label: str, place: launch.Place, ranks: int, options: str) -> Iterator[list[str]]:
    with temporary_folder(Path()) as folder:
        (folder / "mine.py").write_text(programs(ROOT / "README.md")[0]["mine.py"])
        names = "ring", "compiled:mine.py:allreduce", "explicit:mine.py:allreduce"
        sizes = sweep(place, THIS_MPI, ranks, f"--algorithms {','.join(names)} --sizes {SIZES} {options}", folder)
    for nbytes, records in sizes.items():
        by_kind = {record.algorithm.partition(":")[0]: record for record in records}
        cells = [
            ratio(by_kind[ours], by_kind[theirs]) if {ours, theirs} <= by_kind.keys() else ""
            for ours, theirs in (("compiled", "ring"), ("explicit", "compiled"))
        ]
        yield [label, format_bytes(nbytes), *cells]


def main(out: str) -> None:
    rows = [*rows_of("2 local ranks", launch.LocalMachine(), 2, "--time-limit 1")]
    network = plan.with_latency(plan.network(HOSTS, RATE), LATENCY, SLOWDOWN)
    with launch.cluster(f"soak{os.getpid()}", network) as place:
        rows += rows_of(f"{HOSTS} hosts", place, HOSTS, "--warmup 1 --time-limit 15")
    header = ["Place", "Size", "Compiled over `ring`", "Function over compiled"]
    write_report(out, "A compiled function against the ring", METHOD, header, rows)


if __name__ == "__main__":
    main(*sys.argv[1:])
