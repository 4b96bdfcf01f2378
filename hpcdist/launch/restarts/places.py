"""The command lines that start an agent or an attempt, on this machine or in a Slurm allocation."""

from __future__ import annotations

import ipaddress
import os
import re
import socket
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import click

from hpcdist.launch import slurm
from hpcdist.launch.restarts.options import Settings
from hpcdist.util.launcher_variables import batch_job
from hpcdist.util.parameters import shell_words

WATCHERS = 3  # agents that may requeue the job; they poll Slurm, so not all do
# srun reads these as options. They would give an agent GPUs, or change its standard streams.
NOT_FOR_AGENTS = re.compile(
    r"SLURM_(LABELIO|STD(IN|OUT|ERR)MODE|GPUS(_PER_\w+)?|\w+_PER_GPU|GPU_BIND|GPU_FREQ|TRES_\w+|GRES\w*)|SRUN_(IN|OUT)PUT|SRUN_ERROR"
)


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
        return self._argv, {"MASTER_ADDR": os.environ.get("MASTER_ADDR", "127.0.0.1")}


class Allocation:
    """The hosts of this Slurm job.

    All steps overlap, because Slurm counts a step with a dead host as running until it notices the death.

    Args:
        settings: The job's shape and its launcher.
        library: The version text of the MPI library that mpi4py loads.
        mpirun: The launcher, unless `settings` name one. Default: srun.
    """

    def __init__(self, settings: Settings, library: str, mpirun: str | None) -> None:
        is_open_mpi = "Open MPI" in library
        # There is no trial step, which a dead host would hold up.
        srun = ["srun", *(f"--mpi={plugin}" for plugin in slurm.plugins_for(library)[:1])]
        self._launcher = shell_words("--launcher", settings.launcher) or ([mpirun] if mpirun else srun)
        self._per_host, self._is_open_mpi = settings.ranks_per_host, is_open_mpi
        job = batch_job(os.environ)
        self._job = job.id if job else settings.job
        self._gpu_request = job.gpus if job else ""
        try:
            self.hosts = slurm.show("hostnames").split()
            self._gpus = slurm.gpus_by_host(self._job) if self._gpu_request else {}
        except (OSError, subprocess.SubprocessError) as error:
            raise click.ClickException(f"cannot list the hosts of this Slurm job: {error}") from None
        if settings.hosts > len(self.hosts):
            raise click.UsageError(
                f"-n {settings.ranks} needs {settings.hosts} hosts with {self._per_host} ranks each, but this Slurm "
                f"job has {len(self.hosts)}; see --ranks-per-host"
            )

    def agent_on(self, host: str, command: Sequence[str]) -> list[str]:
        """See `Place.agent_on`."""
        unset = [f"--unset={name}" for name in os.environ if NOT_FOR_AGENTS.fullmatch(name)]
        options = *_step([host], 1), "--export=ALL", "--gres=none", "--mpi=none", "--cpu-bind=none"
        watched = [self._job] if host in self.hosts[1 : 1 + WATCHERS] else []
        return ["env", *unset, "srun", *options, "--job-name=hpcdist-agent", *command, *watched]

    def launcher(self, hosts: Sequence[str]) -> tuple[list[str], dict[str, str]]:
        """See `Place.launcher`."""
        argv, variables = launcher_on(self._launcher, hosts, self._per_host, self._is_open_mpi)
        variables["MASTER_ADDR"] = master_address(os.environ.get("MASTER_ADDR", ""), self.hosts[0], hosts[0])
        if self._gpus:  # with --gpus, a step asks for those of the whole job by default
            kind, colon, _ = self._gpu_request.rpartition(":")
            each = min(self._gpus.get(host, 0) for host in hosts)
            variables["SLURM_GPUS"] = f"{kind}{colon}{each * len(hosts)}"
            variables["SLURM_GPUS_PER_NODE"] = f"{kind}{colon}{each}"  # or Slurm may spread them unevenly
        return argv, variables


def master_address(given: str, first_of_job: str, first_of_attempt: str) -> str:
    """Return MASTER_ADDR for an attempt. The user's value is kept, and follows rank 0 to another host if it can."""
    is_local = given in ("", "localhost")
    with suppress(ValueError):
        is_local = is_local or ipaddress.ip_address(given).is_loopback
    if re.match(rf"{re.escape(first_of_job)}(?!\d)", given):  # such as n1-ib0
        return first_of_attempt + given[len(first_of_job) :]
    return given if first_of_job == first_of_attempt and not is_local else first_of_attempt


def launcher_on(
    launcher: Sequence[str], hosts: Sequence[str], per_host: int, is_open_mpi: bool
) -> tuple[list[str], dict[str, str]]:
    """Return the command line and the variables with which srun or an mpirun starts ranks on some hosts of a job."""
    names, count, slots = ",".join(hosts), len(hosts), per_host
    variables = {"MASTER_ADDR": hosts[0], **slurm.STEP_VARIABLES}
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
