"""MPI job that checks that a pipelined PyTorch model has the same gradients as the unpartitioned model."""

import numpy as np
import torch
from mpi4py import MPI

from hpcdist.adapters.torch_stage import TorchStage
from hpcdist.models.model import cross_entropy
from hpcdist.parallel.pipeline.run import Pipeline
from hpcdist.parallel.pipeline.schedules import make

comm, parts = MPI.COMM_WORLD, 4
torch.manual_seed(3)
layers = [torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.GELU()) for _ in range(2 * comm.size)]
codes = np.random.default_rng(1).integers(0, 9, (parts, 5))
labels = np.random.default_rng(2).integers(0, 6, (parts, 5))
layers[0] = torch.nn.Embedding(9, 6)  # an embedding's input has no gradient


def loss(number, logits):
    total, _, delta = cross_entropy(logits, labels[number])
    return float(total), delta


for name in ("interleaved-zb", "zbv"):
    order = make(name, comm.size, parts)
    stages = {stage: TorchStage(layers[stage]) for stage, rank in order.rank_of.items() if rank == comm.rank}
    pipeline = Pipeline(comm, order, stages)
    again = pipeline.evaluate(lambda number: codes[number], loss)
    losses = pipeline(lambda number: codes[number], loss)
    pipeline.close()
    assert losses == again
    found = {stage: [each.grad for each in mine.module.parameters()] for stage, mine in stages.items()}
    for layer in layers:
        layer.zero_grad()
    whole = torch.nn.Sequential(*layers)(torch.from_numpy(codes.reshape(-1)))
    wanted = torch.nn.functional.cross_entropy(whole, torch.from_numpy(labels.reshape(-1)), reduction="sum")
    wanted.backward()
    for stage, gradients in found.items():
        for mine, parameter in zip(gradients, layers[stage].parameters(), strict=True):
            torch.testing.assert_close(mine, parameter.grad)
    if losses:
        np.testing.assert_allclose(sum(losses.values()), wanted.item(), rtol=1e-5)
    for layer in layers:
        layer.zero_grad()
print("equal")
