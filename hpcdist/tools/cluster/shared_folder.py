"""Emulate a network file system: the virtual hosts mount a directory from the head node with sshfs.

The SFTP server has no authentication, because any process that can reach it is already root in the virtual cluster.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from hpcdist.tools.cluster import namespaces, plan
from hpcdist.tools.cluster.namespaces import NamespaceError, Process
from hpcdist.tools.cluster.state import Cluster

PORT = 7777
SERVER = "/usr/lib/openssh/sftp-server"
PACKAGES = {"sshfs": "sshfs", "socat": "socat", SERVER: "openssh-sftp-server"}


def check_tools() -> None:
    """Check that sshfs, socat and OpenSSH's SFTP server are installed.

    Raises:
        NamespaceError: If any are missing. The message names the packages to install.
    """
    missing = [package for tool, package in PACKAGES.items() if shutil.which(tool) is None]
    if missing:
        raise NamespaceError(f"--folder needs more packages; run as root: apt-get install {' '.join(missing)}")


def mount_points(cluster: Cluster) -> dict[str, Path]:
    """Return where the virtual hosts mount the cluster's shared directory, keyed by the file server's IP address.

    There is one mount point per network, and none if the cluster has no shared directory.
    """
    if not cluster.network.folder:
        return {}
    known = {plan.HEAD_ADDRESS: cluster.folder / "back"}
    return known | (
        {plan.on_front(plan.HEAD_ADDRESS): cluster.folder / plan.FRONT} if cluster.network.front_rate else {}
    )


def serve(cluster: Cluster) -> None:
    """Start the SFTP server that exports the shared directory from the head node. It exits with the cluster."""
    listen = ["socat", f"TCP-LISTEN:{PORT},fork,reuseaddr,nodelay", f"EXEC:{SERVER}"]
    inside = namespaces.enter(cluster.switch, *namespaces.ALL_NAMESPACES)
    quiet = subprocess.DEVNULL
    subprocess.Popen([*inside, *listen], stdin=quiet, stdout=quiet, stderr=quiet, start_new_session=True)


def mount(cluster: Cluster, first: Process) -> None:
    """Mount the cluster's shared directory, once per network, on the virtual host whose init process is `first`.

    Raises:
        NamespaceError: If sshfs fails.
    """
    for address, point in mount_points(cluster).items():
        point.mkdir(exist_ok=True)
        what = [f"{address}:{cluster.network.folder}", str(point)]
        command = ["sshfs", "-o", f"directport={PORT},attr_timeout=0,entry_timeout=0", *what]
        namespaces.call(first, command, namespaces.ALL_NAMESPACES)
