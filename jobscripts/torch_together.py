"""Train the model of torch_alone.py with data parallelism: each rank processes a shard of every batch.

hpcdist run -n 4 -- python jobscripts/torch_together.py
"""

import torch
from mpi4py.MPI import COMM_WORLD as comm

from hpcdist.adapters.torch import Distributed

torch.manual_seed(0)
x = torch.randn(4096, 20)
y = (x[:, :5].prod(dim=1) + 0.5 * x[:, 5:].sum(dim=1) > 0).long()
model = torch.nn.Sequential(torch.nn.Linear(20, 64), torch.nn.Tanh(), torch.nn.Linear(64, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
Distributed(comm, model, optimizer)
for epoch in range(5):
    for batch in torch.arange(comm.rank, 4096, comm.size).split(128 // comm.size):
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(x[batch]), y[batch])
        loss.backward()
        optimizer.step()
    with torch.no_grad():
        print(f"epoch {epoch + 1}: loss {torch.nn.functional.cross_entropy(model(x), y):.4f}")
