"""Count open file descriptors, for tests of leaks."""

from contextlib import suppress
from pathlib import Path


def open_descriptors():
    """Return their number without network sockets, which the ranks' watchdogs open during any long wait."""
    local = {f"socket:[{line.split()[6]}]" for line in Path("/proc/net/unix").read_text().splitlines()[1:]}
    targets = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            targets.append(str(link.readlink()))
    return sum(target in local or not target.startswith("socket:") for target in targets)
