"""Lookup of the mounted file system that contains a path."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path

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


def mount_of(path: Path, table: str | None = None) -> Mount:
    """Return the mount that contains `path`.

    Args:
        path: Path to look up. It does not have to exist.
        table: Contents of /proc/self/mountinfo. By default, the file is read.
    """
    text = os.fsdecode(Path("/proc/self/mountinfo").read_bytes()) if table is None else table
    real = os.path.realpath(path)
    found = Mount("unknown", "/")
    for line in text.splitlines():
        before, _, after = line.partition(" - ")
        point = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), before.split()[4])  # a space is \040
        holds = point == "/" or real == point or real.startswith(f"{point}/")
        if holds and len(point) >= len(found.point):  # a later mount on the same point hides earlier ones
            kind, source, options = after.split()[:3]
            found = Mount(kind, point, _lock_options(options), server_of(source))
    return found


def _lock_options(text: str) -> tuple[str, ...]:
    options = text.split(",")
    return tuple(each for each in options if each.split("=")[0] in LOCK_OPTIONS and each != "local_lock=none")
