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
from typing import TYPE_CHECKING, TypeAlias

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
from hpcdist.algorithms.table import HIERARCHICAL
from hpcdist.collectives.choose import radix
from hpcdist.collectives.choose.choice import Choice
from hpcdist.errors import ArgumentError
from hpcdist.schedule import cost
from hpcdist.schedule.ir import Schedule
from hpcdist.util.paths import named_file
from hpcdist.util.sizes import format_bytes
from hpcdist.util.storage import exists
from hpcdist.util.text_files import printable

if TYPE_CHECKING:
    from hpcdist.collectives.choose.table import Selection

Places = tuple[int, ...] | None  # the node of each rank, or None for one rank per node

Table: TypeAlias = "Selection | str | os.PathLike[str] | None"

ENVIRONMENT = "HPCDIST_SELECTION"
SHORT_BLOCK = 1 << 15  # bytes per peer, up to which messages cause no congestion, even to all peers at once

# The candidates for an all-reduce between nodes, whether or not a node's ranks share memory.
BETWEEN_NODES = ("recursive_doubling", "ring", "halving_doubling", "circulant", "binary_blocks")
TABLE_ONLY = frozenset({"double_binary_trees"})  # untested at the hundreds of ranks that they target

MANY_RANKS = 512
# Not considered above `MANY_RANKS`: their number of messages grows with the square of the number of ranks.
QUADRATIC = frozenset({"direct", "ring"})

# Between nodes, ring is chosen if it is predicted within this factor of the best; under a fitted model, only of
# circulant. The models know no contention. Ring's one-way traffic to one peer reached the link rate over TCP, where
# others took up to 1.8 times as long.
RING_MARGIN = 1.02
CLASS_MARGIN = 1.05  # the factor that a call may lose at the end of its size class, to be faster on smaller arrays


class Nominal(cost.Model):
    """A model with the links' nominal rate. Unlike a timing, that is the same in each launch, and so are the bits."""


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
    from hpcdist.collectives.choose.table import Selection  # loads msgspec

    if not isinstance(table, Selection | str | os.PathLike | None):
        raise TypeError(f"selection must be a Selection, a file path or None, got {table!r:.60}")
    if isinstance(table, Selection):  # the user may have allowed a name since the table was loaded
        if not table.blocked:
            return table
        return replace(table, blocked=frozenset(filterfalse(is_allowed, table.blocked)))
    if table:
        return Selection.load(table)
    path = os.environ.get(ENVIRONMENT)
    if not path:
        return None
    if not exists(named_file(path)):
        raise FileNotFoundError(errno.ENOENT, f"the selection table that {ENVIRONMENT} names does not exist", path)
    return Selection.load(path)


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
    size: int,
    topology: Sequence[int] | None,
    nbytes: int,
    model: cost.Model,
    nics: int = 1,
    radices: Sequence[str] = (),
    is_call: bool = False,
) -> Choice:
    """Choose the all-reduce algorithm with the lowest predicted time, except as `RING_MARGIN` says.

    Args:
        size: Number of ranks.
        topology: Node number of each rank, or None for one rank per node.
        nbytes: Buffer size in bytes.
        model: The cost model, which is `cost.DEFAULT`, `Nominal` or fitted by a sweep.
        nics: The number of NICs of a node. With several, the multi-NIC algorithms are considered too.
        radices: The algorithms with several partners per step to consider, for one rank per node.
        is_call: Whether to choose for a size class of blocking calls that ends at `nbytes`, for one rank per node.

    Returns:
        The choice. Its `why` lists the three lowest predicted times.
    """
    places = None if topology is None else tuple(topology)
    nodes = len(set(places)) if places else size
    is_layered = 1 < nodes < size
    names = {*BETWEEN_NODES, *radices}
    if nodes < size:  # circulant's distant peers would share a NIC
        names = set(ALLREDUCE) - TABLE_ONLY - {"circulant", HIERARCHICAL}
    if is_layered:
        names.add(HIERARCHICAL)
    if is_layered and nodes.bit_count() > 1 and nics <= 1:  # its halving-doubling would send more
        names.add(f"{HIERARCHICAL}:ring+{choose_by_cost_model(nodes, None, nbytes, model).algorithm}")
    if size.bit_count() == 1 and (1 < nodes == size or size > MANY_RANKS):
        names -= {"binary_blocks", "circulant"}  # one block is halving-doubling, and circulant has more messages
    if size > MANY_RANKS:
        names -= QUADRATIC
    elif nics > 1 and is_layered:
        channels = min(nics, MAX_CHANNELS)
        names |= {PIPELINED, f"{MULTI_RING}:{channels}", f"{MULTI_TREE}:{channels}"}
    if is_call and 1 < nodes == size:
        return _fastest_call(frozenset(names), size, nbytes, model)
    return _fastest("allreduce", frozenset(names), size, places, nbytes, model, nics)


