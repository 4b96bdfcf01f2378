"""MPI job that compares the hpcdist adapter with DistributedDataParallel over Gloo. Prints "equal" on success."""

import sys
import tempfile
import warnings

import numpy as np
import torch
from mpi4py.MPI import COMM_WORLD as comm

from hpcdist.adapters.torch import Distributed


def model():
    torch.manual_seed(comm.rank)  # rank 0's parameters must overwrite those of the other ranks
    return torch.nn.Sequential(
        torch.nn.Linear(12, 40), torch.nn.BatchNorm1d(40), torch.nn.ReLU(), torch.nn.Linear(40, 3)
    )


def losses(trained, optimizer, wait=lambda: None, steps=30):
    found = []
    generator = torch.Generator().manual_seed(100 + comm.rank)
    for step in range(steps):
        x = torch.randn(16, 12, generator=generator)
        optimizer.zero_grad(set_to_none=step % 2 == 0)
        loss = torch.nn.functional.cross_entropy(trained(x), (x.sum(dim=1) > 0).long())
        loss.backward()
        wait()
        torch.nn.utils.clip_grad_norm_(trained.parameters(), 0.5)
        optimizer.step()
        found.append(loss.item())
    return found


store = comm.bcast(tempfile.mktemp() if comm.rank == 0 else None)
torch.distributed.init_process_group("gloo", init_method=f"file://{store}", rank=comm.rank, world_size=comm.size)
theirs = torch.nn.parallel.DistributedDataParallel(model())
wanted = losses(theirs, torch.optim.AdamW(theirs.parameters(), lr=0.01))
ours = model()
optimizer = torch.optim.AdamW(ours.parameters(), lr=0.01)
distributed = Distributed(comm, ours, optimizer, bucket_bytes=500)
found = losses(ours, optimizer, distributed.wait)
np.testing.assert_allclose(found, wanted, rtol=2e-3)
assert len({*comm.allgather(sum(each.double().sum().item() for each in ours.parameters()))}) == 1

# Gradient accumulation with two dtypes, an unused layer, and a layer that only the first pass uses.
mixed = torch.nn.ModuleDict(
    {
        "a": torch.nn.Linear(4, 4),
        "b": torch.nn.Linear(4, 4).bfloat16(),
        "idle": torch.nn.Linear(2, 2),
        "once": torch.nn.Linear(4, 1),
    }
)
together = Distributed(comm, mixed, torch.optim.SGD(mixed.parameters(), lr=1.0))
for number in (1, 2):
    x = torch.full((1, 4), float(comm.rank + 1))
    loss = mixed["b"](mixed["a"](x).bfloat16()).float().sum()
    if number == 1:
        with together.accumulating():
            (loss + mixed["once"](x).sum()).backward()
    else:
        loss.backward()
with warnings.catch_warnings(record=True) as said:
    warnings.simplefilter("always")
    together.wait()
assert sum("has no gradient for layer idle" in str(each.message) for each in said) == 2
assert torch.equal(mixed["b"].bias.grad, torch.full((4,), 2.0, dtype=torch.bfloat16))
assert not mixed["idle"].weight.grad.any()
assert torch.equal(mixed["once"].weight.grad, torch.full((1, 4), (comm.size + 1) / 2))
torch.distributed.destroy_process_group()
if comm.rank == 0:
    print("equal")
sys.stdout.flush()
