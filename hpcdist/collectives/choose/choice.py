"""The result of `algorithm="auto"`, and helpers that word its reason.

This is separate from `table`, so that a program without a selection table does not load msgspec.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Flag, auto

from hpcdist.algorithms import table
from hpcdist.device.paths import HOST
from hpcdist.schedule.cost import Model

LIBRARY = table.LIBRARY
NCCL = table.NCCL
LIBRARIES = table.names(table.Trait.BASELINE)


class ChoiceSource(Flag):
    """The origin of a choice."""

    REQUEST = auto()  # the caller has named the algorithm
    EXACT_RULE = auto()  # a table's rule for these numbers of ranks and nodes
    NEARBY_RULE = auto()  # its rule for other numbers
    RULE_FOR_NODES = auto()  # its rule for one rank on each of these nodes
    FITTED_MODEL = auto()  # its cost model
    DEFAULT = auto()

    RULES = EXACT_RULE | NEARBY_RULE | RULE_FOR_NODES
    EXTRAPOLATED = NEARBY_RULE | RULE_FOR_NODES | FITTED_MODEL


@dataclass(frozen=True)
class Choice:
    """The algorithm that "auto" resolved to, with the reason. A segment size of None is left to the executor."""

    algorithm: str
    segment_nbytes: int | None
    why: str
    source: ChoiceSource = field(default=ChoiceSource.DEFAULT, compare=False)
    model: Model | None = field(default=None, compare=False)  # for what `algorithm` leaves open


def format_nodes(number: int) -> str:
    """Format a node count, such as "1 node" or "2 nodes"."""
    return f"{number} node" if number == 1 else f"{number} nodes"


def format_memory(memory: str, path: str) -> str:
    """Return a suffix such as " in cuda memory, path peer" for messages, or "" for host memory."""
    return "" if memory == HOST else f" in {memory} memory, path {path}"
