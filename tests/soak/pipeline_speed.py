"""A 1F1B step of a small Llama on 2 ranks, with `TorchStage` and with torch.distributed.pipelining on Gloo.

With both sides as arguments, their steps alternate and the times are compared. With one, its peak memory is printed.
"""

import os
import resource
import sys

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch_llama import as_sequential
from transformers import LlamaConfig, LlamaForCausalLM

RANK = int(os.environ["RANK"])
MICRO_BATCHES, PAIRS = 8, 14
TOKENS = torch.randint(2000, (32, 128), generator=torch.Generator().manual_seed(0))
TARGETS = TOKENS.roll(-1, 1)
MASK = torch.ones_like(TOKENS)
MASK[::2, 100:] = 0


class Half(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        sizes = {"hidden_size": 256, "intermediate_size": 704, "num_hidden_layers": 8, "num_attention_heads": 4}
        layers = as_sequential(LlamaForCausalLM(LlamaConfig(vocab_size=2000, **sizes)))
        self.layers = layers[5:] if RANK else layers[:5]

    def forward(self, x, mask):
        return self.layers((x, mask) if RANK else {"input_ids": x, "attention_mask": mask})


def loss_of(logits, targets):
    return nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def with_torch(module):
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    dist.init_process_group("gloo")
    schedule = Schedule1F1B(PipelineStage(module, RANK, 2, torch.device("cpu")), MICRO_BATCHES, loss_fn=loss_of)
    return lambda: schedule.step(target=TARGETS, return_outputs=False) if RANK else schedule.step(TOKENS, MASK)


def with_hpcdist(module):
    from mpi4py import MPI

    from hpcdist.adapters.torch_stage import TorchStage
    from hpcdist.parallel.pipeline.run import Pipeline
    from hpcdist.parallel.pipeline.schedules import make

    pipeline = Pipeline(MPI.COMM_WORLD, make("1f1b", 2, MICRO_BATCHES), {RANK: TorchStage(module, tied={})})

    def feed(number):
        return tuple(tensor.chunk(MICRO_BATCHES)[number].numpy() for tensor in (TOKENS, MASK))

    def loss(number, output):
        logits = torch.from_numpy(output).requires_grad_()
        value = loss_of(logits, TARGETS.chunk(MICRO_BATCHES)[number]) / MICRO_BATCHES
        value.backward()
        return value.item(), logits.grad.numpy()

    return lambda: pipeline(feed, loss)


def step_of(side):
    module = Half()
    passes = {"hpcdist": with_hpcdist, "torch": with_torch}[side](module)
    optimizer = torch.optim.AdamW(module.parameters())

    def step():
        passes()
        optimizer.step()
        optimizer.zero_grad()

    return step


def main(sides):
    steps = {side: step_of(side) for side in sides}
    for step in [*steps.values()] * 2:
        step()
    if len(sides) == 1:
        print(f"{sides[0]}, rank {RANK}: peak memory {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10} MiB")
        return
    from mpi4py import MPI  # only here, so that it does not count as PyTorch's memory

    from hpcdist.sweep.timing import paired

    first, second = paired(MPI.COMM_WORLD, steps, PAIRS, fill=0).values()
    if RANK == 0:
        low, median, high = np.percentile(first / second, (25, 50, 75))
        print(f"{' / '.join(sides)}: {median:.2f} (quartiles {low:.2f}-{high:.2f}) of {np.median(second):.2f} s")


if __name__ == "__main__":
    main(sys.argv[1:])
