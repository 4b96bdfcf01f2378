"""`hpcdist train`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from rich.console import Console

from hpcdist.device.host import CPU
from hpcdist.device.kinds import by_name
from hpcdist.errors import AgreedError, LaunchError
from hpcdist.train.config import FREQUENCIES, Config, ConfigError, load, places_of
from hpcdist.train.options import GroupedCommand, options, without_old_flags
from hpcdist.train.signals import STOPPED, StopRequest

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.train.loop import Outcome

Ending = tuple[int, str]  # exit code and last words


@click.command(cls=GroupedCommand)
@options
@click.option(
    "--config",
    "file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="TOML file with settings, named as the flags are; flags win.",
)
@click.option("--explain", is_flag=True, help="Say why this all-reduce algorithm was chosen.")
@click.option("--dry-run", is_flag=True, help="Say which settings, data and model it would be, and start nothing.")
def train(file: Path | None, explain: bool, dry_run: bool, **flags: Any) -> None:
    """Train a model data-parallel on all ranks, with checkpoints.

    Start it with mpirun or srun; alone it trains on one rank. Results go to OUT: config.toml, log.csv,
    training.png, and last summary.json, which is there only if the run is complete.

    SIGUSR1, SIGTERM and Ctrl-C make it write a checkpoint and stopped.json, and exit with code 85, "run me again"; a
    second Ctrl-C ends it at once. A launcher may report another code: Open MPI's mpirun 1 if it got the SIGTERM
    itself, srun -K that of a rank that it ended because another was sooner.
    """
    flags = without_old_flags(flags)
    with StopRequest() as stop:  # before all else: a signal may come while MPI starts
        choose_device(file, flags)
        together(partial(_train, file, explain, dry_run, stop, flags))


def _train(
    file: Path | None, explain: bool, dry_run: bool, stop: StopRequest, flags: dict[str, Any], comm: MPI.Intracomm
) -> Ending:
    from hpcdist.mpi.collective_errors import agree_on, on_root
    from hpcdist.train import loop
    from hpcdist.train.asynchronous import driver  # here, as they start MPI, which --help must not need
    from hpcdist.train.asynchronous.startup import preset_of
    from hpcdist.train.dry_run import report_dry_run
    from hpcdist.train.setup import settings_of_all

    raw = on_root(comm, lambda: file.read_bytes() if file else b"")
    in_file = load(file, raw) if file else {}
    given = {name: value for name, value in flags.items() if value is not None}
    if any(name in given for name in FREQUENCIES):
        in_file = {name: value for name, value in in_file.items() if name not in FREQUENCIES}
    settings = in_file | given
    agree_on(comm, settings_of_all(comm, settings))
    if places_of(settings).resume == "never":  # others are checked with those of the checkpoint
        Config(**settings)
    preset = on_root(comm, lambda: preset_of(settings))
    if dry_run:
        if preset:
            driver.report_dry_run(comm, settings, Console())
        else:
            report_dry_run(comm, settings, dict.fromkeys(in_file, str(file)) | dict.fromkeys(given, "given"), Console())
        return 0, "nothing was started"
    outcome = (
        driver.train(comm, settings, Console(), stop)
        if preset
        else loop.train(comm, settings, Console(), explain, stop)
    )
    return (0 if outcome.completed else STOPPED), closing_words(outcome)


def together(work: Callable[[MPI.Intracomm], Ending]) -> None:
    """Do what all ranks do together, and exit alike; what goes wrong is said in one line."""
    from hpcdist.mpi.world import world

    try:
        comm = world()
    except LaunchError as error:
        raise click.ClickException(str(error)) from error
    try:
        ending = work(comm)
    except ConfigError as error:
        ending = 2, f"Error: {error}"
    except AgreedError as error:
        ending = 1, f"Error: {error}"
    leave(comm, *ending)


def choose_device(file: Path | None, flags: dict[str, Any]) -> None:
    """Choose this rank's device before MPI starts, as MPI libraries that know devices look at which is current then.

    What is wrong is told later, by all ranks alike.
    """
    with suppress(OSError, ValueError, RuntimeError):
        given = load(file, file.read_bytes()) if file else {}
        by_name(flags["device"] or given.get("device", CPU))


def closing_words(outcome: Outcome) -> str:
    """How it ended, in a line."""
    if outcome.test_accuracy is None:
        return f"stopped on request after {outcome.steps} steps, with a checkpoint; go on with --resume auto"
    return f"complete after {outcome.steps} steps: test accuracy {100 * outcome.test_accuracy:.2f} %"


def leave(comm: MPI.Intracomm, code: int, words: str) -> None:
    """Rank 0, or the first that is left, has the last word, then all ranks exit alike."""
    from mpi4py import MPI

    from hpcdist.mpi.failures import survives

    if survives():
        comm = MPI.Intracomm(comm.Shrink())
    if comm.rank == 0:
        click.echo(words, err=code not in (0, STOPPED))
    comm.Barrier()
    sys.exit(code)
