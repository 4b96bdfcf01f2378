"""Choose the variant of `algorithm="reproducible"`. All variants give the same bits, so only their speed matters."""

from __future__ import annotations

from functools import lru_cache

from hpcdist.algorithms.reproducible import BLOCKS, REPRODUCIBLE, VARIANTS, build
from hpcdist.collectives.choose import levels
from hpcdist.collectives.choose.choice import Choice
from hpcdist.schedule import cost
from hpcdist.schedule.hierarchy import Hierarchy
from hpcdist.util.sizes import format_bytes

PIECES = (4, 16)
MOST_PIPELINED = 64  # ranks; the set-up of a pipeline grows with the square of their number


@lru_cache(maxsize=256)
def choose(collective: str, hierarchy: Hierarchy, nbytes: int, root: int, is_bounced: bool) -> Choice:
    """Return the variant with the lowest predicted time. `is_bounced` says whether a node's ranks share memory."""
    size, nodes = hierarchy.size, tuple(hierarchy.nodes.tolist())
    variants = [*VARIANTS]
    if collective == "allreduce" and not is_bounced and size.bit_count() > 1 and size <= MOST_PIPELINED:
        variants += [f"{BLOCKS}+{pieces}" for pieces in PIECES]

    def seconds(name: str) -> float:
        schedule = build(collective, name, size, root=root)
        if is_bounced and len(hierarchy.sizes) == 1:
            return levels.cost_of(schedule, hierarchy).seconds(nbytes, cost.DEFAULT)
        return cost.predict(schedule, nbytes, levels.network_of(hierarchy), nodes, nics=hierarchy.nics)

    name = min((f"{REPRODUCIBLE}:{variant}" for variant in variants), key=seconds)
    return Choice(
        name, None, f"lowest predicted time in the canonical order, for {format_bytes(nbytes)} on {size} ranks"
    )
