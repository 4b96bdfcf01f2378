"""Layers of experts on many ranks: which a token goes to, how it gets there and back, and where experts lie."""

from typing import TYPE_CHECKING

from hpcdist.util.lazy import lazy

if TYPE_CHECKING:
    from hpcdist.parallel.experts.dispatch import Batch, Dispatcher
    from hpcdist.parallel.experts.migrating import layout_of, migration
    from hpcdist.parallel.experts.placement import balance
    from hpcdist.parallel.experts.repairing import repair
    from hpcdist.parallel.experts.routing import Router, rebias
    from hpcdist.parallel.experts.splitting import split, to_slots

# Imported when first asked for: some need MPI.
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
