"""On one node, the three collectives use all links, leave room on the GPU, and are cheap to repeat."""

import random

import gpus
import numpy as np
import pytest
from default_path import automatic_path
from executor_support import RANK, SIZE, executor, peer_only
from gpus import cupy

import hpcdist
from hpcdist.collectives.call import blocking
from hpcdist.kernels import device as kernels
from hpcdist.kernels.reduce import HOST_DTYPES

__all__ = ["automatic_path", "executor"]  # fixtures

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.gpu_sample]


@peer_only
@pytest.mark.parametrize("collective", ["reduce_scatter", "allgather"])
def test_auto_accesses_all_peers_at_once(comm, collective):
    with hpcdist.plan(comm, cupy.zeros(4096, "f"), collective=collective) as plan:
        assert plan.algorithm == "shared"
        assert [len(node.places) >= SIZE for node in plan.bound.graph.nodes if node.places] == [True]


@peer_only
def test_copies_before_sums_on_any_rank_keep_the_reduce_scatter_on_messages(comm, monkeypatch):
    if RANK == 1:
        monkeypatch.setenv("HPCDIST_PEER_SUM", "copy")
    options = {"buffer": cupy.zeros(4096, "f"), "collective": "reduce_scatter"}
    with hpcdist.plan(comm, **options) as plan, hpcdist.plan(comm, **options, path="staged") as messages:
        assert (plan.algorithm, plan.path) == (messages.algorithm, "peer")


@peer_only
@pytest.mark.ranks(2, 3, 6)
@pytest.mark.parametrize("collective", ["allreduce", "reduce_scatter"])
@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_a_16_bit_average_is_one_kernel_with_the_bits_of_a_float32_average(comm, executor, collective, dtype):
    values = np.random.default_rng(RANK).integers(0, 1 << 16, 5003, np.uint16).view(HOST_DTYPES[dtype])
    with np.errstate(all="ignore"):
        wide = hpcdist.allreduce(comm, gpus.put(values.astype("f")), "avg", "shared")
        expected = wide.get().astype(values.dtype).view(np.uint16)
    for out in (None, gpus.put(values)):
        array = gpus.put(values)
        with hpcdist.plan(comm, array, out, op="avg", algorithm="shared", collective=collective) as plan:
            assert [node.kind.name for node in plan.bound.graph.nodes].count("LAUNCH") == 1
            plan()
        found = gpus.peek(array if out is None else out).view(np.uint16)
        assert hpcdist.own_part(found == expected, RANK, SIZE).all()


@peer_only
@pytest.mark.parametrize("algorithm", ["shared", "ring"])
def test_plans_bound_their_grids_and_blocking_calls_do_not(comm, executor, algorithm, monkeypatch):
    grids, pack = [], kernels.Launch.__init__
    array = cupy.zeros(SIZE * (300 << 10) + random.Random(executor + algorithm).randrange(999) * SIZE * 4, "f")
    monkeypatch.setattr(kernels.Launch, "__init__", lambda *given: grids.append(given[3]) or pack(*given))
    for setting, most in (("", min(256, 512 // (SIZE - 1)) if algorithm == "shared" else 256), ("7", 7)):
        monkeypatch.setenv("HPCDIST_PEER_BLOCKS", setting)
        grids.clear()
        array.fill(1)
        with hpcdist.plan(comm, array, algorithm=algorithm) as plan:
            plan()
        assert max(grids) == most
        assert (array.get() == SIZE).all()
    hpcdist.allreduce(comm, array, algorithm=algorithm)
    assert max(grids) >= 300


def test_an_invalid_bound_is_refused(comm, monkeypatch):
    monkeypatch.setenv("HPCDIST_PEER_BLOCKS", "-1" if RANK else "")
    with pytest.raises(hpcdist.AgreedError, match="HPCDIST_PEER_BLOCKS must be a number"):
        hpcdist.plan(comm, cupy.zeros(4, "f"))


@pytest.mark.parametrize("form", ["in place", "out", "own part"])
@pytest.mark.parametrize(("dtype", "op"), [("float32", "sum"), ("float16", "avg")])
def test_repeated_phases_are_not_validated_again(comm, memory, form, dtype, op, monkeypatch):
    for turn in range(3):
        values = (np.arange(1001) % 17 + turn).astype(dtype)
        whole = gpus.put(values + 2 * RANK)
        own = hpcdist.own_part(whole, RANK, SIZE)
        out = {"in place": None, "out": cupy.empty_like(own), "own part": own}[form]
        part = hpcdist.reduce_scatter(comm, whole, op, out=out)
        if form == "out":
            np.testing.assert_array_equal(whole.get(), values + 2 * RANK)
        hpcdist.allgather(comm, **{"buffer": whole} if out is None else {"buffer": part, "out": whole})
        np.testing.assert_array_equal(gpus.peek(whole), (values + SIZE - 1) * (SIZE if op == "sum" else 1))
        monkeypatch.setattr(blocking, "validated", None)


def test_a_repeated_phase_with_a_wrong_part_on_one_rank_raises_everywhere(comm, memory):
    whole = cupy.zeros(8 * SIZE, "f")
    for part, problem in ((cupy.zeros(7, "f"), "has 7 elements"), (whole[1:9], "overlaps"), (cupy.zeros(8), "float64")):
        hpcdist.allgather(comm, cupy.zeros(8, "f"), out=whole)
        with pytest.raises(hpcdist.ArgumentError, match=problem):
            hpcdist.allgather(comm, part if RANK == 0 else cupy.zeros(8, "f"), out=whole)
