"""Time the step of `DistributedOptimizer` and of `hpcdist train` against loops that are written by hand.

hpcdist run -n 2 -- python -m soak.own_loop_speed DATA.h5 REPORT.md
"""

import io
import runpy
import shutil
import sys
import tempfile
import time
import timeit
from collections.abc import Iterator
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from unittest import mock

import numpy as np
from mpi4py import MPI
from support.pages import ROOT

import hpcdist
from hpcdist import explicit
from hpcdist.sweep.timing import paired
from hpcdist.tools.bench.harness.report import ratio
from hpcdist.train.output import log
from hpcdist.train.run import train
from hpcdist.util.sampling import digits
from soak import reports

COMM = MPI.COMM_WORLD
ROUNDS = 25
BLOCK = 1 << 18  # weights in 1 MiB
PERCEPTRON = [784 * 128, 128, 128 * 10, 10]
SMALL_LAYERS = [48 * 12 * 9, 48, 48] * 53
LARGE_LAYERS = [228 * 228 * 9, 228, 228] * 54


class ByHand:
    """Momentum SGD with one `Allreduce` of the concatenated gradients, and no temporary arrays."""

    def __init__(self, count):
        self.weights, self.velocity, self.buffer = (np.zeros(count, np.float32) for _ in range(3))

    def step(self, gradients):
        COMM.Allreduce(MPI.IN_PLACE, np.concatenate(gradients, out=self.buffer))
        self.velocity *= 0.9
        self.velocity += self.buffer
        self.weights -= np.multiply(self.velocity, 0.1 / COMM.size, out=self.buffer)


class InBlocks(ByHand):
    """The same, but each block is packed, reduced and updated while it is in the cache."""

    def blocks(self, gradients: list[np.ndarray]) -> Iterator[tuple[np.ndarray, slice]]:
        """Yield each block of the concatenated gradients, in one reused buffer, and its place among the weights."""
        start = filled = 0
        for gradient in gradients:
            while gradient.size:
                count = min(gradient.size, BLOCK - filled)
                self.buffer[filled : filled + count] = gradient[:count]
                gradient = gradient[count:]
                filled += count
                if filled == BLOCK or start + filled == self.weights.size:
                    yield self.buffer[:filled], slice(start, start + filled)
                    start += filled
                    filled = 0

    def update(self, block: np.ndarray, place: slice) -> None:
        velocity, weights = self.velocity[place], self.weights[place]
        velocity *= 0.9
        velocity += block
        weights -= np.multiply(velocity, 0.1 / COMM.size, out=block)

    def step(self, gradients: list[np.ndarray]) -> None:
        for block, place in self.blocks(gradients):
            COMM.Allreduce(MPI.IN_PLACE, block)
            self.update(block, place)


class InHalves(InBlocks):
    """On two ranks: each reduces and updates half of each block, and sends those weights to the other."""

    def step(self, gradients: list[np.ndarray]) -> None:
        other = 1 - COMM.rank
        for block, place in self.blocks(gradients):
            middle = block.size // 2
            halves = block[:middle], block[middle:]
            places = slice(place.start, place.start + middle), slice(place.start + middle, place.stop)
            total = self.buffer[-halves[COMM.rank].size :]  # beyond the block, in a model of several blocks
            COMM.Sendrecv(halves[other], other, recvbuf=total, source=other)
            total += halves[COMM.rank]
            self.update(total, places[COMM.rank])
            COMM.Sendrecv(self.weights[places[COMM.rank]], other, recvbuf=self.weights[places[other]], source=other)


LOOPS = {ByHand: "", InBlocks: ", against blocks of 1 MiB", InHalves: ", against half of each block per rank"}


def optimizer_rounds(sizes, shard=False, loop=ByHand):
    rng = np.random.default_rng(COMM.rank)
    gradients = [rng.random(size, np.float32) for size in sizes]
    weights = [*map(np.zeros_like, gradients)]
    by_hand = loop(sum(sizes))
    steps = max(3, 20_000_000 // sum(sizes))

    with hpcdist.DistributedOptimizer(COMM, weights, "momentum", 0.1, shard=shard) as optimizer:
        sides = {"hpcdist": partial(optimizer.step, gradients), "by hand": partial(by_hand.step, gradients)}
        batches = {name: partial(timeit.Timer(step).timeit, steps) for name, step in sides.items()}
        seconds = paired(COMM, batches, ROUNDS, fill=0, before=lambda name: sides[name]())  # warms the caches
    rounds = np.transpose([*seconds.values()]) / steps
    assert np.allclose(np.concatenate(weights), by_hand.weights, rtol=1e-3)
    return f"{len(sizes)} arrays, {sum(sizes):,} weights" + (", sharded" if shard else "") + LOOPS[loop], rounds


def trainer_round(data):
    """Return the median time from one step to the next, in the trainer and in jobscripts/sgd_explicit.py."""
    folder = Path(COMM.bcast(tempfile.mkdtemp() if COMM.rank == 0 else None))
    train(COMM, {"data": data, "batch": 128, "epochs": 2, "out": str(folder)})
    logged = [row.elapsed for row in log.read(folder / "log.csv")]
    stamps = []

    def scatter_reduce(comm, gradient):
        stamps.append(time.perf_counter())
        explicit.ring_scatter_reduce(comm, gradient)

    with (
        mock.patch.dict(explicit.ALGORITHMS, ring=(scatter_reduce, explicit.ring_all_gather)),
        mock.patch.object(sys, "argv", ["", data, "--epochs", "2", "--checkpoints", str(folder / "explicit")]),
        redirect_stdout(io.StringIO()),
    ):
        runpy.run_path(str(ROOT / "jobscripts" / "sgd_explicit.py"))
    COMM.Barrier()
    if COMM.rank == 0:
        shutil.rmtree(folder)
    return np.median(np.diff(logged)), np.median(np.diff(stamps))


def main(data, report):
    cases = [*map(optimizer_rounds, (PERCEPTRON, SMALL_LAYERS, LARGE_LAYERS)), optimizer_rounds(LARGE_LAYERS, True)]
    for shard, loop in ((False, InBlocks), (False, InHalves), (True, InHalves)):
        cases.append(optimizer_rounds(LARGE_LAYERS, shard, loop))
    cases.append(("`hpcdist train` against `sgd_explicit.py`", [trainer_round(data) for _ in range(ROUNDS)]))
    rows = []
    for name, rounds in cases:
        own, by_hand = 1e3 * np.transpose(rounds)
        rows.append([name, digits(np.median(own)), digits(np.median(by_hand)), ratio(own, by_hand)])
    if COMM.rank == 0:
        lines = reports.heading("A step against a loop written by hand", "make bench-own-loop")
        lines.append(
            f"The two sides alternate on {COMM.size} ranks for {ROUNDS} rounds. Figures are medians, with the 10th to "
            "90th percentile of the paired ratios.\n"
        )
        lines += reports.table(["Case", "hpcdist, ms", "By hand, ms", "Ratio"], rows)
        print(*lines, sep="\n")
        Path(report).write_text("\n".join(lines))


if __name__ == "__main__":
    main(*sys.argv[1:])
