"""Find the launcher that works with this MPI library at this site, and give it the job's shape."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import click

from hpcdist.launch import slurm
from hpcdist.launch.checks import CHECK_TIMEOUT, check_timeout
from hpcdist.launch.job.shape import Shape
from hpcdist.launch.job.steps import log, run_check
from hpcdist.launch.launcher import ASK_LIBRARY, find
from hpcdist.util.launcher_variables import BatchJob

ASK_PATH = "from hpcdist.mpi.library import libraries; print(next(iter(libraries()), ''))"
TRIAL = """
from mpi4py import MPI
MPI.COMM_WORLD.Barrier()
if MPI.COMM_WORLD.rank == 0:
    print(f"a world of {MPI.COMM_WORLD.size}.")
"""
LAUNCHER = re.compile(r"srun|mpirun(\.\w+)?|mpiexec(\.\w+)?")
SETS_RANKS = re.compile(r"-n\d*|--?np|--?ppn(=.*)?|--ntasks\S*|--?npernode|.*ppr:.*")
# The first paragraph of Open MPI's first help message. Later ones only say that MPI_Init has failed.
OPEN_MPI_HELP = re.compile(r"^-{60,}\n(.+?)\n(?:\n|-{60,})", re.MULTILINE | re.DOTALL)
CAUSE_LENGTH = 250  # characters


class Library(NamedTuple):
    """The version text and the path of the MPI library that mpi4py loads. Both are empty if it loads none."""

    version: str = ""
    path: str = ""


def loaded_library() -> Library:
    """Ask a child process for the library, without initializing MPI."""
    command = [sys.executable, "-c", f"{ASK_LIBRARY}; {ASK_PATH}"]
    try:
        output = subprocess.check_output(command, stderr=subprocess.DEVNULL, text=True, timeout=check_timeout())
    except subprocess.SubprocessError:  # the trial step then shows the error
        return Library()
    version, _, path = output.removesuffix("\n").rpartition("\n")
    return Library(version, path)


def starts_ranks(command: Sequence[str]) -> bool:
    """Return whether a command is itself a launcher."""
    words = [Path(word).name for word in command[:2]]
    return words in (["hpcdist", "run"], ["hpcdist", "job"]) or any(map(LAUNCHER.fullmatch, words[:1]))


def sets_ranks(launcher: Sequence[str]) -> bool:
    """Return whether a launcher has an option for the number of ranks."""
    return any(map(SETS_RANKS.fullmatch, launcher))


def with_shape(launcher: Sequence[str], shape: Shape, job: BatchJob, library: Library) -> list[str]:
    """Return `launcher` with the options for `shape`, which precede a container's command at its end.

    A launcher that sets the number of ranks itself is left as it is, unless only some of the nodes are to be used.
    """
    is_partial = shape.nodes < job.nodes
    position = next((at for at, word in enumerate(launcher) if LAUNCHER.fullmatch(Path(word).name)), None)
    if position is None:
        return [*launcher, "-n", str(shape.ranks)] if is_partial else [*launcher]
    if sets_ranks(launcher) and not is_partial:
        return [*launcher]
    if Path(launcher[position]).name == "srun":
        options = _srun_options(shape)
    else:
        options = _mpirun_options(shape, job, "Open MPI" in library.version)
    return [*launcher[: position + 1], *options, *launcher[position + 1 :]]


def _srun_options(shape: Shape) -> list[str]:
    options = ["--overcommit"] if shape.is_overcommitted else []
    if shape.hosts:
        options += [f"--ntasks={shape.ranks}", "--distribution=arbitrary", f"--nodelist={','.join(shape.hosts)}"]
    if shape.per_node:
        options += [f"--nodes={shape.nodes}", f"--ntasks={shape.ranks}", f"--ntasks-per-node={shape.per_node}"]
    return options


def _mpirun_options(shape: Shape, job: BatchJob, is_open_mpi: bool) -> list[str]:
    options = ["-n", str(shape.ranks)]
    if shape.hosts and is_open_mpi:
        return [*options, "--host", ",".join(shape.hosts), "--map-by", "seq:OVERSUBSCRIBE"]
    if shape.hosts:
        return [*options, "-hosts", ",".join(shape.hosts)]
    if shape.per_node in (0, job.tasks_per_node):  # mpirun fills the slots of the allocation in order
        return options
    if is_open_mpi:
        return [*options, "--map-by", f"ppr:{shape.per_node}:node:OVERSUBSCRIBE"]
    return [*options, "-ppn", str(shape.per_node)]


def candidates(job: BatchJob, library: Library, binds_cores: bool) -> Iterator[list[str]]:
    """Yield the launchers that may work, the most likely first. With -K, srun ends a step when one rank fails."""
    if job.is_slurm:
        binding = ["--cpu-bind=cores"] if binds_cores else []
        default = job.mpi_plugin or slurm.default_plugin()
        named = [[f"--mpi={plugin}"] for plugin in slurm.plugins_for(library.version) if plugin != default]
        for plugin in [[], *named] if default else [*named, []]:
            yield ["srun", "-K", *plugin, *binding]
    with suppress(click.ClickException):  # Cray MPICH and ParaStation have no mpirun of a known kind
        yield [find(None).path]
    if not job.is_slurm:
        yield ["mpiexec"]


def choose(job: BatchJob, shape: Shape, library: Library, binds_cores: bool, tries: bool) -> tuple[list[str], str]:
    """Return the user's LAUNCH, or else the first candidate that forms the job's MPI world, with the reason."""
    if given := os.environ.get("LAUNCH", "").split():
        if tries and not shutil.which(given[0]):
            raise click.UsageError(f"LAUNCH must begin with a launcher such as srun, but {given[0]} is not in PATH")
        return given, "from LAUNCH"
    slow = []
    failed = []
    for launcher in candidates(job, library, binds_cores):
        if not tries:
            return launcher, "the first candidate, not tried"
        try:
            problem = _problem_of(with_shape(launcher, shape, job, library), shape.ranks)
        except TimeoutError as error:
            problem = str(error)
            slow.append(launcher)
        if problem is None:
            return launcher, "it passed a trial step"
        log(f"the trial of `{shlex.join(launcher)}` {problem}")
        failed.append(launcher)
    if slow:
        return slow[0], "its trial step was only slow"
    return failed[0], "the first candidate, although all failed; only a program without mpi4py can work"


def _problem_of(launcher: Sequence[str], ranks: int) -> str | None:
    """Return why `launcher` does not start a world of `ranks`, or None. Raise TimeoutError if that takes too long."""
    with tempfile.TemporaryFile("w+", errors="replace") as file:
        try:
            code = run_check([*launcher, sys.executable, "-c", TRIAL], file)
        except OSError as error:
            return f"failed: {error.strerror}"
        file.seek(0)
        output = file.read()
    if code is None:
        raise TimeoutError(f"took over {check_timeout()} s ({CHECK_TIMEOUT})")
    worlds = re.findall(r"a world of (\d+)\.", output)
    if code == 0 and len(worlds) == 1 and (int(worlds[0]) > 1 or ranks == 1):
        return None
    if code == 0 and worlds:
        return "gave each process an MPI world of its own"
    return f"failed with code {code}: {cause_in(output)}"


def cause_in(output: str) -> str:
    """Return the part of a failed launcher's output that most likely names the cause, in one line."""
    if box := OPEN_MPI_HELP.search(output):
        return textwrap.shorten(box[1], CAUSE_LENGTH)
    lines = [line.strip() for line in output.splitlines() if re.search("[a-z]", line)]
    errors = [line for line in lines if re.search("error|abort|fatal", line, re.IGNORECASE)]
    return next(iter(errors or lines), "no message")
