"""Run the training, gradient, expert and pipeline benchmarks on real ranks. Their timings are not evaluated."""

import subprocess
import sys

import pytest

from hpcdist.launch import processes
from hpcdist.tools.bench.experts import report as experts
from hpcdist.tools.bench.experts.workloads import WORKLOADS
from hpcdist.tools.bench.faults import recovery
from hpcdist.tools.bench.gradients import report as gradients
from hpcdist.tools.bench.harness.saved import read
from hpcdist.tools.bench.pipelines import report as pipelines
from hpcdist.tools.bench.training import report as training

pytestmark = pytest.mark.soak

SECTIONS = {
    "gradients": gradients.Part,
    "training": training.Part,
    "experts": experts.ExpertsSection,
    "pipelines": pipelines.PipelinesSection,
}


def measure(out, *command):
    """Run a benchmark on 2 ranks and return (report section, Markdown text)."""
    command = [sys.executable, "-m", "hpcdist", "bench", *command, "--ranks", "2", "--out", str(out)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    part = read(out / f"{command[4]}.json", SECTIONS[command[4]]).parts["2 ranks"]
    assert part.missing == []
    return part, (out / f"{command[4]}.md").read_text()


def test_gradient_benchmark_measures_all_cases_with_correct_results(tmp_path):
    part, text = measure(tmp_path, "gradients", "--hosts", "0", "--nbytes", "64KiB", "--bucket-bytes", "9KiB")
    found = [(row.model, row.backward, row.buckets, row.wrong) for row in part.rows]
    assert found == [(model, ratio, 6, 0) for model in (gradients.SLEEPS, gradients.COMPUTES) for ratio in (1.0, 0.5)]
    assert "## 2 ranks: 64 KiB in 6 buckets" in text


def test_expert_benchmark_measures_all_dispatch_methods(tmp_path):
    part, text = measure(tmp_path, "experts", "--tokens", "50", "--width", "8", "--rounds", "1", "--seconds", "0")
    assert [row.workload for row in part.rows] == [*WORKLOADS]
    assert all({*row.wrong} == {*experts.WAYS} - {experts.GLOO, experts.GLOO_PIECES} for row in part.rows)
    assert all(busiest[experts.REPAIRED] < busiest[experts.STALE] for busiest in (row.busiest for row in part.placed))
    assert "## 2 ranks" in text


def test_both_runs_of_experts_have_the_same_load_until_the_first_rebalancing(tmp_path):
    part, text = measure(tmp_path, "experts", "--tokens", "50", "--rounds", "1", "--seconds", "0", "--steps", "50")
    without, rebalanced = part.imbalances
    assert without[0] == rebalanced[0] >= 1
    assert without[1] != rebalanced[1]
    assert "## 2 ranks: load in training" in text


@pytest.mark.parametrize("way", [recovery.RELAUNCH, "--survive"])
def test_a_job_goes_on_after_the_benchmark_has_killed_a_rank(way, monkeypatch):
    killed = []

    def ranks_of(job):
        killed.append((ranks := processes.ranks_of(job))[recovery.VICTIM])
        return ranks

    monkeypatch.setattr(recovery, "ranks_of", ranks_of)
    assert recovery.seconds_lost(way) < recovery.TIMEOUT
    assert [rank.is_running() for rank in killed] == [False]


def test_no_pipeline_is_faster_than_its_kernels(tmp_path):
    part, text = measure(tmp_path, "pipelines", "--micro-batches", "4", "--milliseconds", "5", "--rounds", "1")
    assert {row.schedule for row in part.rows if row.tokens} == {"dualpipe", "dualpipev", "1f1b"}
    assert all(row.seconds.median >= row.busy for row in part.rows)
    assert "## 2 ranks, with experts" in text


@pytest.mark.digits
def test_training_benchmark_measures_all_cases(tmp_path):
    part, text = measure(tmp_path, "training", "--data", "digits", "--epochs", "1", "--seeds", "2")
    cases = {name for group in training.CASES.values() for name in group}
    assert {(row.case, row.seed) for row in part.rows} == {(case, seed) for case in cases for seed in (0, 1)}
    assert all(f"| {training.LABELS.get(case, case)} |" in text for case in cases)


@pytest.mark.parametrize(
    ("backward", "messages", "seconds"),
    [(4.0, 4.0, 5.0), (4.0, 0.4, 4.1), (0.4, 4.0, 4.1), (0.0, 4.0, 4.0)],  # one bucket is never overlapped
)
def test_step_time_lower_bound_is_the_longer_phase_plus_one_bucket(backward, messages, seconds):
    assert gradients.least(2.0, backward, messages, 4) == pytest.approx(2.0 + seconds)
