"""The trainer's start-up lines on how gradients move between GPUs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from hpcdist.algorithms import layered
from hpcdist.device.paths import AUTO, PEER

if TYPE_CHECKING:
    from hpcdist.collectives.plan.plan import Plan


def summary(plan: Plan) -> str:
    """Name the data path of a gradient bucket's plan, or both paths if they differ."""
    if plan.node_path == plan.path:
        return plan.path
    return f"{plan.path} between nodes and {plan.node_path} within"


def notes(plan: Plan) -> Iterator[str]:
    """Yield the reasons why the plan of a gradient bucket uses less of the network than it could."""
    signature = plan.collective.signature
    nodes = plan.collective.transport.topology
    if plan.accelerator is None or not plan.schedule.steps:
        return
    can_share = not signature.codec and (plan.node_path == PEER or signature.path != AUTO)
    is_flat_ring = plan.algorithm in ("ring", "by_rack:ring") and layered(nodes)
    has_weighed_it = not plan.collective.decision.is_explicit and signature.path == AUTO
    if is_flat_ring and can_share and not has_weighed_it:
        yield (
            "the flat ring leaves each node through one GPU, and so through one NIC; --algorithm shared:ring runs a "
            "ring for each GPU of a node"
        )
