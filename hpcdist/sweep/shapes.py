"""The numbers of ranks and nodes that a study measures, and running its work on only those ranks of a job."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import accumulate, chain, zip_longest
from typing import NamedTuple, TypeVar

from mpi4py import MPI

from hpcdist.device.accelerator import keeping_blocks
from hpcdist.errors import AgreedError
from hpcdist.functions.failures import OTHERS_ARE_IDLE
from hpcdist.mpi.collective_errors import plain_message
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.transport.mpi import transport_of
from hpcdist.util.sizes import plural

T = TypeVar("T")

EVERY_COUNT_UP_TO = 8
MOST_EXTRA = 4  # rank counts that are not whole nodes
IDLE_PAUSE = 0.1  # seconds between the polls of a rank that takes no part; virtual hosts share their cores


class Shape(NamedTuple):
    """The first ranks of a job, counted node by node. `is_whole` says whether they fill their last node."""

    ranks: int
    nodes: int
    is_whole: bool

    def __str__(self) -> str:
        nodes = plural(self.nodes, "node")
        return nodes if self.is_whole and self.ranks == self.nodes > 1 else f"{plural(self.ranks, 'rank')} of {nodes}"

    def members(self, topology: Sequence[int]) -> list[int]:
        """Return the ranks that take part, given the node of each rank of the job."""
        return sorted(sorted(range(len(topology)), key=topology.__getitem__)[: self.ranks])


def node_counts(nodes: int, least: int) -> list[int]:
    """Return the default node counts from `least` to `nodes`. Halfway between two powers of two lies one more."""
    counts = {nodes, *range(least, EVERY_COUNT_UP_TO)}
    power = EVERY_COUNT_UP_TO
    while power < nodes:
        counts |= {power, power + power // 2}
        power *= 2
    return sorted(number for number in counts if number <= nodes)


def shapes_of(topology: Sequence[int], nodes: Sequence[int], ranks: Sequence[int], least_ranks: int = 2) -> list[Shape]:
    """Return the shapes of a study: whole nodes and then the others, each with the largest first.

    Args:
        topology: The node of each rank of the job.
        nodes: The node counts that the user has named.
        ranks: The rank counts that the user has named.
        least_ranks: The fewest ranks of a default shape.

    Raises:
        AgreedError: If the job is too small for a named count.
    """
    whole = [*accumulate(count for _, count in sorted(Counter(topology).items()))]
    for noun, named, most in (("node", nodes, len(whole)), ("rank", ranks, len(topology))):
        if max(named, default=0) > most:
            raise AgreedError(f"--{noun}s must be at most the job's {plural(most, noun)}, got {max(named)}")
    if not (nodes or ranks):
        nodes = node_counts(len(whole), 1 if whole[0] >= least_ranks else 2)
        ranks = _extra_counts(whole)
    in_order = sorted(topology)
    counts = {*ranks, *(whole[count - 1] for count in nodes)}
    shapes = [Shape(count, in_order[count - 1] + 1, count in whole) for count in counts]
    return sorted(shapes, key=lambda shape: (shape.is_whole, shape.ranks), reverse=True)


def _extra_counts(whole: Sequence[int]) -> list[int]:
    """Return rank counts that the `whole` nodes lack. Only off a power of two do all three algorithms differ."""
    counts = sorted({*node_counts(whole[:3][-1], 2)} - {*whole}, key=lambda count: (count.bit_count(), -count))
    uneven_within = [count for count in counts if count < whole[0] and count.bit_count() > 1]
    uneven_beyond = [count for count in counts if count > whole[0] and count.bit_count() > 1]
    powers_within = [count for count in counts if count < whole[0] and count.bit_count() == 1]
    in_turn = chain.from_iterable(zip_longest(uneven_within, uneven_beyond, powers_within))
    return [count for count in in_turn if count][:MOST_EXTRA]


def as_options(shapes: Sequence[Shape]) -> str:
    """Return the options that select `shapes`."""
    nodes = ",".join(str(shape.nodes) for shape in shapes if shape.is_whole)
    ranks = ",".join(str(shape.ranks) for shape in shapes if not shape.is_whole)
    return " ".join(f"{option} {counts}" for option, counts in (("--nodes", nodes), ("--ranks", ranks)) if counts)


@keeping_blocks()
def run_on(comm: MPI.Intracomm, shape: Shape, work: Callable[[MPI.Intracomm], T]) -> T:
    """Call `work` on the ranks of `shape` while the others sleep, and return rank 0's result on all. Collective.

    Raises:
        AgreedError: On all ranks, if `work` has raised one.
    """
    takes_part = comm.rank in shape.members(transport_of(comm).topology)
    team = MPI.Intracomm(comm.Split(int(takes_part), comm.rank))
    result = problem = None
    token = OTHERS_ARE_IDLE.set(team.size < comm.size)
    try:
        result = work(team) if takes_part else None
    except AgreedError as error:
        problem = f"on {shape}: {plain_message(error)}"
    finally:
        OTHERS_ARE_IDLE.reset(token)
    team.Free()
    sleeping_barrier(comm, IDLE_PAUSE)
    if problem := comm.bcast(problem):
        raise AgreedError(problem)
    return comm.bcast(result)
