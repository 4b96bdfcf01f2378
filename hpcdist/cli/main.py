"""The entry point `hpcdist SUBCOMMAND`. Each subcommand's module is imported only when it is used."""

from __future__ import annotations

import click

from hpcdist._version import __version__
from hpcdist.compat.deprecation import show_deprecations
from hpcdist.util.lazy_group import LazyGroup

# subcommand -> (location of its click command, summary that `--help` can print without importing MPI)
SUBCOMMANDS = {
    "show": ("hpcdist.cli.schedules:show", "Print or draw the schedule of an algorithm."),
    "verify": ("hpcdist.cli.schedules:verify_", "Verify that algorithms are correct for given numbers of ranks."),
    "predict": (
        "hpcdist.cli.schedules:predict",
        "Predict all-reduce times with the cost model.",
    ),
    "run": ("hpcdist.launch.launcher:run", "Launch MPI ranks on this machine."),
    "sweep": (
        "hpcdist.sweep.command:sweep",
        "Benchmark, check and tune algorithms over message sizes.",
    ),
    "merge": ("hpcdist.sweep.merge:merge", "Merge the sweep results of several jobs."),
    "compare": (
        "hpcdist.analyze.compare:compare",
        "Compare two sweeps or benchmark logs to find performance regressions.",
    ),
    "export": ("hpcdist.sweep.export.command:export", "Export a sweep as a tuning file for Open MPI, MPICH or UCC."),
    "pipeline": ("hpcdist.parallel.pipeline.command:pipeline", "Show pipeline schedules and predict their times."),
    "compression": ("hpcdist.cli.compression:compression", "Estimate whether gradient compression saves time."),
    "simulate": (
        "hpcdist.planner.commands.simulate:simulate",
        "Simulate a collective or a training step on a cluster.",
    ),
    "analyze": ("hpcdist.analyze.command:analyze", "Judge whether a log of nccl-tests, OSU or IMB is normal."),
    "slow-hosts": ("hpcdist.analyze.hosts.command:slow_hosts", "Find the slow hosts, links and racks of a Slurm job."),
    "place": ("hpcdist.planner.commands.placement:place", "Compute a topology-aware mapping of ranks to hosts."),
    "data": ("hpcdist.data.command:data", "Create, validate and import training data sets."),
    "train": ("hpcdist.train.command:train", "Run distributed training with checkpoints."),
    "evaluate": ("hpcdist.train.evaluate:evaluate", "Evaluate a checkpoint on a data set."),
    "checkpoint": (
        "hpcdist.checkpoint.tool.command:checkpoint",
        "List, verify, compare, convert, export and prune checkpoints.",
    ),
    "controller": (
        "hpcdist.controller.command:controller",
        "Share several MPI jobs (islands) among client programs.",
    ),
    "bench": ("hpcdist.bench.command:bench", "Benchmark hpcdist against other libraries and write reports."),
    "faults": (
        "hpcdist.faults.injection.command:faults",
        "Inject rank failures into an all-reduce and report the outcome.",
    ),
    "doctor": ("hpcdist.doctor.command:doctor", "Diagnose problems in a job's set-up."),
    "precompile": ("hpcdist.cli.precompile:precompile", "Check the C extensions, and compile the simulator."),
    "gpu-report": ("hpcdist.doctor.gpu_report:gpu_report", "Check a GPU node, and write one report."),
    "cluster": ("hpcdist.cli.cluster:cluster", "Manage virtual hosts with rate-limited links on this machine."),
}


@click.group(cls=LazyGroup, subcommands=SUBCOMMANDS)
@click.version_option(__version__, prog_name="hpcdist")
def main() -> None:
    """All-reduce algorithms for MPI clusters: verify, predict, measure and tune them, and train with them."""
    show_deprecations()
