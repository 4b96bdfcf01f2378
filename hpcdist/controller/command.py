"""The `hpcdist controller` subcommands: start and stop a controller, add or remove islands, and show the status."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path
from typing import Any

import click

from hpcdist.controller.attach import ATTACHED, DEVICE, DRAIN, FUNCTIONS, OPENED, STATUS, STOP, STOP_LIMIT, reach
from hpcdist.controller.scheduler import POLICIES
from hpcdist.device.host import CPU
from hpcdist.device.kinds import KINDS
from hpcdist.errors import LaunchError
from hpcdist.util.lazy_group import CONTEXT
from hpcdist.util.listener import LIMIT
from hpcdist.util.parameters import reported
from hpcdist.util.sizes import BYTES

FILE = click.option(
    "--file",
    type=click.Path(dir_okay=False, path_type=Path),
    default="controller.json",
    help="File in which the controller publishes its address and secret. Must be on a file system shared by all jobs.",
)
DEVICE_OPTION = click.option(
    "--device",
    type=click.Choice([*KINDS]),
    help="Where this job's hosts keep arrays and run functions; cuda gives each host one GPU.  [default: cpu]",
)


@click.group(context_settings=CONTEXT)
def controller() -> None:
    """Drive many ranks from Python clients, while MPI jobs join and leave as its hosts (experimental).

    Under Slurm, these commands start the service, two islands and a client:

    \b
        service=$(sbatch --parsable --nodes=1 jobscripts/job.sbatch hpcdist controller start)
        islands=$(sbatch --parsable --nodes=2 --array=1-2 --dependency=after:$service \\
            jobscripts/job.sbatch hpcdist controller attach)
        sbatch --nodes=1 --dependency=after:$islands \\
            jobscripts/job.sbatch python jobscripts/transformer.py pipeline

    The jobs find each other through controller.json in the submission directory, so give each controller its own
    directory or --file. Two minutes before its time limit, an island moves its arrays to other islands and exits. A
    client can also run on a login node that reaches the compute nodes over TCP.
    """  # noqa: D301 - click reads \b


@controller.command(context_settings={"allow_interspersed_args": False})
@FILE
@click.option(
    "--policy",
    type=click.Choice([*POLICIES]),
    default="share",
    help="How the service divides each island among its clients.",
)
@click.option("--memory", type=BYTES, help="Limit for the arrays on each host, such as 8GiB.  [default: none]")
@click.option(
    "--ahead",
    type=click.IntRange(1),
    help="Most functions that an island is sent ahead of time.  [default: 1024 for fifo, otherwise 16]",
)
@click.option("--islands", type=click.IntRange(1), default=1, help="Split this job's own hosts into this many islands.")
@DEVICE_OPTION
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@reported(LaunchError, OSError)
def start(file: Path, command: tuple[str, ...], device: str | None, **settings: Any) -> None:
    """Start a controller, which other MPI jobs can join as hosts.

    Without COMMAND, it is a service for scripts and notebooks that call `hpcdist.controller.connect`:

        hpcdist controller start &

    COMMAND is a Python program that calls `hpcdist.controller.run`, and the controller ends with it:

        hpcdist controller start -- python one_client.py

    Under mpirun or srun, rank 0 is the controller and the other ranks of the job are hosts.
    """
    if not command:
        from hpcdist.controller.service import serve  # initializes MPI

        serve(file.absolute(), device=device or CPU, **settings)
        return
    source = click.get_current_context().get_parameter_source
    if given := [name for name in (*settings, "device") if source(name) is not click.core.ParameterSource.DEFAULT]:
        raise ValueError(f"--{given[0]} applies only to a service; a COMMAND passes it to controller.run instead")
    _exec(command, {OPENED: str(file.absolute())})


@controller.command()
@FILE
def stop(file: Path) -> None:
    """End a service. Its clients are disconnected, their work is cancelled, and its islands exit.

    Waits for that, and fails with the reason if the service or an island does not end in order.

    SIGTERM also ends a service and its work.
    """
    if why := _ask(file, STOP, limit=STOP_LIMIT + LIMIT)[1]:
        raise click.ClickException(why)


@controller.command()
@FILE
@click.option("--wait", type=click.FloatRange(0), default=60.0, help="Seconds to wait for the controller to start.")
@DEVICE_OPTION
@reported(LaunchError, ConnectionResetError)
def attach(file: Path, wait: float, device: str | None) -> None:
    """Add all ranks of this job to a running controller as one island (a group of hosts scheduled together).

        hpcdist run -n 4 -- hpcdist controller attach

    On a cluster, launch it with mpirun or srun. The ranks serve until the controller ends or the island is drained. If
    the controller has a client program, each rank runs that script to load its sharded functions.

    Jobs may use different MPI libraries. A job drains itself on SIGUSR1, which Slurm can send before the time limit.
    """
    address, _ = _ask(file, STATUS, wait)
    if not address.command:
        from hpcdist.controller import service  # initializes MPI

        service.attach(file.absolute(), device or CPU)
        return
    variables = {ATTACHED: str(file.absolute())} | ({DEVICE: device} if device else {})
    try:
        os.chdir(address.folder)
    except OSError as error:
        raise click.ClickException(f"cannot enter the client's working directory on this node: {error}") from None
    _exec([sys.executable, *address.command], variables)


@controller.command()
@FILE
def status(file: Path) -> None:
    """Show a running controller's islands (groups of hosts), clients, unfinished programs and failed ranks."""
    address, found = _ask(file, STATUS)
    what = f"python {' '.join(address.command)}" if address.command else "service"
    click.echo(f"{what}, on {address.contact.host}")
    for line in _status_lines(found, _ask(file, FUNCTIONS)[1] if found["runs"] else []):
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


def _status_lines(found: dict[str, Any], functions: list[str]) -> list[str]:
    """Format the controller's reply to a status request as lines of text."""
    lines = []
    for island in found["islands"]:
        ranks, (passed, given) = len(island["ranks"]), island["slots"]
        hosts = f"{ranks} host{'s' * (ranks > 1)} on {', '.join(island['hosts'])}"
        hosts += f" with {island['device']}" * (island["device"] != CPU)
        lines.append(f"island {island['number']}: {hosts}, devices: {island['devices']}, slots done: {passed}/{given}")
        if island["blocked"]:
            lines.append(f"island {island['number']} gets no new slices until a cancelled run has ended")
    lines += [f"client {client['name']}: weight {client['weight']:g}" for client in found["clients"]]
    for program in found["programs"]:
        where = ", ".join(map(str, program["islands"]))
        lines.append(f"run {program['run']} of {program['name']} is in flight on islands {where}")
    if more := found["runs"] - len(found["programs"]):
        lines.append(f"{more} more runs are in flight")
    lines += functions
    if found["lost"]:
        lines.append(f"lost ranks: {', '.join(map(str, found['lost']))}")
    return [*lines, f"placement epoch: {found['epoch']} (number of times slices were remapped)"]
