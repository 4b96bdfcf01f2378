"""Launcher checks: all processes form one MPI world, load one MPI library, and run the same software versions."""

from __future__ import annotations

import os
import platform
from collections.abc import Mapping, Sequence
from importlib.metadata import version

import click
import numpy as np
from mpi4py import MPI

from hpcdist._version import __version__
from hpcdist.launch import launcher
from hpcdist.launch.checks import hidden_site_library
from hpcdist.mpi.collective_errors import format_ranks
from hpcdist.mpi.library import libraries
from hpcdist.mpi.machine import library_name
from hpcdist.tools.doctor import packages
from hpcdist.tools.doctor.finding import FAIL, OK, SKIP, WARN, Finding, listing
from hpcdist.tools.doctor.job import Job
from hpcdist.tools.doctor.start import SRUN
from hpcdist.util import launcher_variables
from hpcdist.util.sizes import plural


def check(job: Job) -> list[Finding]:
    """Check the world size, the loaded MPI libraries and the software versions. Collective over `job.comm`."""
    answers = job.ask(
        "read the launcher's variables and the loaded libraries",
        lambda: (launcher_variables.started(os.environ), libraries(), software()),
    )
    launched, paths, versions = zip(*answers, strict=True)
    findings = [judge_size(job.size, len(job.names), launched[0]), judge_libraries(paths), judge_versions(versions)]
    loaded = next(iter(paths[0]), "")
    if hidden := job.ask_rank_0("look for the site's MPI", lambda: hidden_site_library(loaded, os.environ)):
        findings.append(Finding(WARN, "site's MPI", *hidden))
    return findings + job.ask_rank_0("look for the site's packages", packages.findings)


def software() -> dict[str, str]:
    """Return the versions of the software that must match on all ranks, keyed by name."""
    return {
        "python": platform.python_version(),
        "numpy": np.__version__,
        "mpi4py": version("mpi4py"),
        "hpcdist": __version__,
        "MPI": library_name(),
    }


def singletons(problem: str) -> Finding:
    """Return the failed check result for a launcher that started each process as its own MPI world of size 1.

    `problem` is the error message that names the launcher.
    """
    library = launcher.maker(MPI.Get_library_version())
    srun = SRUN.get(launcher.KIND.get(library or "", ""), "srun --mpi=pmix (pmi2 for MPICH derivatives)")
    try:
        fitting = f"the matching launcher on this host is {launcher.find(None).path}"
    except click.ClickException:
        fitting = "no matching launcher was found on this host, so load the MPI's environment module"
    todo = (
        f"start {library or 'this MPI'} with {srun} (srun --mpi=list shows the choices) or with its own mpirun; "
        f"{fitting}"
    )
    why = "the job appears to run, but every process does all the work and writes to the same files"
    return Finding(FAIL, "launcher", problem, why, todo)


def judge_size(size: int, hosts: int, announced: launcher_variables.Started | None) -> Finding:
    """Check that the MPI world's `size` is not below the number of processes that the launcher started.

    `announced` holds what the launcher's environment variables report, or None if no launcher was detected.
    """
    if announced is None and size == 1:
        return Finding(
            SKIP, "launcher", "single process without a launcher, so multi-rank checks cannot run; use the same "
            "launcher as for the real job, for example: srun --mpi=pmix hpcdist doctor",
        )  # fmt: skip
    by, count = (announced.launcher, announced.processes) if announced else ("an unknown launcher", size)
    if size < count:
        return Finding(
            FAIL,
            "launcher",
            f"{by} started {count} processes, but this world has {plural(size, 'rank')}",
            "the processes form several MPI worlds, each of which does all the work and writes the same files",
            "use one launcher and one MPI for all hosts; check that modules and PATH are the same on every host",
        )
    return Finding(OK, "launcher", f"{plural(size, 'rank')} on {plural(hosts, 'host')}, started by {by}")


def judge_libraries(paths: Sequence[Sequence[str]]) -> Finding:
    """Check that no rank has loaded more than one MPI library, since their symbols would conflict."""
    several = [rank for rank, found in enumerate(paths) if len(found) > 1]
    if several:
        return Finding(
            FAIL,
            "libmpi",
            f"{format_ranks(several)} loaded more than one MPI library: {listing(paths[several[0]])}",
            "MPI calls can resolve to either library, causing wrong results, crashes or ranks that cannot connect",
            "make all packages use one MPI: unload other MPI modules, check LD_LIBRARY_PATH and LD_PRELOAD, and "
            "reinstall packages that bundle their own MPI",
        )
    found = listing(path for each in paths for path in each)
    return Finding(OK, "libmpi", found or "statically linked: no shared MPI library is loaded")


def judge_versions(versions: Sequence[Mapping[str, str]]) -> Finding:
    """Check that all ranks run the same software versions, and name the ranks that differ."""
    differing = [name for name in versions[0] if len({each[name] for each in versions}) > 1]
    if not differing:
        packages = ", ".join(f"{name} {number}" for name, number in versions[0].items() if name != "MPI")
        return Finding(OK, "versions", packages)
    texts = []
    for name in differing:
        ranks: dict[str, list[int]] = {}
        for rank, each in enumerate(versions):
            ranks.setdefault(each[name], []).append(rank)
        texts.append(f"{name}: " + ", ".join(f"{number} on {format_ranks(whose)}" for number, whose in ranks.items()))
    return Finding(
        FAIL,
        "versions",
        "; ".join(texts),
        "different versions may use incompatible message formats and can compute different results",
        "start all ranks from one environment on a shared file system, with the same modules on every host",
    )
