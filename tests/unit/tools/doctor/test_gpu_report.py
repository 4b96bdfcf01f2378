"""`hpcdist gpu-report` when things go wrong. Its successful run is in tests/gpu."""

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from hpcdist.cli.main import main
from hpcdist.tools.doctor import gpu_report
from hpcdist.tools.doctor.gpu_report import Step, run_step


def test_every_step_is_tried_and_reported_although_all_fail(tmp_path):
    launcher = "sh -c 'echo no such partition; exit 3'"
    options = ["--launcher", launcher, "--tests", tmp_path / "none", "--out", tmp_path / "report.md"]
    assert CliRunner().invoke(main, ["gpu-report", *map(str, options)]).exit_code == 1
    report = (tmp_path / "report.md").read_text()
    assert "- Doctor: FAILED with exit code 3\n- Tests: NOT RUN: " in report
    assert "- Sweep: FAILED with exit code 3\n" in report
    assert report.count("\nno such partition\n") == 4 + len(gpu_report.GRID_BOUNDS)


def test_launcher_with_an_unclosed_quote_is_refused(tmp_path):
    result = CliRunner().invoke(main, ["gpu-report", "--launcher", "srun '", "--out", str(tmp_path / "report.md")])
    assert result.exit_code == 2
    assert "--launcher must be a command as in a shell" in result.output


def test_copy_without_metadata_looks_for_the_tests_under_the_prefix(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu_report, "__file__", str(tmp_path / "hpcdist/tools/doctor/gpu_report.py"))
    monkeypatch.setattr(sys, "meta_path", [])  # no finder, so no distribution
    found = gpu_report.installed_tests()
    monkeypatch.undo()
    assert found == Path(sys.prefix, "share/hpcdist/tests/gpu")


@pytest.mark.parametrize(("body", "status"), [("pytest.skip('no GPU')", "NOT RUN"), ("pass", "passed")])
def test_tests_that_are_all_skipped_have_not_passed(tmp_path, body, status):
    (tmp_path / "test_one.py").write_text(f"import pytest\ndef test_one():\n    {body}\n")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(tmp_path)]
    assert run_step(Step("Tests", command, runs_tests=True), 200).status.startswith(status)


def test_step_that_hangs_is_ended():
    outcome = run_step(Step("hang", [sys.executable, "-c", "import time; time.sleep(600)"]), 0.1)
    assert outcome.status == "FAILED: timed out after 0.1 s"
