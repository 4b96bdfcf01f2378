"""The outcome of `decide`, which the executors of calls and plans carry out."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from hpcdist.algorithms import for_collective, multilevel
from hpcdist.algorithms.table import ON_RAILS, parse
from hpcdist.collectives.agree.call_info import is_shared
from hpcdist.collectives.agree.signature import Signature, schedule_of
from hpcdist.collectives.choose import levels
from hpcdist.collectives.choose.choice import ChoiceSource
from hpcdist.collectives.choose.reproducible import MOST_PIPELINED
from hpcdist.device.paths import HOST, PEER
from hpcdist.schedule.algebra import pipelined
from hpcdist.schedule.cost import Model
from hpcdist.schedule.hierarchy import Domains, Hierarchy, hierarchy_of
from hpcdist.schedule.ir import Schedule

BLOCK_PIECES = 4
PIPELINED_PER_RANK = 1 << 18  # bytes, from which the pieces are worth their messages


@dataclass(frozen=True)
class Decision:
    """The algorithm, data path and segment sizes chosen for a collective. Identical on all ranks.

    Attributes:
        signature: Signature of the call, with "auto" replaced by the chosen algorithm.
        topology: Node number of each rank, as passed to the algorithm.
        segment_nbytes: Segment size in bytes; applies to inter-node messages if there are several nodes.
        node_segment_nbytes: Segment size in bytes for intra-node messages.
        why: Human-readable reason for the choice of algorithm.
        path: Data path: "host" for host memory; "staged", "aware" (CUDA-aware MPI) or "peer" for GPU memory. On
            several nodes, it is the path between them.
        why_path: Human-readable reason for the choice of path.
        bounced: Whether the data passes through shared bounce buffers within each node.
        compiled: Whether all ranks have the C engine.
        domains: As in `CallInfo`.
        nics: As in `CallInfo`.
        by_levels: The schedule and its predicted time, if the cost model has chosen one for shared memory.
        refusal: Why the algorithm that the caller or a table has named is not used, or "".
        racks: As in `CallInfo`.
        source: The origin of the choice.
        node_path: Data path between the ranks of a node.
        model: The cost model of a selection table or of the links, if the choice has used one.
        unused: The parts of `why` about a request or a rule that was passed over, or about a table without a rule.
        per_round: As in `Sizes`.
        is_blocking: Whether the plans serve blocking calls on GPUs, whose kernels need not leave room for other work.
        requested_segment_nbytes: The segment size that the caller or a table has named, or None for the default.
        schedule: That of compiled code, which no name describes.
    """

    signature: Signature
    topology: Sequence[int]
    segment_nbytes: int
    node_segment_nbytes: int
    why: str
    path: str
    why_path: str
    bounced: bool
    compiled: bool = False
    domains: tuple[Domains, ...] | None = None
    nics: int = 1
    by_levels: levels.Prediction | None = None
    refusal: str = ""
    racks: tuple[int, ...] | None = None
    source: ChoiceSource = ChoiceSource.DEFAULT
    node_path: str = HOST
    model: Model | None = None
    unused: tuple[str, ...] = ()
    per_round: int = 0
    is_blocking: bool = False
    requested_segment_nbytes: int | None = None
    schedule: Schedule | None = None

    @property
    def title(self) -> str:
        """The name of a call in a timeline."""
        return f"{self.signature.call} by {self.signature.algorithm}"

    @property
    def is_explicit(self) -> bool:
        """Whether the caller has named the algorithm."""
        return self.source is ChoiceSource.REQUEST

    @property
    def maps_peer_memory(self) -> bool:
        """Whether the ranks of a node map each other's device memory."""
        return self.node_path == PEER

    @property
    def hierarchy(self) -> Hierarchy:
        """The levels of `topology`."""
        return hierarchy_of(tuple(self.topology), self.domains, self.nics, self.racks)

    @property
    def is_direct(self) -> bool:
        """Whether all ranks exchange data through bounce buffers without levels, so that a sum is rounded once."""
        return self.bounced and self.by_levels is not None and not multilevel.is_multilevel(self.by_levels.schedule)


def chosen_schedule(decision: Decision) -> Schedule:
    """Return the schedule that carries out `decision`."""
    if decision.schedule:
        return decision.schedule
    if decision.by_levels:
        return decision.by_levels.schedule
    signature = decision.signature
    if decision.maps_peer_memory and is_shared(signature.algorithm) and signature.call in ON_RAILS:
        return _on_rails(decision)
    schedule = schedule_of(signature, len(decision.topology), decision.topology, decision.racks)
    return pipelined(schedule, BLOCK_PIECES) if _pipelines_blocks(decision) else schedule


def _pipelines_blocks(decision: Decision) -> bool:
    """Return whether to overlap the phases of binary blocks. All its chunks add in one order, so the bits stay."""
    signature = decision.signature
    size = len(decision.topology)
    is_sum = signature.call == "allreduce" and signature.op in ("sum", "avg") and not signature.codec
    if not (is_sum and signature.algorithm == "binary_blocks" and decision.path == HOST):
        return False
    has_two_blocks = size.bit_count() == 2  # with more, pieces measured no faster
    is_large = signature.nbytes >= max(size, 8) * PIPELINED_PER_RANK
    return has_two_blocks and is_large and size <= MOST_PIPELINED and len(set(decision.topology)) > 1


def _on_rails(decision: Decision) -> Schedule:
    from hpcdist.algorithms import rails

    name = decision.signature.algorithm
    hierarchy = decision.hierarchy
    outer = parse(name).outer or parse("circulant")
    nodes = len(hierarchy.sizes)
    between = for_collective("reduce_scatter", outer.name, nodes, racks=hierarchy.racks_of_nodes, has_counts=True)
    return rails.BY_COLLECTIVE[decision.signature.call](name, hierarchy, between)
