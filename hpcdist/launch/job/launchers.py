"""Find the launcher that works with this MPI library at this site."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import click

from hpcdist.launch import slurm
from hpcdist.launch.checks import CHECK_TIMEOUT, check_timeout
from hpcdist.launch.job.command_line import LAUNCHER, command_line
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


@dataclass
class Launch:
    """Starts the ranks of `shape`, with the user's `launcher` or else the first candidate that forms their world."""

    job: BatchJob
    shape: Shape
    launcher: list[str]
    library: Library
    binds_cores: bool = False
    tries: bool = True
    _is_chosen: bool = False

    def on(self, hosts: Sequence[str] = ()) -> list[str]:
        """Return the command line for `hosts`, or for all nodes. The first call chooses the launcher, and logs it."""
        if not self._is_chosen:
            self.launcher, why = (self.launcher, "from LAUNCH") if self.launcher else self._choose(hosts)
            self._is_chosen = True
            log(f"launcher: {shlex.join(self._with_shape(self.launcher, hosts))}; {why} (override: LAUNCH)")
        return self._with_shape(self.launcher, hosts)

    def _with_shape(self, launcher: Sequence[str], hosts: Sequence[str]) -> list[str]:
        return command_line(launcher, self.job, self.shape, "Open MPI" in self.library.version, hosts)

    def _choose(self, hosts: Sequence[str]) -> tuple[list[str], str]:
        hosts = hosts[:2]  # one that died would hold up the trial
        ranks = len(hosts) * self.shape.per_node or sum(self.shape.counts)
        slow = []
        failed = []
        for launcher in candidates(self.job, self.library, self.binds_cores):
            if not self.tries:
                return launcher, "the first candidate, not tried"
            try:
                problem = _problem_of(self._with_shape(launcher, hosts), ranks)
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
        code = run_check([*launcher, sys.executable, "-c", TRIAL], file)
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
    if "does not support MPI_THREAD_MULTIPLE" in output:
        return "this UCX was built without threads; export MPI4PY_RC_THREAD_LEVEL=serialized"
    if box := OPEN_MPI_HELP.search(output):
        return textwrap.shorten(box[1], CAUSE_LENGTH)
    lines = [line.strip() for line in output.splitlines() if re.search("[a-z]", line)]
    errors = [line for line in lines if re.search("error|abort|fatal", line, re.IGNORECASE)]
    return next(iter(errors or lines), "no message")
