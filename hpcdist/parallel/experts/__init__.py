"""Expert parallelism for mixture-of-experts layers: routing, token dispatch and combine, and expert placement.

`Router` chooses the experts, and `Dispatcher` moves the tokens. `Batch.dispatch` and `Batch.combine(weighted=False)`
are each other's backward pass. `Batch.weight_gradient` and `Router.gradient` give the router's gradients.
`hpcdist bench experts` compares the dispatcher with all-to-all exchanges.

To balance the load, `rebias` updates a routing bias (DeepSeek-AI, 2024), which steers tokens away from busy experts.
`balance(..., apart=True)` computes a placement with replicas of busy experts, and `repair` adjusts one. `split` and
`to_slots` assign tokens to the replicas. `migration` builds the graph that moves weights and optimizer state to a new
placement. The losses stay the same up to rounding.
"""

from typing import TYPE_CHECKING

from hpcdist.util.lazy import lazy

if TYPE_CHECKING:
    from hpcdist.parallel.experts.dispatch import Batch, Dispatcher
    from hpcdist.parallel.experts.migrating import layout_of, migration
    from hpcdist.parallel.experts.placement import balance
    from hpcdist.parallel.experts.repairing import repair
    from hpcdist.parallel.experts.routing import Router, rebias
    from hpcdist.parallel.experts.splitting import split, to_slots

# Import lazily, because some of these modules initialize MPI.
__getattr__ = lazy(
    __name__,
    dispatch=("Batch", "Dispatcher"),
    migrating=("layout_of", "migration"),
    placement=("balance",),
    repairing=("repair",),
    routing=("Router", "rebias"),
    splitting=("split", "to_slots"),
)

__all__ = [
    "Batch",
    "Dispatcher",
    "Router",
    "balance",
    "layout_of",
    "migration",
    "rebias",
    "repair",
    "split",
    "to_slots",
]
