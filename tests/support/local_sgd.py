"""A model with buffers of each kind, and local SGD and DiLoCo in plain PyTorch."""

import torch
from mpi4py import MPI
from torch import nn

from hpcdist.checkpoint import committed, inspect, read
from hpcdist.sgd.order import Sampler
from hpcdist.train import run as life_cycle
from support.training import train

SETTINGS = {
    "model": f"{__file__}:cnn",
    "data": f"{__file__}:images",
    "batch": 24,
    "epochs": 2,
    "warmup": 0,
    "policy": "constant",
    "optimizer": "momentum",
    "learning_rate": 0.05,
    "weight_decay": 0.0,
    "seed": 5,
    "checkpoint_every": 4,
    "rules": "steps=2,inner=1",
}


class Centre(nn.Module):
    """Unlike BatchNorm, it uses its running mean in training too."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(48))
        self.register_buffer("floor", torch.full((48,), -torch.inf))

    def forward(self, x):
        if self.training:
            self.mean = self.mean.lerp(x.detach().float().mean(0), 0.5)
        return x.maximum(self.floor) - self.mean


def cnn():
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(1, 3, 3), nn.BatchNorm2d(3), nn.Tanh(), nn.Flatten(), Centre(), nn.Linear(48, 4))


def images():
    x = torch.randn(120, 1, 6, 6, generator=torch.Generator().manual_seed(0))
    samples = [(each, int(each.flatten()[:4].argmax())) for each in x]
    return samples[:96], samples[96:]


def reference(preset, workers, passes=1):
    """Return the final state dict of a run with `SETTINGS`."""
    x, y = torch.utils.data.default_collate(images()[0])
    server, models = cnn(), [cnn() for _ in range(workers)]
    options = {"lr": 0.9, "momentum": 0.8, "nesterov": True} if preset == "diloco" else {"lr": 1.0}
    outer = torch.optim.SGD(server.parameters(), **options)
    inners = [torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9) for model in models]
    for first in range(0, 8, 2):
        for worker, (model, inner) in enumerate(zip(models, inners, strict=True)):
            model.load_state_dict(server.state_dict())
            for step in (first, first + 1):
                inner.zero_grad()
                for part in Sampler(96, 5).indices(24 * step, 24).reshape(workers, passes, -1)[worker].tolist():
                    (nn.functional.cross_entropy(model(x[part]), y[part]) / passes).backward()
                inner.step()
        for name, tensor in server.state_dict(keep_vars=True).items():
            mean = sum(model.state_dict()[name] for model in models) / workers
            if tensor.requires_grad:
                tensor.grad = tensor.detach() - mean
            else:
                tensor.copy_(mean)
        outer.step()
    return server.state_dict()


def final_state(out):
    """Return the state dict in the last checkpoint of a run."""
    arrays = read(inspect(committed(out / "checkpoints")[-1]))
    parts = ((*name.split("/", 1), values) for name, values in arrays.items() if "/" in name)
    return {name: torch.tensor(values) for kind, name, values in parts if kind in ("parameters", "buffers")}


def assert_resumes_and_replays(shared, **settings):
    """Resume the run in `shared` from its middle, and replay both launches with all workers on one rank."""
    world = MPI.COMM_WORLD
    train(shared / "resumed", **settings, resume=str(committed(shared / "run" / "checkpoints")[-2]))
    expected = final_state(shared / "resumed")
    pair = world.Split(world.rank < 2)
    if world.rank < 2:
        replay = {"replay": str(shared / "resumed" / "decisions.jsonl"), "out": str(shared / "again")}
        life_cycle.train(pair, replay | {name: settings[name] for name in ("model", "data")})
    pair.Free()
    world.Barrier()
    torch.testing.assert_close(final_state(shared / "again"), expected, rtol=0, atol=0)
