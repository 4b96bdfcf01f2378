"""What a start would be, without starting: the settings and where each comes from, the data and the model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from mpi4py import MPI
from rich.console import Console

from hpcdist.train import resume, setup
from hpcdist.train.config import Config
from hpcdist.train.trainer import Trainer


def report_dry_run(comm: MPI.Intracomm, settings: dict[str, Any], given: Mapping[str, str], console: Console) -> None:
    """Prepare all, print it on rank 0, and throw it away. Collective.

    Args:
        comm: All ranks.
        settings: Fields of `Config` that are not to have their defaults.
        given: Where each of them comes from.
        console: Where rank 0 prints.

    Raises:
        AgreedError: on all ranks, for whatever would keep the run from starting.
    """
    console = console if comm.rank == 0 else Console(quiet=True)

    def show(trainer: Trainer, start: resume.Start) -> None:
        setup.describe(trainer, start, console, [], explain=True)
        for line in (*_found(trainer), *_settings(start, given)):
            console.print(line, highlight=False, soft_wrap=True, markup=False)

    setup.preflight(comm, settings, show)


def _found(trainer: Trainer) -> Iterator[str]:
    """The data and the layers."""
    data, sizes = trainer.data, trainer.data.sizes
    yield (
        f"data: {data.path}, {sizes['train']} samples to learn from and {sizes['test']} to judge by, "
        f"of shape {list(data.sample_shape)}, in {data.classes} classes"
    )
    yield "layers: " + ", ".join(f"{name} {list(shape)}" for name, shape in trainer.model.shapes.items())


def _settings(start: resume.Start, given: Mapping[str, str]) -> Iterator[str]:
    """A line of TOML for each setting, to be given to --config, and whence it has its value."""
    default = Config().to_toml().splitlines()
    for line, usual in zip(start.config.to_toml().splitlines(), default, strict=True):
        name = line.partition(" = ")[0]
        source = given.get(name) or ("default" if line == usual else "checkpoint")
        yield f"{line:<40}  # {source}"
