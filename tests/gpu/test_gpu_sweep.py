"""Tests of the sweep and the GPU benchmark on real GPUs. The runs are small, but every element is validated."""

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist.algorithms import SHARED
from hpcdist.device.paths import AUTO, PEER, SELECTABLE_PATHS
from hpcdist.sweep import paths
from hpcdist.sweep.measure import Bench, Point
from hpcdist.sweep.record import LIBRARY
from hpcdist.tools.bench.gpu.bench import work
from hpcdist.tools.bench.gpu.report import LEAST, Part, Record
from hpcdist.tools.bench.harness.rank_results import ResultCollector

pytestmark = pytest.mark.mpi

WORLD = MPI.COMM_WORLD
ALL_PATHS = tuple(path for path in SELECTABLE_PATHS if path != AUTO)  # unavailable paths are skipped


@pytest.mark.limit(600)
def test_benchmark_results_are_correct_and_respect_the_time_lower_bound(gpu):
    found = ResultCollector(WORLD, None, Part(), gpu)
    work(found, (4096, 1 << 24), ("ring", SHARED), ALL_PATHS, LEAST, 0.1)
    assert not found.part.problems()
    records = [row for row in found.part.rows if isinstance(row, Record)]
    assert {(record.algorithm, record.nbytes) for record in records} >= {("ring", 4096), ("ring", 1 << 24)}
    large = [record for record in records if record.nbytes == 1 << 24 and record.share]
    assert all(0 < record.share.median < 1.2 for record in large), "a time below the floor would be none"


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
