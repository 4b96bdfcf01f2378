"""`hpcdist bench backend`: the torch.distributed backend and `hpcdist train`, compared with PyTorch on Gloo."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any

import numpy as np

from hpcdist.errors import AgreedError
from hpcdist.sweep.timing import Ranks, paired
from hpcdist.tools.bench import distilgpt2
from hpcdist.tools.bench.harness import options
from hpcdist.tools.bench.harness.jobs import Measure, measure_on, rows_of
from hpcdist.tools.bench.harness.launch import LocalMachine, Place, cluster, place_of, under_torchrun
from hpcdist.tools.bench.harness.peers import Peer, require_gloo
from hpcdist.tools.bench.harness.report import ABOUT, PAIRED, Report, Row, benchmark, milliseconds, ratio
from hpcdist.tools.cluster import plan
from hpcdist.util.parameters import reported
from hpcdist.util.sizes import format_bytes, plural

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.train.step.trainer import Trainer

METHOD = f"""{PAIRED}

One job has a process group of each backend, with default settings. Before the timing, their results must agree up to
rounding. An MPI launcher starts the ranks, except in the sections that name torchrun, which do not use MPI. If there is
a CPU for each virtual host, its rank is pinned to that CPU, and MPI does not yield when idle.

- **Collectives** are `torch.distributed` calls on float32 tensors that no earlier call has seen. The size is that of
  the whole tensor, rounded up to one element per rank. With `async_op`, `wait()` follows the call.
- **Decoding** passes one token through 12 MLP blocks of GPT-2's size (768 x 3072), split by columns and then by rows.
- **DDP** is a DistributedDataParallel step of `{distilgpt2.NAME}` with fused AdamW.
- **`hpcdist train`** is a step of that model in hpcdist's own trainer, in float32 and without clipping, compared with
  DDP on Gloo with fused AdamW and `gradient_as_bucket_view`. Both use the same threads, and neither loads data.
- **`hpcdist train --shard-optimizer`** is compared with FSDP2 on Gloo: `fully_shard` on each block and on the model,
  with fused AdamW and `reshard_after_forward=False`, which saves an all-gather. hpcdist's all-gather continues into the
  next step, so its timed step directly follows an untimed one, without a barrier. Gloo's reduce-scatter sends as
  much as an all-reduce, so a second row gives FSDP2 one of point-to-point messages. A third has unsharded DDP."""

OURS, GLOO, ALONE = "hpcdist", "Gloo", "no communication"
WITHOUT_MPI = ("calls", "decoding", "training")
DDP, FSDP, FSDP_P2P = "DDP", "FSDP2", "FSDP2 with a point-to-point reduce-scatter"
# The workloads of `hpcdist train`: the data's function in `distilgpt2`, whether to shard the optimizer, and the peers.
TRAINERS = {
    "trainer": ("short_steps", False, (DDP,)),
    "long-steps": ("long_steps", False, (DDP,)),
    "sharded": ("short_steps", True, (FSDP, FSDP_P2P, DDP)),
}
SAMPLE_BYTES, MOST_CALLS = 1 << 25, 100  # limits on the collectives of one sample
BLOCKS, WIDTH, DECODED_TOKENS = 12, 768, 10
LEARNING_RATE = 1e-5

Groups = Mapping[str, Any]  # the process group of each backend


class _TorchRanks:
    """The default process group, as the timer's communicator."""

    def Barrier(self) -> None:
        import torch.distributed as dist

        dist.barrier()

    def allgather(self, value: Any, /) -> list[Any]:
        import torch.distributed as dist

        values = [None] * dist.get_world_size()
        dist.all_gather_object(values, value)
        return values


