"""Utilities for checking that virtual hosts are available and for creating test clusters."""

import os
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import psutil

from hpcdist.tools.cluster import namespaces, state
from hpcdist.tools.cluster.namespaces import NamespaceError

HPCDIST = str(Path(sys.executable).with_name("hpcdist"))


class Cluster:
    """A uniquely named cluster for one test file. Calling it runs `hpcdist cluster` on that cluster."""

    def __init__(self, name):
        self.name = f"{name}-{os.getpid()}"

    def __call__(self, verb, *arguments, check=True, **variables):
        """Run a subcommand with `variables` added to its environment and return the completed process."""
        command = [HPCDIST, "cluster", verb, "--name", self.name, *map(str, arguments)]
        how = {"capture_output": True, "text": True, "errors": "replace", "timeout": 150, "check": False}
        done = subprocess.run(command, env=os.environ | variables, **how)
        assert not check or done.returncode == 0, done.stdout + done.stderr
        return done


def lives(process):
    """Return whether a process is running. A zombie counts as exited."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def members(name):
    """Return a cluster's live processes: those with its directory on their command line, and their descendants."""
    folder = str(state.folder(name))
    found, children = [], defaultdict(list)
    for process in psutil.process_iter(["cmdline", "ppid"]):  # one pass: `children()` reads all of /proc each time
        children[process.info["ppid"]].append(process)
        if folder in (process.info["cmdline"] or []):
            found.append(process)
    for process in found:
        found += children.pop(process.pid, [])
    return set(filter(lives, found))


def missing(*kinds):
    """Return why virtual hosts are unavailable, or None. `kinds` are the required namespaces, as unshare options."""
    try:
        namespaces.check_tools()
    except NamespaceError as error:
        return str(error)
    user = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    tried = subprocess.run(["unshare", *user, *kinds, "true"], capture_output=True, text=True, check=False)
    return f"neither root nor a user with namespaces: {tried.stderr.strip()}" if tried.returncode else None
