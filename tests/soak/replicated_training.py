"""Train the recipe on three groups of three replicas, kill one of each at a random moment, and compare the bits.

python -m soak.replicated_training TRIALS
"""

import os
import random
import runpy
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import numpy as np

import hpcdist
from hpcdist import checkpoint

TESTS = Path(__file__).parents[1]
STEPS = 30  # beyond the warm-up, whose stages replace the plans


def rank_main(folder, seed):
    from mpi4py import MPI

    recipe = runpy.run_path(str(TESTS.parent / "jobscripts/sgd_compressed.py"))
    comm = MPI.COMM_WORLD
    world = hpcdist.Replicated(comm) if comm.size == 9 else comm
    draw = random.Random(seed)
    victims = {draw.choice(group): draw.randrange(STEPS - 2) for group in getattr(world, "groups", ())}
    killer = threading.Timer(draw.uniform(0, 0.05), os.kill, [os.getpid(), signal.SIGKILL])
    x = np.random.default_rng(0).normal(size=(recipe["BATCH"], 100)).astype("f")
    y = x[:, :10].argmax(1)
    weights = recipe["initial_weights"](x, y, comm.rank)
    sampler = hpcdist.DistributedSampler(world, len(x), len(x), epochs=STEPS)
    with hpcdist.DistributedOptimizer(world, weights, sampler=sampler, **recipe["RECIPE"]) as optimizer:
        for indices in sampler:
            if victims.get(comm.rank) == optimizer.steps:
                killer.start()
            recipe["step"](optimizer, x[indices], y[indices])
        if comm.rank in victims:
            killer.join()
        state = optimizer.state_dict()
    survivors = world.survivors() if victims else comm
    assert survivors.size == comm.size - len(victims)
    with checkpoint.Store(survivors, folder) as store:  # it compares the ranks' arrays
        store.save(STEPS, state, {})


def saved_bits(ranks, seed):
    """Return the checkpoint of a job. The codec's state is a sum over the ranks, whose order may differ."""
    with tempfile.TemporaryDirectory() as folder:
        program = f"from soak.replicated_training import rank_main; rank_main({folder!r}, {seed})"
        launch = [sys.executable, "-m", "hpcdist", "run", "-n", str(ranks), "--survive", "--"]
        job = subprocess.run(
            [*launch, sys.executable, "-c", program], cwd=TESTS, capture_output=True, timeout=240, check=False
        )
        assert job.returncode == 0, job.stderr.decode()[-3000:]
        arrays = checkpoint.read(checkpoint.newest(Path(folder))[0])
    return {name: array.tobytes() for name, array in arrays.items() if not name.startswith("codec/")}


if __name__ == "__main__":
    trials, expected = int(sys.argv[1]), saved_bits(3, 0)
    exact = sum(saved_bits(9, seed) == expected for seed in range(trials))
    print(f"{exact} of {trials} trials end with the bits of three undisturbed ranks")
    sys.exit(exact < trials)