def rows(comm: MPI.Intracomm | None, workloads: Sequence[str], sizes: Sequence[int], rounds: int) -> Iterator[Row]:
    """Yield the rows of the `workloads`. Under torchrun, `comm` is None."""
    import torch
    import torch.distributed as dist

    if comm is None:
        dist.init_process_group(OURS)
    else:
        from hpcdist.mpi.threads import threads_per_rank

        torch.set_num_threads(threads_per_rank(comm))
        dist.init_process_group(OURS, init_method="mpi://")
    yield {ABOUT: f"torch {torch.__version__}"}
    groups = {GLOO: dist.new_group(backend="gloo"), OURS: dist.group.WORLD}
    if "calls" in workloads:
        names = "all_reduce", "all_gather_single", "reduce_scatter_single"
        for is_async, name, nbytes in product((False, True), names, sizes):
            yield _collective(groups, name, nbytes, is_async, rounds)
    if "decoding" in workloads:
        yield from _decoding(groups, rounds)
    if "training" in workloads:
        yield _training(groups, rounds)
    for workload, (data, is_sharded, peers) in TRAINERS.items():
        if workload in workloads and comm is not None:
            for peer in peers:
                yield _trainer(comm, groups[GLOO], data, is_sharded, peer, rounds)
    dist.destroy_process_group()


def compare(
    ranks: Ranks,
    operation: str,
    cases: Mapping[str, Callable[[], Any]],
    rounds: int,
    calls: int = 1,
    warm_up: Callable[[str], object] | None = None,
    before: Callable[[str], object] | None = None,
) -> Row:
    """Check that the results of hpcdist and Gloo agree, and then time all cases. Collective.

    Args:
        ranks: The ranks.
        operation: The row's name.
        cases: Calls that return a number or a tensor.
        rounds: The number of samples of each case.
        calls: The number of operations in one call of a case.
        warm_up: Is called with a case's name before the call that is checked.
        before: Is called with a case's name before each of its samples.
    """
    checksums = {}
    for name, case in cases.items():
        if warm_up:
            warm_up(name)
        checksums[name] = fmean(ranks.allgather(np.abs(np.asarray(case())).sum(dtype=float)))
    if not math.isclose(checksums[OURS], checksums[GLOO], rel_tol=1e-3):  # on all ranks alike, also without MPI
        raise AgreedError(f"{operation}: the result's checksum is {checksums[OURS]}, Gloo's {checksums[GLOO]}")
    times = paired(ranks, cases, rounds, fill=0, before=before)
    columns = {name: milliseconds(times[name] / calls) if name in times else "" for name in (ALONE, GLOO, OURS)}
    return {"operation": operation, **columns, "ratio": ratio(times[OURS], times[GLOO])}


