"""Results that do not depend on the schedule or the ranks: algorithm="reproducible", `global_sum` and training."""

import math
import random

import numpy as np
import pytest
from dropin_support import discard_idle_engines
from mpi4py import MPI
from support.canonical import FLOATS, canonical, check, check_drawn, values
from support.matrix import WHOLE
from support.train_folders import cache
from support.training import die_after, rows, train

import hpcdist
from hpcdist.checkpoint import committed, inspect, read
from hpcdist.dropin import engine
from hpcdist.errors import ArgumentError
from hpcdist.mpi import failures
from hpcdist.train import run as life_cycle
from hpcdist.util.host.placement import OVERRIDE

__all__ = ["cache"]  # fixtures

pytestmark = pytest.mark.mpi

WORLD = MPI.COMM_WORLD
RANK, SIZE = WORLD.rank, WORLD.size
SETTINGS = {
    "one node": {},
    "unequal nodes": {OVERRIDE: "cache=2,node=2"},
    "messages": {OVERRIDE: "node=1"},
    "python": {"HPCDIST_COMPILED": "0"},
}


@pytest.mark.extra_ranks(1, 4, 5, 8)
@pytest.mark.parametrize("setting", SETTINGS)
def test_reductions_have_the_bits_of_the_reference(comm, monkeypatch, setting):
    for name, value in SETTINGS[setting].items():
        monkeypatch.setenv(name, value)
    luck = random.Random(f"{setting}/{SIZE}")
    for _ in range(300 if WHOLE else 15):
        check_drawn(comm, luck, 300_000)


def test_the_reference_can_tell_the_order_of_a_ring(comm):
    if SIZE > 2:
        with pytest.raises(AssertionError):
            check(comm, "allreduce", 1000, FLOATS[1], algorithm="ring")


def test_a_selection_table_has_no_say(comm, monkeypatch):
    monkeypatch.setenv("HPCDIST_SELECTION", "a table that must not be read")
    for plan in (None, {}):
        check(comm, "allreduce", 1000, FLOATS[1], plan=plan)


def test_what_has_no_canonical_order_is_refused(comm):
    with pytest.raises(ArgumentError, match="reproducible is for reductions; bcast only moves data"):
        hpcdist.bcast(comm, np.ones(3), algorithm="reproducible")
    with pytest.raises(ArgumentError, match="reproducible does not support codecs"):
        hpcdist.plan(comm, np.ones(3, np.float32), algorithm="reproducible", codec="blockwise8")


@pytest.mark.parametrize("count", [1, 1009])
def test_the_drop_in_can_select_it(comm, count):
    wrapped, arrays = hpcdist.wrap(comm, reproducible=True), [each[-count:] for each in values(SIZE, FLOATS[1], 0)]
    wanted, own = canonical(arrays), arrays[RANK]
    for _ in range(2):  # the second call runs in compiled code
        results = np.empty((5, count), np.float32)
        wrapped.Allreduce(own, results[0])
        wrapped.Reduce(own, results[1], root=SIZE - 1)
        wrapped.Bcast(results[1], SIZE - 1)
        wrapped.Reduce_scatter_block(np.tile(own, SIZE), results[2])
        results[3] = wrapped.allreduce(own)
        wrapped.Reduce_scatter(np.tile(own, SIZE), results[4])
        assert (results == wanted).all()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("obstacle", ["under ULFM", "too many"])
def test_the_drop_in_refuses_floats_if_it_cannot_serve_the_communicator(comm, monkeypatch, obstacle):
    discard_idle_engines()
    monkeypatch.setattr(failures, "survives", lambda: obstacle == "under ULFM")
    monkeypatch.setattr(engine, "MAX_ENGINES", 1000 if RANK else 0)
    wrapped = hpcdist.wrap(comm, reproducible=True)
    for _ in range(2):  # the second call starts in compiled code
        for dtype in (np.float32, np.complex128):
            with pytest.raises(ArgumentError, match=f"Allreduce cannot be reproducible .* {obstacle}"):
                wrapped.Allreduce(MPI.IN_PLACE, np.ones(5, dtype))
        wrapped.Allreduce(MPI.IN_PLACE, counts := np.ones(5, np.int64))
        hpcdist.wrap(comm).Allreduce(MPI.IN_PLACE, floats := np.ones(5))
        assert counts.tolist() == floats.tolist() == [SIZE] * 5
    large = [np.resize(each, 1 << 14) for each in values(SIZE, FLOATS[1], 0)]
    assert (wrapped.allreduce(large[RANK]) == canonical(large)).all()  # mpi4py's own tree has the canonical order


