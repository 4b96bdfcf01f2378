"""Collective algorithms: pure functions from a number of ranks (and optionally a topology) to a `Schedule`.

Each algorithm has its own module, which also defines its `scatter_reduce` (reduce-scatter) and `all_gather` phases if
it has them. This module looks algorithms up by name. The exported functions shadow their modules, so import a phase
with `from hpcdist.algorithms.ring import scatter_reduce`.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TypeVar

from hpcdist.algorithms import binary_blocks as _binary_blocks
from hpcdist.algorithms import circulant as _circulant
from hpcdist.algorithms import custom as _custom
from hpcdist.algorithms import direct as _direct
from hpcdist.algorithms import double_binary_trees as _double_binary_trees
from hpcdist.algorithms import halving_doubling as _halving_doubling
from hpcdist.algorithms import hierarchical as _hierarchical
from hpcdist.algorithms import multi_channel as _multi_channel
from hpcdist.algorithms import pairwise as _pairwise
from hpcdist.algorithms import recursive_doubling as _recursive_doubling
from hpcdist.algorithms import reproducible as _reproducible
from hpcdist.algorithms import ring as _ring
from hpcdist.algorithms import rooted as _rooted
from hpcdist.algorithms import shadowed as _shadowed
from hpcdist.algorithms import shared as _shared
from hpcdist.algorithms import sparing as _sparing
from hpcdist.algorithms import tree as _tree
from hpcdist.schedule.algebra import owned_in_order
from hpcdist.schedule.ir import Schedule

_Factory = TypeVar("_Factory", bound=Callable[..., Schedule])

_WITH_PHASES = {
    "ring": _ring,
    "halving_doubling": _halving_doubling,
    "binary_blocks": _binary_blocks,
    "circulant": _circulant,
    "double_binary_trees": _double_binary_trees,
    "direct": _direct,
    "tree": _tree,
}
SCATTER_REDUCE: dict[str, Callable[[int], Schedule]] = {n: m.scatter_reduce for n, m in _WITH_PHASES.items()}
ALL_GATHER: dict[str, Callable[[int], Schedule]] = {n: m.all_gather for n, m in _WITH_PHASES.items()}

ring = _ring.ring
halving_doubling = _halving_doubling.halving_doubling
binary_blocks = _binary_blocks.binary_blocks
circulant = _circulant.circulant
double_binary_trees = _double_binary_trees.double_binary_trees
recursive_doubling = _recursive_doubling.recursive_doubling
hierarchical = _hierarchical.hierarchical
layered = _hierarchical.layered
direct = _direct.direct
shared = _shared.shared
one_shot = _shared.one_shot
two_shot = _shared.two_shot
shadowed = _shadowed.shadowed
sparing = _sparing.sparing
tree = _tree.tree
pairwise = _pairwise.pairwise

_FLAT: dict[str, Callable[[int], Schedule]] = {
    "ring": ring,
    "halving_doubling": halving_doubling,
    "binary_blocks": binary_blocks,
    "circulant": circulant,
    "recursive_doubling": recursive_doubling,
    "double_binary_trees": double_binary_trees,
    "direct": direct,
    "tree": tree,
}
_OTHERS: dict[str, Callable[[int], Schedule]] = {"hierarchical": hierarchical, "one_shot": one_shot}
ALLREDUCE = (*_FLAT, "hierarchical")
TWO_SHOT = "two_shot"  # two_shot and one_shot each run as a fused kernel over bounce buffers
MAX_PIECES = 1 << 18  # in the name "two_shot:PIECES"; each piece is a step
SPARING = "sparing"  # straggler-aware all-reduce; the name must list the slow ranks, as in "sparing:3"
SHADOWED = "shadowed"  # all-reduce in which the last rank receives the result but does not contribute
SHARED = "shared"  # all-reduce through shared memory
ONE_KERNEL = "one_kernel"  # the all-reduce "shared" on the GPUs of a node, in a kernel that synchronizes them itself
REPRODUCIBLE = _reproducible.REPRODUCIBLE  # reductions whose bits depend only on the ranks' values
MULTI_NIC = MULTI_RING, MULTI_TREE, PIPELINED = "multi_ring", "multi_tree", "pipelined"  # for nodes with several NICs
# Built-in names that a release left free, so that existing programs may register their own algorithms under them.
REPLACEABLE = (*MULTI_NIC, ONE_KERNEL, REPRODUCIBLE, "mpi", "nccl")

is_reproducible = _reproducible.is_reproducible
settled = _custom.settled
names_code = _custom.names_code
allow = _custom.allow
supports = _custom.supports
is_allowed = _custom.is_allowed


def _choose(table: dict[str, _Factory], name: str, what: str) -> _Factory:
    if name not in table:
        raise ValueError(f"there is no {what} called {name!r}; choose from {', '.join(table)}.")
    return table[name]


def _blocks(text: str) -> int:
    if not text.isdecimal():
        raise ValueError(f"the number of blocks must be an integer, as in double_binary_trees:16, got {text!r}.")
    return int(text)


def _counts(name: str, most: int, example: str) -> list[int]:
    """Return the integer parameters after the colon in `name`, of which there may be up to `most`."""
    family, _, text = name.partition(":")
    parts = text.split("+") if text else []
    if len(parts) > most or not all(part.isdecimal() for part in parts):
        raise ValueError(f"{family} takes integer parameters, as in {family}:{example}, got {text!r}.")
    return [int(part) for part in parts]


def channels_of(name: str, size: int, topology: Sequence[int] | None) -> _multi_channel.Channels:
    """Return the channels of the algorithm "multi_ring" or "multi_ring:CHANNELS"."""
    return _multi_channel.Channels(size, topology, *_counts(name, 1, "8"))


def _multi_nic(name: str, size: int, topology: Sequence[int] | None) -> Schedule:
    family = name.partition(":")[0]
    if family == MULTI_RING:
        return _multi_channel.multi_ring(channels_of(name, size, topology))
    if family == PIPELINED:
        return _hierarchical.pipelined_hierarchical(size, topology, *_counts(name, 1, "16"))
    counts = _counts(name, 2, "8 or multi_tree:8+32")
    return _multi_channel.multi_tree(_multi_channel.Channels(size, topology, *counts[:1]), *counts[1:])


def _ranks(text: str) -> list[int]:
    if not all(part.isdecimal() for part in text.split("+")):
        raise ValueError(f"sparing needs a list of slow ranks, as in sparing:3 or sparing:3+5, got {text!r}.")
    return [int(part) for part in text.split("+")]


def allreduce(name: str, size: int, topology: Sequence[int] | None = None) -> Schedule:
    """Build the schedule of an all-reduce algorithm from its name.

    Args:
        name: A name from `ALLREDUCE`, a name registered with `register`, "FILE.py:FUNCTION", or one of these:
            "hierarchical:INNER+OUTER" selects the intra-node and inter-node algorithms, as in "hierarchical:tree+ring".
            "double_binary_trees:BLOCKS" sets the number of pipeline blocks per half of the buffer.
            "multi_ring:CHANNELS" and "multi_tree:CHANNELS+PIECES" use one ring or tree per NIC of a node.
            "pipelined:PIECES" is a hierarchical all-reduce whose phases overlap.
            "sparing:3+5" is the straggler-aware ring with slow ranks 3 and 5.
            "shadowed:ring" makes the last rank receive the result without contributing.
            "shared" or "shared:OUTER" uses shared memory within nodes and OUTER between nodes.
            "reproducible" and "reproducible:VARIANT" add in the canonical order; see `reproducible.build`.
            "one_shot" and "two_shot:PIECES" are the bounce-buffer algorithms.
            "one_kernel" is for the GPUs of one node.
        size: Number of ranks.
        topology: The node of each rank. The flat algorithms ignore it.

    Returns:
        The schedule.

    Raises:
        ValueError: If the name or one of its parameters is invalid, or `size` is less than 1.
    """
    if size < 1:
        raise ValueError(f"an all-reduce needs at least 1 rank, not {size}.")
    if _custom.is_custom(name):
        return _custom.make(name, size, topology)
    family, _, parts = name.partition(":")
    if family == REPRODUCIBLE:
        return _reproducible.build("allreduce", name, size, topology)
    if family == SHARED:
        outer = _choose(_FLAT, parts or "halving_doubling", "all-reduce algorithm (between nodes)")
        return replace(shared(size, topology, outer), name=name)
    if name == ONE_KERNEL:
        return replace(direct(size), name=name)
    if family == "double_binary_trees" and parts:
        return replace(double_binary_trees(size, _blocks(parts)), name=name)
    if family in MULTI_NIC:
        return replace(_multi_nic(name, size, topology), name=name)
    if family == SPARING:
        return replace(sparing(size, _ranks(parts)), name=name)
    if family == SHADOWED:
        phases = (_choose(table, parts or "ring", "two-phase algorithm") for table in (SCATTER_REDUCE, ALL_GATHER))
        return replace(shadowed(*(phase(max(1, size - 1)) for phase in phases)), name=name)
    if family == TWO_SHOT:
        if (pieces := _blocks(parts or "1")) > MAX_PIECES:
            raise ValueError(f"two_shot supports at most {MAX_PIECES} pieces, not {pieces}.")
        return two_shot(size, pieces)
    if family != "hierarchical":
        return _choose(_FLAT | _OTHERS, name, "all-reduce algorithm")(size)
    inner, _, outer_name = (parts or "ring+halving_doubling").partition("+")
    schedule = hierarchical(
        size,
        topology,
        _choose(SCATTER_REDUCE, inner, "algorithm with a scatter-reduce (for the inside of nodes)"),
        _choose(_FLAT, outer_name, "all-reduce algorithm (between nodes)"),
    )
    return schedule if not parts else replace(schedule, name=name)


def check(name: str) -> str:
    """Validate the name of an all-reduce algorithm and return it unchanged.

    Raises:
        ValueError: If no algorithm has this name.
    """
    family, _, parts = name.partition(":")
    if _custom.is_custom(name):
        _custom.function_of(_custom.without_digest(name))
    elif family == SPARING:
        _ranks(parts)
    else:
        allreduce(name, 1)
    return name


def register(name: str, function: _custom.ScheduleFactory) -> None:
    """Register a custom all-reduce algorithm under a name, for use as `algorithm=name` in this process.

    Every rank must register the same algorithm. Its schedules are verified before they run.

    Args:
        name: A Python identifier that is not the name of a built-in algorithm. A name in `REPLACEABLE` is accepted
            with a warning, and then means `function` in every all-reduce of this process.
        function: Returns a `Schedule`. It is called as `function(size)`, or as `function(size, topology)` if it has two
            parameters, where `topology` is the node of each rank.

    Raises:
        ValueError: If `name` is not an identifier or is the name of a built-in algorithm.
        TypeError: If `function` is not callable.
    """
    if name in (*ALLREDUCE, *_OTHERS, TWO_SHOT, SPARING, SHADOWED, SHARED, "auto"):
        raise ValueError(f"{name} is a built-in algorithm; register yours under another name")
    _custom.add(name, function)
    if name in REPLACEABLE:
        warnings.warn(
            f"your algorithm replaces the built-in all-reduce {name!r} in this process; register it under another "
            "name to use both",
            stacklevel=2,
        )


def reduce_scatter(name: str, size: int) -> Schedule:
    """Build the schedule of the reduce-scatter algorithm `name` for `size` ranks. Rank c receives chunk c, as in MPI.

    Raises:
        ValueError: If the name is unknown, or the algorithm does not give each of `size` ranks exactly one chunk.
    """
    return owned_in_order(_choose(SCATTER_REDUCE, name, "reduce-scatter")(size))


def allgather(name: str, size: int) -> Schedule:
    """Build the schedule of the all-gather algorithm `name` for `size` ranks. Rank c provides chunk c, as in MPI.

    Raises:
        ValueError: If the name is unknown, or the algorithm does not take exactly one chunk from each of `size` ranks.
    """
    return owned_in_order(_choose(ALL_GATHER, name, "all-gather")(size))


def reduce(size: int, root: int) -> Schedule:
    """Build the schedule of a binomial-tree reduce from `size` ranks to `root`."""
    return replace(_tree.scatter_reduce(size, root), name="tree reduce")


def bcast(size: int, root: int) -> Schedule:
    """Build the schedule of a binomial-tree broadcast from `root` to `size` ranks."""
    return replace(_tree.all_gather(size, root), name="tree bcast")


# The algorithms of the remaining collectives, as functions of the number of ranks and the root.
BY_COLLECTIVE: dict[str, dict[str, Callable[[int, int], Schedule]]] = {
    "bcast": {
        "tree": bcast,
        "direct": _rooted.direct_bcast,
        "ring": _rooted.ring_bcast,
        "circulant": _rooted.circulant_bcast,
    },
    "reduce": {
        "tree": reduce,
        "direct": _rooted.direct_reduce,
        "ring": _rooted.ring_reduce,
        "circulant": _rooted.circulant_reduce,
    },
    "gather": {"direct": _rooted.gather},
    "scatter": {"direct": _rooted.scatter},
    "alltoall": {"pairwise": lambda size, _: pairwise(size), "direct": lambda size, _: _pairwise.all_at_once(size)},
}


def for_collective(
    collective: str, name: str, size: int, root: int = 0, topology: Sequence[int] | None = None
) -> Schedule:
    """Build the schedule of the algorithm `name` for any collective except all-reduce.

    Args:
        collective: "reduce_scatter", "allgather", "bcast", "reduce", "gather", "scatter" or "alltoall".
        name: Name of the algorithm.
        size: Number of ranks.
        root: The root rank, if the collective has one.
        topology: The node of each rank. Only "reproducible" uses it.

    Raises:
        ValueError: If the collective has no such algorithm for `size` ranks.
    """
    if is_reproducible(name):
        return _reproducible.build(collective, name, size, topology, root)
    if collective == "reduce_scatter":
        return reduce_scatter(name, size)
    if collective == "allgather":
        return allgather(name, size)
    return _choose(BY_COLLECTIVE[collective], name, f"{collective} algorithm")(size, root)
