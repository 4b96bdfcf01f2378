"""The `hpcdist bench` command group and its table of lazily imported subcommands."""

from __future__ import annotations

import click

from hpcdist.util.lazy_group import LazyGroup

SUBCOMMANDS = {
    "calls": (
        "hpcdist.tools.bench.allreduce.patterns:command",
        "Compare blocking calls in common patterns with MPI and Gloo.",
    ),
    "node": (
        "hpcdist.tools.bench.allreduce.node:command",
        "Compare single-node all-reduce with MPI libraries and Gloo.",
    ),
    "network": (
        "hpcdist.tools.bench.allreduce.network:command",
        "Measure all-reduce link utilization on virtual hosts.",
    ),
    "algorithms": (
        "hpcdist.tools.bench.allreduce.algorithms:command",
        "Compare each all-reduce algorithm with MPI_Allreduce.",
    ),
    "halves": (
        "hpcdist.tools.bench.allreduce.half_precision:command",
        "Compare float16 and bfloat16 all-reduce with float32.",
    ),
    "addresses": (
        "hpcdist.tools.bench.allreduce.addresses:command",
        "Measure how buffer alignment affects all-reduce time.",
    ),
    "commits": ("hpcdist.tools.bench.allreduce.commits:command", "Compare all-reduce time with an earlier git commit."),
    "overlap": (
        "hpcdist.tools.bench.overlap.report:command",
        "Measure the overlap of all-reduce with computation.",
    ),
    "reproducible": ("hpcdist.tools.bench.reproducible.report:command", "Measure the cost of reproducible results."),
    "gpu": ("hpcdist.tools.bench.gpu.report:command", "Measure all-reduce of device buffers on local GPUs."),
    "kernels": ("hpcdist.tools.bench.kernels:command", "Measure the memory bandwidth of each CUDA kernel."),
    "checkpoints": (
        "hpcdist.tools.bench.checkpoints.report:command",
        "Compare checkpoint I/O with h5py, PyTorch and plain files.",
    ),
    "crash": ("hpcdist.tools.bench.crash.report:command", "Kill training runs at random and verify that they resume."),
    "faults": ("hpcdist.tools.bench.faults.report:command", "Measure recovery from rank and host failures."),
    "asynchrony": (
        "hpcdist.tools.bench.asynchrony.report:command",
        "Compare asynchronous presets with stragglers and failures.",
    ),
    "gradients": (
        "hpcdist.tools.bench.gradients.report:command",
        "Measure the overlap of gradient communication and compute.",
    ),
    "compression": (
        "hpcdist.tools.bench.compression.report:command",
        "Measure gradient compression on slow links.",
    ),
    "backend": ("hpcdist.tools.bench.backend.report:command", "Compare the torch.distributed backend with Gloo."),
    "ddp": ("hpcdist.tools.bench.ddp.report:command", "Compare the PyTorch adapter with DistributedDataParallel."),
    "simulator": (
        "hpcdist.tools.bench.simulator.report:command",
        "Validate the simulator against measurements and formulas.",
    ),
    "accuracy": (
        "hpcdist.tools.bench.simulator.accuracy:command",
        "Compare the simulator with published cluster measurements.",
    ),
    "pipelines": (
        "hpcdist.tools.bench.pipelines.report:command",
        "Compare measured and simulated pipeline schedules.",
    ),
    "mesh": ("hpcdist.tools.bench.mesh.report:command", "Measure combined data, pipeline and expert parallelism."),
    "experts": ("hpcdist.tools.bench.experts.report:command", "Compare MoE dispatch and combine with all-to-all."),
    "training": (
        "hpcdist.tools.bench.training.report:command",
        "Compare the accuracy of optimizers, LR schedules and codecs.",
    ),
    "networks": (
        "hpcdist.tools.bench.networks.report:command",
        "Measure step time with shared or separate storage networks.",
    ),
    "replicas": ("hpcdist.tools.bench.replicas.report:command", "Measure the overhead of replicated all-reduce."),
    "controller": (
        "hpcdist.tools.bench.controller.report:command",
        "Compare the controller runtime with Ray, Dask and Monarch.",
    ),
    "overhead": ("hpcdist.tools.bench.overhead.report:command", "Measure how much checkpointing slows down training."),
    "all": ("hpcdist.tools.bench.all_reports:all_", "Run the six all-reduce benchmarks with default options."),
    "table": ("hpcdist.tools.bench.all_reports:table", "Regenerate Markdown and figures from stored JSON results."),
}


@click.group(cls=LazyGroup, subcommands=SUBCOMMANDS)
def bench() -> None:
    """Benchmark hpcdist against other libraries and write reports as JSON, Markdown and figures.

    Results are time ratios wherever possible, to cancel machine noise. The operations being compared run once each per
    round, in a changing order. Reports are saved as they grow, so an interrupted run keeps its results.
    """
