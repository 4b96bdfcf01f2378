"""The report on CUDA kernels without a GPU: its arithmetic, its table, and what it says of none."""

import pytest
from click.testing import CliRunner

from hpcdist.bench import kernels
from hpcdist.bench.harness.saved import Report

SUM = next(case for case in kernels.CASES if case.name == "sum of 2, float32")


def rounds(queued=True):
    """Copies of 2 us, and kernels that move half as many bytes again in 4 us."""
    return [((2e-6, True), (4e-6, queued))] * 3


def test_a_share_is_of_the_copys_bandwidth():
    record = kernels.record(SUM, 1 << 20, rounds())
    assert record.floor_nbytes == 3 << 20
    assert record.share.median == pytest.approx(1.5 / 2)
    assert record.copy_GBps == pytest.approx(2 * (1 << 20) / 2e-6 / 1e9)


def test_the_table_marks_where_python_was_too_slow():
    part = kernels.Part(rows=[kernels.record(SUM, nbytes, rounds(nbytes > 2048)) for nbytes in (1024, 4096)])
    text = kernels.text(Report({"a GPU": part}), {})
    assert "| sum of 2, float32 | 75%* | 75% |" in text


def test_without_a_gpu_nothing_is_measured(tmp_path):
    said = CliRunner().invoke(kernels.command, ["--out", str(tmp_path)])
    assert said.exit_code == 1
    assert "nothing was measured: " in said.output
    said = CliRunner().invoke(kernels.command, ["--out", str(tmp_path), "--kernel", "nonsense"])
    assert "--kernel nonsense matches no kernel name" in said.output
