"""Seeded shapes of a user's loop around `DistributedOptimizer` agree with torch.optim, also across a resume."""

import random
from contextlib import ExitStack

import numpy as np
import pytest
import torch
from mpi4py import MPI

from hpcdist import DistributedOptimizer, DistributedSampler
from hpcdist.checkpoint import Store

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
SAMPLES, EPOCHS, LAYERS = 25, 3, 4
PEERS = {
    "sgd": (torch.optim.SGD, {}),
    "momentum": (torch.optim.SGD, {"momentum": 0.9}),
    "nesterov": (torch.optim.SGD, {"momentum": 0.9, "nesterov": True}),
    "adam": (torch.optim.Adam, {}),
    "adamw": (torch.optim.AdamW, {}),
    "rmsprop": (torch.optim.RMSprop, {}),
}
# How a program holds its arrays, and the name of each.
NESTINGS = [
    (lambda leaves: {f"w{number}": leaf for number, leaf in enumerate(leaves)}, "w{}"),
    (list, "{}"),
    (lambda leaves: [(leaf,) for leaf in leaves], "{}/0"),
    (lambda leaves: {"layers": [{"w": leaf} for leaf in leaves]}, "layers/{}"),
]


class Loop:
    """Each layer is drawn to the mean of its targets. The last one serves only every fifth sample."""

    def __init__(self, seed):
        rng, numbers = random.Random(seed), np.random.default_rng(seed)
        self.dtype = rng.choice([np.float32, np.float64])
        shapes = [rng.choice([(3,), (2, 3), ()]) for _ in range(LAYERS)]
        self.initial = [numbers.normal(3, size=shape).astype(self.dtype) for shape in shapes]
        self.targets = [numbers.normal(size=(SAMPLES, *shape)).astype(self.dtype) for shape in shapes]
        self.batch = rng.choice([4, 6, 7])
        self.nest, self.name = rng.choice(NESTINGS)
        # The layers of each optimizer, and the batches per step. A second one may share a layer.
        self.groups = rng.choice(
            [[(range(4), 1)], [(range(2), 1), (range(2, 4), 3)], [(range(3), 1), (range(2, 4), 2)]]
        )
        self.kinds = [rng.choice([*PEERS]) for _ in self.groups]
        self.settings = {
            "weight_decay": rng.choice([0.0, 0.1]),
            "clip": rng.choice([0.0, 1.0]),
            "schedule": rng.choice(["constant", "cosine"]),
            "shard": rng.random() < 0.5,
            "bucket_bytes": rng.choice([1, 0]),
            "algorithm": rng.choice(["auto", "auto", "ring"]),
        }
        self.frozen_until = rng.choice([0, 5])  # the first layer
        self.skipped = set(rng.sample(range(1, 11), rng.choice([0, 3])))
        self.uses_ready = rng.random() < 0.5
        self.stop = rng.choice([number for number in range(2, 11) if number not in self.skipped])
        self.stop_at = rng.choice(["top", "middle", "bottom"])

    def sampler(self, comm):
        return DistributedSampler(comm, SAMPLES, self.batch, epochs=EPOCHS)

    def number_of(self, sampler):
        epoch, place = divmod(sampler.seen - 1, SAMPLES)
        return epoch * -(-SAMPLES // self.batch) + place // self.batch

    def gradient(self, layer, weight, indices, number):
        used = indices[indices % 5 == 0] if layer == LAYERS - 1 else indices
        if not len(used) or (layer == 0 and number < self.frozen_until):
            return None
        return np.asarray((weight - self.targets[layer][used]).sum(0) / len(indices), weight.dtype)

    def with_torch(self):
        tensors = [torch.tensor(array) for array in self.initial]
        optimizers = []
        for (layers, _), kind in zip(self.groups, self.kinds, strict=True):
            decay = self.settings["weight_decay"]
            groups = [{"params": [tensors[i]], "weight_decay": decay if tensors[i].ndim > 1 else 0} for i in layers]
            optimizers.append(PEERS[kind][0](groups, **PEERS[kind][1]))
        sampler = self.sampler(MPI.COMM_SELF)
        for number, indices in enumerate(sampler):
            progress = (sampler.seen - len(indices)) / sampler.total
            rate = 0.02 * ((1 + np.cos(np.pi * progress)) / 2 if self.settings["schedule"] == "cosine" else 1)
            for (layers, every), optimizer in zip(self.groups, optimizers, strict=True):
                if number in self.skipped or number % every:
                    continue
                for layer, group in zip(layers, optimizer.param_groups, strict=True):
                    gradient = self.gradient(layer, tensors[layer].numpy(), indices, number)
                    tensors[layer].grad = None if gradient is None else torch.tensor(gradient)
                    group["lr"] = rate
                if self.settings["clip"]:
                    torch.nn.utils.clip_grad_norm_([tensors[layer] for layer in layers], self.settings["clip"])
                optimizer.step()
        return np.concatenate([tensor.numpy().ravel() for tensor in tensors])

    def with_hpcdist(self, folder, stop=None):
        model = [array.copy() for array in self.initial]
        sampler = self.sampler(COMM)
        with ExitStack() as stack:
            optimizers = {}
            for (layers, every), kind in zip(self.groups, self.kinds, strict=True):
                weights = self.nest([model[layer] for layer in layers])
                has_matrix = any(model[layer].ndim > 1 for layer in layers)
                settings = self.settings if has_matrix else self.settings | {"weight_decay": 0.0}
                optimizer = DistributedOptimizer(COMM, weights, kind, 0.02, sampler=sampler, **settings)
                optimizers[every] = stack.enter_context(optimizer)
            store = stack.enter_context(Store(COMM, folder))
            state = {key: optimizer.state_dict() for key, optimizer in optimizers.items()}
            if store.restore_newest(state):
                for key, optimizer in optimizers.items():
                    optimizer.load_state_dict(state[key])
            for place in self.body(model, sampler, optimizers):
                if place == (self.stop_at, stop):
                    store.save(stop, {key: optimizer.state_dict() for key, optimizer in optimizers.items()}, {})
                    break
        return np.concatenate([array.ravel() for array in model])

    def body(self, model, sampler, optimizers):
        """Run the loop, and yield at each place where a program may save."""
        validation = DistributedSampler(COMM, 9, 4)
        for indices in sampler:
            number = self.number_of(sampler)
            yield "top", number
            for layers, every in self.groups:
                if number in self.skipped or number % every:
                    continue
                gradients = [self.gradient(layer, model[layer], indices, number) for layer in layers]
                uses_ready = self.uses_ready and COMM.rank != 1  # the ranks need not agree on that
                for place in reversed(range(len(layers))) if uses_ready else ():
                    gradient = {"w": gradients[place]} if "layers" in self.name else gradients[place]
                    optimizers[every].ready(self.name.format(place), gradient)
                if every == 1:
                    yield "middle", number
                optimizers[every].step(None if uses_ready else self.nest(gradients))
            if sampler.ends_epoch:
                assert COMM.allreduce(sum(map(len, validation))) == 9
            yield "bottom", number


@pytest.mark.parametrize("seed", [*range(16), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(16, 200))])
def test_loop(seed, shared_folder):
    loop = Loop(seed)
    whole = loop.with_hpcdist(shared_folder / "whole")
    np.testing.assert_allclose(whole, loop.with_torch(), atol=2e-5)
    assert loop.with_hpcdist(shared_folder / "cut", loop.stop).tobytes() != whole.tobytes()
    assert loop.with_hpcdist(shared_folder / "cut").tobytes() == whole.tobytes()
