"""A small model in the style of Mixtral, whose experts are sharded or in one process. Expert 0 gets no token."""

import torch
from torch import nn

from hpcdist.adapters.torch_experts import ShardedExperts


class Expert(nn.Module):
    def __init__(self):
        super().__init__()
        self.gate, self.up, self.down = nn.Linear(8, 12), nn.Linear(8, 12), nn.Linear(12, 8)

    def forward(self, x):
        return self.down(nn.functional.silu(self.gate(x)) * self.up(x))


class AllExperts(nn.ModuleList):
    def forward(self, x, chosen, weights):
        return sum(expert(x) * (weights * (chosen == at)).sum(-1, keepdim=True) for at, expert in enumerate(self))


class Block(nn.Module):
    def __init__(self, comm, count):
        super().__init__()
        self.norm, self.keys, self.router = nn.LayerNorm(8), nn.Linear(8, 8, False), nn.Linear(8, count - 1, False)
        experts = [Expert() for _ in range(count)]
        self.experts = ShardedExperts(experts, comm) if comm else AllExperts(experts)

    def forward(self, x):
        x = x + nn.functional.scaled_dot_product_attention(x, self.keys(x), x, is_causal=True)
        scores, chosen = self.router(hidden := self.norm(x)).topk(2)
        return x + self.experts(hidden, chosen + 1, scores.softmax(-1))


def mixture(comm, counts=(5, 3)):
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(11, 8), *(Block(comm, count) for count in counts), nn.Linear(8, 11))


def loss_of(model, step, rank=0, size=1, lines=12, device="cpu"):
    """Return a rank's loss. The mean of the ranks' losses is that of the whole batch."""
    tokens = torch.randint(11, (lines, 6), generator=torch.Generator().manual_seed(step))[rank::size].to(device)
    logits = model(tokens[:, :-1]).flatten(0, 1).float()
    return nn.functional.cross_entropy(logits, tokens[:, 1:].flatten(), reduction="sum") * size / (5 * lines)
