"""The benchmarks `gpu` and `kernels`, as far as they need no GPU. tests/gpu runs them."""

import os
from importlib.util import find_spec

import numpy as np
import pytest
from click.testing import CliRunner

from hpcdist.cli.main import main
from hpcdist.tools.bench.gpu import compared
from hpcdist.tools.bench.harness.jobs import measure_on
from hpcdist.tools.bench.harness.report import Report

EARLY = """
import sys
def note():
    global had_mpi
    had_mpi = "mpi4py.MPI" in sys.modules
def rows(comm):
    yield {"had MPI": had_mpi}
"""


def test_ratios_are_to_the_fastest_path_of_mpi_and_to_the_staged_path():
    seconds = {("MPI_Allreduce", "staged"): 8, ("MPI_Allreduce", "aware"): 4, ("ring", "staged"): 10}
    seconds |= {("ring", "peer"): 2, ("shared", "peer"): 1}
    *_, ring, shared = compared({case: np.full(3, each) for case, each in seconds.items()}, 4 * 10**9, 4)
    assert (ring["ratio to MPI"]["median"], ring["ratio to staged"]["median"]) == (0.5, 0.2)
    assert ring["busbw"] == "3 GB/s"
    assert ring["ratio to NCCL"] == shared["ratio to staged"] == "-"


def test_ranks_can_select_their_gpu_before_mpi_starts(tmp_path, monkeypatch):
    (tmp_path / "early_rank.py").write_text(EARLY)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    import early_rank

    report = Report(tmp_path, "report", "", "")
    measure_on(report, early_rank.rows, [1], before_mpi=early_rank.note)
    assert report.stored.sections["1 rank"].rows == [{"had MPI": False}]


@pytest.mark.skipif(find_spec("cupy") is not None, reason="there is a CuPy here, and maybe a GPU")
@pytest.mark.parametrize("name", ["gpu", "kernels"])
def test_command_fails_with_a_reason_without_a_gpu(tmp_path, name):
    result = CliRunner().invoke(main, ["bench", name, "--out", str(tmp_path / "a")])
    assert result.exit_code == 1
    assert "nothing was measured: CUDA kernels need CuPy" in result.output
    assert not list(tmp_path.iterdir())
