"""The memory of a sweep: its peak, the check before the start, and cases that are measured in batches."""

import tracemalloc

import numpy as np
import pytest
from support.sweep_cases import options
from support.sweep_ranks import WORLD

from hpcdist.errors import AgreedError
from hpcdist.schedule import cost
from hpcdist.sweep import inputs, memory, model
from hpcdist.sweep.collectives import COLLECTIVES, PINGPONG
from hpcdist.sweep.measure import Bench, Point
from hpcdist.sweep.run import Sweep
from hpcdist.sweep.timing import SamplingBudget

pytestmark = pytest.mark.mpi

MIB = 1 << 20
MOVING = [name for name in COLLECTIVES if name != PINGPONG]


@pytest.fixture(autouse=True)
def without_fit(monkeypatch):
    monkeypatch.setattr(model, "fit", lambda *_: cost.DEFAULT)


@pytest.mark.parametrize(
    ("collective", "changes"),
    [
        ("allreduce", {"algorithms": ("ring", "recursive_doubling", "shared")}),
        pytest.param("allreduce", {"segment_bytes": (0, MIB)}, marks=pytest.mark.soak),
        pytest.param("allreduce", {"dtype": ("float16", "int32"), "op": ("avg",)}, marks=pytest.mark.soak),
        *(pytest.param(name, {}, marks=pytest.mark.soak) for name in MOVING),
    ],
)
def test_the_peak_of_all_algorithms_is_within_the_checked_amount(collective, changes, monkeypatch):
    monkeypatch.setattr(memory, "OPEN_SCRATCH", MIB)
    monkeypatch.setattr(memory, "OVERHEAD", 2 * MIB)
    monkeypatch.setattr(inputs, "BLOCK", 1 << 14)
    changes = {"algorithms": COLLECTIVES[collective].algorithms} | changes
    asked = options(collective=collective, library=False, sizes=(3 * MIB, 4 * MIB), samples=1, **changes)
    peaks = []

    def note_peak():
        """Leave out Python's objects: the interpreter may enlarge one of its own tables at any time."""
        peak = tracemalloc.get_traced_memory()[1]
        traces = tracemalloc.take_snapshot().traces
        peaks.append(peak - sum(trace.size for trace in traces if trace.domain != np.lib.tracemalloc_domain))
        del traces
        tracemalloc.reset_peak()

    sweep = Sweep(WORLD, asked)
    monkeypatch.setattr(sweep.files, "save", note_peak)
    footprint = memory.Footprint(WORLD.rank, sweep.topology, sweep.options)
    tracemalloc.start()
    try:
        assert sweep.run() == 0
    finally:
        tracemalloc.stop()
    assert 2 * 4 * MIB <= max(peaks) <= max(footprint.peak(point).host for point in sweep.options.points())


@pytest.mark.parametrize("collective", MOVING)
def test_batches_check_and_time_every_case_block_by_block(collective, monkeypatch):
    monkeypatch.setattr(inputs, "BLOCK", 7)
    what = COLLECTIVES[collective]
    point = Point(20 * WORLD.size, np.dtype("float32"), "sum" if what.reduces else "none", collective)
    with Bench(WORLD, point, [what.library, what.algorithms[0]], most_open=1) as bench:
        for batch in bench.batches(bench.cases):
            assert sum(not case.plan._closed for case in bench.cases if case.plan) == bool(batch[0].plan)
            bench.check(batch)
            bench.time(batch, SamplingBudget(samples=2, iterations=1, warmup=1))
        for batch in bench.batches(bench.cases):
            bench.time(batch, SamplingBudget(), 1)
        assert [(case.bad, len(case.times)) for case in bench.cases] == [(None, 2)] * 2 * len(what.placements)


def test_wrong_elements_in_later_blocks_are_located_and_counted(monkeypatch):
    monkeypatch.setattr(inputs, "BLOCK", 7)
    with Bench(WORLD, Point(50, np.dtype("float32"), "sum"), ["ring"]) as bench:
        spoiled, intact = bench.cases
        spoiled.call = lambda: (spoiled.plan(), bench.target.put([23, 49], 0.5), bench.source.fill(0))
        bench.check()
    assert (spoiled.bad.wrong, spoiled.bad.index, spoiled.bad.got) == (2 * WORLD.size, 23, 0.5)
    assert intact.bad is None


def test_only_default_sizes_are_skipped_to_fit_the_memory(monkeypatch):
    monkeypatch.setattr(memory, "available_memory", lambda: WORLD.size * (memory.OVERHEAD + MIB))
    with pytest.raises(AgreedError, match="--max-bytes 4 MiB needs up to"):
        Sweep(WORLD, options(sizes=(8, 4 * MIB))).run()
    sweep = Sweep(WORLD, options(sizes=(8, 4 * MIB), caps_sizes=True))
    assert sweep.run() == 0
    assert {row.nbytes for row in sweep.report.results} == {8}
    assert sweep.report.left_out == ["4 MiB is skipped: it does not fit in memory"]
