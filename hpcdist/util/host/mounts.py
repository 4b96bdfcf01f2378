"""Lookup of the mounted file system that contains a path."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

import psutil

from hpcdist.util.host.interfaces import server_of

LOCK_OPTIONS = ("flock", "noflock", "localflock", "nolock", "local_lock")  # Lustre and NFS mount options


@dataclass(frozen=True)
class Mount:
    """A mounted file system.

    Attributes:
        kind: File system type, such as ext4, nfs4 or lustre.
        point: Mount point.
        options: Mount options that affect file locking.
        server: Host name of the file server, or "" for a local file system.
    """

    kind: str
    point: str
    options: tuple[str, ...] = ()
    server: str = ""

    def __str__(self) -> str:
        return " ".join([f"{self.kind} at {self.point}", *(f"({option})" for option in self.options)])


def mount_of(path: Path) -> Mount:
    """Return the mount that contains `path`, which does not have to exist."""
    real = Path(os.path.realpath(path))
    found = Mount("unknown", "/")
    for mount in psutil.disk_partitions(all=True):
        point = mount.mountpoint
        if real.is_relative_to(point) and len(point) >= len(found.point):  # a later mount hides an earlier one
            found = Mount(mount.fstype, point, _lock_options(mount.opts), server_of(mount.device))
    return found


def _lock_options(text: str) -> tuple[str, ...]:
    options = text.split(",")
    return tuple(each for each in options if each.split("=")[0] in LOCK_OPTIONS and each != "local_lock=none")
