"""Full nodes that this machine does not have, and the traffic of schedules and programs on them."""

import numpy as np

from hpcdist.schedule.hierarchy import hierarchy_of

CACHE = 8  # ranks per L3 cache


def machine(nodes, per_node, nics=1):
    """Return equal nodes with bound ranks. A node of more than one cache has two sockets."""
    indices = [*range(per_node)] * nodes
    domains = tuple((2 * index // per_node * (per_node > CACHE), index // CACHE) for index in indices)
    return hierarchy_of(tuple(rank // per_node for rank in range(len(indices))), domains, nics)


def sent_by_nodes(schedule, hierarchy):
    """Return the array sizes that each node sends to other nodes. Steps with the same pattern are counted once."""
    known = {}
    for step in schedule.steps:
        if not step.is_local and (key := step.pattern or step) not in known:
            rows = step.rows()
            src, dst = hierarchy.nodes[rows.src], hierarchy.nodes[rows.dst]
            known[key] = np.bincount(src, rows.count * (src != dst), len(hierarchy.sizes))
    return sum(known[step.pattern or step] for step in schedule.steps if not step.is_local) / schedule.chunks
