"""Run the programs of all ranks of a full node in this process: count their cache lines, and time one rank.

Usage: PYTHONPATH=tests python -m soak.full_node --out FOLDER
"""

import os
import time
from collections import Counter
from functools import partial
from pathlib import Path

import click
import numpy as np
from support.machines import CACHE, machine, sent_by_nodes
from support.one_process import OneNode, aligned

from hpcdist.collectives.choose import levels
from hpcdist.collectives.run.host.arguments import DONE, Elements, TypedProgram
from hpcdist.collectives.run.host.banks import BANK_NBYTES
from hpcdist.collectives.run.host.reference import ReferenceEngine
from hpcdist.device.buffers import address_of
from hpcdist.schedule.stages import Sizes, lower_unbound
from hpcdist.schedule.unbound import CACHE_LINE, Action
from hpcdist.tools.verify.host_programs import nodes_of
from hpcdist.util.sizes import format_bytes
from soak.reports import heading, table

FLOATS = Elements(4, np.dtype(np.float32), "sum")


class FullNode:
    """The programs that `auto` gives the ranks of one node for a collective of `nbytes`, and their arrays."""

    def __init__(self, ranks, nbytes, collective="allreduce", root=0):
        hierarchy, self.nbytes = machine(1, ranks), nbytes
        self.schedule = levels.choose(collective, hierarchy, nbytes, root).schedule
        self.nodes, sizes = nodes_of(hierarchy, BANK_NBYTES), Sizes(nbytes // 4, 4, ())
        codes = (lower_unbound(self.schedule, node.me, sizes, node=node) for node in self.nodes)
        self.programs = [TypedProgram(code, FLOATS, "") for code in codes]
        self.inputs = np.random.default_rng(0).integers(0, 1000, (ranks, nbytes // 4)).astype(np.float32)
        self.outputs = aligned(self.inputs.nbytes).view(np.float32).reshape(ranks, -1)

    def engines(self, compiled=True, **options):
        node = OneNode(self.nodes, compiled, **options)
        node.bind(self.programs, self.inputs, self.outputs)
        return node

    def flag_reads(self):
        """Return the most flags that a rank waits for in one round."""
        waits = Action.MEET, Action.AWAIT, Action.AWAIT_BANK
        stages = (program.code.stages for program in self.programs)
        return max(sum(each.action in waits for stage in own for each in stage.instructions) for own in stages)

    def fetched(self):
        """Return the array sizes that the busiest L3 cache and the busiest socket fetch from the others in a call.

        Caches are unlimited. A write fetches its lines too, and takes them from all other caches. The first two calls
        are not counted, so that the lines of both entry banks are where an earlier call has left them.
        """
        ranks, counts = len(self.nodes), [Counter(), Counter()]

        class Tracer(ReferenceEngine):
            def memory(self, address, nbytes, writes):
                at, me = address - address_of(node.banks), self._layout.me
                if 0 <= at < node.banks.nbytes:
                    span = slice(at // CACHE_LINE, -(-(at + nbytes) // CACHE_LINE))
                    for count, held, domain in zip(counts, holders, (me // CACHE, 2 * me // ranks), strict=True):
                        count[domain] += np.count_nonzero((held[span] != 0) & (held[span] >> domain & 1 == 0))
                        held[span] = 1 << domain | (0 if writes else held[span])
                return super().memory(address, nbytes, writes)

        node = self.engines(compiled=False, reference=Tracer)
        holders = np.zeros((2, node.banks.nbytes // CACHE_LINE), np.int32)  # a bit for each cache, and each socket
        for seed in range(3):
            for count in counts:
                count.clear()
            assert set(node.run(seed)) == {DONE}
        return [max(count.values()) * CACHE_LINE / self.nbytes for count in counts]

    def own_seconds(self, repeats=60):
        """Return the median time of rank 0, which leads at every level. The others run on another core in between."""
        node, cores, samples = self.engines(), sorted(os.sched_getaffinity(0)), []
        (own, *others), warm = node.engines, FullNode(2, min(self.nbytes, 4096)).engines()
        for _ in range(repeats):
            spent, code = 0, None
            for engine in node.engines:
                engine.begin()
            while code != DONE:
                os.sched_setaffinity(0, cores[:1])
                warm.run()  # brings the code back into this core's caches
                begun = time.perf_counter_ns()
                code = own.resume(False)
                spent += time.perf_counter_ns() - begun
                os.sched_setaffinity(0, cores[-1:])
                for engine in others * 12:  # until all have finished or wait for rank 0
                    engine.resume(False)
            samples.append(spent * 1e-9)
        os.sched_setaffinity(0, cores)
        return float(np.median(samples[3:]))


def counted(ranks, nbytes):
    node = FullNode(ranks, nbytes)
    return ranks, format_bytes(nbytes), node.schedule.name, *map("{:.2f}".format, node.fetched()), node.flag_reads()


def sent(hierarchy, collective, nbytes):
    schedule = levels.choose(collective, hierarchy, nbytes).schedule
    return f"{sent_by_nodes(schedule, hierarchy).max():.2f}"


@click.command()
@click.option("--out", type=Path, default=Path("results/large-jobs"))
def main(out):
    widths, sizes = (2, 8, 32, 128, 192), [64, *(1 << power for power in (10, 11, 12, 13, 14, 16, 20))]
    times = [(format_bytes(n), *(f"{1e6 * FullNode(p, n).own_seconds():.1f}" for p in widths)) for n in sizes]
    collectives = "allreduce", "allgather", "reduce_scatter", "bcast", "reduce"
    traffic = [
        (
            f"{nodes} x {width}",
            *(" / ".join(map(partial(sent, machine(nodes, width), c), (1 << 16, 1 << 20))) for c in collectives),
        )
        for nodes in (4, 5, 64)
        for width in (8, 96, 128)
    ]
    lines = [
        *heading("Full nodes, counted on a small machine", "make large-jobs"),
        "No full node has been timed, and counts cannot show contention. The nodes here have 8 ranks per L3 cache and",
        "two sockets.",
        "",
        "## All-reduce on one node",
        "",
        "Array sizes that the busiest cache and socket fetch from the others, with unlimited caches and including the",
        "lines that they write. The reference engine runs all ranks' programs in random order.",
        "",
        *table(
            ("Ranks", "Size", "Schedule", "Per L3 cache", "Per socket", "Flags that a rank reads per round"),
            [counted(ranks, nbytes) for ranks in (32, 128, 192) for nbytes in (1 << 12, 1 << 16, 1 << 20)],
        ),
        "## One rank's own time",
        "",
        "Microseconds that rank 0 spends in the C engine for an all-reduce of float32, as the median of 57 calls. The",
        "other ranks run on another core whenever it would wait. This is a lower bound for the call.",
        "",
        *table(("Size", *(f"{ranks} ranks" for ranks in widths)), times),
        "## Bytes on the network",
        "",
        "Array sizes that the busiest node sends, for 64 KiB / 1 MiB, counted in the schedules that `auto` chooses.",
        "",
        *table(("Nodes x ranks", *collectives), traffic),
    ]
    out.mkdir(parents=True, exist_ok=True)
    (out / "full-nodes.md").write_text("\n".join(lines))


if __name__ == "__main__":
    main()
