"""Measure the accuracy and the traffic after each addition of the recipe in jobscripts/sgd_compressed.py.

Each row is tuned on a held-out tenth of the training set, and then trained on all of it with three seeds.
`make bench-recipe` runs this on 6 ranks.
"""

import sys
from itertools import product
from pathlib import Path

import numpy as np
from mpi4py import MPI
from sgd_compressed import BATCH, RECIPE, forward, initial_weights, load, step

import hpcdist
from soak import reports

WORLD = MPI.COMM_WORLD
SEEDS = range(3)
SMALL = {"optimizer": "momentum", "schedule": "cosine", "warmup": 40, "batch": 128}
LARGE = {**RECIPE, "momentum": 0.9, "precision": "float32", "codec": ""}
# The name, the settings and the candidates of each row. A row without candidates keeps the last learning rate.
ROWS = [
    ("Momentum, batch 128", SMALL, {"learning_rate": [0.00625, 0.0125, 0.025, 0.05, 0.1, 0.2]}),
    ("Binary blocks and LARS, batch 2,048", LARGE, {"learning_rate": [0.25, 0.5, 1, 2]}),
    ("with codec float16", {**LARGE, "codec": "float16"}, {}),
    ("with codec bfloat16", {**LARGE, "codec": "bfloat16"}, {}),
    ("with precision float16", {**LARGE, "precision": "float16"}, {}),
    (f"and {RECIPE['codec']}", RECIPE, {"learning_rate": [0.5, 1, 2], "momentum": [0.7, 0.9]}),
    ("or dgc:0.001", {**RECIPE, "momentum": 0.9, "codec": "dgc:0.001"}, {"learning_rate": [0.25, 0.5, 1]}),
]


def train(comm, data, seed=0, batch=BATCH, **settings):
    """Return the accuracy in percent after 10 epochs, and the bytes that all ranks have sent for gradients."""
    x, y, test_x, test_y = data
    weights = initial_weights(x, y, seed)
    sampler = hpcdist.DistributedSampler(comm, len(x), batch, epochs=10, seed=seed)
    sent = 0
    with hpcdist.DistributedOptimizer(comm, weights, sampler=sampler, **settings) as optimizer:
        for indices in sampler:
            sent += optimizer._gradients.payload
            step(optimizer, x[indices], y[indices])
    return 100 * (forward(weights, test_x)[1].argmax(1) == test_y).mean(), comm.allreduce(sent)


def results_of(data, runs):
    """Train each run. Plain momentum does not depend on the number of ranks, so each rank takes one of those."""
    if runs[0]["optimizer"] == "momentum":
        return WORLD.allreduce([train(MPI.COMM_SELF, data, **run) for run in runs[WORLD.rank : WORLD.rank + 1]])
    return [train(WORLD, data, **run) for run in runs]


def main(path, folder):
    x, y, _, _ = data = load(path)
    cut = len(x) * 9 // 10
    rows, tuning = [], []
    for name, settings, grid in ROWS:
        if grid:
            candidates = [dict(zip(grid, values, strict=True)) for values in product(*grid.values())]
            scores = results_of((x[:cut], y[:cut], x[cut:], y[cut:]), [settings | each for each in candidates])
            tuning += [(name, str(each), f"{score:.2f}") for each, (score, _) in zip(candidates, scores, strict=True)]
            best = candidates[scores.index(max(scores))]
        accuracies, sent = zip(*results_of(data, [settings | best | {"seed": seed} for seed in SEEDS]), strict=True)
        each_seed = ", ".join(f"{accuracy:.2f}" for accuracy in accuracies)
        megabytes = f"{sent[0] / 1e6:.1f}" if sent[0] else ""
        rows.append((name, str(best), f"{np.mean(accuracies):.2f}", each_seed, megabytes))
        if WORLD.rank == 0:
            print(*rows[-1], flush=True)
    if WORLD.rank == 0:
        lines = reports.heading(f"The recipe on Fashion-MNIST, on {WORLD.size} ranks", "make bench-recipe")
        lines += reports.table(["Method", "Tuned", "Test accuracy (%)", "By seed", "Sent (MB)"], rows)
        lines += reports.table(["Method", "Candidate", "Held-out accuracy (%)"], tuning)
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "report.md").write_text("\n".join(lines))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
