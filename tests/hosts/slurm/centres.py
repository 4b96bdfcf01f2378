"""A computing centre: a real Slurm on virtual hosts, to which an ordinary user submits jobs.

All mounts are made in the private mount namespaces of the virtual hosts, so the machine stays as it is.
"""

import os
import pwd
import shlex
import shutil
import stat
import subprocess
import sys
from collections import defaultdict
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.pages import ROOT
from virtual_slurm import NAME, Slurm, assert_nothing_is_left, login_variables, up

from hpcdist.tools.cluster import hosts, namespaces, state

USER = pwd.getpwnam("nobody")
AS_USER = ["setpriv", f"--reuid={USER.pw_uid}", f"--regid={USER.pw_gid}", "--clear-groups"]
ACCOUNT = ["--account=project", "--partition=normal"]
ENDINGS = ("COMPLETED", "FAILED", "TIMEOUT", "NODE_FAIL")
SYSTEM_PATH = "/usr/bin:/bin"
NUMBERS = count()
GPUS = 2  # per host, with one core each


def provided(variable):
    """Return the environment that the Makefile names in `variable`. Skip the test without it."""
    if not os.environ.get(variable):
        pytest.skip(f"`make test-soak` or `make stops-soak` provides {variable}")
    return Path(os.environ[variable]).resolve()


def installation():
    """Return the folders that hpcdist needs on the CUDA emulation."""
    python = Path(sys.base_prefix)  # may be a symbolic link
    return [ROOT, *sorted({python, python.resolve()}), provided("HPCDIST_CUPY_VENV")]


class Centre(Slurm):
    """A cluster with a user, whose shell has only `variables`. The inherited methods act as the administrator."""

    def __init__(self, name, folder, home):
        super().__init__(name, folder)
        self.venv = provided("HPCDIST_CUPY_VENV")
        of_cluster = login_variables(name)
        self.variables = {name: value for name, value in of_cluster.items() if "_MCA_" in name} | {
            "SLURM_CONF": of_cluster["SLURM_CONF"],
            "PATH": f"{self.venv}/bin:{SYSTEM_PATH}",
            "PYTHONPATH": str(ROOT),
            "HOME": str(home),
            "EMULATED_GPUS": str(GPUS),
        }

    def as_user(self, *command):
        """Run a command in the user's shell, and return its output."""
        variables = [f"{name}={value}" for name, value in self.variables.items()]
        return self.exec(*AS_USER, "env", "-i", *variables, *command).stdout

    def sbatch(self, *words):
        """Submit a job as the user, with the account and the partition, and return its ID."""
        return self.as_user("sbatch", *ACCOUNT, *words).split()[-1]

    def log(self, job):
        """Return what a job of job.sbatch has printed so far."""
        path = self.folder / f"job-{job}.out"
        return path.read_text() if path.exists() else ""

    def story(self, job):
        """Return the job's status and log, for a failure message."""
        return f"{self.show(job)}\n{self.log(job)}"

    def completed(self, job):
        """Wait until the user's job has completed, and return its log."""
        ending = self.wait_for(job, *ENDINGS, seconds=600)
        assert ending == "COMPLETED", self.story(job)
        assert self.show(job)["UserId"] == f"{USER.pw_name}({USER.pw_uid})"
        return self.log(job)

    def on_all_hosts(self, *commands):
        """Run commands in one shell of the administrator, on the head node and on each host."""
        cluster = state.load(self.name)
        script = "\n".join(shlex.join(map(str, command)) for command in commands)
        for first in (cluster.switch, *cluster.hosts.values()):
            namespaces.call(first, ["sh", "-ec", script], namespaces.ALL_NAMESPACES)

    def export(self, folders):
        """Let the user reach `folders`: cover each closed parent with an open one that contains only these."""
        below = defaultdict(list)
        for folder in sorted({path for given in folders for path in (given.absolute(), given.resolve())}):
            if closed := [path for path in (folder, *folder.parents) if _is_closed(path)]:
                below[closed[-1]] += folder.iterdir() if folder in closed else [folder]
        for parent, paths in below.items():
            commands = [("cd", parent), ("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", parent)]
            for path in paths:  # a relative path still leads into the covered folder
                commands.append(("mkdir", "-p", path.parent))
                commands.append(("mkdir", "-p", path) if path.is_dir() else ("touch", path))
                commands.append(("mount", "--no-canonicalize", "--rbind", path.relative_to(parent), path))
            self.on_all_hosts(*commands)


def _is_closed(folder):
    status = folder.stat()
    return status.st_uid != USER.pw_uid and not status.st_mode & stat.S_IXOTH


@contextmanager
def centre(folder, nodes=2, settings=(), software=(), files=None):
    """Start a centre, and yield it with the job scripts and a small data set in the user's working directory.

    Args:
        folder: The working directory. The home directory is next to it, so that tests share the user's caches.
        nodes: The number of hosts.
        settings: Lines of slurm.conf, which replace those with the same keys.
        software: The folders that the user needs in addition to `installation()`.
        files: The texts of further files next to slurm.conf.
    """
    home = folder.with_name("home")
    caches = [provided("HPCDIST_CUPY_VENV") / "cuda-emulation" / name for name in ("cupy", "kernels")]
    for cache in caches:  # the emulation writes into these
        cache.mkdir(exist_ok=True)
        if not (home / cache.name).exists():
            shutil.copytree(cache, home / cache.name, copy_function=_copy_unless_gone)
    shutil.copytree(ROOT / "jobscripts", folder / "jobscripts")
    write_data(folder / "data.h5")
    subprocess.run(["chown", "-R", f"{USER.pw_uid}:{USER.pw_gid}", folder, home], check=True)

    name = f"{NAME}c{next(NUMBERS)}"
    up(f"--hosts={nodes}", "--rate=1gbit", f"--gpus={GPUS}", name=name, cores=GPUS, settings=settings, files=files)
    try:
        site = Centre(name, folder, home)
        site.export([*installation(), *software, state.folder(name), folder, home])
        site.on_all_hosts(*(("mount", "--bind", home / cache.name, cache) for cache in caches))
        yield site
    finally:
        hosts.down(name)
    assert_nothing_is_left(name)


def _copy_unless_gone(source, target):
    with suppress(FileNotFoundError):  # a temporary file of a concurrent test
        shutil.copy(source, target)


def write_data(path):
    """Write 256 samples that are easy to classify, in place of the 60,000 of Fashion-MNIST."""
    rng = np.random.default_rng(0)
    with h5py.File(path, "w") as file:
        for part in ("train", "test"):
            labels = rng.integers(4, size=256)
            file[f"{part}/x"] = rng.normal(np.eye(4, 16)[labels], 0.05).astype(np.float32)
            file[f"{part}/y"] = labels
