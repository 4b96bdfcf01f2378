"""The collectives that a sweep can measure, with their algorithms and bus bandwidth formulas.

busbw is defined as in nccl-tests: the traffic per link of an optimal algorithm on a flat network, divided by the time.
It can therefore be compared with the link speed. A size always refers to the whole buffer; for an all-gather, that is
the sum of all ranks' inputs. The root is rank 0.
"""

from __future__ import annotations

from dataclasses import dataclass

from hpcdist import algorithms
from hpcdist.algorithms.custom import EXPLICIT_MAIN, is_code
from hpcdist.algorithms.table import Trait, names
from hpcdist.collectives.choose.choice import NCCL
from hpcdist.device.paths import AUTO

ALLREDUCE, PINGPONG = "allreduce", "pingpong"
IN_PLACE, OUT_OF_PLACE = "in_place", "out_of_place"
NCCL_CALL = "ncclAllReduce"
NCCL_CALLS = {ALLREDUCE: NCCL_CALL, "reduce_scatter": "ncclReduceScatter", "allgather": "ncclAllGather"}  # baselines
OF_NCCL = (*NCCL_CALLS.values(), NCCL)  # the last is a plan that calls ncclAllReduce
WITH_PHASES = (ALLREDUCE, "reduce_scatter", "allgather")
BLOCKING = "call:"  # precedes an algorithm that is timed through `hpcdist.allreduce`, and not as a plan


@dataclass(frozen=True)
class SweptCollective:
    """Description of a collective that a sweep can measure.

    Attributes:
        words: Display name, such as "all-reduce".
        library: Name of the corresponding MPI call.
        algorithms: hpcdist algorithms to measure. Some support only certain numbers of ranks.
        placements: Supported placements: out of place, in place, or both.
        passes: Number of times that (p-1)/p of the buffer crosses each link; 0 if the whole buffer crosses once.
        reduces: Whether the collective applies a reduction operation.
        parted: Whether the buffer consists of one equal-length shard per rank.
    """

    words: str
    library: str
    algorithms: tuple[str, ...]
    placements: tuple[str, ...] = (OUT_OF_PLACE, IN_PLACE)
    passes: int = 1
    reduces: bool = False
    parted: bool = True

    @property
    def nonblocking(self) -> str:
        """Name of the nonblocking MPI call, such as "MPI_Iallreduce"."""
        return f"MPI_I{self.library.removeprefix('MPI_').lower()}"

    def carried(self, ranks: int) -> float:
        """Return the factor from algbw to busbw on `ranks` ranks, such as 2(p-1)/p for an all-reduce."""
        return self.passes * (ranks - 1) / ranks if self.passes else 1.0

    def formula(self, ranks: int) -> str:
        """Return this collective's busbw formula as text, for the header of a sweep's output."""
        return f"algbw * {'2' * (self.passes == 2)}(p-1)/p for p = {ranks} ranks" if self.passes else "algbw"


def _algorithms(collective: str) -> tuple[str, ...]:
    return (*algorithms.BY_COLLECTIVE.get(collective, PHASES), algorithms.SHARED)


PHASES = names(Trait.FLAT | Trait.SHARDS)
COLLECTIVES = {
    ALLREDUCE: SweptCollective(
        "all-reduce",
        "MPI_Allreduce",
        (*algorithms.ALLREDUCE, algorithms.SHARED),
        passes=2,
        reduces=True,
        parted=False,
    ),
    "reduce_scatter": SweptCollective(
        "reduce-scatter", "MPI_Reduce_scatter_block", _algorithms("reduce_scatter"), reduces=True
    ),
    "allgather": SweptCollective("all-gather", "MPI_Allgather", _algorithms("allgather")),
    "bcast": SweptCollective("broadcast", "MPI_Bcast", _algorithms("bcast"), (IN_PLACE,), passes=0, parted=False),
    "reduce": SweptCollective("reduce", "MPI_Reduce", _algorithms("reduce"), passes=0, reduces=True, parted=False),
    "gather": SweptCollective("gather", "MPI_Gather", _algorithms("gather"), (OUT_OF_PLACE,)),
    "scatter": SweptCollective("scatter", "MPI_Scatter", _algorithms("scatter"), (OUT_OF_PLACE,)),
    "alltoall": SweptCollective("all-to-all", "MPI_Alltoall", _algorithms("alltoall"), (OUT_OF_PLACE,)),
    PINGPONG: SweptCollective("ping-pong (one way)", "MPI_Send", (), (OUT_OF_PLACE,), passes=0, parted=False),
}


def has_algorithm(collective: str, name: str) -> bool:
    """Return whether the list of --algorithms can mean `name` for `collective`.

    All-reduce names have parameters or are the user's own, so any name counts that is not just another collective's.
    """
    if name == AUTO:
        return collective != PINGPONG
    owners = [
        each for each, what in COLLECTIVES.items() if name in (*what.algorithms, what.library, NCCL_CALLS.get(each))
    ]
    return collective in (WITH_PHASES if name in EXPLICIT_MAIN else owners or [ALLREDUCE])


def is_selectable(name: str) -> bool:
    """Return whether a selection table may draw on the results of the algorithm `name`."""
    return not (is_code(name) or name == AUTO or name.startswith(BLOCKING))
