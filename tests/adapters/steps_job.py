"""MPI job that checks training loops other than one backward pass per optimizer step. Prints "equal" on success."""

import sys
import warnings

import torch
from mpi4py.MPI import COMM_WORLD as comm

from hpcdist.adapters.torch import Distributed
from hpcdist.errors import AgreedError

model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
distributed = Distributed(comm, model, optimizer)


def backward():
    optimizer.zero_grad()
    loss = (model(torch.full((2, 3), comm.rank + 1.0)) ** 2).mean()
    loss.backward()
    return loss


def copies():
    """Return the number of distinct models across the ranks."""
    return len({*comm.allgather(tuple(model.weight.flatten().tolist()))})


def changed(step):
    """Return whether `step` changes the model and leaves it identical on all ranks."""
    before = model.weight.detach().clone()
    step()
    return copies() == 1 and not torch.equal(model.weight, before)


# The last rank has an empty batch.
with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    if comm.rank < comm.size - 1 or comm.size == 1:
        backward()
    assert changed(optimizer.step)

# A closure computes the gradients inside the optimizer step.
assert changed(lambda: optimizer.step(backward))
assert changed(lambda: optimizer.step(closure=backward))

# Every backward pass runs under accumulating(), so none starts the all-reduce.
with distributed.accumulating():
    backward()
assert changed(optimizer.step)

# The model can be wrapped again after close(). Once closed, the ranks train independently.
distributed.close()
distributed = Distributed(comm, model, optimizer)
backward()
assert changed(optimizer.step)
distributed.close()
backward()
optimizer.step()
assert copies() == comm.size

# Models that differ between ranks are rejected.
said = ""
try:
    Distributed(comm, torch.nn.Linear(3 + (comm.rank == 1), 1), optimizer)
except AgreedError as error:
    said = str(error)
assert said.startswith("weight must be the same on all ranks, but rank") == (comm.size > 1), said
assert "bias" not in said
if comm.rank == 0:
    print("equal")
sys.stdout.flush()