def _collective(groups: Groups, name: str, nbytes: int, is_async: bool, rounds: int) -> Row:
    import torch
    import torch.distributed as dist

    function = getattr(dist, name)
    part = max(1, nbytes // 4 // dist.get_world_size())
    whole = part * dist.get_world_size()
    lengths = {"all_reduce": [nbytes // 4], "all_gather_single": [whole, part], "reduce_scatter_single": [part, whole]}
    calls = max(1, min(MOST_CALLS, SAMPLE_BYTES // nbytes))
    arguments: list[list[Any]] = []

    def allocate(_: str) -> None:
        arguments.clear()
        for _call in range(calls):
            arguments.append([torch.full((length,), dist.get_rank() + 1.0) for length in lengths[name]])

    def run(group: Any) -> Any:
        for tensors in arguments:
            if work := function(*tensors, group=group, async_op=is_async):
                work.wait()
        return arguments[-1][0]

    operation = f"`{name}`, {format_bytes(nbytes)}" + (", `async_op`" if is_async else "")
    cases = {backend: partial(run, group) for backend, group in groups.items()}
    return compare(_TorchRanks(), operation, cases, rounds, calls, warm_up=allocate, before=allocate)


def _decoding(groups: Groups, rounds: int) -> Iterator[Row]:
    import torch
    import torch.distributed as dist
    from torch import nn
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    def blocks_of(hidden: int) -> list[nn.Module]:
        torch.manual_seed(0)
        return [nn.Sequential(nn.Linear(WIDTH, hidden), nn.GELU(), nn.Linear(hidden, WIDTH)) for _ in range(BLOCKS)]

    def decode(blocks: Sequence[nn.Module], group: Any) -> torch.Tensor:
        with torch.no_grad():
            for _ in range(DECODED_TOKENS):
                x = torch.ones(1, WIDTH)
                for block in blocks:
                    y = block(x)
                    if group:
                        dist.all_reduce(y, group=group)
                    x = x + y
        return x

    own_columns = 4 * WIDTH // dist.get_world_size()
    shards = blocks_of(own_columns)
    cases = {name: partial(decode, shards, group) for name, group in {ALONE: None, **groups}.items()}
    yield compare(_TorchRanks(), "decoding, with `all_reduce`", cases, rounds, DECODED_TOKENS)

    cases = {}
    for name, group in groups.items():
        # DTensor's caches would take two unnamed meshes for one, and use the first one's group for both.
        mesh = DeviceMesh.from_group(group, "cpu", mesh_dim_names=(name,))
        styles = {"0": ColwiseParallel(), "2": RowwiseParallel()}
        blocks = [parallelize_module(block, mesh, styles) for block in blocks_of(own_columns * mesh.size())]
        cases[name] = partial(decode, blocks, None)
    yield compare(_TorchRanks(), "decoding, with `parallelize_module`", cases, rounds, DECODED_TOKENS)


def _training(groups: Groups, rounds: int) -> Row:
    from torch.nn.parallel import DistributedDataParallel

    steps = {ALONE: _torch_step(lambda model: model, 1)}
    for name, group in groups.items():
        steps[name] = _torch_step(partial(DistributedDataParallel, process_group=group), 1)
    operation = f"DDP, {distilgpt2.TOKENS} tokens per rank"
    # DDP rebuilds its buckets in the second step, whose loss also depends on the first update.
    return compare(_TorchRanks(), operation, steps, rounds, warm_up=lambda name: steps[name]())


def _torch_step(wrap: Callable[[Any], Any], sequences: int) -> Callable[[], Any]:
    """Return a function that makes one training step of the wrapped model, and returns this rank's loss."""
    import torch
    import torch.distributed as dist

    own = distilgpt2.data(sequences)[0][dist.get_rank() :: dist.get_world_size()]
    tokens = torch.stack([sample["input_ids"] for sample in own])
    model = wrap(distilgpt2.model().train())
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE, fused=True)

    def step() -> torch.Tensor:
        loss = model(input_ids=tokens, labels=tokens).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss.detach()

    return step


class _PointToPointReduceScatter:
    """A reduce-scatter for FSDP2's `set_custom_reduce_scatter`, which sends each chunk only to its owner."""

    def allocate(self, size: Sequence[int], *, dtype: Any, device: Any) -> Any:
        import torch

        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor: Any, input_tensor: Any, group: Any, op: Any, async_op: bool = False) -> None:
        import torch
        import torch.distributed as dist

        rank, size = group.rank(), group.size()
        chunks = input_tensor.chunk(size)
        total = chunks[rank]
        for distance in range(1, size):
            target, source = (rank + distance) % size, (rank - distance) % size
            incoming = output_tensor if distance == 1 else torch.empty_like(output_tensor)
            receive = dist.irecv(incoming, group=group, group_src=source)
            send = dist.isend(chunks[target], group=group, group_dst=target)
            for work in filter(None, (receive, send)):
                work.wait()
            total = torch.add(total, incoming, out=output_tensor)
        if op == dist.ReduceOp.AVG:
            output_tensor /= size


def _fsdp(model: Any, group: Any, is_point_to_point: bool) -> Any:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    mesh = DeviceMesh.from_group(group, "cpu")
    for module in (*model.transformer.h, model):
        fully_shard(module, mesh=mesh, reshard_after_forward=False)
        if is_point_to_point:
            module.set_custom_reduce_scatter(_PointToPointReduceScatter())
    return model


class _BackToBackSteps(_TorchRanks):
    """Ranks whose step completes the transfers of the previous step. A barrier between the two would hide that time."""

    def __init__(self, trainer: Trainer) -> None:
        self.trainer = trainer

    def before(self, name: str) -> None:
        super().Barrier()
        if name == OURS:
            self.trainer.step()

    def Barrier(self) -> None:
        pass

    def allgather(self, value: Any, /) -> list[Any]:
        self.trainer.updater.settle()  # the last transfers must not slow Gloo's sample
        return super().allgather(value)


def _trainer(comm: MPI.Intracomm, gloo: Any, function: str, is_sharded: bool, peer: str, rounds: int) -> Row:
    from torch.nn.parallel import DistributedDataParallel

    from hpcdist.mpi.threads import threads_per_rank
    from hpcdist.mpi.world import topology_of
    from hpcdist.train.inputs import open_data
    from hpcdist.train.models import model_of
    from hpcdist.train.resuming.reduction_order import execution
    from hpcdist.train.settings.config import Config
    from hpcdist.train.step.trainer import Trainer

    sequences = len(getattr(distilgpt2, function)()[0]) // comm.size
    config = Config(
        model=f"{distilgpt2.__file__}:model",
        data=f"{distilgpt2.__file__}:{function}",
        batch=sequences * comm.size,
        epochs=10**6,
        optimizer="adamw",
        learning_rate=LEARNING_RATE,
        policy="constant",
        warmup=0,
        weight_decay=0.01,
        split=is_sharded,
    )
    wrap: Callable[[Any], Any] = partial(DistributedDataParallel, process_group=gloo, gradient_as_bucket_view=True)
    if peer != DDP:
        wrap = partial(_fsdp, group=gloo, is_point_to_point=peer == FSDP_P2P)
    label = "`hpcdist train --shard-optimizer`" if is_sharded else "`hpcdist train`"
    operation = f"{label} and {peer}, {sequences * distilgpt2.TOKENS:,} tokens per rank"
    with open_data(comm, config) as data:
        model = model_of(config, data, shards=comm.size, spans_nodes=len(set(topology_of(comm))) > 1)
        how = execution(config, comm.size, threads_per_rank(comm), None)
        with closing(Trainer(comm, config, model, data, how)) as trainer:
            steps = {OURS: lambda: trainer.step()[0].loss, GLOO: _torch_step(wrap, sequences)}
            run = partial(compare, operation=operation, cases=steps, rounds=rounds, warm_up=lambda name: steps[name]())
            if trainer.updater.defers_layers:
                ranks = _BackToBackSteps(trainer)
                return run(ranks, before=ranks.before)
            return run(_TorchRanks())


def _job(measure: Measure, ranks: int, place: Place, peer: Peer, has_mpi: bool) -> Iterator[Row]:
    return rows_of(measure, ranks, place.ranks if has_mpi else partial(under_torchrun, place), peer, has_mpi)


def _job_on_hosts(measure: Measure, links: plan.Network, peer: Peer, has_mpi: bool) -> Iterator[Row]:
    with cluster(f"bench{os.getpid()}", links) as hosts:
        hosts.pins_ranks = True
        yield from _job(measure, len(links.hosts), hosts, peer, has_mpi)


@benchmark("backend", "backend", "The torch.distributed backend and the trainer, compared with Gloo", METHOD)
@options.TORCH
@options.only((*WITHOUT_MPI, *TRAINERS), "Comma-separated workloads. All but calls and decoding need Transformers.")
@options.sizes("4,1KiB,64KiB,1MiB,16MiB,64MiB")
@options.local_ranks("2")
@options.virtual_hosts("0")
@options.rate("1gbit")
@options.rounds(5, "Number of samples of each operation.")
def command(
    report: Report,
    torch: Path,
    only: Sequence[str],
    sizes: Sequence[int],
    ranks: Sequence[int],
    hosts: Sequence[int],
    rate: int,
    rounds: int,
) -> None:
    """Compare hpcdist with Gloo in PyTorch's collectives, tensor-parallel decoding and training steps.

    Virtual hosts cannot download distilgpt2, so run a training workload on local ranks first.
    """
    peer = require_gloo(torch)
    networks = [reported(ValueError)(plan.network)(count, rate) for count in filter(None, hosts)]
    measure = partial(rows, workloads=only, sizes=sizes, rounds=rounds)
    measure_on(report, measure, ranks, peer=peer)
    for links in networks:
        report.add(f"{len(links.hosts)} hosts, {place_of(links)}", _job_on_hosts(measure, links, peer, True))
    if set(only) & set(WITHOUT_MPI):
        for count in filter(None, ranks):
            report.add(f"{plural(count, 'rank')}, torchrun", _job(measure, count, LocalMachine(), peer, False))
        for links in networks:
            name = f"{len(links.hosts)} hosts, {place_of(links)}, torchrun"
            report.add(name, _job_on_hosts(measure, links, peer, False))
