"""Run the benchmarks of the training methods at tiny sizes. Their timings are not evaluated."""

import sys

import pytest
from support.commands import cli_output, run_in

from hpcdist.launch import processes
from hpcdist.tools.bench import experts, faults, training
from hpcdist.tools.bench.harness.processes import HPCDIST, Process
from hpcdist.tools.bench.harness.report import PICTURE, Stored

pytestmark = [pytest.mark.soak, pytest.mark.limit(600)]

TINY_EXPERTS = ("--ranks", "2", "--tokens", "50", "--rounds", "1")


def measured(folder, name, *options):
    """Run a benchmark of one section, and return its rows."""
    Process([*HPCDIST, "bench", name, *options, "--out", "."], folder=folder).output()
    [section] = Stored.read(folder / f"{name}.json").sections.values()
    return section.rows


@pytest.mark.digits
@pytest.mark.parametrize("group", training.CASES)
def test_training_compares_each_case_with_the_baseline(tmp_path, group):
    epochs = "7" if group == "codecs" else "1"  # a codec starts in step 81
    rows = measured(tmp_path, "training", "--only", group, "--data", "digits", "--epochs", epochs, "--seeds", "1")
    pictures = ["large-batches.png"] if group == training.LARGE_BATCHES else []
    for picture in pictures:
        assert rows.pop() == {PICTURE: picture}
        assert f"]({picture})" in (tmp_path / "training.md").read_text()
    assert [row[group] for row in rows] == [training.BASELINE, *training.CASES[group]]
    for row in rows:
        assert row["change"] == pytest.approx(row["accuracy [%]"] - rows[0]["accuracy [%]"], abs=0.02)
    assert rows[0]["accuracy [%]"] > 30
    assert {path.name for path in tmp_path.iterdir()} == {"training.json", "training.md", *pictures}


@pytest.mark.digits
def test_asynchrony_runs_with_and_without_a_server(tmp_path):
    ways = ["all-reduce", "synchronous", "diloco"]
    tiny = ("--data", "digits", "--epochs", "1", "--seconds", "0", "--ranks", "3")
    rows = measured(tmp_path, "asynchrony", "--ways", ",".join(ways), "--target", "0.2", *tiny)
    assert [row["way"] for row in rows] == ways
    for row in rows:
        assert row["change"] == pytest.approx(row["accuracy [%]"] - rows[0]["accuracy [%]"], abs=0.02)
    assert all(row["time to target"]["median"] > 0 for row in rows)


def test_experts_have_the_same_load_until_the_first_rebalancing(tmp_path):
    *exchanges, first, second = measured(tmp_path, "experts", *TINY_EXPERTS, "--steps", "50")
    assert [row["routing"] for row in exchanges] == [routing for routing in experts.HEATS for _ in range(5)]
    assert {"MPI_Alltoallv", "MPI_Alltoallv, not regrouped"} < {row["exchange"] for row in exchanges}
    assert first["load"] == first["load with rebalancing"] >= 1
    assert second["load"] != second["load with rebalancing"]


def test_the_controller_is_compared_with_a_plain_loop(tmp_path):
    rows = measured(tmp_path, "controller", "--ranks", "3", "--rounds", "1", "--seconds", "0.01")
    assert [row["computation"] for row in rows] == ["0.1 ms", "1 ms", "10 ms"]
    for row in rows:
        assert row["throughput"]["median"] == pytest.approx(100 * row["plain"]["median"] / row["controller"]["median"])


@pytest.mark.parametrize(
    ("name", "fault", "options", "message"),
    [
        ("experts", "sum_rows = lambda result, _: result.fill(0)", TINY_EXPERTS, "MPI_Alltoallv has a wrong result"),
        ("controller", "plain = lambda *_: (1.0, 0.0)", (), "the plain loop has a wrong result"),
    ],
    ids=["experts", "controller"],
)
def test_a_wrong_result_fails_the_job(tmp_path, name, fault, options, message):
    program = f"import hpcdist.tools.bench.{name} as bench; bench.{fault}; bench.command()"
    code, output = run_in(tmp_path, *HPCDIST, "run", "-n", "2", "--", sys.executable, "-c", program, *options)
    assert code == 1
    assert message in output


@pytest.mark.parametrize("way", [faults.RELAUNCH, "survive"])
def test_a_job_goes_on_after_the_benchmark_has_killed_a_rank(way, monkeypatch, tmp_path):
    killed = []

    def ranks_of(job):
        killed.append((ranks := processes.ranks_of(job))[faults.VICTIM])
        return ranks

    monkeypatch.setattr(faults, "ranks_of", ranks_of)
    cli_output(faults.command, "--only", way, "--rounds", 1, "--out", tmp_path)
    [row] = Stored.read(tmp_path / "faults.json").sections["3 ranks"].rows
    assert row["recovery"] == way
    assert [rank.is_running() for rank in killed] == [False]
