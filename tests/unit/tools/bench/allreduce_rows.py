"""Synthetic rows and reports for the tests of the all-reduce benchmarks."""

from pathlib import Path

from hpcdist.tools.bench.allreduce import (
    half_precision,
    node,
)
from hpcdist.tools.bench.allreduce.ratios import name_of
from hpcdist.tools.bench.allreduce.record import AllreducePart, Report, Row, TuningAccuracy, part_of
from hpcdist.tools.bench.allreduce.task import (
    AUTO,
    COPY,
    KINDS,
    LIBRARY,
    RAW,
    REGISTERED,
)
from hpcdist.tools.bench.allreduce.task import NAMES as ALGORITHMS
from hpcdist.tools.bench.harness.launch import HERE
from hpcdist.tools.bench.harness.peers import MPIS, NAMES, OPEN_MPI, Peer

SIZES = (8, 65536, 1 << 24)


def row(peer=OPEN_MPI, nbytes=SIZES[0], round=0, part="node", place=HERE, ranks=2, **fields):
    us = {LIBRARY: 10.0, AUTO: 9.0, REGISTERED: 5.0, COPY: 2.0}
    made = {"samples": 3, "us": us, "ratios": {}, "wrong": dict.fromkeys(us, 0), "chosen": "ring/4MiB"}
    return Row(part, place, ranks, round, peer, nbytes, **{**made, **fields})


def timed(peer, round, **us):
    """Return a row with the given time in microseconds for each case."""
    return row(peer, round=round, us={name.replace("_", " "): value for name, value in us.items()})


def of(rows):
    """Return a report that contains `rows`."""
    found = Report({})
    for each in rows:
        found.parts.setdefault(part_of(each.part, each.place, each.ranks), AllreducePart()).rows.append(each)
    return found


CLUSTER = "200mbit"


def report(parts=("node", "algorithms", "halves", "network")):
    machine = {"cores_per_host": 2, "cpu": "a processor"}
    rows = []
    for number in range(3):
        for nbytes in SIZES:
            for peer in NAMES:
                pairs = {name_of(*pair): 0.9 for pair in node.PAIRS}
                us = {case: float(nbytes + number) for case in node.cases(Peer(peer, Path(), ""))}
                rows.append(row(peer, nbytes, number, us=us, ratios=pairs))
                us = {LIBRARY: 4.0 * nbytes, AUTO: 2.0 * nbytes, RAW: 1.0 * nbytes}
                rows.append(row(peer, nbytes, number, "network", CLUSTER, 5, us=us, cores={RAW: 0.5}, tuned=True))
            for peer in MPIS:
                pairs = {name_of(*pair): 1.5 for pair in half_precision.PAIRS}
                rows.append(row(peer, nbytes, number, "halves", us=dict.fromkeys(KINDS, 1.0), ratios=pairs))
                pairs = {name_of(name, LIBRARY): 2.5 for name in ALGORITHMS}
                rows.append(row(peer, nbytes, number, "algorithms", ratios=pairs))
    found = of([each for name in parts for each in rows if each.part == name])
    for name, part in found.parts.items():
        part.command, part.start_time, part.seconds = ["hpcdist", "bench", name], "2026-01-01", 60.0
        part.machine, part.peers = machine, {OPEN_MPI: "Open MPI v5"}
    if "network" in parts:
        judgement = TuningAccuracy(CLUSTER, 5, {"alpha": 1e-6}, 0.2, 10, {"4096": 1.2})
        found.parts[part_of("network", CLUSTER, 5)].judgement = judgement
    return found


def lines_with(words, text):
    return [line for line in text.splitlines() if words in line]
