"""`bench algorithms` and `bench calls` on virtual hosts. Requires iproute2, and root or user namespaces."""

import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest
from mpi4py import MPI
from support.virtual_hosts import missing
from support.waiting import eventually

from hpcdist.launch.launcher import maker
from hpcdist.tools.bench.calls import PATTERNS
from hpcdist.tools.bench.harness.peers import OPEN_MPI
from hpcdist.tools.bench.harness.processes import HPCDIST
from hpcdist.tools.bench.harness.report import Stored
from hpcdist.tools.cluster import state

MISSING = missing("--net")
pytestmark = [
    pytest.mark.soak,
    pytest.mark.skipif(MISSING is not None, reason=str(MISSING)),
    pytest.mark.skipif(maker(MPI.Get_library_version()) != OPEN_MPI, reason="hosts are entered by Open MPI's mpirun"),
    pytest.mark.limit(400),
]


@contextmanager
def bench(out, arguments):
    """Start a benchmark, and check afterwards that it has removed its cluster."""
    job = subprocess.Popen([*HPCDIST, "bench", *arguments.split(), "--hosts", "2", "--out", out])
    name = f"bench{job.pid}"
    try:
        yield job
        assert not state.folder(name).exists()
    finally:
        job.terminate()
        job.wait()
        if state.find(name):
            subprocess.run([*HPCDIST, "cluster", "down", "--name", name], check=True)


def sections(out):
    return Stored.read(out / "bench.json").sections


def test_links_are_limited_from_the_first_byte(tmp_path):
    """An idle link would pass these 256 KiB in one burst."""
    with bench(tmp_path, "algorithms --rate 20mbit --sizes 256KiB --algorithms ring --rounds 3") as job:
        assert job.wait() == 0
    rows = sections(tmp_path)["2 hosts, 20mbit"].rows
    assert [row["algorithm"] for row in rows] == ["ring", "MPI_Allreduce", "raw TCP"]
    for row in rows:
        use = row["use of the link"]["median"] / 100
        assert use == pytest.approx((256 << 10) * 8 / 20e6 / (row["time"]["median"] / 1e3))
        assert use < 2


def test_calls_measures_the_installed_libraries_and_names_the_others(tmp_path):
    (tmp_path / "openmpi").symlink_to(sys.prefix)
    places = f"--environments {tmp_path} --torch {tmp_path}/python"
    with bench(tmp_path, f"calls --ranks 0 --sizes 4KiB --rounds 1 {places}") as job:
        assert job.wait() == 1
    open_mpi, *others = sections(tmp_path).values()
    assert [row["call"] for row in open_mpi.rows] == [f"allreduce, {pattern}" for pattern in PATTERNS]
    assert [bool(section.failure) for section in (open_mpi, *others)] == [False, True, True, True]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["SIGINT", "SIGTERM"])
def test_a_signal_keeps_the_rows_and_removes_the_cluster(tmp_path, number):
    with bench(tmp_path, "algorithms --rate 20mbit --sizes 4,64MiB --algorithms ring --rounds 1") as job:
        eventually((tmp_path / "bench.json").exists)
        assert state.find(f"bench{job.pid}")
        job.send_signal(number)
        assert job.wait() == 1
    (section,) = sections(tmp_path).values()
    assert section.rows[0]["size"] == "4 B"
    assert section.failure == "it was interrupted"
