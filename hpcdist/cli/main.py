"""The front door: `hpcdist VERB`. Each verb lives in its own folder and is imported only when it is called."""

from __future__ import annotations

import click

from hpcdist._version import __version__
from hpcdist.compat.deprecation import show_deprecations
from hpcdist.util.lazy_group import LazyGroup

# verb -> (where its click command lives, one line for the overview, which must not cost an import of MPI)
SUBCOMMANDS = {
    "show": ("hpcdist.cli.schedules:show", "Print an algorithm's steps and draw them."),
    "verify": ("hpcdist.cli.schedules:verify_", "Prove algorithms right for given numbers of ranks."),
    "predict": (
        "hpcdist.cli.schedules:predict",
        "Predict how long every algorithm takes for a number of ranks and bytes.",
    ),
    "run": ("hpcdist.mpi.launcher:run", "Start ranks on this machine with whatever the MPI found needs."),
    "sweep": (
        "hpcdist.sweep.command:sweep",
        "Measure and check every algorithm over sizes, beside the MPI's own.",
    ),
    "merge": ("hpcdist.sweep.merge:merge", "Put the sweeps of several jobs together."),
    "compare": ("hpcdist.sweep.merge:compare", "Set two sweeps beside each other, before and after a change."),
    "export": ("hpcdist.sweep.export.command:export", "Write a sweep as a tuning file of Open MPI, MPICH or UCC."),
    "pipeline": ("hpcdist.parallel.pipeline.command:pipeline", "Show pipeline schedules, and predict what each takes."),
    "compression": ("hpcdist.cli.compression:compression", "Say whether smaller gradients take less time on a link."),
    "simulate": ("hpcdist.cli.simulate:simulate", "Play a collective, or a training step, on a cluster not at hand."),
    "place": ("hpcdist.cli.placement:place", "Say which rank should go to which host."),
    "data": ("hpcdist.data.command:data", "Make, check and import data sets for training."),
    "train": ("hpcdist.train.command:train", "Train a model data-parallel, with checkpoints."),
    "evaluate": ("hpcdist.train.evaluate:evaluate", "Judge the model of a checkpoint by a data set, on all ranks."),
    "checkpoint": (
        "hpcdist.checkpoint.tool.command:checkpoint",
        "List, verify, compare, convert, export and prune checkpoints.",
    ),
    "controller": (
        "hpcdist.controller.command:controller",
        "Let one program command many islands, which are jobs that come and go.",
    ),
    "bench": ("hpcdist.bench.command:bench", "Measure what hpcdist does beside what others do, as reports of ratios."),
    "faults": (
        "hpcdist.faults.injection.command:faults",
        "Kill ranks of an all-reduce, and see what becomes of the others.",
    ),
    "doctor": ("hpcdist.doctor.command:doctor", "Look at a job's set-up and say what is wrong with it."),
    "cluster": ("hpcdist.cli.cluster:cluster", "Virtual hosts on this machine, behind links of a chosen rate."),
}


@click.group(cls=LazyGroup, verbs=SUBCOMMANDS)
@click.version_option(__version__, prog_name="hpcdist")
def main() -> None:
    """All-reduce algorithms for MPI clusters: verify, predict, measure and tune them, and train with them."""
    show_deprecations()
