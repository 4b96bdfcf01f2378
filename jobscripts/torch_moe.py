"""Fine-tune a mixture of experts from Transformers with LoRA. Each rank holds only its own experts.

    hpcdist run -n 2 -- python jobscripts/torch_moe.py MODEL OUT STEPS

MODEL is the name or folder of a Qwen-MoE, Mixtral or OLMoE. `from_pretrained("OUT/model")` loads the result.

An expert's layers are named gate_proj, up_proj and down_proj in all these models. DoRA cannot adapt them, because it
reads their weights. Each rank loads the whole model before it keeps its own experts, and `save` collects them all in
rank 0's host memory.

To use it in your own script, copy this file next to that script:

    from torch_moe import save, shard

    model = shard(AutoModelForCausalLM.from_pretrained(name))
    model = get_peft_model(model, LoraConfig(target_modules=["q_proj", "gate_proj", "up_proj", "down_proj"])).train()
    ddp = DistributedDataParallel(exclude_from_ddp(model))
    ...
    save(model, "out/model")
"""

import sys

import torch
import torch.distributed as dist
from mpi4py import MPI
from peft import LoraConfig, get_peft_model
from torch import nn
from transformers import AutoModelForCausalLM

import hpcdist
from hpcdist.adapters.torch_experts import ShardedExperts, exclude_from_ddp

comm = MPI.COMM_WORLD


class Expert(nn.Module):
    """One slice of a layer's 3-D parameters, as three linear layers that PEFT can adapt."""

    def __init__(self, fused, number):
        super().__init__()
        self.activation = fused.act_fn
        gate, up = fused.gate_up_proj[number].chunk(2)
        for name, weight in {"gate_proj": gate, "up_proj": up, "down_proj": fused.down_proj[number]}.items():
            linear = nn.Linear(*weight.T.shape, bias=False, device="meta")
            linear.weight = nn.Parameter(weight, weight.requires_grad)
            self.add_module(name, linear)

    def forward(self, x):
        """Apply the expert to some tokens."""
        return self.down_proj(self.activation(self.gate_proj(x)) * self.up_proj(x))


def mixtures(model):
    """Return the blocks that have experts."""
    return [block for block in model.modules() if "experts" in dict(block.named_children())]


def shard(model):
    """Replace each block's experts by `ShardedExperts`, which takes the same arguments."""
    for block in mixtures(model):
        fused = block.experts
        has_usual_gating = hasattr(fused, "_apply_gate") and fused._apply_gate.__name__ == "_default_apply_gate"
        if not has_usual_gating or fused.is_transposed or len(fused.state_dict()) != 2:
            raise ValueError(f"{type(fused).__name__} has biases, another layout or its own gating; adapt Expert to it")
        block.experts = ShardedExperts(Expert(fused, number) for number in range(len(fused.down_proj)))
    return model


def save(model, folder):
    """Collect the experts on rank 0, merge any adapters, and save the usual layout. This ends the model's use."""
    for block in mixtures(model.cpu()):
        for parameter in block.experts.parameters():
            parameter.data = torch.cat(comm.gather(parameter.data) or [parameter.data])  # all but one are empty
    if comm.rank == 0:
        model = model.merge_and_unload() if hasattr(model, "merge_and_unload") else model
        for block in mixtures(model):
            experts = [*block.experts.children()]
            gate_up = torch.stack([torch.cat([each.gate_proj.weight, each.up_proj.weight]) for each in experts])
            down = torch.stack([each.down_proj.weight for each in experts])
            block.experts = nn.ParameterDict({"gate_up_proj": gate_up, "down_proj": down})
        model.save_pretrained(folder)


def main(name, out, steps):
    """Train on counting sequences, in global batches of 12."""
    dist.init_process_group("hpcdist")
    torch.manual_seed(0)
    model = shard(AutoModelForCausalLM.from_pretrained(name))
    model = get_peft_model(model, LoraConfig(target_modules=["q_proj", "gate_proj", "up_proj", "down_proj"])).train()
    ddp = nn.parallel.DistributedDataParallel(exclude_from_ddp(model))  # after the last change to the model
    optimizer = torch.optim.SGD([each for each in ddp.parameters() if each.requires_grad], 0.1, momentum=0.9)
    run = hpcdist.Run(out, model=ddp, optimizer=optimizer)
    for step, _ in run.enumerate(range(int(steps))):
        tokens = (step + torch.arange(12 * 16).view(12, 16)[comm.rank :: comm.size]) % 100
        optimizer.zero_grad()
        (ddp(tokens, labels=tokens).loss * len(tokens) * comm.size / 12).backward()
        optimizer.step()
    save(model, f"{out}/model")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
