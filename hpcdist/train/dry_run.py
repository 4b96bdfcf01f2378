"""`hpcdist train --dry-run`: print the data set, the model, and each setting with its source, without training."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from mpi4py import MPI
from rich.console import Console

from hpcdist.train import resume, setup
from hpcdist.train.config import Config
from hpcdist.train.progress import print_line
from hpcdist.train.trainer import Trainer
from hpcdist.util.user_code import names_code


def report_dry_run(comm: MPI.Intracomm, settings: dict[str, Any], given: Mapping[str, str], console: Console) -> None:
    """Set up a training run, print its description on rank 0, and discard it without training. Collective.

    Args:
        comm: All ranks of the run.
        settings: The `Config` fields that the user set.
        given: The source of each of these settings: a file name, or "given" for a flag.
        console: The console that rank 0 prints to.

    Raises:
        AgreedError: On all ranks, if the run could not start.
    """
    console = console if comm.rank == 0 else Console(quiet=True)

    def show(trainer: Trainer, start: resume.Start) -> None:
        setup.describe(trainer, start, console, [], explain=True)
        for line in (*_data_and_layer_lines(trainer), *_settings(start, given)):
            print_line(console, line)

    setup.preflight(comm, settings, show)


def _data_and_layer_lines(trainer: Trainer) -> Iterator[str]:
    """Yield one line that describes the data set and one that lists the model's layers."""
    data, sizes = trainer.data, trainer.data.sizes
    yield (
        f"data: {data.path}, {sizes['train']} samples for training and {sizes['test']} for testing, "
        f"of shape {list(data.sample_shape)}"
        + ("" if names_code(trainer.config.data) else f", in {data.classes} classes")
    )
    yield "layers: " + ", ".join(f"{name} {list(shape)}" for name, shape in trainer.model.shapes.items())


def _settings(start: resume.Start, given: Mapping[str, str]) -> Iterator[str]:
    """Yield a TOML line for each setting, with the source of its value as a comment."""
    default = Config().to_toml().splitlines()
    for line, usual in zip(start.config.to_toml().splitlines(), default, strict=True):
        name = line.partition(" = ")[0]
        source = given.get(name) or ("default" if line == usual else "checkpoint")
        yield f"{line:<40}  # {source}"
