"""`hpcdist bench`: what is measured, each part by itself or all of them, and the reports of what there is."""

from __future__ import annotations

import click

from hpcdist.util.lazy_group import LazyGroup

SUBCOMMANDS = {
    "node": (
        "hpcdist.bench.allreduce.node:command",
        "All-reduces on ranks of this machine, beside MPI libraries and Gloo.",
    ),
    "network": ("hpcdist.bench.allreduce.network:command", "The same on virtual hosts: shares of their links' rate."),
    "algorithms": (
        "hpcdist.bench.allreduce.algorithms:command",
        "Each algorithm beside the library's own, here or on hosts.",
    ),
    "halves": ("hpcdist.bench.allreduce.half_precision:command", "Half types beside float32."),
    "addresses": ("hpcdist.bench.allreduce.addresses:command", "Buffers at each address within a page."),
    "commits": ("hpcdist.bench.allreduce.commits:command", "Two commits of this package in turn."),
    "overlap": (
        "hpcdist.bench.overlap.report:command",
        "How much of an all-reduce is hidden behind its caller's work.",
    ),
    "gpu": ("hpcdist.bench.gpu.report:command", "All-reduces of device buffers on this machine's GPUs."),
    "kernels": ("hpcdist.bench.kernels:command", "Each CUDA kernel as a share of a device copy's bandwidth."),
    "checkpoints": (
        "hpcdist.bench.checkpoints.report:command",
        "Saves and restores beside h5py, torch and plain files.",
    ),
    "crash": ("hpcdist.bench.crash.report:command", "Training runs killed at random moments, and resumed."),
    "faults": ("hpcdist.bench.faults.report:command", "Ranks and hosts that die, and what becomes of the others."),
    "asynchrony": (
        "hpcdist.bench.asynchrony.report:command",
        "Who waits for whom: with slow hosts, and with hosts that die.",
    ),
    "gradients": ("hpcdist.bench.gradients.report:command", "How much of a training step's messages is hidden."),
    "compression": (
        "hpcdist.bench.compression.report:command",
        "Gradients in fewer bytes on slow links, beside plain ones.",
    ),
    "ddp": ("hpcdist.bench.ddp.report:command", "PyTorch models by our adapter, beside DistributedDataParallel."),
    "simulator": ("hpcdist.bench.simulator.report:command", "What the simulator says, beside what is."),
    "pipelines": (
        "hpcdist.bench.pipelines.report:command",
        "Pipeline schedules beside what virtual time says of them.",
    ),
    "mesh": ("hpcdist.bench.mesh.report:command", "Training steps for which ranks share out the model."),
    "experts": ("hpcdist.bench.experts.report:command", "Tokens to experts and back, beside all-to-alls."),
    "training": ("hpcdist.bench.training.report:command", "Optimizers, policies and precision beside plain SGD."),
    "networks": ("hpcdist.bench.networks.report:command", "Steps while data travel over the same network, or another."),
    "replicas": ("hpcdist.bench.replicas.report:command", "Sums that outlive ranks, beside those that do not."),
    "controller": ("hpcdist.bench.controller.report:command", "One client that commands hosts, beside others."),
    "overhead": ("hpcdist.bench.overhead.report:command", "What checkpoints cost a training run."),
    "all": ("hpcdist.bench.all_reports:all_", "Those beside libraries, but for commits, with their defaults."),
    "table": ("hpcdist.bench.all_reports:table", "Write texts and figures anew from the numbers that there are."),
}


@click.group(cls=LazyGroup, verbs=SUBCOMMANDS)
def bench() -> None:
    """Measure what hpcdist does beside what others do, as reports that are kept whatever comes.

    Figures are ratios wherever they can be, since machines are noisy: cases take turns, in an order that is rotated
    and reversed, and are compared round by round.
    """
