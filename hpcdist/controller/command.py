"""`hpcdist controller`: a client whose islands are jobs of their own."""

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
    help="Where the controller says how it is reached; all jobs must see it, and nobody else can read it.",
)


@click.group(context_settings=CONTEXT)
def controller() -> None:
    """One client, whose islands are jobs of their own that come and go."""


@controller.command(context_settings={"allow_interspersed_args": False})
@FILE
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
def start(file: Path, command: tuple[str, ...]) -> None:
    """Start a program that calls `hpcdist.controller.run`, and let jobs attach themselves.

        hpcdist controller start -- python one_client.py

    It is the client; with mpirun or srun before it, ranks 1 and up are hosts of its own.
    """
    _become(command, {OPENED: str(file.absolute())})


@controller.command()
@FILE
@click.option("--wait", type=click.FloatRange(0), default=60.0, show_default=True, help="Seconds for a controller.")
def attach(file: Path, wait: float) -> None:
    """Be an island, with all ranks of this job, until the client ends or lets it go.

        hpcdist run -n 4 -- hpcdist controller attach

    On a cluster use mpirun or srun. It runs the client's program, as hosts need its functions.
    """
    address, _ = _ask(file, STATUS, wait)
    try:
        os.chdir(address.folder)
    except OSError as error:
        raise click.ClickException(f"the client's folder cannot be reached from here: {error}") from None
    _become([sys.executable, *address.command], {ATTACHED: str(file.absolute())})


@controller.command()
@FILE
def status(file: Path) -> None:
    """Say which islands there are, and what they do."""
    address, found = _ask(file, STATUS)
    click.echo(f"python {' '.join(address.command)}, on {address.contact.host}")
    for line in _lines(found):
        click.echo(line)


@controller.command()
@FILE
@click.argument("island", type=int)
def drain(file: Path, island: int) -> None:
    """Let an ISLAND go, by its number, when others have taken over what it has."""
    if why := _ask(file, DRAIN, limit=None, island=island)[1]:
        raise click.ClickException(why)


def _ask(file: Path, question: str, wait: float = 0.0, **about: Any) -> Any:
    try:
        return reach(file, question, wait, **about)
    except LaunchError as error:
        raise click.ClickException(str(error)) from None


def _become(command: tuple[str, ...] | list[str], variables: dict[str, str]) -> None:
    """Go on as another program."""
    if not (path := shutil.which(command[0])):
        raise click.ClickException(f"there is no program {command[0]}")
    sys.stdout.flush()
    os.execve(path, [*command], {**os.environ, **variables})


def _lines(found: dict[str, Any]) -> list[str]:
    """What a controller said, for people."""
    lines = []
    for island in found["islands"]:
        ranks, (passed, given) = len(island["ranks"]), island["slots"]
        hosts = f"{ranks} host{'s' * (ranks > 1)} on {', '.join(island['hosts'])}"
        lines.append(f"island {island['number']}: {hosts}, devices: {island['devices']}, at slot {passed} of {given}")
    for program in found["programs"]:
        where = ", ".join(map(str, program["islands"]))
        lines.append(f"run {program['run']} of {program['name']} is under way on islands {where}")
    if found["lost"]:
        lines.append(f"lost ranks: {', '.join(map(str, found['lost']))}")
    return [*lines, f"epoch {found['epoch']}, which counts how often slices had to move"]
