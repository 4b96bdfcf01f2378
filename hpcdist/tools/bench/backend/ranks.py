"""Rank program of `hpcdist bench backend`: time the same PyTorch code on hpcdist's backend and on Gloo."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from importlib.util import find_spec
from itertools import product
from typing import Any

import torch
import torch.distributed as dist
from mpi4py import MPI
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

from hpcdist.mpi.threads import threads_per_rank
from hpcdist.mpi.world import topology_of
from hpcdist.tools.bench.backend.report import (
    ALONE,
    CALLS,
    DECODING,
    NEED_MPI,
    OURS,
    SHARDED,
    THEIRS,
    TRAINER,
    TRAINING,
    BackendResult,
    BackendSection,
)
from hpcdist.tools.bench.harness import rank_results
from hpcdist.tools.bench.harness.rank_results import ResultCollector
from hpcdist.tools.bench.harness.sampling import rounds, timed
from hpcdist.train.inputs import open_data
from hpcdist.train.models import model_of
from hpcdist.train.resuming.reduction_order import execution
from hpcdist.train.settings.config import Config
from hpcdist.train.step.trainer import Trainer
from hpcdist.util.sampling import Spread
from hpcdist.util.sizes import format_bytes

SIZES = (4, 1 << 10, 1 << 16, 1 << 20, 1 << 24, 1 << 26)  # bytes
SAMPLE_BYTES, MOST_CALLS = 1 << 25, 100  # limits on the calls of one sample
BLOCKS, WIDTH = 12, 768
LEARNING_RATE = 1e-5

Groups = Mapping[str, Any]
Sample = Callable[[], tuple[float, float]]  # returns the seconds of one operation, and a checksum of its result


def _reduced(value: float, op: Any = dist.ReduceOp.MAX) -> float:
    dist.all_reduce(total := torch.tensor(value, dtype=torch.float64), op)
    return float(total)


def together(call: Callable[[], object]) -> float:
    """Time `call` after a barrier and return the slowest rank's seconds. Collective."""
    dist.barrier()
    return _reduced(timed(call))


def compare(operation: str, samples: Mapping[str, Sample], count: int) -> BackendResult:
    """Take `count` rounds of samples after a warm-up, and compare the backends' times and first results. Collective."""
    checksums = {variant: sample()[1] for variant, sample in samples.items()}
    agrees = not _reduced(not abs(checksums[OURS] - checksums[THEIRS]) <= 1e-3 * abs(checksums[THEIRS]))
    times = {variant: [seconds for seconds, _ in found] for variant, found in rounds(samples, range(count)).items()}
    ratio = Spread.of([ours / theirs for ours, theirs in zip(times[OURS], times[THEIRS], strict=True)])
    return BackendResult(operation, {variant: Spread.of(each) for variant, each in times.items()}, ratio, agrees)


# --- collectives ---