# --- global_sum ---


def test_global_sum_equals_fsum_however_the_elements_are_divided(comm):
    for seed in range(30):
        generator = np.random.default_rng(seed)
        half = np.ldexp(generator.standard_normal(500), generator.integers(-1074, 1000, 500) // (1 + seed % 3 * 50))
        whole = generator.permutation([*half, *-half[seed:]])
        parts = np.split(whole, np.sort(generator.integers(-100, len(whole), SIZE - 1)).clip(0))
        assert hpcdist.global_sum(comm, parts[RANK]) == math.fsum(whole)


@pytest.mark.parametrize(
    ("first", "last", "total"),
    [
        ([], [], 0.0),
        (math.inf, [1.0], math.inf),
        ([-math.inf], [math.inf], math.nan),
        (np.float32([[0.5, math.nan]]), [], math.nan),
        ([1.7e308] * 2, [-1.7e308], 1.7e308),
        ([-1.7e308], [-1.7e308], -math.inf),
        (np.ma.masked_invalid([2.0, math.nan]), np.ones((4, 4), np.float16)[::2], 10.0),
    ],
)
def test_global_sum_of_special_values(comm, first, last, total):
    if SIZE > 1:
        assert repr(hpcdist.global_sum(comm, {0: first, SIZE - 1: last}.get(RANK, []))) == repr(total)


def test_global_sum_of_other_objects_is_an_error_on_all_ranks(comm):
    with pytest.raises(ArgumentError, match=r"rank 0: global_sum needs one of float64.* got int64"):
        hpcdist.global_sum(comm, [1.0] if RANK else np.arange(3))


# --- training ---


def state(out):
    WORLD.Barrier()
    return {name: each.tobytes() for name, each in read(inspect(committed(out / "checkpoints")[-1])).items()}


def on_ranks(count, run):
    if comm := WORLD.Split(0 if count > RANK else MPI.UNDEFINED):
        run(comm)
        comm.Free()
    WORLD.Barrier()


@pytest.mark.sampled
@pytest.mark.extra_ranks(1, 4, 5, 8)
@pytest.mark.parametrize(
    "settings",
    [
        {"batch": 107},  # the last batch has 4 samples, so some micro-batches are empty
        {"split": True, "clip": 0.3, "optimizer": "lamb", "micro_batches": 11, "bucket_bytes": 1000},
        {"precision": "bfloat16", "clip": 0.3, "optimizer": "adamw", "micro_batches": 6},
        {"precision": "float16", "split": True, "optimizer": "lars", "model": "convnet"},
    ],
    ids=["plain", "sharded", "bfloat16", "float16"],
)
def test_training_ends_with_the_state_and_the_log_of_one_rank(shared, settings):
    settings = {"reproducible": True, "epochs": 1, **settings}
    on_ranks(1, lambda comm: train(shared / "one", comm, **settings))
    assert train(shared / "all", **settings) == rows(shared / "one")
    assert state(shared / "all") == state(shared / "one")


@pytest.mark.long
def test_training_resumes_on_fewer_ranks_with_the_same_bits(shared):
    settings = {"reproducible": True, "epochs": 1, "checkpoint_every": 5, "split": True, "clip": 0.3}
    train(shared / "whole", **settings)
    die_after(7, shared / "resumed", checkpoint_mode="wait", **settings)
    on_ranks(max(1, SIZE - 1), lambda comm: life_cycle.train(comm, {"out": str(shared / "resumed"), "resume": "auto"}))
    assert state(shared / "resumed") == state(shared / "whole")
