"""`--back-end`: keep a run's files off the network interface that is reserved for MPI and checkpoints."""

from __future__ import annotations

from pathlib import Path

from hpcdist.errors import SettingError
from hpcdist.train.settings.config import flag
from hpcdist.util.host import interfaces
from hpcdist.util.host.mounts import mount_of


def check_back_end_unused(back_end: str, paths: dict[str, Path]) -> None:
    """Check that none of `paths` is on a network file system that is reached over the interface `back_end`.

    Raises:
        ValueError: The interface does not exist, a path uses it, or the route to a file server is unknown.
    """
    if back_end not in (names := interfaces.names()):
        raise SettingError(f"--back-end: there is no interface {back_end}; choose from {', '.join(names)}")
    for name, path in paths.items():
        server = mount_of(path).server
        if server and (interface := interfaces.interface_for_host(server)) in (back_end, ""):
            how = f"over the --back-end interface {back_end}" if interface else "over an unknown interface"
            raise SettingError(
                f"{flag(name)} {path} is mounted from {server} {how}; use a path on the front-end network"
            )
