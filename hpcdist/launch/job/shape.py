"""Derive the ranks and their cores from what the user has asked the batch system for."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import click

from hpcdist.util.host.placement import physical_cores
from hpcdist.util.launcher_variables import BatchJob, gpu_count


class Shape(NamedTuple):
    """The ranks of a job."""

    counts: tuple[int, ...]  # on each node
    why: str  # the reason for the counts
    cores: int  # of each rank, as Slurm counts CPUs
    threads: int  # the default of OMP_NUM_THREADS
    is_placed: bool  # whether the counts are binding; otherwise the launcher spreads the ranks over the allocation
    is_overcommitted: bool  # whether a node has fewer cores than ranks

    @property
    def per_node(self) -> int:
        """The ranks on each node, or 0 if the nodes differ or the launcher decides."""
        return self.counts[0] if self.is_placed and len(set(self.counts)) == 1 else 0


def gpus_of(job: BatchJob) -> tuple[int, ...]:
    """Return the GPUs that a step gets on each node. An exclusive job holds more."""
    if job.gpus_of_nodes and (job.gpus or job.gpus_per_task):
        return job.gpus_of_nodes
    return (gpu_count(job.gpus) // job.nodes or job.gpus_per_node,) * job.nodes


def shape_of(job: BatchJob) -> Shape:
    """Return the ranks of `job`: the tasks that it asks for, or else one for each GPU, or else one for each node."""
    gpus = gpus_of(job)
    tasks = job.tasks or job.tasks_per_node * job.nodes
    if tasks == job.tasks_per_node * job.nodes > 0:
        return with_counts(job, [job.tasks_per_node] * job.nodes)
    # Slurm spreads --ntasks over the nodes without regard to their GPUs.
    by_gpus = [count * (job.tasks_per_gpu or 1) // (gpu_count(job.gpus_per_task) or 1) for count in gpus]
    if any(by_gpus) and tasks in (0, sum(by_gpus)):
        return with_counts(job, by_gpus, "" if job.tasks_per_gpu or job.gpus_per_task else "one per GPU")
    if not tasks:
        return with_counts(job, [1] * job.nodes, "one per node")
    spread = [len(range(node, tasks, job.nodes)) for node in range(min(tasks, job.nodes))]
    return with_counts(job, job.slots if sum(job.slots) == tasks else spread)._replace(is_placed=False)


def with_counts(job: BatchJob, counts: Sequence[int], why: str = "") -> Shape:
    """Divide the nodes' cores among `counts` ranks. Without `why`, the user chose these, and gets no more threads."""
    asked = job.cpus_per_task or job.cpus_per_gpu * sum(gpus_of(job)[: len(counts)]) // sum(counts)
    shares = (cpus // count for cpus, count in zip(job.cpus, counts, strict=False) if count)
    available = min(shares, default=asked or 1)
    cores = max(1, min(available, asked or available))
    return Shape(tuple(counts), why or "as requested", cores, cores if asked or why else 1, True, not available)


def on_first_nodes(shape: Shape, nodes: int) -> Shape:
    """Return the part of `shape` on its first `nodes` nodes."""
    if nodes > (has := len(shape.counts)):
        raise click.ClickException(f"{nodes} nodes are needed, but the job has {has}: raise --nodes of sbatch")
    if len(set(shape.counts)) > 1:
        raise click.ClickException("--nodes needs the same number of ranks on each node; give sbatch --ntasks-per-node")
    return shape._replace(counts=shape.counts[:nodes], is_placed=True)


def threads_per_core() -> int:
    """Return the hardware threads of this machine's cores, each of which Slurm may count as a CPU."""
    cpus = os.sched_getaffinity(0)
    return len(cpus) // len(physical_cores(cpus))


def warnings_about(shape: Shape, job: BatchJob, can_use_cores: bool = True) -> Iterator[str]:
    """Yield what the ranks leave idle on their nodes, or have to share."""
    gpus = (job.gpus_of_nodes or gpus_of(job))[: len(shape.counts)]
    if (idle := sum(gpus) - sum(map(min, gpus_of(job), shape.counts))) > 0:
        remedy = f"--ntasks-per-node={max(gpus)}" if max(gpus_of(job)) == max(gpus) else f"--gres=gpu:{max(gpus)}"
        if job.has_hint and job.tasks == job.nodes and not job.tasks_per_node:
            remedy += ", because with --hint, SLURM_HINT or --threads-per-core it asks for one task per node by itself"
        yield f"{idle} of {sum(gpus)} GPUs are idle, unless a rank uses several; give sbatch {remedy}"
    given = os.environ.get("OMP_NUM_THREADS", "")
    busy = min(shape.cores, max(shape.threads, int(given) if given.isdecimal() else 0))
    cpus = sum(job.cpus[: len(shape.counts)])
    idle = cpus - sum(shape.counts) * math.ceil(busy / threads_per_core()) * threads_per_core()
    if shape.is_overcommitted:
        yield "a node has fewer cores than ranks, so they share cores; ask for more, as with --cpus-per-gpu"
    elif can_use_cores and idle > 0:
        uneven = f"the nodes have {min(job.cpus)} to {max(job.cpus)}, so give --nodes and --ntasks-per-node"
        yield f"{idle} of {cpus} cores are idle; {uneven if len(set(job.cpus)) > 1 else 'raise --cpus-per-task'}"
    elif shape.cores < job.cpus_per_task:
        yield "Slurm has allocated --cpus-per-task for fewer tasks, so the ranks divide them; use --cpus-per-gpu"
