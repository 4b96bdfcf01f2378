"""Stop a loop under `hpcdist.Run` with a real signal, and resume it in the same process."""

import signal

import numpy as np
import pytest

import hpcdist


def stop_at(step, comm):
    """Return a function for a loop to call with its run in each step. It signals the last rank in `step`."""

    def tick(run):
        if run.step == step and comm.rank == comm.size - 1:
            signal.raise_signal(signal.SIGUSR1)

    return tick


def stopped(train, folder, step, comm, **options):
    with pytest.raises(SystemExit) as stop:
        train(folder, stop_at(step, comm), **options)
    assert stop.value.code == hpcdist.STOPPED


def finished(train, folder, **options):
    return train(folder, lambda run: None, **options)


def assert_exact(train, folder, comm, steps=(2, 5, 6)):
    """Check that `train(folder, tick)` returns the same after stops in these steps as without any."""
    expected = finished(train, folder / "undisturbed")
    for step in steps:
        stopped(train, folder / "disturbed", step, comm)
    assert finished(train, folder / "disturbed") == expected


def regression(comm, xp=np, **settings):
    """Return a loop of 3 epochs of 5 steps, with hpcdist's sampler and optimizer on arrays of `xp`."""

    def train(folder, tick):
        rng = np.random.default_rng(comm.rank)
        x = np.random.default_rng(0).normal(size=(47, 6)).astype(np.float32)
        weights = {"w": xp.zeros(6, np.float32)}
        average = {"w": weights["w"].copy()}
        sampler = hpcdist.DistributedSampler(comm, len(x), 10, epochs=3)
        schedule = {"sampler": sampler, "schedule": "cosine"}
        optimizer = hpcdist.DistributedOptimizer(comm, weights, "adam", 0.1, **schedule, **settings)
        run = hpcdist.Run(folder, optimizer=optimizer, weights=weights, average=average, rng=rng, comm=comm)
        run.values.history = []
        for _ in run.epochs(3):
            run.values.total = 0
            for _, indices in run.enumerate(sampler):
                inputs = xp.asarray(x[indices] + rng.random(6, np.float32))
                error = (inputs * weights["w"]).sum(1) - 1
                optimizer.step({"w": (inputs * error[:, None]).sum(0)})
                average["w"] = 0.5 * (average["w"] + weights["w"])
                run.values.total += error.sum()
                tick(run)
            run.values.history.append(run.values.total)
        optimizer.close()
        return [(type(array), array.tobytes()) for array in (weights["w"], average["w"], *run.values.history)]

    return train