def _call_sample(name: str, nbytes: int, is_async: bool, group: Any) -> tuple[float, float]:
    part = max(1, nbytes // 4 // dist.get_world_size())
    lengths = {"all_reduce": [nbytes // 4], "all_gather_single": [part * dist.get_world_size(), part]}.get(name)
    calls = [
        [torch.full((length,), dist.get_rank() + 1.0) for length in lengths or (part, part * dist.get_world_size())]
        for _ in range(max(1, min(MOST_CALLS, SAMPLE_BYTES // nbytes)))
    ]
    function = getattr(dist, name)

    def run() -> None:
        for tensors in calls:
            if work := function(*tensors, group=group, async_op=is_async):
                work.wait()

    return together(run) / len(calls), calls[-1][0].double().sum().item()


def _calls(groups: Groups) -> Iterator[tuple[str, dict[str, Sample]]]:
    names = "all_reduce", "all_gather_single", "reduce_scatter_single"
    for is_async, name, nbytes in product((False, True), names, SIZES):
        samples = {variant: partial(_call_sample, name, nbytes, is_async, group) for variant, group in groups.items()}
        yield f"`{name}`, {format_bytes(nbytes)}{', `async_op`' * is_async}", dict(samples)


# --- tensor-parallel decoding ---


def _blocks(hidden: int) -> list[nn.Module]:
    torch.manual_seed(0)
    return [nn.Sequential(nn.Linear(WIDTH, hidden), nn.GELU(), nn.Linear(hidden, WIDTH)) for _ in range(BLOCKS)]


@torch.no_grad()
def _decode_sample(blocks: Sequence[nn.Module], group: Any) -> tuple[float, float]:
    def token() -> torch.Tensor:
        x = torch.ones(1, WIDTH)
        for block in blocks:
            y = block(x)
            if group:
                dist.all_reduce(y, group=group)
            x = x + y
        return x

    return together(lambda: [token() for _ in range(10)]) / 10, token().abs().sum().item()


def _decoding(groups: Groups) -> Iterator[tuple[str, dict[str, Sample]]]:
    shards = _blocks(4 * WIDTH // dist.get_world_size())
    variants = {ALONE: None, **groups}
    yield (
        "decoding, with `all_reduce`",
        {variant: partial(_decode_sample, shards, variants[variant]) for variant in variants},
    )
    samples: dict[str, Sample] = {}
    for variant, group in groups.items():
        # DTensor's caches would take two unnamed meshes for one, and use the first one's group for both.
        mesh = DeviceMesh.from_group(group, "cpu", mesh_dim_names=(variant,))
        plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
        blocks = [parallelize_module(each, mesh, plan) for each in _blocks(4 * WIDTH // mesh.size() * mesh.size())]
        samples[variant] = partial(_decode_sample, blocks, None)
    yield "decoding, with `parallelize_module`", samples


# --- training ---


def _fsdp(model: Any, process_group: Any) -> nn.Module:
    mesh = DeviceMesh.from_group(process_group, "cpu")
    for module in (*model.transformer.h, model):
        fully_shard(module, mesh=mesh, reshard_after_forward=False)
    return model


def _torch_sample(group: Any, sequences: int = 1, wrap: Callable[..., nn.Module] = DistributedDataParallel) -> Sample:
    from hpcdist.tools.bench.standalone import distilgpt2

    model = distilgpt2.model().train()
    own = distilgpt2.data(sequences)[0][dist.get_rank() :: dist.get_world_size()]
    tokens = torch.stack([sample["input_ids"] for sample in own])
    net = wrap(model, process_group=group) if group else model
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE, fused=True)
    losses = []

    def step() -> None:
        losses.append(loss := net(input_ids=tokens, labels=tokens).loss)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    step()  # DDP rebuilds its buckets in the second step, which is the warm-up
    return lambda: (together(step), _reduced(losses.pop().item(), dist.ReduceOp.AVG))


def _training(groups: Groups) -> Iterator[tuple[str, dict[str, Sample]]]:
    yield "training", {variant: _torch_sample(group) for variant, group in {ALONE: None, **groups}.items()}


def _trainer_sample(trainer: Trainer) -> Sample:
    rows = [trainer.step()[0]]

    def overlapping_step() -> tuple[float, float]:
        # A step completes the transfers of the previous one. Any pause between the two would hide that time.
        loss = trainer.step()[0].loss
        seconds = timed(trainer.step)
        trainer.updater.settle()
        return _reduced(seconds), loss

    if trainer.updater.defers_layers:
        trainer.updater.settle()
        return overlapping_step
    return lambda: (together(lambda: rows.append(trainer.step()[0])), rows[-1].loss)


def _trainer(groups: Groups, sharded: bool = False) -> Iterator[tuple[str, dict[str, Sample]]]:
    from hpcdist.tools.bench.standalone import distilgpt2

    comm, file = MPI.COMM_WORLD, distilgpt2.__file__
    optimizer: Any = {"optimizer": "adamw", "learning_rate": LEARNING_RATE, "policy": "constant", "weight_decay": 0.01}
    optimizer["split"] = sharded
    label = "`hpcdist train --shard-optimizer` vs. FSDP2" if sharded else "`hpcdist train`"
    wrap = _fsdp if sharded else partial(DistributedDataParallel, gradient_as_bucket_view=True)
    functions = ["short_steps"] if sharded else ["short_steps", "long_steps"]
    for function in functions:
        batch = len(getattr(distilgpt2, function)()[0])
        sequences = batch // comm.size
        config = Config(
            model=f"{file}:model", data=f"{file}:{function}", batch=batch, epochs=10**6, warmup=0, **optimizer
        )
        data, how = open_data(comm, config), execution(config, comm.size, threads_per_rank(comm), None)
        model = model_of(config, data, shards=comm.size, spans_nodes=len(set(topology_of(comm))) > 1)
        with closing(Trainer(comm, config, model, data, how)) as trainer:
            samples = {
                OURS: _trainer_sample(trainer),
                THEIRS: _torch_sample(groups[THEIRS], sequences, wrap),
            }
            yield f"{label}, {sequences * distilgpt2.TOKENS:,} tokens per rank", samples
            samples.clear()


WORKLOADS: dict[str, Callable] = {
    CALLS: _calls,
    DECODING: _decoding,
    TRAINING: _training,
    TRAINER: _trainer,
    SHARDED: partial(_trainer, sharded=True),
}


def work(found: ResultCollector[BackendSection], workloads: Sequence[str], most: int) -> None:
    """Create a process group of each backend, and compare them on the given workloads. Collective."""
    if dist.is_torchelastic_launched():  # each process is an MPI world of its own, which the backend does not use
        dist.init_process_group(OURS)
        found.out = None if dist.get_rank() else found.out
        workloads = [each for each in workloads if each not in NEED_MPI]
    else:
        torch.set_num_threads(threads_per_rank(found.comm))
        dist.init_process_group(OURS, init_method="mpi://")
    groups = {THEIRS: dist.new_group(backend=THEIRS), OURS: dist.group.WORLD}
    for workload in workloads:
        if workload in (TRAINING, TRAINER, SHARDED) and not find_spec("transformers"):
            found.part.missing.append(f"{workload} left out: it needs the package transformers")
            continue
        for operation, samples in WORKLOADS[workload](groups):
            found.part.rows.append(compare(operation, samples, most))
            found.write()
    found.write()
    dist.destroy_process_group()


if __name__ == "__main__":
    if not sys.flags.safe_path:
        del sys.path[0]  # in a checkout, Transformers would mistake the folder `kernels` for its optional package
    rank_results.main(work, BackendSection)
