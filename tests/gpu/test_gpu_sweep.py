"""Tests of the sweep and the GPU benchmark on real GPUs. The runs are small, but every element is validated."""

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist.algorithms import SHARED
from hpcdist.device.paths import AUTO, PEER, SELECTABLE_PATHS
from hpcdist.sweep import paths
from hpcdist.sweep.measure import Bench, Point
from hpcdist.sweep.record import LIBRARY
from hpcdist.tools.bench import gpu as benchmark

pytestmark = pytest.mark.mpi

WORLD = MPI.COMM_WORLD
ALL_PATHS = tuple(path for path in SELECTABLE_PATHS if path != AUTO)  # unavailable paths are skipped


@pytest.mark.limit(600)
def test_benchmark_results_are_correct_on_small_and_large_arrays(gpu, monkeypatch):
    monkeypatch.setattr(benchmark, "ALGORITHMS", ("ring", SHARED))
    rows = benchmark.rows(WORLD, gpu, (4096, 1 << 24), 1, 0)
    measured = {(row["algorithm"], row["size"]) for row in rows if "time" in row}
    assert measured >= {(name, size) for name in ("ring", LIBRARY) for size in ("4 KiB", "16 MiB")}


@pytest.mark.gpu_sample
def test_result_is_ready_when_the_library_call_returns(gpu):
    found = paths.find(WORLD, gpu, ALL_PATHS)
    with Bench(WORLD, Point(1 << 22, np.dtype("f4"), "sum"), [LIBRARY], accelerator=gpu, paths=found) as bench:
        for case in bench.cases:
            bench.source.fill(1)
            bench.target.fill(1)
            case.call()
            assert bool((bench.target == WORLD.size).all()), f"{case.path} {case.placement}"


@pytest.mark.gpu_sample
def test_auto_selects_the_peer_path_when_it_is_available(gpu):
    found = paths.find(WORLD, gpu, (AUTO, PEER))
    assert (found.taken[AUTO] == PEER) == (PEER in found.taken)