def choose_messages(
    collective: str, topology: Sequence[int], nbytes: int, model: cost.Model = cost.DEFAULT, nics: int = 1
) -> Choice:
    """Choose the algorithm with which a collective other than all-reduce sends messages; see `choose_by_cost_model`."""
    size = len(topology)
    if collective in ("gather", "scatter", "alltoall"):
        name = "pairwise" if collective == "alltoall" and nbytes > SHORT_BLOCK * size else "direct"
        return Choice(name, None, f"the default for {collective} of {format_bytes(nbytes)} over {size} ranks")
    if collective in ("bcast", "reduce"):
        names = {"tree"}
        if size > 2:
            names.add("circulant")
        if 2 < size <= MANY_RANKS:
            names.add("ring")
    else:
        names = {"circulant"}
        # Only a ring leaves each node once, which is worth its longer set-up.
        max_ring_size = 4 * MANY_RANKS if layered(topology) else MANY_RANKS
        if size <= max_ring_size:
            names.add("ring")
    return _fastest(collective, frozenset(names), size, tuple(topology), nbytes, model, nics)


@lru_cache(maxsize=256)
def _fastest(
    collective: str, names: frozenset[str], size: int, places: Places, nbytes: int, model: cost.Model, nics: int
) -> Choice:
    seconds = {}
    for name in names:
        with suppress(ValueError):  # skip algorithms that need too many transfers at this rank count
            seconds[name] = cost.predict(_schedule(collective, name, size, places), nbytes, model, places, nics=nics)
    return _best_of(seconds, collective, size, places, nbytes, model)


@lru_cache(maxsize=256)
def _fastest_call(names: frozenset[str], size: int, nbytes: int, model: cost.Model) -> Choice:
    """Return the fastest all-reduce for half of `nbytes`, among those that are nearly the fastest for all of them.

    The times include the same-call check, unless that carries the data.
    """
    check = cost.predict(_schedule("allreduce", radix.WHOLE_ARRAYS, size, None), 0, model)
    if radix.WHOLE_ARRAYS in names and radix.rides(radix.DOUBLING, size, nbytes):
        names -= {radix.DOUBLING}  # the check would carry it in the steps of the other
    if radix.QUARTERING in names and nbytes > radix.crossover(size, model):
        names -= {radix.WHOLE_ARRAYS}

    def seconds(name: str, length: int) -> float:
        alone = cost.predict(_schedule("allreduce", name, size, None), length, model)
        return alone if radix.rides(name, size, nbytes) else check + alone

    at_end = {name: seconds(name, nbytes) for name in names}
    limit = CLASS_MARGIN * min(at_end.values())
    at_half = {name: seconds(name, nbytes // 2) for name in names if at_end[name] <= limit}
    return _best_of(at_half, "allreduce", size, None, nbytes // 2, model)


def _best_of(
    times: dict[str, float], collective: str, size: int, places: Places, nbytes: int, model: cost.Model
) -> Choice:
    predictions = sorted((seconds, name) for name, seconds in times.items())
    best_seconds, best_name = predictions[0]
    ranking = ", ".join(f"{name} {seconds * 1e6:.4g} us" for seconds, name in predictions[:3])
    why = f"lowest predicted time for {format_bytes(nbytes)} over {size} ranks: {ranking}"
    is_between_nodes = size > 2 and (places is None or len(set(places)) > 1)
    is_close = best_name != "ring" and times.get("ring", math.inf) <= RING_MARGIN * best_seconds
    is_unmeasured = isinstance(model, Nominal) or (collective, best_name) == ("allreduce", "circulant")
    may_contend = model == cost.DEFAULT or (is_unmeasured and nbytes > SHORT_BLOCK * size)
    if may_contend and is_between_nodes and is_close:
        return Choice("ring", None, f"{why}; ring is within {RING_MARGIN - 1:.0%} and causes the least contention")
    return Choice(best_name, None, why)


@lru_cache(maxsize=256)
def _schedule(collective: str, name: str, size: int, topology: Places) -> Schedule:
    if collective == "allreduce":
        return allreduce(name, size, topology)
    return for_collective(collective, name, size)
