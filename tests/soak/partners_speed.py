"""Time "auto" against one partner per step, on links where several partners cost more than in `latency_study`."""

import os
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from hpcdist.sweep.record import of_library
from hpcdist.tools.bench.harness import launch
from hpcdist.tools.bench.harness.processes import temporary_folder
from hpcdist.tools.cluster import namespaces, plan, wire
from hpcdist.util.sizes import format_bytes
from soak.latency_report import LATENCY, RATE, SLOWDOWN
from soak.latency_study import job
from soak.on_hosts import THIS_MPI, hosts, sweep, write_report

GAP = 1.3e-3  # seconds, after the slowdown
HOSTS = 4, 6, 8, 13, 16
SIZES = [1 << 10, 16 << 10, 22 << 10, 64 << 10]
AUTO = "auto", "call:auto"  # the plan and the blocking call
METHOD = (
    "`make bench-partners`. The rows with a gap have the links and the timer of `make bench-latency`, but a message "
    f"occupies a port for at least {1e3 * GAP:g} ms. The others are one `hpcdist sweep` on lossless links of 1 Gbit/s. "
    "A ratio is the median time of `auto` over that of the fastest plan with one partner per step. Unlike the plans, "
    "the blocking call includes the same-call check."
)


def row(links: str, count: int, nbytes: int, times: dict[str, float]) -> list[object]:
    best = min(times.keys() - {*AUTO}, key=times.__getitem__)
    return [links, count, format_bytes(nbytes), best, *(f"{times[name] / times[best]:.2f}" for name in AUTO)]


def with_a_gap() -> Iterator[list[object]]:
    start_daemon = namespaces.start_daemon

    def start_with_gap(switch: namespaces.Process, command: list[str], folder: Path) -> namespaces.Process:
        if wire.__name__ not in command:
            return start_daemon(switch, command, folder)
        # `hpcdist cluster up` has no option for the gap, so the wire's process sets the constant itself.
        latency, *rates = command[command.index(wire.__name__) + 1 :]
        program = (
            "from hpcdist.tools.cluster import plan, wire\n"
            f"plan.GAP = {GAP / float(latency)}\n"
            f"wire._serve({latency}, {rates})"
        )
        return start_daemon(switch, [sys.executable, "-P", "-c", program], folder)

    network = plan.with_latency(plan.network(max(HOSTS), RATE), LATENCY, SLOWDOWN)
    with (
        mock.patch.object(namespaces, "start_daemon", start_with_gap),
        launch.cluster(f"soak{os.getpid()}", network) as place,
    ):
        for count in HOSTS:
            medians: dict[int, dict[str, float]] = defaultdict(dict)
            for _, nbytes, name, _, median, _ in job(place, THIS_MPI, count, "partners", SIZES):
                medians[nbytes][name] = median
            for nbytes, times in medians.items():
                yield row(f"A gap of {1e3 * GAP:g} ms", count, nbytes, times)


def without_a_latency(count: int = 6) -> Iterator[list[object]]:
    options = "--algorithms auto,call:auto,recursive_doubling,binary_blocks --sizes 64,1KiB,4KiB --time-limit 2"
    with hosts(count, 1000) as place, temporary_folder(Path()) as folder:
        sizes = sweep(place, THIS_MPI, count, options, folder)
    for nbytes, records in sizes.items():
        times = {record.algorithm: record.time_us_p50 for record in records if not of_library(record.algorithm)}
        yield row("No latency", count, nbytes, times)


def main(out: str) -> None:
    header = ["Links", "Hosts", "Size", "Fastest with one partner", "Plan over that", "Blocking call over that"]
    write_report(out, "The cost of several partners per step", METHOD, header, [*with_a_gap(), *without_a_latency()])


if __name__ == "__main__":
    main(*sys.argv[1:])
