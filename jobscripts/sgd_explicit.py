"""Data-parallel SGD from first principles: scatter-reduce, all-gather, update and HDF5 checkpoints.

python jobscripts/make_data.py rings.h5
hpcdist run -n 3 -- python jobscripts/sgd_explicit.py rings.h5 --algorithm binary_blocks --epochs 2

The data is any file of `hpcdist data import`. --gpu needs a CUDA-aware MPI. Run the command again to resume.
"""

import argparse
from pathlib import Path

import numpy as np

import hpcdist

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("data", help="HDF5 file with train/x, train/y, test/x and test/y")
parser.add_argument("--algorithm", default="ring", choices=["ring", "halving_doubling", "binary_blocks"])
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--checkpoints", type=Path, default=Path("checkpoints-explicit"))
parser.add_argument("--gpu", action="store_true")
args = parser.parse_args()
BATCH, HIDDEN, RATE, MOMENTUM = 128, 128, 0.1, 0.9

xp = np
if args.gpu:
    import cupy as xp

    hpcdist.select_gpu()  # before MPI starts, because a CUDA-aware MPI reads the current device then

from mpi4py import MPI  # noqa: E402, I001
import h5py  # noqa: E402
from hpcdist import explicit  # noqa: E402
from hpcdist.checkpoint import Store  # noqa: E402

comm = MPI.COMM_WORLD
scatter_reduce, all_gather = explicit.ALGORITHMS[args.algorithm]
with h5py.File(args.data, "r") as file:
    x, y, test_x, test_y = (xp.asarray(file[name][()]) for name in ("train/x", "train/y", "test/x", "test/y"))
x, test_x = (part.reshape(len(part), -1).astype(np.float32) / float(abs(x).max()) for part in (x, test_x))

# A perceptron with one hidden layer. Its weights and its gradient are views of two flat buffers.
shapes = [(x.shape[1], HIDDEN), (HIDDEN,), (HIDDEN, int(y.max()) + 1), (int(y.max()) + 1,)]
rng = np.random.default_rng(0)  # the same on all ranks
initial = [rng.normal(0, (2 / shape[0]) ** 0.5 if len(shape) == 2 else 0, shape).ravel() for shape in shapes]
weights = xp.asarray(np.concatenate(initial), np.float32)
gradient, velocity = xp.zeros_like(weights), xp.zeros_like(weights)
ends = np.cumsum([part.size for part in initial[:-1]]).tolist()
w1, b1, w2, b2 = (part.reshape(shape) for part, shape in zip(xp.split(weights, ends), shapes, strict=True))
dw1, db1, dw2, db2 = (part.reshape(shape) for part, shape in zip(xp.split(gradient, ends), shapes, strict=True))

state = {"weights": weights, "velocity": velocity}
steps_per_epoch = len(x) // BATCH
with Store(comm, args.checkpoints) as store:
    checkpoint = store.restore_newest(state)
    for step in range(checkpoint.step if checkpoint else 0, args.epochs * steps_per_epoch):
        epoch, place = divmod(step, steps_per_epoch)
        if place == 0 or (checkpoint and step == checkpoint.step):
            order = xp.asarray(np.random.default_rng(epoch).permutation(len(x)))
        mine = order[place * BATCH : (place + 1) * BATCH][comm.rank :: comm.size]

        inputs = x[mine]
        hidden = xp.maximum(inputs @ w1 + b1, 0)
        logits = hidden @ w2 + b2
        delta = xp.exp(logits - logits.max(1, keepdims=True))
        delta /= delta.sum(1, keepdims=True)
        delta[xp.arange(len(mine)), y[mine]] -= 1  # the gradient of the summed cross-entropy
        dw2[...], db2[...] = hidden.T @ delta, delta.sum(0)
        delta = delta @ w2.T * (hidden > 0)
        dw1[...], db1[...] = inputs.T @ delta, delta.sum(0)

        scatter_reduce(comm, gradient)  # each rank gets the sum of one part
        all_gather(comm, gradient)  # all ranks get all parts
        velocity[...] = MOMENTUM * velocity + gradient / BATCH
        weights -= RATE * (1 - step / (args.epochs * steps_per_epoch)) * velocity
        if (step + 1) % 500 == 0 or step + 1 == args.epochs * steps_per_epoch:
            store.save(step + 1, state, {})

accuracy = float(((xp.maximum(test_x @ w1 + b1, 0) @ w2 + b2).argmax(1) == test_y).mean())
if comm.rank == 0:
    print(f"test accuracy {100 * accuracy:.2f} %, resumed from step {checkpoint.step if checkpoint else 0}")
