"""The command lines that start an agent or an attempt, on this machine or in a Slurm allocation."""

from __future__ import annotations

import os
import shlex
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

import click

from hpcdist.mpi.restarts.options import Settings

WATCHERS = 3  # agents that may requeue the job; they poll Slurm, so not all do


class Place(Protocol):
    """The hosts that a job may use.

    Attributes:
        hosts: Their names, in the order of preference.
    """

    hosts: list[str]

    def agent_on(self, host: str, command: Sequence[str]) -> list[str]:
        """Return the command line that runs the agent's `command` on a host, with this process's standard streams."""

    def launcher(self, hosts: Sequence[str]) -> tuple[list[str], dict[str, str]]:
        """Return the launcher with its options for an attempt on `hosts`, and the variables that it needs."""


class ThisMachine:
    """A single host, on which `argv` starts the ranks."""

    def __init__(self, argv: list[str]) -> None:
        self.hosts, self._argv = [socket.gethostname()], argv

    def agent_on(self, host: str, command: Sequence[str]) -> list[str]:
        """See `Place.agent_on`."""
        return [*command]

    def launcher(self, hosts: Sequence[str]) -> tuple[list[str], dict[str, str]]:
        """See `Place.launcher`."""
        return self._argv, {"MASTER_ADDR": "127.0.0.1"}


class Allocation:
    """The hosts of this Slurm job.

    All steps overlap, because Slurm counts a step with a dead host as running until it notices the death.

    Args:
        settings: The job's shape and its launcher.
        is_open_mpi: Whether mpi4py loads Open MPI, and not MPICH or a library derived from it.
        mpirun: The launcher, unless `settings` name one. Default: srun.
    """

    def __init__(self, settings: Settings, is_open_mpi: bool, mpirun: str | None) -> None:
        srun = ["srun", f"--mpi={'pmix' if is_open_mpi else 'pmi2'}"]
        self._launcher = shlex.split(settings.launcher) or ([mpirun] if mpirun else srun)
        self._per_host, self._is_open_mpi = settings.ranks_per_host, is_open_mpi
        # In a job array, the job's ID may be that of the whole array.
        array = [os.environ.get(f"SLURM_ARRAY_{part}_ID") for part in ("JOB", "TASK")]
        self._job = "_".join(filter(None, array)) or settings.job
        try:
            self.hosts = subprocess.check_output(["scontrol", "show", "hostnames"], text=True, timeout=60).split()
        except (OSError, subprocess.SubprocessError) as error:
            raise click.ClickException(f"cannot list the hosts of this Slurm job: {error}") from None
        if settings.hosts > len(self.hosts):
            raise click.UsageError(
                f"-n {settings.ranks} needs {settings.hosts} hosts with {self._per_host} ranks each, but this Slurm "
                f"job has {len(self.hosts)}; see --ranks-per-host"
            )

    def agent_on(self, host: str, command: Sequence[str]) -> list[str]:
        """See `Place.agent_on`."""
        options = *_step([host], 1), "--mpi=none", "--cpu-bind=none", "--job-name=hpcdist-agent"
        return ["srun", *options, *command, *[self._job] * (host in self.hosts[1 : 1 + WATCHERS])]

    def launcher(self, hosts: Sequence[str]) -> tuple[list[str], dict[str, str]]:
        """See `Place.launcher`."""
        return launcher_on(self._launcher, hosts, self._per_host, self._is_open_mpi)


def launcher_on(
    launcher: Sequence[str], hosts: Sequence[str], per_host: int, is_open_mpi: bool
) -> tuple[list[str], dict[str, str]]:
    """Return the command line and the variables with which srun or an mpirun starts ranks on some hosts of a job."""
    names, count, slots = ",".join(hosts), len(hosts), per_host
    variables = {"MASTER_ADDR": hosts[0], "SLURM_PMIX_FENCE": "ring"}  # Open MPI over TCP crashes with other fences
    if Path(launcher[0]).name == "srun":
        return [*launcher, *_step(hosts, slots), "--kill-on-bad-exit", "--input=none"], variables
    variables["SLURM_OVERLAP"] = "1"  # an mpirun starts its daemons through srun
    if is_open_mpi:  # if Slurm's variables listed just these hosts, it would let srun choose any as many
        placement = ["--host", ",".join(f"{host}:{slots}" for host in hosts), "--map-by", f"ppr:{slots}:node"]
    else:
        placement = ["-hosts", names, "-ppn", str(slots)]
        variables |= {
            "SLURM_NODELIST": names,
            "SLURM_JOB_NODELIST": names,
            "SLURM_TASKS_PER_NODE": f"{slots}(x{count})",
        }
        variables |= {"SLURM_NNODES": str(count), "SLURM_JOB_NUM_NODES": str(count)}
    return [*launcher, *placement, "-n", str(count * slots)], variables


def _step(hosts: Sequence[str], per_host: int) -> list[str]:
    counts = f"--nodes={len(hosts)}", f"--ntasks={len(hosts) * per_host}", f"--ntasks-per-node={per_host}"
    return ["--overlap", f"--nodelist={','.join(hosts)}", *counts]
