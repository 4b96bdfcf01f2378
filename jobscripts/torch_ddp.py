"""Train the model of torch_alone.py with DistributedDataParallel. This is an ordinary torchrun script for Gloo.

hpcdist run -n 2 -- python -m hpcdist.dropin jobscripts/torch_ddp.py
"""

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
x = torch.randn(4096, 20)
y = (x[:, :5].prod(dim=1) + 0.5 * x[:, 5:].sum(dim=1) > 0).long()
model = torch.nn.Sequential(torch.nn.Linear(20, 64), torch.nn.Tanh(), torch.nn.Linear(64, 2))
ddp = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
for epoch in range(5):
    for batch in torch.arange(rank, 4096, size).split(128 // size):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(ddp(x[batch]), y[batch]).backward()
        optimizer.step()
    if rank == 0:
        with torch.no_grad():
            print(f"epoch {epoch + 1}: loss {torch.nn.functional.cross_entropy(model(x), y):.4f}")
if rank == 0:
    print(f"{size} ranks, backend {dist.get_backend()}")
dist.destroy_process_group()
