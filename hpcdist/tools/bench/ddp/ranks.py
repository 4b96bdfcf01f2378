"""MPI program of `hpcdist bench ddp`: time PyTorch training steps with hpcdist and with DDP."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from itertools import pairwise

import torch
from mpi4py import MPI
from torch import nn

from hpcdist.adapters.torch import Distributed
from hpcdist.mpi.threads import threads_per_rank
from hpcdist.tools.bench.ddp.report import ALONE, DDP, OURS, DdpResult, DdpSection
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.processes import temporary_folder
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import rounds, together, until
from hpcdist.util.sampling import Spread

SAMPLES, CLASSES = 32, 10  # batch size per rank; number of classes
ALIKE = 5  # number of initial steps whose losses are compared
LEAST = 3  # minimum number of rounds
PATIENCE = timedelta(minutes=10)


def wide() -> nn.Sequential:
    """Build an MLP with a few large layers (16 MiB of parameters)."""
    hidden = [each for _ in range(4) for each in (nn.Linear(1024, 1024), nn.ReLU())]
    return nn.Sequential(nn.Flatten(), nn.Linear(256, 1024), *hidden, nn.Linear(1024, CLASSES))


def deep() -> nn.Sequential:
    """Build an MLP with many small layers (4 MiB in about 130 parameter tensors)."""
    hidden = [each for _ in range(64) for each in (nn.Linear(128, 128), nn.Tanh())]
    return nn.Sequential(nn.Flatten(), nn.Linear(256, 128), *hidden, nn.Linear(128, CLASSES))


def convolutions() -> nn.Sequential:
    """Build a small convolutional network with a high compute-to-communication ratio (1.5 MiB of parameters)."""
    widths = (1, 32, 64, 128, 256)
    blocks = [
        each
        for before, after in pairwise(widths)
        for each in (nn.Conv2d(before, after, 3, stride=2, padding=1), nn.BatchNorm2d(after), nn.ReLU())
    ]
    return nn.Sequential(*blocks, nn.Flatten(), nn.Linear(256, CLASSES))


MODELS: dict[str, Callable[[], nn.Sequential]] = {
    "4 layers of 1024": wide,
    "64 layers of 128": deep,
    "4 convolutions": convolutions,
}


class TrainedModel:
    """A model and optimizer that synchronize gradients with hpcdist, with DDP or not at all. Collective."""

    def __init__(self, comm: MPI.Intracomm, name: str, make: Callable[[], nn.Sequential]) -> None:
        torch.manual_seed(0)
        self.model: nn.Module = make()
        self.generator = torch.Generator().manual_seed(comm.rank)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.9)
        self.distributed = Distributed(comm, self.model, self.optimizer) if name == OURS else None
        if name == DDP:
            self.model = nn.parallel.DistributedDataParallel(self.model, gradient_as_bucket_view=True)

    def step(self) -> float:
        """Run one standard PyTorch training step on random data and return the loss."""
        x = torch.randn(SAMPLES, 1, 16, 16, generator=self.generator)
        self.optimizer.zero_grad()
        loss = nn.functional.cross_entropy(self.model(x), x[:, 0, 0, :CLASSES].argmax(dim=1))
        loss.backward()
        self.optimizer.step()
        return loss.item()

    def close(self) -> None:
        """Close the hpcdist adapter, if there is one. Collective."""
        if self.distributed:
            self.distributed.close()


def measure(comm: MPI.Intracomm, name: str, most: int, seconds: float) -> DdpResult:
    """Time training steps of the model `name` with hpcdist, with DDP and without gradient synchronization.

    Runs at most `most` timing rounds, within about `seconds`. Collective over `comm`.
    """
    variants = {variant: TrainedModel(comm, variant, MODELS[name]) for variant in (ALONE, DDP, OURS)}
    losses = {variant: [trained.step() for _ in range(ALIKE)] for variant, trained in variants.items()}
    apart = max(abs(ours - theirs) / theirs for ours, theirs in zip(losses[OURS], losses[DDP], strict=True))
    once = comm.allreduce(max(together(comm, trained.step) for trained in variants.values()), MPI.MAX)
    steps = max(2, round(seconds / most / len(variants) / once))

    def sample(trained: TrainedModel) -> float:
        trained.step()  # untimed warm-up after switching methods
        return together(comm, lambda: [trained.step() for _ in range(steps)]) / steps

    times = rounds(
        {variant: partial(sample, trained) for variant, trained in variants.items()}, until(comm, LEAST, most, seconds)
    )
    for trained in variants.values():
        trained.close()
    return DdpResult(
        name,
        sum(each.numel() * each.element_size() for each in variants[OURS].model.parameters()),
        {variant: Spread.of(values) for variant, values in times.items()},
        Spread.of([ours / theirs for ours, theirs in zip(times[OURS], times[DDP], strict=True)]),
        comm.allreduce(apart, MPI.MAX),
    )


def work(found: ResultCollector[DdpSection], rounds: int, seconds: float) -> None:
    """Set up a Gloo process group, and compare hpcdist with DDP on each benchmark model. Collective."""
    comm = found.comm
    torch.set_num_threads(threads_per_rank(comm))
    with temporary_folder() as folder:
        store = comm.bcast(folder / "store")
        torch.distributed.init_process_group("gloo", f"file://{store}", PATIENCE, comm.size, comm.rank)
        for name in MODELS:
            found.part.rows.append(measure(comm, name, rounds, seconds / len(MODELS)))
            found.write()
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    rank_results.main(work, DdpSection)
