"""Tests of the statistics and tables of the training-accuracy benchmark."""

import numpy as np
import pytest

from hpcdist.tools.bench.harness.saved import Report
from hpcdist.tools.bench.training import report
from hpcdist.tools.bench.training.report import PLAIN, Trained


def runs(case, accuracies, seconds=1.0):
    return [Trained(case, seed, 100, accuracy, seconds) for seed, accuracy in enumerate(accuracies)]


def test_accuracy_differences_are_paired_by_seed():
    rows = runs(PLAIN, [0.5, 0.7, 0.9]) + runs("lamb", [0.52, 0.72, 0.92], seconds=3.0)
    assert [*report.lines(rows, ["lamb", "adam"])] == [["lamb", "100", "-", "72.00 %", "+2.00", "+2.00", "3.00"]]


def test_confidence_bound_has_95_percent_coverage():
    draws = np.random.default_rng(0).normal(1.0, 2.0, (4000, 5))
    held = np.mean([values.mean() - report.margin(values) <= 1.0 for values in draws])
    assert held == pytest.approx(0.95, abs=0.01)


def test_tables_show_known_cases_and_omit_unknown_ones():
    rows = runs(PLAIN, [0.5]) + runs("LARS, of another report", [0.5])
    text = report.text(Report({"2 ranks": report.Part(rows=rows)}), {})
    assert "## 2 ranks: optimizers" in text
    assert "| sgd | 100 | - | 50.00 % | +0.00 | - | 1.00 |" in text
    assert "another report" not in text


def test_large_batches_are_drawn_beside_their_baseline(tmp_path):
    rows = runs("momentum", [0.9, 0.8]) + runs("LARS, batch 8192", [0.7, 0.8])
    stored = Report({"2 ranks": report.Part(rows=rows)})
    (figure,) = report.draw(tmp_path, stored)
    text = report.text(stored, {figure.stem: figure.name})
    assert "| momentum | 100 | - | 85.00 % |" in text
    assert "| LARS, batch 8192 | 100 | - | 75.00 % | -10.00 |" in text
    assert "](large-batches.png)" in text
    assert report.draw(tmp_path, Report({"2 ranks": report.Part(rows=rows[:2])})) == []
