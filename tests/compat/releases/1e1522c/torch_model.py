"""A user's PyTorch modules, loss and data set."""

import torch
from torch import nn


def cnn(sample_shape, classes):
    """With buffers, dropout and a frozen parameter."""
    height, width = sample_shape
    layers = [
        nn.Flatten(),
        nn.Unflatten(1, (1, height, width)),
        nn.Conv2d(1, 2, 3),
        nn.BatchNorm2d(2),
        nn.ReLU(),
        nn.Dropout(0.1),
    ]
    layers[2].bias.requires_grad_(False)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(2 * (height - 2) * (width - 2), classes))


def tied():
    """The first and the last layer share their weight, also across the stages of --pp 2."""
    first, last = nn.Linear(4, 4), nn.Linear(4, 4)
    last.weight = first.weight
    return nn.Sequential(first, nn.Tanh(), nn.Linear(4, 4), nn.Tanh(), last)


def huber(output, target):
    return nn.functional.huber_loss(output, target)


def data():
    x = torch.sin(torch.arange(640.0) ** 2 % 97).reshape(160, 4)
    pairs = torch.utils.data.TensorDataset(x, x.flip(1) / 2)
    return torch.utils.data.Subset(pairs, range(32, 160)), torch.utils.data.Subset(pairs, range(32))
