"""NumPy loops under `Run` that seed each epoch, wrap their inner loop, or replace a function."""

import random
import shutil
from functools import partial
from itertools import pairwise

import numpy as np
import pytest
from mpi4py import MPI
from support.run_cases import assert_exact, finished, stopped
from support.train_folders import shared

from hpcdist import ArgumentError, Run

__all__ = ["shared"]

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD


def draws(folder, tick, first, of_epoch):
    """Return the numbers of each generator in each step."""
    own = random.Random(first)
    random.seed(first)
    np.random.seed(first)  # noqa: NPY002
    run = Run(folder, own=own)
    run.values.drawn = []
    for epoch in run.epochs(2):
        for seed in (random.seed, np.random.seed, own.seed):
            seed(None if of_epoch is None else epoch + of_epoch)
        for _ in run.enumerate(range(4)):
            run.values.drawn.append([random.random(), np.random.random(), own.random()])  # noqa: NPY002
            tick(run)
    return run.values.drawn


@pytest.mark.parametrize("are_alike", [False, True])
def test_the_steps_follow_the_seeds_at_the_top_of_the_epoch(shared, are_alike):
    loop = partial(draws, first=COMM.rank if are_alike else 0, of_epoch=0 if are_alike else 10 * COMM.rank)
    assert_exact(loop, shared, COMM)
    numbers = np.array(COMM.allgather(finished(loop, shared / "again")))
    assert {len(set(each)) for each in numbers.reshape(COMM.size, -1).T} == {1 if are_alike else COMM.size}


def test_a_resume_keeps_an_epochs_random_seeds(shared):
    stopped(draws, shared / "run", 5, COMM, first=0, of_epoch=None)
    if COMM.rank == 0:
        shutil.copytree(shared / "run", shared / "copy")
    COMM.Barrier()
    one, other = (finished(draws, shared / name, first=0, of_epoch=None) for name in ("run", "copy"))
    assert one == other


@pytest.mark.parametrize("way", ["prefetches", "passes on", "zips"])
def test_a_wrapper_of_the_inner_loop_stops_a_resume_if_it_has_state(shared, way):
    def train(folder, tick):
        w = np.zeros(1)
        rates = iter(np.linspace(1, 0, 12))
        run = Run(folder, w=w)
        if way == "zips":
            for (i, _), rate in zip(run.enumerate(range(12)), rates, strict=False):
                w += rate * i
                tick(run)
        else:
            pairs = run.enumerate(range(12))
            for i, _ in (first for first, _ in pairwise(pairs)) if way == "prefetches" else (each for each in pairs):
                w += i
                tick(run)
        return w.item()

    if way == "passes on":
        assert_exact(train, shared, COMM, steps=[8])
        return
    stopped(train, shared, 8, COMM)
    with pytest.raises(ArgumentError, match="rates would be reset" if way == "zips" else "If a prefetcher reads ahead"):
        finished(train, shared)


def gentle(w):
    w -= 0.1


def steep(w):
    w -= 1


def test_a_resume_that_loses_a_replaced_function_is_refused(shared):
    def train(folder, tick, repeats=False):
        w = np.zeros(1)
        update = gentle
        run = Run(folder, w=w)
        for epoch in run.epochs(4):
            if epoch == 1 or (repeats and epoch):
                update = steep
            for _ in run.enumerate(range(3)):
                update(w)
                tick(run)
        return w.item()

    stopped(train, shared, 7, COMM)
    with pytest.raises(ArgumentError, match="had set update to steep, and it is gentle again"):
        finished(train, shared)
    assert finished(train, shared, repeats=True) == pytest.approx(-9.3)
