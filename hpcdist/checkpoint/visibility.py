"""Find out which nodes see the checkpoint directory that rank 0 has claimed.

A node may have a directory of its own under that name, or its client may still remember the name as missing or as
another directory's. Rank 0 creates a file with a new name, which no cache can hold, and one rank per node looks for it.

Before the first save, each node looks for the checkpoint directory, for up to 65 s because network clients cache names.
If a node does not see it, the run is refused, unless the user has declared the directory local. It then saves from the
other nodes, and is refused only if that node must write, as with sharded state.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from mpi4py import MPI

from hpcdist.checkpoint.fence import OWNER
from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import on_all, on_root
from hpcdist.mpi.world import topology_of
from hpcdist.util.atomic_files import new_draft
from hpcdist.util.storage import NO_SPACE, exists, patiently, poll_intervals, retried

logger = logging.getLogger(__name__)

PATIENCE = 65.0  # seconds; NFS caches names for up to 60
LOCAL = frozenset(("tmpfs", "ramfs", "ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "overlay"))
MOST_NAMED = 4  # hosts in a message

_UNSHARED: set[Path] = set()  # directories for which this process has waited in vain


class Visibility:
    """The nodes that see a checkpoint directory. The constructor is collective.

    Raises:
        AgreedError: On all ranks, if some nodes do not see it, and it is not meant to be `local`.

    Attributes:
        topology: The node of each rank.
        outsiders: The host name of each rank that does not see the directory.
    """

    def __init__(self, comm: MPI.Intracomm, directory: Path, local: bool) -> None:
        self._directory = directory
        self.topology = topology_of(comm)
        self.outsiders = outsiders_of(comm, directory, self.topology)
        if self.outsiders and not local:
            raise AgreedError(
                f"{self._describe(self.outsiders)}, so the run could not resume from it, and it may be erased with the "
                "job; choose a directory that all nodes share. If you copy it to one before the job ends, pass "
                "local=True to Store or Run, or --local-checkpoints to hpcdist train"
            )
        if self.outsiders:
            _UNSHARED.add(directory)

    def require(self, ranks: Iterable[int], why: str) -> None:
        """Raise `AgreedError` unless `ranks` see the directory. All ranks must pass the same arguments."""
        if missing := self.outsiders.keys() & set(ranks):
            raise AgreedError(f"{self._describe(missing)}, but {why}; choose a directory that all nodes share")

    def _describe(self, ranks: Iterable[int]) -> str:
        hosts = sorted({self.outsiders[rank] for rank in ranks})
        more = f" and {len(hosts) - MOST_NAMED} more hosts" if len(hosts) > MOST_NAMED else ""
        return f"rank 0's directory {self._directory} is not visible on {', '.join(hosts[:MOST_NAMED])}{more}"


def outsiders_of(comm: MPI.Intracomm, directory: Path, topology: tuple[int, ...]) -> dict[int, str]:
    """Return the host name of each rank that does not see rank 0's `directory`. Collective."""
    probe = on_root(comm, lambda: _created(new_draft(directory / OWNER))) if any(topology) else None
    if probe is None:
        return {}
    probe = directory / probe.name
    looks = comm.rank > 0 and comm.rank == topology.index(topology[comm.rank])
    is_outside = on_all(comm, lambda: looks and not _appears(probe))
    hosts = comm.allgather(socket.gethostname() if is_outside else None)
    if not on_root(comm, lambda: _removed(probe)):  # by a job that has taken over, which the next save reports
        return {}
    nodes = {node: host for node, host in zip(topology, hosts, strict=True) if host}
    return {rank: nodes[node] for rank, node in enumerate(topology) if node in nodes}


@retried
def _created(probe: Path) -> Path | None:
    try:
        probe.touch()
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        logger.warning("hpcdist: cannot check that all nodes see %s: %s", probe.parent, error.strerror)
        return None
    return probe


def _appears(probe: Path) -> bool:
    """Return whether this node sees the file, at the latest when its caches have expired."""
    deadline = time.monotonic() + PATIENCE
    pauses = poll_intervals()
    while True:
        with suppress(PermissionError):  # this node's directory of that name is another user's
            if exists(probe):
                return True
        from hpcdist.util.host.mounts import mount_of  # a healthy start does not get here

        if probe.parent in _UNSHARED or mount_of(probe).kind in LOCAL or time.monotonic() > deadline:
            return False
        time.sleep(next(pauses))


def _removed(probe: Path) -> bool:
    was_there = exists(probe)
    patiently(lambda: probe.unlink(missing_ok=True))
    return was_there
