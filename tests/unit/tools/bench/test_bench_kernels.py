"""The CUDA kernel benchmark report, tested without a GPU: arithmetic, table and error messages."""

import pytest
from click.testing import CliRunner

from hpcdist.tools.bench import kernels
from hpcdist.tools.bench.harness.saved import Report

SUM = next(case for case in kernels.CASES if case.name == "sum of 2, float32")


def rounds(queued=True):
    """Return rounds with a 2 us copy and a kernel that moves 1.5 times as many bytes in 4 us."""
    return [((2e-6, True), (4e-6, queued))] * 3


def test_efficiency_is_relative_to_copy_bandwidth():
    record = kernels.record(SUM, 1 << 20, rounds())
    assert record.floor_nbytes == 3 << 20
    assert record.share.median == pytest.approx(1.5 / 2)
    assert record.copy_GBps == pytest.approx(2 * (1 << 20) / 2e-6 / 1e9)


def test_table_marks_results_limited_by_python_launch_overhead():
    part = kernels.Part(rows=[kernels.record(SUM, nbytes, rounds(nbytes > 2048)) for nbytes in (1024, 4096)])
    text = kernels.text(Report({"a GPU": part}), {})
    assert "| sum of 2, float32 | 75%* | 75% |" in text


def test_without_a_gpu_nothing_is_measured(tmp_path):
    said = CliRunner().invoke(kernels.command, ["--out", str(tmp_path)])
    assert said.exit_code == 1
    assert "nothing was measured: " in said.output
    said = CliRunner().invoke(kernels.command, ["--out", str(tmp_path), "--kernel", "nonsense"])
    assert "--kernel nonsense matches no kernel name" in said.output
