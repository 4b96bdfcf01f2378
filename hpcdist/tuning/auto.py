"""Load a selection table, and rank the algorithms that send messages by their predicted time."""

from __future__ import annotations

import errno
import math
import os
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from itertools import filterfalse
from pathlib import Path
from typing import TYPE_CHECKING

from hpcdist.algorithms import (
    ALLREDUCE,
    MULTI_RING,
    MULTI_TREE,
    PIPELINED,
    allreduce,
    for_collective,
    is_allowed,
    layered,
)
from hpcdist.algorithms.custom import ALLOW_CODE, is_defined, verified
from hpcdist.algorithms.multi_channel import MAX_CHANNELS
from hpcdist.errors import ArgumentError
from hpcdist.schedule.ir import Schedule
from hpcdist.simulate import cost
from hpcdist.tuning.choice import Choice
from hpcdist.util.sizes import format_bytes
from hpcdist.util.storage import exists
from hpcdist.util.text_files import printable

if TYPE_CHECKING:
    from hpcdist.tuning.table import Selection

Places = tuple[int, ...] | None  # the node of each rank, or None for one rank per node

ENVIRONMENT = "HPCDIST_SELECTION"
SHORT_BLOCK = 1 << 15  # bytes per peer, up to which an all-to-all sends to all peers at once; more would congest

# Only a selection table may choose these. The cost model favours them for many large buffers, but circulant measured
# slower than ring at a few MiB over TCP, and the trees are untested at the hundreds of ranks that they target.
TABLE_ONLY = frozenset({"circulant", "double_binary_trees"})

MANY_RANKS = 512
# Not considered above `MANY_RANKS`: their number of messages grows with the square of the number of ranks.
QUADRATIC = frozenset({"direct", "ring"})

# Between nodes, ring is chosen if the default cost model puts it within this factor of the best. That model knows no
# contention. Ring's one-way traffic to one peer reached the link rate over TCP, where others took up to 1.8
# times as long.
RING_MARGIN = 1.02


def load_selection(table: Selection | str | os.PathLike[str] | None) -> Selection | None:
    """Return `table` as a `Selection`, loading it if it is a path.

    If `table` is None, load the file named by HPCDIST_SELECTION, or return None if that variable is not set.

    Raises:
        OSError: If the file cannot be read.
        ValueError: If the file is not a valid selection table.
        TypeError: If `table` is not a `Selection`, a path or None.
    """
    if table is None and not os.environ.get(ENVIRONMENT):
        return None
    from hpcdist.tuning.table import Selection  # loads msgspec

    if not isinstance(table, Selection | str | os.PathLike | None):
        raise TypeError(f"selection must be a Selection, a file path or None, got {table!r:.60}")
    if isinstance(table, Selection):  # the user may have allowed a name since the table was loaded
        return replace(table, blocked=frozenset(filterfalse(is_allowed, table.blocked))) if table.blocked else table
    path = table or os.environ.get(ENVIRONMENT)
    if path and not table and not exists(Path(path)):
        raise FileNotFoundError(errno.ENOENT, f"the selection table that {ENVIRONMENT} names does not exist", path)
    return Selection.load(path) if path else None


def require_runnable(table: Selection, name: str, topology: Sequence[int]) -> None:
    """Raise `ArgumentError` if `name` is a custom algorithm that is not allowed, or that fails its verification."""
    if name in table.blocked:
        raise ArgumentError(printable(_blocked_message(table.path, name)))
    if is_defined(name):
        try:
            verified(name, len(topology), topology)
        except ValueError as error:
            raise ArgumentError(f"{table.path} selects an algorithm that cannot run: {error}") from error


def _blocked_message(table: str, name: str) -> str:
    return (
        f"{table} selects the algorithm {name}, but a table cannot run Python code on its own; if you trust that "
        f"file, set {ALLOW_CODE}={shlex.quote(name)} or call hpcdist.algorithms.allow({name!r})"
    )


def choose_by_cost_model(
    size: int, topology: Sequence[int] | None, nbytes: int, model: cost.Model, nics: int = 1
) -> Choice:
    """Choose the all-reduce algorithm with the lowest predicted time, except as `RING_MARGIN` says.

    Args:
        size: Number of ranks.
        topology: Node number of each rank, or None for one rank per node.
        nbytes: Buffer size in bytes.
        model: The cost model, either fitted by a sweep or `cost.DEFAULT`.
        nics: The number of NICs of a node. With several, the multi-NIC algorithms are considered too.

    Returns:
        The choice. Its `why` lists the three lowest predicted times.
    """
    places = None if topology is None else tuple(topology)
    names = set(ALLREDUCE) - TABLE_ONLY - (set() if layered(places or ()) else {"hierarchical"})
    if size > MANY_RANKS:
        names -= QUADRATIC if size & (size - 1) else {*QUADRATIC, "binary_blocks"}  # one block is halving-doubling
    elif nics > 1 and layered(places or ()):
        names |= {PIPELINED, *(f"{family}:{min(nics, MAX_CHANNELS)}" for family in (MULTI_RING, MULTI_TREE))}
    return _fastest("allreduce", names, size, places, nbytes, model, nics)


def choose_messages(
    collective: str, topology: Sequence[int], nbytes: int, model: cost.Model = cost.DEFAULT, nics: int = 1
) -> Choice:
    """Choose the algorithm with which a collective other than all-reduce sends messages; see `choose_by_cost_model`."""
    size = len(topology)
    if collective in ("gather", "scatter", "alltoall"):
        name = "pairwise" if collective == "alltoall" and nbytes > SHORT_BLOCK * size else "direct"
        return Choice(name, None, f"the default for {collective} of {format_bytes(nbytes)} over {size} ranks")
    if collective in ("bcast", "reduce"):
        names = {"tree", *["circulant"] * (size > 2), *["ring"] * (2 < size <= MANY_RANKS)}
    else:  # only a ring leaves each node once, which is worth its longer set-up
        names = {"circulant", *["ring"] * (size <= MANY_RANKS * (4 if layered(topology) else 1))}
    return _fastest(collective, names, size, tuple(topology), nbytes, model, nics)


def _fastest(
    collective: str, names: set[str], size: int, places: Places, nbytes: int, model: cost.Model, nics: int
) -> Choice:
    predictions = []
    for name in sorted(names):
        with suppress(ValueError):  # skip algorithms that need too many transfers at this rank count
            schedule = _schedule(collective, name, size, places)
            predictions.append((cost.predict(schedule, nbytes, model, places, nics=nics), name))
    predictions.sort()
    best = ", ".join(f"{name} {seconds * 1e6:.4g} us" for seconds, name in predictions[:3])
    why = f"lowest predicted time for {format_bytes(nbytes)} over {size} ranks: {best}"
    ring = next((seconds for seconds, name in predictions if name == "ring"), math.inf)
    is_between_nodes = size > 2 and (places is None or len(set(places)) > 1)
    is_close = predictions[0][1] != "ring" and ring <= RING_MARGIN * predictions[0][0]
    if model == cost.DEFAULT and is_between_nodes and is_close:
        return Choice("ring", None, f"{why}; ring is within {RING_MARGIN - 1:.0%} and causes the least contention")
    return Choice(predictions[0][1], None, why)


@lru_cache(maxsize=256)
def _schedule(collective: str, name: str, size: int, topology: Places) -> Schedule:
    return allreduce(name, size, topology) if collective == "allreduce" else for_collective(collective, name, size)
