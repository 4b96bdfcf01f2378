"""Run the benchmarks that compare with PyTorch, at tiny sizes. Their timings are not evaluated."""

import json
import sys

import pytest
from support.commands import run_in

pytestmark = pytest.mark.soak


def sections(folder, name, *options):
    bench = [sys.executable, "-m", "hpcdist", "bench", name, "--torch", sys.executable, "--rounds", "1", "--out", "."]
    code, output = run_in(folder, *bench, *options)
    assert code == 0, output
    return json.loads((folder / f"{name}.json").read_text())["sections"]


def test_the_backend_is_compared_with_gloo_under_both_launchers(tmp_path):
    found = sections(tmp_path, "backend", "--only", "calls", "--sizes", "16MiB")
    assert [*found] == ["2 ranks", "2 ranks, torchrun"]
    calls = [f"`{name}`, 16 MiB" for name in ("all_reduce", "all_gather_single", "reduce_scatter_single")]
    for section in found.values():
        assert [row["operation"] for row in section["rows"]] == [*calls, *(f"{call}, `async_op`" for call in calls)]


def test_each_row_of_the_checkpoint_benchmark_has_dcp(tmp_path):
    rows = sections(tmp_path, "checkpoints", "--sizes", "1MiB")["2 ranks"]["rows"]
    assert [row["DCP"]["median"] > 0 for row in rows] == [True] * 4
