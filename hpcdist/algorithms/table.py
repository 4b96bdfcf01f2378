"""The one table of algorithms: their names, parameters and capabilities, and how their schedules are built.

A name is a family, optionally followed by a colon and parameters that are joined by "+". Calls, selection tables and
checkpoints hold such names. `parse` turns one into an `Algorithm`. `family_of` looks up only its capabilities, and the
family's `objection` tells the trainers and the sweep whether it can serve a use.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Flag, auto
from functools import lru_cache, partial
from typing import NamedTuple

from hpcdist.algorithms import custom, multi_channel, multilevel, racks, reproducible, uses
from hpcdist.algorithms.binary_blocks import PHASES as BINARY_BLOCKS
from hpcdist.algorithms.binary_blocks import binary_blocks
from hpcdist.algorithms.circulant import PHASES as CIRCULANT
from hpcdist.algorithms.circulant import circulant
from hpcdist.algorithms.direct import PHASES as DIRECT
from hpcdist.algorithms.direct import direct
from hpcdist.algorithms.double_binary_trees import PHASES as DOUBLE_BINARY_TREES
from hpcdist.algorithms.double_binary_trees import double_binary_trees
from hpcdist.algorithms.halving_doubling import PHASES as HALVING_DOUBLING
from hpcdist.algorithms.halving_doubling import halving_doubling
from hpcdist.algorithms.hierarchical import hierarchical, layered, pipelined_hierarchical
from hpcdist.algorithms.recursive_doubling import recursive_doubling
from hpcdist.algorithms.recursive_multiplying import recursive_multiplying
from hpcdist.algorithms.ring import PHASES as RING
from hpcdist.algorithms.ring import ring
from hpcdist.algorithms.shadowed import shadowed
from hpcdist.algorithms.shared import one_shot, shared, two_shot
from hpcdist.algorithms.sparing import sparing
from hpcdist.algorithms.tree import PHASES as TREE
from hpcdist.algorithms.tree import tree
from hpcdist.algorithms.uses import Reduction, Use
from hpcdist.schedule.algebra import MAX_PIECES as MAX_PIPELINE
from hpcdist.schedule.algebra import Phases, owned_in_order, pipelined
from hpcdist.schedule.hierarchy import hierarchy_of
from hpcdist.schedule.ir import Schedule

AUTO = "auto"
LIBRARY = "mpi"  # the MPI library's own collective
NCCL = "nccl"  # NCCL's all-reduce
SHARED = "shared"  # through shared memory within each node
REPRODUCIBLE = reproducible.REPRODUCIBLE  # the bits depend only on the ranks' values
HIERARCHICAL = "hierarchical"
MULTIPLYING = "recursive_multiplying"
RACKS = "racks"  # two levels, within and between racks
BY_RACK = "by_rack"  # another algorithm, with the ranks sorted by rack
ONE_KERNEL = "one_kernel"  # "shared" on the GPUs of a node, in a kernel that synchronizes them itself
ONE_SHOT, TWO_SHOT = "one_shot", "two_shot"  # what "shared" runs on a node without levels
SPARING = "sparing"  # the straggler-aware ring; the name lists the slow ranks, as in "sparing:3"
SHADOWED = "shadowed"  # the last rank receives the result but does not contribute
MULTI_RING, MULTI_TREE, PIPELINED = "multi_ring", "multi_tree", "pipelined"
ON_RAILS = ("reduce_scatter", "allgather")  # the collectives that `rails` builds for device arrays
MAX_PIECES = 1 << 18  # in the name "two_shot:PIECES"; each piece is a step
MAX_LIBRARY_PLANS = 64  # on one communicator; each takes a duplicate, and MPICH has about 2,000 for the whole process


class Trait(Flag):
    """The capabilities of a family of algorithms."""

    NONE = 0
    GENERAL = auto()  # sweeps, `predict` and `verify` take it by default
    FLAT = auto()  # it ignores where the ranks are, so it can run between nodes
    SHARDS = auto()  # it is also a reduce-scatter and an all-gather on any number of ranks
    ANY_RANKS = auto()  # a table's rule for it carries over to other numbers of ranks
    MULTI_NIC = auto()  # it uses all NICs of a node
    IN_MEMORY = auto()  # its transfers within a node are meant to be memory accesses
    USES_RACKS = auto()
    REDUNDANT = auto()  # several ranks send the same partial sums, so a codec's error feedback would count twice
    FOREIGN = auto()  # it has no schedule, because a library or explicit code sends the messages
    BASELINE = auto()  # a library's own collective; a plan gives way to a schedule where that cannot run
    INTERNAL = auto()  # messages do not offer it


class Ranks(NamedTuple):
    """The number of ranks, and the node and the rack of each, as far as they are known."""

    size: int
    nodes: Sequence[int] | None = None
    racks: Sequence[int] | None = None


class Parameters(NamedTuple):
    """The parameters in the name of an algorithm.

    Attributes:
        numbers: Its counts of pieces, blocks or channels, its radix, or its slow ranks.
        inner: The algorithm whose phases it uses, or that it wraps.
        outer: The algorithm between nodes, if the name has one.
    """

    numbers: tuple[int, ...] = ()
    inner: Algorithm | None = None
    outer: Algorithm | None = None


@dataclass(frozen=True)
class Family:
    """The algorithms that share the first part of their names.

    Attributes:
        name: That part.
        traits: Their capabilities.
        build: Builds an all-reduce, or is None if hpcdist has no schedule for it.
        read: Parses the text after the colon, or is None if there may be none.
        phases: Its two phases, if it has them.
        exceptions: The answers of `objection` that do not follow from the traits and phases.
        against_reduction: Returns its objection to an operator and a dtype, or is None if it has them all.
        most_plans: The most plans that can use it on one communicator, if there is a limit.
        adds_like: The algorithm with the same order of additions, if that is a simpler one.
    """

    name: str
    traits: Trait = Trait.NONE
    build: Callable[[Algorithm, Ranks], Schedule] | None = None
    read: Callable[[str], Parameters] | None = None
    phases: Phases | None = None
    exceptions: Mapping[Use, str | None] = field(default_factory=dict, compare=False)
    against_reduction: Callable[[Reduction], str | None] | None = None
    most_plans: int | None = None
    adds_like: str | None = None

    def objection(self, use: Use | Reduction) -> str | None:
        """Return why no algorithm of this family can serve `use`, or None. A plan may still object to its arrays."""
        if isinstance(use, Reduction):
            return self.against_reduction(use) if self.against_reduction else None
        if use in self.exceptions:
            return self.exceptions[use]
        if use is Use.SHARDING and not (self.phases or Trait.SHARDS in self.traits):
            return "it has no separate reduce-scatter and all-gather"
        if use is Use.SHADOW_RANK and not self.phases:
            return "it has no flat all-gather that could also serve a shadow rank"
        if use is Use.REPLICATION and self.traits & (Trait.IN_MEMORY | Trait.USES_RACKS):
            return _NEEDS_PLACES
        return None


@dataclass(frozen=True)
class Algorithm:
    """A parsed name of a built-in algorithm. See `Parameters` for the other attributes."""

    name: str
    family: Family
    numbers: tuple[int, ...] = ()
    inner: Algorithm | None = None
    outer: Algorithm | None = None

    def has(self, trait: Trait) -> bool:
        """Return whether this algorithm, or one that it contains, has `trait`."""
        return trait in self.family.traits or any(part.has(trait) for part in (self.inner, self.outer) if part)

    @property
    def phases(self) -> Phases | None:
        """Its two phases, if it has them. They take a radix, but not the blocks of a tree."""
        phases = self.family.phases
        if phases and self.numbers and self.family.read is _read_radix:
            return Phases(*(partial(build, radix=self.numbers[0]) for build in phases))
        return phases

    def allreduce(self, ranks: Ranks) -> Schedule:
        """Build the all-reduce. Raise ValueError if there is none for these ranks."""
        if self.family.build is None:
            raise ValueError(f"{self.name} has no schedule of its own; choose from {', '.join(names(Trait.GENERAL))}.")
        schedule = self.family.build(self, ranks)
        return schedule if self.family.name == TWO_SHOT else replace(schedule, name=self.name)

    def phase(self, collective: str, ranks: Ranks, has_counts: bool = False) -> Schedule:
        """Build the "reduce_scatter" or the "allgather", in which rank c owns the c-th part of the array.

        Args:
            collective: Which of the two.
            ranks: The ranks.
            has_counts: Whether the parts may differ in size. The schedule then has one chunk per rank.

        Raises:
            ValueError: If the algorithm has no such phase for these ranks.
        """
        if phases := self.phases:
            build = phases.scatter_reduce if collective == "reduce_scatter" else phases.all_gather
            return owned_in_order(build(ranks.size))
        if self.family.name not in (SHARED, RACKS, BY_RACK):
            raise ValueError(no_such_phase(collective, self.name))
        if self.family.name == BY_RACK:
            schedule = _by_rack(self, ranks, lambda inner, ordered: inner.phase(collective, ordered, True))
        elif self.family.name == SHARED or layered(ranks.nodes or ()):
            outer = self if self.family.name == RACKS else self.outer or parse("circulant")
            schedule = _on_rails(collective, ranks, partial(outer.phase, "reduce_scatter", has_counts=True))
        else:
            schedule = racks.one_phase(_racks_of(ranks), _phase_of(self, collective))
            schedule = racks.interleaved(schedule, 1 if has_counts else _pieces_of(self))
        return replace(schedule, name=self.name)


def names(trait: Trait) -> tuple[str, ...]:
    """Return the families that have `trait`."""
    return tuple(name for name, family in FAMILIES.items() if trait in family.traits)


def serving(use: Use) -> tuple[str, ...]:
    """Return the families that have no objection to `use`, and that messages offer."""
    offered = (family for family in FAMILIES.values() if Trait.INTERNAL not in family.traits)
    return tuple(family.name for family in offered if not family.objection(use))


def canonical_name(name: str) -> str:
    """Return the name of a built-in algorithm with underscores in place of hyphens, and any other name as it is."""
    underscored = name.replace("-", "_")
    return underscored if is_built_in(underscored.removeprefix(custom.EXPLICIT).removeprefix(custom.COMPILED)) else name


def family_of(name: object) -> Family:
    """Return the family of an algorithm: a built-in one, one for code, or `OTHER`. All processes get the same."""
    text = name if isinstance(name, str) else ""
    if custom.is_explicit(text):
        return EXPLICIT_CODE
    if custom.is_compiled(text):
        return COMPILED_CODE
    return OTHER if custom.FILE in text or "@" in text else FAMILIES.get(text.partition(":")[0], OTHER)


def is_built_in(name: object) -> bool:
    """Return whether `name` belongs to one of `FAMILIES`."""
    return family_of(name).name in FAMILIES


@lru_cache(maxsize=256)
def parse(name: str) -> Algorithm:
    """Parse the name of a built-in algorithm.

    Raises:
        ValueError: If there is no such algorithm, or a parameter is invalid.
    """
    family = family_of(name)
    if family is EXPLICIT_CODE:
        raise ValueError(f"{name} {custom.ONLY_WHERE}")
    if family is COMPILED_CODE:
        raise ValueError(f"{name} {custom.ONLY_PLANS}")
    _, colon, text = name.partition(":")
    if family is OTHER or (colon and not family.read):
        offered = ", ".join(each.name for each in FAMILIES.values() if Trait.INTERNAL not in each.traits)
        raise ValueError(f"there is no all-reduce algorithm called {name!r}; choose from {offered}.")
    return Algorithm(name, family, *(family.read(text) if family.read else Parameters()))


def has_trait(name: object, trait: Trait) -> bool:
    """Return whether `name` is a valid name of a built-in algorithm that has `trait`, or contains one that has."""
    try:
        return is_built_in(name) and parse(str(name)).has(trait)
    except ValueError:
        return False


def refusal_of(name: str, use: Use, setting: str) -> str | None:
    """Return the error message if the algorithm `name` cannot serve the `use` that `setting` asks for."""
    objection = family_of(name).objection(use)
    return objection and f"the algorithm {name:.80} cannot be combined with {setting}: {objection}{alternatives(use)}"


def alternatives(use: Use) -> str:
    """Return the end of an error message that lists the algorithms for `use`, unless any schedule will do."""
    return f"; use one of {', '.join(serving(use))}" if OTHER.objection(use) else "; use another, such as ring"


def no_such_phase(collective: str, name: str) -> str:
    """Return the error message for a reduce-scatter or an all-gather with the algorithm `name`."""
    what = "reduce-scatter" if collective == "reduce_scatter" else "all-gather"
    return f"there is no {what} called {name!r}; choose from {', '.join(names(Trait.SHARDS))}."


# --- parameters ---


def _one_of(text: str, families: Sequence[str], what: str) -> Algorithm:
    if family_of(text).name not in families:
        raise ValueError(f"there is no {what} called {text!r}; choose from {', '.join(families)}.")
    return parse(text)


def _between_nodes(text: str) -> Algorithm:
    return _one_of(text, names(Trait.FLAT), "all-reduce algorithm (between nodes)")


def _with_phases(text: str, what: str) -> Algorithm:
    return _one_of(text, [name for name, family in FAMILIES.items() if family.phases], what)


def _read_blocks(text: str) -> Parameters:
    if text and not text.isdecimal():
        raise ValueError(f"the number of blocks must be an integer, as in double_binary_trees:16, got {text!r}.")
    return Parameters((int(text),) if text else ())


def _read_radix(text: str) -> Parameters:
    if text and not text.isdecimal():
        raise ValueError(f"the radix must be an integer, as in circulant:4, got {text!r}.")
    return Parameters((int(text),) if text else ())


def _read_counts(family: str, most: int, example: str, text: str) -> Parameters:
    parts = text.split("+") if text else []
    if len(parts) > most or not all(part.isdecimal() for part in parts):
        raise ValueError(f"{family} takes integer parameters, as in {family}:{example}, got {text!r}.")
    return Parameters(tuple(map(int, parts)))


def _read_slow_ranks(text: str) -> Parameters:
    if not all(part.isdecimal() for part in text.split("+")):
        raise ValueError(f"sparing needs a list of slow ranks, as in sparing:3 or sparing:3+5, got {text!r}.")
    return Parameters(tuple(map(int, text.split("+"))))


def _read_hierarchical(text: str) -> Parameters:
    inner, _, outer = (text or "ring+halving_doubling").partition("+")
    inside = _with_phases(inner, "algorithm with a scatter-reduce (for the inside of nodes)")
    return Parameters(inner=inside, outer=_between_nodes(outer))


def _read_shared(text: str) -> Parameters:
    is_by_rack = Trait.USES_RACKS in family_of(text).traits
    return Parameters(outer=parse(text) if is_by_rack else _between_nodes(text) if text else None)


def _read_shadowed(text: str) -> Parameters:
    return Parameters(inner=_with_phases(text or "ring", "two-phase algorithm"))


def _read_racks(text: str) -> Parameters:
    inner, plus, pieces = (text or "ring").partition("+")
    if plus and not (pieces.isdecimal() and 1 <= int(pieces) <= MAX_PIPELINE):
        raise ValueError(f"racks takes from 1 to {MAX_PIPELINE} pipeline pieces, as in racks:ring+8, got {pieces!r}.")
    inside = _one_of(inner, names(Trait.FLAT | Trait.SHARDS), "algorithm for the inside of racks")
    return Parameters((int(pieces),) if plus else (), inside)


def _read_by_rack(text: str) -> Parameters:
    sorted_ones = *names(Trait.GENERAL), MULTIPLYING, *names(Trait.MULTI_NIC)
    return Parameters(inner=_one_of(text or "ring", sorted_ones, "algorithm to sort by rack"))


# --- schedules ---


def _flat(function: Callable[..., Schedule]) -> Callable[[Algorithm, Ranks], Schedule]:
    return lambda algorithm, ranks: function(ranks.size, *algorithm.numbers)


def _with_radix(function: Callable[..., Schedule]) -> Callable[[Algorithm, Ranks], Schedule]:
    return lambda algorithm, ranks: function(ranks.size, radix=algorithm.numbers[0] if algorithm.numbers else 2)


def _inner(algorithm: Algorithm) -> Algorithm:
    assert algorithm.inner
    return algorithm.inner


def _phases(algorithm: Algorithm) -> Phases:
    phases = _inner(algorithm).phases
    assert phases
    return phases


def _hierarchical(algorithm: Algorithm, ranks: Ranks) -> Schedule:
    outer = algorithm.outer
    assert outer
    inner = _phases(algorithm).scatter_reduce
    return hierarchical(ranks.size, ranks.nodes, inner, lambda nodes: outer.allreduce(Ranks(nodes)))


def _on_rails(collective: str, ranks: Ranks, between: Callable[[Ranks], Schedule]) -> Schedule:
    """Build a collective in which every rank is a leader of its node, and the leaders run `between`."""
    nodes = tuple(ranks.nodes or [0] * ranks.size)
    if len(nodes) != ranks.size:
        raise ValueError(f"the topology lists the nodes of {len(nodes)} ranks, but there are {ranks.size}.")
    hierarchy = hierarchy_of(nodes, racks=tuple(ranks.racks) if ranks.racks else None)
    slots = multilevel.Slots(hierarchy, int(hierarchy.sizes.max()))
    return multilevel.BY_COLLECTIVE[collective](
        slots, between(Ranks(len(hierarchy.sizes), racks=hierarchy.racks_of_nodes))
    )


def _shared(algorithm: Algorithm, ranks: Ranks) -> Schedule:
    if len(set(ranks.nodes or ())) <= 1:
        return shared(ranks.size)
    return _on_rails("allreduce", ranks, (algorithm.outer or parse("halving_doubling")).allreduce)


def _racks_of(ranks: Ranks) -> Sequence[int]:
    if ranks.racks and len(ranks.racks) != ranks.size:
        raise ValueError(f"the racks of {len(ranks.racks)} ranks are given, but there are {ranks.size}.")
    return ranks.racks or [0] * ranks.size


def _phase_of(algorithm: Algorithm, collective: str) -> racks.Phase:
    return lambda size: _inner(algorithm).phase(collective, Ranks(size))


def _pieces_of(algorithm: Algorithm) -> int:
    return algorithm.numbers[0] if algorithm.numbers else 1


def _racks(algorithm: Algorithm, ranks: Ranks) -> Schedule:
    if layered(ranks.nodes or ()):
        return _on_rails("allreduce", ranks, algorithm.allreduce)
    phases = _phase_of(algorithm, "reduce_scatter"), _phase_of(algorithm, "allgather")
    return pipelined(racks.allreduce(_racks_of(ranks), *phases), _pieces_of(algorithm))


def _by_rack(
    algorithm: Algorithm, ranks: Ranks, build: Callable[[Algorithm, Ranks], Schedule] = Algorithm.allreduce
) -> Schedule:
    nodes = ranks.nodes or range(ranks.size)
    order = racks.rack_order(_racks_of(ranks), nodes)
    ordered = Ranks(ranks.size, ranks.nodes and [nodes[rank] for rank in order.tolist()])
    return racks.in_rack_order(build(_inner(algorithm), ordered), order)


def channels(algorithm: Algorithm, ranks: Ranks) -> multi_channel.Channels:
    """Return the channels of "multi_ring" or "multi_tree"."""
    return multi_channel.Channels(ranks.size, ranks.nodes, *algorithm.numbers[:1])


def _multi_ring(algorithm: Algorithm, ranks: Ranks) -> Schedule:
    return multi_channel.multi_ring(channels(algorithm, ranks))


def _multi_tree(algorithm: Algorithm, ranks: Ranks) -> Schedule:
    return multi_channel.multi_tree(channels(algorithm, ranks), *algorithm.numbers[1:])


def _pipelined(algorithm: Algorithm, ranks: Ranks) -> Schedule:
    return pipelined_hierarchical(ranks.size, ranks.nodes, *algorithm.numbers)


def _reproducible(algorithm: Algorithm, ranks: Ranks) -> Schedule:
    return reproducible.build("allreduce", algorithm.name, ranks.size, ranks.nodes)


def _sparing(algorithm: Algorithm, ranks: Ranks) -> Schedule:
    return sparing(ranks.size, [*algorithm.numbers])


def _shadowed(algorithm: Algorithm, ranks: Ranks) -> Schedule:
    phases, size = _phases(algorithm), max(1, ranks.size - 1)
    return shadowed(phases.scatter_reduce(size), phases.all_gather(size))


def _two_shot(algorithm: Algorithm, ranks: Ranks) -> Schedule:
    if (pieces := _pieces_of(algorithm)) > MAX_PIECES:
        raise ValueError(f"two_shot supports at most {MAX_PIECES} pieces, not {pieces}.")
    return two_shot(ranks.size, pieces)


# --- the table ---

_PLAIN = Trait.GENERAL | Trait.FLAT | Trait.ANY_RANKS
_SHARDING = _PLAIN | Trait.SHARDS
_MULTIPLYING = Trait.FLAT | Trait.ANY_RANKS | Trait.REDUNDANT
_MULTI_NIC = Trait.MULTI_NIC | Trait.ANY_RANKS
_RACKS = Trait.USES_RACKS | Trait.SHARDS | Trait.ANY_RANKS
_ON_NODE = Trait.IN_MEMORY | Trait.ANY_RANKS | Trait.INTERNAL
_LIBRARY = Trait.FOREIGN | Trait.BASELINE | Trait.ANY_RANKS

_NEEDS_PLACES = "it depends on where the ranks are, and a group of replicas has no one place"
_MAY_DEADLOCK = "NCCL may deadlock beside MPI's messages between the GPUs"
_SENDS_BY_ITSELF = "explicit code sends whole buckets by itself"

_TABLE = (
    Family(AUTO, exceptions={Use.SHARDING: None, Use.SHADOW_RANK: None}),
    Family("ring", _SHARDING, _flat(ring), phases=RING),
    Family("halving_doubling", _SHARDING, _with_radix(halving_doubling), _read_radix, HALVING_DOUBLING),
    Family("binary_blocks", _SHARDING, _flat(binary_blocks), phases=BINARY_BLOCKS),
    Family("circulant", _SHARDING, _with_radix(circulant), _read_radix, CIRCULANT),
    Family("recursive_doubling", _PLAIN | Trait.REDUNDANT, _flat(recursive_doubling)),
    Family(MULTIPLYING, _MULTIPLYING, _flat(recursive_multiplying), _read_radix, adds_like="recursive_doubling"),
    Family("double_binary_trees", _PLAIN, _flat(double_binary_trees), _read_blocks, DOUBLE_BINARY_TREES),
    Family("direct", _SHARDING, _flat(direct), phases=DIRECT),
    Family("tree", _PLAIN, _flat(tree), phases=TREE),
    Family(
        HIERARCHICAL,
        Trait.GENERAL | Trait.ANY_RANKS,
        _hierarchical,
        _read_hierarchical,
        exceptions={Use.REPLICATION: _NEEDS_PLACES},
    ),
    Family(SHARED, Trait.IN_MEMORY | Trait.SHARDS | Trait.ANY_RANKS, _shared, _read_shared),
    Family(REPRODUCIBLE, Trait.NONE, _reproducible, lambda variant: Parameters(), exceptions={Use.SHARDING: None}),
    Family(RACKS, _RACKS, _racks, _read_racks),
    Family(BY_RACK, _RACKS, _by_rack, _read_by_rack),
    Family(MULTI_RING, _MULTI_NIC, _multi_ring, partial(_read_counts, MULTI_RING, 1, "8")),
    Family(MULTI_TREE, _MULTI_NIC, _multi_tree, partial(_read_counts, MULTI_TREE, 2, "8 or multi_tree:8+32")),
    Family(PIPELINED, _MULTI_NIC, _pipelined, partial(_read_counts, PIPELINED, 1, "16")),
    Family(SPARING, Trait.NONE, _sparing, _read_slow_ranks),
    Family(SHADOWED, Trait.NONE, _shadowed, _read_shadowed),
    Family(ONE_KERNEL, Trait.NONE, _flat(direct), against_reduction=uses.unless_in_one_kernel),
    Family(ONE_SHOT, _ON_NODE, _flat(one_shot)),
    Family(TWO_SHOT, _ON_NODE, _two_shot, _read_blocks),
    Family(
        LIBRARY,
        _LIBRARY | Trait.SHARDS,
        against_reduction=partial(uses.unless_listed, uses.MPI_REDUCTIONS),
        most_plans=MAX_LIBRARY_PLANS,
    ),
    Family(
        NCCL,
        _LIBRARY,
        exceptions={Use.MODEL_PARALLELISM: _MAY_DEADLOCK, Use.EXPERTS: _MAY_DEADLOCK},
        against_reduction=partial(uses.unless_listed, uses.NCCL_REDUCTIONS),
    ),
)
FAMILIES = {family.name: family for family in _TABLE}
EXPLICIT_CODE = Family(  # its name keeps the colon, because programs may register "explicit"
    custom.EXPLICIT,
    Trait.FOREIGN,
    exceptions={use: _SENDS_BY_ITSELF for use in Use if use is not Use.EXPERTS},
    against_reduction=uses.unless_sum,
)
COMPILED_CODE = Family(custom.COMPILED, exceptions={Use.REPLICATION: "it is compiled only for plans"})
OTHER = Family("")  # of a user's schedule, or of a name that means nothing
