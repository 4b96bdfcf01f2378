"""The `hpcdist controller` subcommands: start a client, add or remove groups of hosts, and show the status."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path
from typing import Any

import click

from hpcdist.controller.attach import ATTACHED, DRAIN, OPENED, STATUS, reach
from hpcdist.errors import LaunchError
from hpcdist.util.lazy_group import CONTEXT

FILE = click.option(
    "--file",
    type=click.Path(dir_okay=False, path_type=Path),
    default="controller.json",
    show_default=True,
    help="File in which the controller publishes its address and secret. Must be on a file system shared by all jobs.",
)


@click.group(context_settings=CONTEXT)
def controller() -> None:
    """Drive many ranks from one Python client, while MPI jobs join and leave as its hosts (experimental)."""


@controller.command(context_settings={"allow_interspersed_args": False})
@FILE
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
def start(file: Path, command: tuple[str, ...]) -> None:
    """Run COMMAND as the client that drives all ranks, and let other MPI jobs join it as hosts.

    COMMAND must be a Python program that calls `hpcdist.controller.run`:

        hpcdist controller start -- python one_client.py

    Under mpirun or srun, rank 0 is the client and the other ranks of the job are hosts.
    """
    _exec(command, {OPENED: str(file.absolute())})


@controller.command()
@FILE
@click.option(
    "--wait",
    type=click.FloatRange(0),
    default=60.0,
    show_default=True,
    help="Seconds to wait for the controller to start.",
)
def attach(file: Path, wait: float) -> None:
    """Add all ranks of this job to a running client as one island (a group of hosts scheduled together).

        hpcdist run -n 4 -- hpcdist controller attach

    On a cluster, launch it with mpirun or srun. Each rank runs the client's script to load its sharded functions, and
    serves until the client ends or the island is drained.
    """
    address, _ = _ask(file, STATUS, wait)
    try:
        os.chdir(address.folder)
    except OSError as error:
        raise click.ClickException(f"cannot enter the client's working directory on this node: {error}") from None
    _exec([sys.executable, *address.command], {ATTACHED: str(file.absolute())})


@controller.command()
@FILE
def status(file: Path) -> None:
    """Show a running client's islands (groups of hosts), its unfinished programs and its failed ranks."""
    address, found = _ask(file, STATUS)
    click.echo(f"python {' '.join(address.command)}, on {address.contact.host}")
    for line in _status_lines(found):
        click.echo(line)


@controller.command()
@FILE
@click.argument("island", type=int)
def drain(file: Path, island: int) -> None:
    """Move all devices and arrays off the island (group of hosts) numbered ISLAND, then remove it.

    `hpcdist controller status` lists the island numbers.
    """
    if why := _ask(file, DRAIN, limit=None, island=island)[1]:
        raise click.ClickException(why)


def _ask(file: Path, question: str, wait: float = 0.0, **about: Any) -> Any:
    try:
        return reach(file, question, wait, **about)
    except LaunchError as error:
        raise click.ClickException(str(error)) from None


def _exec(command: tuple[str, ...] | list[str], variables: dict[str, str]) -> None:
    """Replace this process with `command`, adding `variables` to its environment."""
    if not (path := shutil.which(command[0])):
        raise click.ClickException(f"command not found: {command[0]}")
    sys.stdout.flush()
    os.execve(path, [*command], {**os.environ, **variables})


def _status_lines(found: dict[str, Any]) -> list[str]:
    """Format the controller's reply to a status request as lines of text."""
    lines = []
    for island in found["islands"]:
        ranks, (passed, given) = len(island["ranks"]), island["slots"]
        hosts = f"{ranks} host{'s' * (ranks > 1)} on {', '.join(island['hosts'])}"
        lines.append(f"island {island['number']}: {hosts}, devices: {island['devices']}, slots done: {passed}/{given}")
    for program in found["programs"]:
        where = ", ".join(map(str, program["islands"]))
        lines.append(f"run {program['run']} of {program['name']} is in flight on islands {where}")
    if found["lost"]:
        lines.append(f"lost ranks: {', '.join(map(str, found['lost']))}")
    return [*lines, f"placement epoch: {found['epoch']} (number of times slices were remapped)"]
