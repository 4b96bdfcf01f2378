"""Time a DDP step under `hpcdist.Run` against the same step in the bare loop. `make bench-run` runs this on 2 ranks."""

import shutil
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from mpi4py.MPI import COMM_WORLD as COMM
from torch import nn
from torch.utils import data

import hpcdist
from hpcdist.util.sampling import Spread, digits, order
from soak import reports

ROUNDS = 60
STEPS = 15
STEP_TIME = 0.020  # seconds; the model gets as many layers as that takes
BATCH = 64
WIDTH = 256


class Training:
    def __init__(self, layers):
        network = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.LayerNorm(WIDTH)) for _ in range(layers)))
        self.model = nn.parallel.DistributedDataParallel(network)
        self.optimizer = torch.optim.AdamW(network.parameters(), 1e-5)

    def mean_step(self, batches):
        """Return the mean time of a step, including the loader's."""
        stamps = []
        for _, (x,) in batches:
            self.optimizer.zero_grad()
            (self.model(x) - x).square().mean().backward()
            self.optimizer.step()
            stamps.append(time.perf_counter())
        return COMM.bcast(np.diff(stamps[2:]).mean())


def measure(workers, folder):
    samples = data.TensorDataset(torch.randn(STEPS * BATCH * COMM.size, WIDTH))
    sampler = data.DistributedSampler(samples)
    start = "fork" if workers else None  # Python 3.14's default imports PyTorch again for each round
    loader = data.DataLoader(samples, BATCH, sampler=sampler, num_workers=workers, multiprocessing_context=start)
    layers = 10
    for _ in range(3):
        layers = max(1, round(layers * STEP_TIME / Training(layers).mean_step(enumerate(loader))))
    training = Training(layers)
    rounds = {"bare": [], "run": []}
    for number in range(ROUNDS):
        for side in order([*rounds], number):
            if side == "bare":  # without an open Run, whose optimizer hook would slow this side too
                batches = enumerate(loader)
            else:
                parts = {"model": training.model, "optimizer": training.optimizer}
                run = hpcdist.Run(folder / f"{workers}-{number}", save_every=10**6, harmless=["stamps"], **parts)
                batches = run.enumerate(loader)
            rounds[side].append(training.mean_step(batches))
    ratio = Spread.bounded(np.divide(rounds["run"], rounds["bare"]).tolist())
    times = (digits(1e3 * np.median(rounds[side])) for side in ("run", "bare"))
    return [workers, 4 * layers, *times, f"{ratio.median:.3f} ({ratio.low:.3f}-{ratio.high:.3f})"]


def main(report):
    dist.init_process_group("hpcdist")
    folder = Path(COMM.bcast(tempfile.mkdtemp() if COMM.rank == 0 else None))
    rows = [measure(workers, folder) for workers in (0, 1)]
    if COMM.rank == 0:
        shutil.rmtree(folder)
        lines = reports.heading("A DDP step under Run against the bare loop", "make bench-run")
        lines.append(
            f"The two sides alternate on {COMM.size} ranks for {ROUNDS} rounds of {STEPS} steps, without saves. "
            "Figures are medians, with the 90 % confidence interval of the median ratio.\n"
        )
        lines += reports.table(["Workers per rank", "Tensors", "Run, ms", "Bare, ms", "Ratio"], rows)
        print(*lines, sep="\n")
        Path(report).write_text("\n".join(lines))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
