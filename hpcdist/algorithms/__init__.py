"""Collective algorithms: pure functions from a number of ranks (and optionally a topology) to a `Schedule`.

Each algorithm has its own module, which also defines its `scatter_reduce` (reduce-scatter) and `all_gather` phases if
it has them. `table` lists their names and capabilities. The exported functions shadow their modules, so import a phase
with `from hpcdist.algorithms.ring import scatter_reduce`.

The docstrings note known differences from the sources. These are model-labelled, and only those that name another
project's code were checked against a source.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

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
from hpcdist.algorithms import table as _table
from hpcdist.algorithms import tree as _tree
from hpcdist.schedule.ir import Schedule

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

_PHASES = {name: family.phases for name, family in _table.FAMILIES.items() if family.phases}
SCATTER_REDUCE: dict[str, Callable[[int], Schedule]] = {name: each.scatter_reduce for name, each in _PHASES.items()}
ALL_GATHER: dict[str, Callable[[int], Schedule]] = {name: each.all_gather for name, each in _PHASES.items()}
ALLREDUCE = _table.names(_table.Trait.GENERAL)
MULTI_NIC = _table.names(_table.Trait.MULTI_NIC)
MAX_PIECES = _table.MAX_PIECES
MULTI_RING = _table.MULTI_RING
MULTI_TREE = _table.MULTI_TREE
ONE_KERNEL = _table.ONE_KERNEL
PIPELINED = _table.PIPELINED
REPRODUCIBLE = _table.REPRODUCIBLE
SHADOWED = _table.SHADOWED
SHARED = _table.SHARED
SPARING = _table.SPARING
TWO_SHOT = _table.TWO_SHOT

settled = _custom.settled
names_code = _custom.names_code
allow = _custom.allow
supports = _custom.supports
is_allowed = _custom.is_allowed


def is_reproducible(algorithm: object) -> bool:
    """Return whether `algorithm` is "reproducible" or one of its variants."""
    return _table.family_of(algorithm).name == REPRODUCIBLE


def channels_of(name: str, size: int, topology: Sequence[int] | None) -> _multi_channel.Channels:
    """Return the channels of the algorithm "multi_ring" or "multi_ring:CHANNELS"."""
    return _table.channels(_table.parse(name), _table.Ranks(size, topology))


def allreduce(
    name: str, size: int, topology: Sequence[int] | None = None, racks: Sequence[int] | None = None
) -> Schedule:
    """Build the schedule of an all-reduce algorithm from its name.

    Args:
        name: A name from `ALLREDUCE`, a name registered with `register`, "FILE.py:FUNCTION", or one of these:
            "hierarchical:INNER+OUTER" selects the intra-node and inter-node algorithms, as in "hierarchical:tree+ring".
            "recursive_multiplying:RADIX", "halving_doubling:RADIX" and "circulant:RADIX" have RADIX - 1 partners.
            "double_binary_trees:BLOCKS" sets the number of pipeline blocks per half of the buffer.
            "multi_ring:CHANNELS" and "multi_tree:CHANNELS+PIECES" use one ring or tree per NIC of a node.
            "pipelined:PIECES" is a hierarchical all-reduce whose phases overlap.
            "sparing:3+5" is the straggler-aware ring with slow ranks 3 and 5.
            "shadowed:ring" makes the last rank receive the result without contributing.
            "shared" or "shared:OUTER" uses shared memory within nodes and OUTER between nodes.
            "racks:ring+PIECES" has a level within racks and one between them, and "by_rack:ring" sorts the ranks.
            "reproducible" and "reproducible:VARIANT" add in the canonical order; see `reproducible.build`.
            "one_shot" and "two_shot:PIECES" are the bounce-buffer algorithms.
            "one_kernel" is for the GPUs of one node.
        size: Number of ranks.
        topology: The node of each rank. The flat algorithms ignore it.
        racks: The rack of each rank, for "racks" and "by_rack". Default: one rack.

    Returns:
        The schedule.

    Raises:
        ValueError: If the name or one of its parameters is invalid, or `size` is less than 1.
    """
    if size < 1:
        raise ValueError(f"an all-reduce needs at least 1 rank, not {size}.")
    if _custom.is_custom(name):
        return _custom.make(name, size, topology)
    return _table.parse(_table.canonical_name(name)).allreduce(_table.Ranks(size, topology, racks))


def check(name: str) -> str:
    """Validate the name of an all-reduce algorithm and return it unchanged.

    Raises:
        ValueError: If no algorithm has this name.
    """
    if refusal := _shadowed.refusal_of_shadowed(name):
        raise ValueError(refusal)
    if _custom.is_custom(name):
        _custom.function_of(_custom.without_digest(name))
    elif _table.parse(_table.canonical_name(name)).family.name != SPARING:  # its slow ranks need a larger job
        allreduce(name, 1)
    return name


def check_for_training(name: str) -> str:
    """Like `check`, but also accept the names that have no schedule: "auto", the libraries and explicit code."""
    family = _table.family_of(name)
    if family is _table.EXPLICIT_CODE or family is _table.COMPILED_CODE:
        return _custom.check_explicit(name)
    return name if name in _table.FAMILIES and family.build is None else check(name)


def register(name: str, function: _custom.ScheduleFactory) -> None:
    """Register a custom all-reduce algorithm under a name, for use as `algorithm=name` in this process.

    Every rank must register the same algorithm. Its schedules are verified before they run.

    Args:
        name: A Python identifier that is not the name of a built-in algorithm.
        function: Returns a `Schedule`. It is called as `function(size)`, or as `function(size, topology)` if it has two
            parameters, where `topology` is the node of each rank.

    Raises:
        ValueError: If `name` is not an identifier or is the name of a built-in algorithm.
        TypeError: If `function` is not callable.
    """
    if name in _table.FAMILIES:
        raise ValueError(f"{name} is a built-in algorithm; give yours another name, also in any selection table")
    _custom.add(name, function)


def reduce_scatter(name: str, size: int) -> Schedule:
    """Build the schedule of the reduce-scatter algorithm `name` for `size` ranks. Rank c receives chunk c, as in MPI.

    Raises:
        ValueError: If the name is unknown, or the algorithm has no such phase.
    """
    return for_collective("reduce_scatter", name, size)


def allgather(name: str, size: int) -> Schedule:
    """Build the schedule of the all-gather algorithm `name` for `size` ranks. Rank c provides chunk c, as in MPI.

    Raises:
        ValueError: If the name is unknown, or the algorithm has no such phase.
    """
    return for_collective("allgather", name, size)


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
    collective: str,
    name: str,
    size: int,
    root: int = 0,
    topology: Sequence[int] | None = None,
    racks: Sequence[int] | None = None,
    has_counts: bool = False,
) -> Schedule:
    """Build the schedule of the algorithm `name` for any collective except all-reduce.

    Args:
        collective: "reduce_scatter", "allgather", "bcast", "reduce", "gather", "scatter" or "alltoall".
        name: Name of the algorithm.
        size: Number of ranks.
        root: The root rank, if the collective has one.
        topology: The node of each rank. The flat algorithms ignore it.
        racks: The rack of each rank, for "racks" and "by_rack". Default: one rack.
        has_counts: Whether the ranks' parts of the array may differ in size.

    Raises:
        ValueError: If the collective has no such algorithm for `size` ranks.
    """
    name = _table.canonical_name(name)
    if is_reproducible(name):
        return _reproducible.build(collective, name, size, topology, root)
    if collective in ("reduce_scatter", "allgather"):
        if not _table.is_built_in(name):
            raise ValueError(_table.no_such_phase(collective, name))
        return _table.parse(name).phase(collective, _table.Ranks(size, topology, racks), has_counts)
    if name not in (known := BY_COLLECTIVE[collective]):
        raise ValueError(f"there is no {collective} algorithm called {name!r}; choose from {', '.join(known)}.")
    return known[name](size, root)
