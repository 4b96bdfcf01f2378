"""The result of `algorithm="auto"`, and helpers that word its reason.

This is separate from `table`, so that a program without a selection table does not load msgspec.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from hpcdist.algorithms import table
from hpcdist.device.paths import HOST

LIBRARY = table.LIBRARY
NCCL = table.NCCL
LIBRARIES = (LIBRARY, NCCL)


@dataclass(frozen=True)
class Choice:
    """The algorithm that "auto" resolved to, with the reason. A segment size of None is left to the executor."""

    algorithm: str
    segment_nbytes: int | None
    why: str
    is_ruled: bool = field(default=False, compare=False)  # whether a rule of a selection table has made it


def format_nodes(number: int) -> str:
    """Format a node count, such as "1 node" or "2 nodes"."""
    return f"{number} node" if number == 1 else f"{number} nodes"


def format_memory(memory: str, path: str) -> str:
    """Return a suffix such as " in cuda memory, path peer" for messages, or "" for host memory."""
    return "" if memory == HOST else f" in {memory} memory, path {path}"
