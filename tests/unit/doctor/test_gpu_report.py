"""`hpcdist gpu-report` when things go wrong. Its successful run is in tests/gpu."""

import sys

from click.testing import CliRunner

from hpcdist.cli.main import main
from hpcdist.doctor.gpu_report import Step, run_step


def test_every_step_is_tried_and_reported_although_all_fail(tmp_path):
    launcher = "sh -c 'echo no such partition; exit 3'"
    options = ["--launcher", launcher, "--tests", tmp_path / "none", "--out", tmp_path / "report.md"]
    assert CliRunner().invoke(main, ["gpu-report", *map(str, options)]).exit_code == 1
    report = (tmp_path / "report.md").read_text()
    assert "- Doctor: FAILED with exit code 3\n- Tests: NOT RUN: " in report
    assert "- Sweep: FAILED with exit code 3\n" in report
    assert report.count("\nno such partition\n") == 2


def test_step_that_hangs_is_ended():
    outcome = run_step(Step("hang", [sys.executable, "-c", "import time; time.sleep(600)"]), 0.1)
    assert outcome.status == "FAILED: timed out after 0.1 s"
