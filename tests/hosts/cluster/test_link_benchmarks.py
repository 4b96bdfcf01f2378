"""Run the benchmarks of compression and of replicas on virtual hosts. Requires iproute2, and root or namespaces."""

import pytest
from mpi4py import MPI
from support.bench_sections import failure_of, sections
from support.virtual_hosts import missing

from hpcdist.launch.launcher import maker
from hpcdist.sgd.reduction.methods import METHODS
from hpcdist.tools.bench.harness.peers import OPEN_MPI
from hpcdist.util.sizes import parse_bytes

MISSING = missing("--net")
pytestmark = [
    pytest.mark.soak,
    pytest.mark.skipif(MISSING is not None, reason=str(MISSING)),
    pytest.mark.skipif(maker(MPI.Get_library_version()) != OPEN_MPI, reason="hosts are entered by Open MPI's mpirun"),
    pytest.mark.limit(400),
]
UNEQUAL_GRADIENTS = """
from hpcdist.sgd.reduction.trial import Trial
from hpcdist.tools.bench import compression
Trial.run = lambda self: self.gradient.fill(self.comm.rank)
"""
ZEROED_SUMS = """
import hpcdist
from hpcdist.tools.bench import replicas
hpcdist.Replicated.plan = lambda self, array, algorithm: lambda: array.fill(0)
"""


def nbytes(cell):
    number, unit, *_ = cell.split()
    return float(number) * parse_bytes(f"1{unit}")


def test_codecs_are_measured_on_rate_limited_links(tmp_path):
    (section,) = sections(tmp_path, "compression", "--hosts 2 --rates 50mbit --nbytes 1MiB --rounds 1").values()
    rows = section["rows"]
    cases = [(link, codec) for link in ("50mbit", "no limit") for codec in ("none", *METHODS)]
    assert [(row["link"], row["codec"]) for row in rows] == cases
    assert rows[0]["communication"]["median"] > 0.5 * 1e3 * (8 << 20) / 50e6  # the token bucket holds a quarter
    assert all(nbytes(row["on the wire"]) > 0.9 * nbytes(row["payload"]) for row in rows)


def test_gradients_that_differ_between_ranks_fail_the_job():
    output = failure_of("-n 2", UNEQUAL_GRADIENTS, "compression.rows(comm, 4096, (), 1, 0)")
    assert "rank 1: wrong result with codec none" in output


def test_both_logs_are_compared_with_the_unreplicated_all_reduce(tmp_path):
    (section,) = sections(tmp_path, "replicas", "--rate 1gbit --sizes 4KiB --rounds 1").values()
    assert [(row["variant"], row["sent by the busiest rank"]) for row in section["rows"]] == [
        ("unreplicated", "4 KiB"),
        ("replicated, logging checksums", "4 KiB"),
        ("replicated, logging data", "20 KiB"),
    ]
    assert section["rows"][0]["over unreplicated"]["median"] == 1


def test_a_wrong_replicated_sum_fails_the_job():
    output = failure_of("--survive -n 3", ZEROED_SUMS, "replicas.rows(comm, [64], 1, 0)")
    assert "ranks 0-2: wrong result: replicated, logging checksums" in output
