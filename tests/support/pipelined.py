"""A user's modules for pipelines on CPUs and GPUs. An epoch of batches of 48 ends with empty micro-batches."""

CODE = """
import torch
from torch import nn

def data():
    generator = torch.Generator().manual_seed(0)
    lines = [torch.randint(1, 12, (2 + number % 5,), generator=generator) for number in range(110)]
    samples = [{"input_ids": x, "attention_mask": torch.ones_like(x), "labels": int(x[0]) % 3} for x in lines]
    return samples[:98], samples[98:]

class Embed(nn.Embedding):
    def forward(self, batch):
        hidden = super().forward(batch["input_ids"])
        mask = batch["attention_mask"]
        return hidden, mask == 0, hidden, mask.float()  # a skip connection, and two values without a gradient

class Block(nn.Linear):
    def forward(self, values):
        hidden, is_padding, skipped, weights = values
        scores = (hidden @ hidden.mT / 8).masked_fill(is_padding[:, None], -1e4)
        return hidden + super().forward(scores.softmax(2) @ hidden).tanh(), is_padding, skipped, weights

class Head(nn.Linear):
    def forward(self, values):
        hidden, _, skipped, weights = values
        return super().forward(((hidden + skipped) * weights[..., None]).sum(1) / 4)

def masked():
    return nn.Sequential(Embed(12, 8), *(Block(8, 8) for _ in range(7)), Head(8, 3))

def fine_tuned():
    model = masked()
    model[:-2].requires_grad_(False)
    return model

def frozen_end():
    model = masked()
    model[2:].requires_grad_(False)
    return model

class First(nn.Embedding):
    def forward(self, batch):
        return super().forward(batch["input_ids"][:, 0]) * (1 + 1j)

class Last(nn.Linear):
    def forward(self, x):
        return super().forward(x.abs())

def complex_boundary():
    return nn.Sequential(First(12, 4), *(nn.Linear(4, 4, dtype=torch.cfloat) for _ in range(7)), Last(4, 3))
"""
