"""Persistent state of running virtual clusters: one directory per cluster, which holds `cluster.json`."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from hpcdist.tools.cluster.namespaces import Process
from hpcdist.tools.cluster.plan import Network, NodeResources
from hpcdist.util import typed_json
from hpcdist.util.atomic_files import opened

NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,30}")


class StateError(RuntimeError):
    """An operation is impossible because the virtual cluster is not running, already exists, or has a failed host."""


@dataclass(frozen=True)
class Cluster:
    """State of a running virtual cluster.

    Attributes:
        name: Name of the cluster.
        network: The hosts and their links.
        switch: Init process of the namespaces that hold the virtual switch and act as the head node.
        hosts: Init process of each host, by host name.
        slurm: Cores and GPUs per host as declared to Slurm, or None if the cluster runs without Slurm.
        wire: The process that delays the packets, or None if the links have no latency.
    """

    name: str
    network: Network
    switch: Process
    hosts: dict[str, Process]
    slurm: NodeResources | None = None
    wire: Process | None = None

    @property
    def folder(self) -> Path:
        """The directory that holds this virtual cluster's state and configuration files."""
        return folder(self.name)


def root() -> Path:
    """Return the directory that holds the state of all clusters, creating it if necessary.

    This is /run/hpcdist for root and $XDG_RUNTIME_DIR/hpcdist for other users. If XDG_RUNTIME_DIR is not set, it is
    `hpcdist-UID` in the temporary directory.
    """
    runtime = "/run" if os.geteuid() == 0 else os.environ.get("XDG_RUNTIME_DIR")
    path = Path(runtime) / "hpcdist" if runtime else Path(tempfile.gettempdir()) / f"hpcdist-{os.geteuid()}"
    path.mkdir(mode=0o700, exist_ok=True)
    if path.stat().st_uid != os.geteuid():
        raise StateError(f"{path} belongs to another user; set XDG_RUNTIME_DIR to a directory that you own")
    return path


def folder(name: str) -> Path:
    """Return the state directory for the cluster `name`, which need not exist.

    Raises:
        StateError: If `name` is not a valid cluster name.
    """
    if not NAME.fullmatch(name):
        raise StateError(
            f"a cluster name must be 1 to 31 characters from a-z, 0-9 and '-', and not start with '-', got {name!r}"
        )
    return root() / name


@contextlib.contextmanager
def lock() -> Iterator[None]:
    """Hold the lock that serializes commands which create, change or destroy clusters.

    The kernel releases the lock if its holder dies.
    """
    with opened(root()) as handle:
        fcntl.flock(handle, fcntl.LOCK_EX)
        yield


def save(cluster: Cluster) -> None:
    """Write the cluster's state file atomically."""
    draft = cluster.folder / "cluster.json.new"
    draft.write_text(json.dumps(asdict(cluster), indent=1) + "\n")
    draft.replace(cluster.folder / "cluster.json")


def load(name: str) -> Cluster:
    """Return the running cluster `name`.

    Raises:
        StateError: If the cluster is not running.
    """
    cluster = find(name)
    if cluster is None:
        others = ", ".join(names()) or "none"
        raise StateError(
            f"no cluster {name!r} is up (running clusters: {others}); start one with: hpcdist cluster up --name {name}"
        )
    return cluster


def find(name: str) -> Cluster | None:
    """Return the running cluster `name`, or None. Stale files from a crashed cluster do not count as running."""
    path = folder(name) / "cluster.json"
    with contextlib.suppress(FileNotFoundError):
        cluster = typed_json.decode(path.read_bytes(), Cluster, str(path))
        return cluster if cluster.switch.alive() else None
    return None


def names() -> list[str]:
    """Return the sorted names of all running clusters."""
    return [name for name in sorted(os.listdir(root())) if NAME.fullmatch(name) and find(name)]


def forget(name: str) -> None:
    """Delete the state directory of the cluster `name`."""
    shutil.rmtree(folder(name), ignore_errors=True)
