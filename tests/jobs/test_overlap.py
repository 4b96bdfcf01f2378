"""Run the overlap benchmark on real ranks. Its timings are not evaluated."""

import os

import pytest
from support.bench_sections import HPCDIST, failure_of, sections

from hpcdist.tools.bench.overlap import POLLS, compute, hidden

pytestmark = pytest.mark.soak

VARIANTS = [
    ("hpcdist", "none"),
    ("hpcdist", "polling"),
    ("hpcdist", "thread"),
    ("MPI_Iallreduce", "none"),
    ("MPI_Iallreduce", "polling"),
]


def test_each_way_to_make_progress_is_measured_at_each_size(tmp_path):
    rows = sections(tmp_path, "overlap", "--sizes 4KiB,1MiB --rounds 3")["2 ranks"]["rows"]
    cases = [(row["size"], row["all-reduce"].partition(",")[0], row["progress"]) for row in rows]
    assert cases == [(size, *variant) for size in ("4 KiB", "1 MiB") for variant in VARIANTS]
    assert all(row["both"]["low"] > 0 and "%" in row["hidden"]["text"] for row in rows)


def test_benchmark_under_a_launcher_uses_the_existing_ranks(tmp_path):
    launcher = [*HPCDIST, "run", "-n", "3", "--"]
    ((name, section),) = sections(tmp_path, "overlap", "--sizes 4KiB --ranks 7 --rounds 3", launcher).items()
    assert name.startswith("3 ranks of ")
    assert len(section["rows"]) == len(VARIANTS)


def test_failed_job_is_reported_and_fails_the_command(tmp_path):
    broken = {**os.environ, "HPCDIST_TIMEOUT": "never"}
    section = sections(tmp_path, "overlap", "--sizes 4KiB", code=1, environment=broken)["2 ranks"]
    assert section["failure"].startswith("the job exited with ")


def test_a_variant_that_reduces_nothing_fails_the_job():
    fault = "from hpcdist.tools.bench import overlap\noverlap._Iallreduce.start = lambda self: None"
    assert "rank 0: wrong result of MPI_Iallreduce" in failure_of("-n 2", fault, "overlap.rows(comm, [64], 1, 0)")


def test_hidden_share_is_time_saved_over_the_shorter_duration():
    assert hidden([2, 3, 2, 2, 2], [3, 2, 3, 3, 2], [3, 3, 5, 6, 3]).tolist() == [1, 1, 0, -0.5, 0.5]


def test_computation_polls_at_even_intervals():
    calls = []
    compute(lambda: calls.append("product"), 2 * POLLS, lambda: calls.append("poll"))
    assert calls == ["product", "product", "poll"] * POLLS
