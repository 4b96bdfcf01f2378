"""Build the device graphs of all ranks, without a GPU, and check their order."""

import random
from collections import defaultdict
from graphlib import TopologicalSorter
from itertools import combinations, pairwise

from hpcdist import algorithms
from hpcdist.collectives.run.gpu.graph import BUFFER, FIRST_IMPORT, INPUT, NOWHERE, DeviceGraph, NodeKind
from hpcdist.schedule.chunk_map import ChunkMap
from hpcdist.schedule.lower import lower
from hpcdist.schedule.reach import Reach, reach


def graphs_of(schedule, nodes, within, between, count=48, segment=5, has_out=False, average=False, reads=True):
    """Return each rank's graph. `within` and `between` are the paths, or `within` is "shared"."""
    graphs = []
    for rank, own in enumerate(nodes):
        neighbors = [peer for peer, node in enumerate(nodes) if node == own]
        staged = [(within if node == own else between) == "staged" for node in nodes]
        reachable = reach(schedule, neighbors, meet_first=True) if within == "shared" else Reach()
        chunk_map = ChunkMap.near_equal(schedule, count, count if schedule.input_chunks else 0)
        options = {"average": average, "reachable": reachable, "reads_input": has_out, "piece": 2 * segment}
        program = lower(schedule, rank, chunk_map, segment, staged, **options)
        copies_input = has_out and not program.chunk_map.input_chunks
        graphs.append(DeviceGraph(program, neighbors if within == "peer" else (), copies_input, reads))
    return graphs


def drawn_graphs(seed):
    draw = random.Random(seed)
    size = draw.randrange(2, 8)
    per_node = draw.choice([size, size, 2, 3])
    nodes = [rank // per_node for rank in range(size)]
    within = draw.choice(["peer", "peer", "peer", "aware", "staged", "shared"])
    collective = "allreduce" if within == "shared" else draw.choice(["allreduce"] * 4 + [*algorithms.BY_COLLECTIVE])
    if collective == "allreduce":
        names = [*algorithms.ALLREDUCE, *["shared", "shared:halving_doubling"] * 5 * (within == "shared")]
        schedule = algorithms.allreduce(draw.choice(names), size, nodes)
    else:
        name = draw.choice([*algorithms.BY_COLLECTIVE[collective]])
        schedule = algorithms.for_collective(collective, name, size, draw.randrange(size), nodes)
    count = size * draw.randrange(12) + (0 if schedule.input_chunks else draw.randrange(size))
    options = {"has_out": draw.random() < 0.3, "average": collective == "allreduce" and draw.random() < 0.3}
    between = draw.choice(["aware", "staged"])
    return graphs_of(
        schedule, nodes, within, between, count, draw.randrange(2, 30), reads=draw.random() < 0.8, **options
    )


def owner_of(graphs, rank, place):
    """Return the rank, the region and the element at which a place of `rank` really is."""
    if place.region < FIRST_IMPORT:
        return rank, *place
    index = place.region - FIRST_IMPORT
    peer = graphs[rank].imports[index].peer
    ordinal = sum(span.peer == peer for span in graphs[rank].imports[:index])
    exported = [span for span in graphs[peer].exports if span.peer == rank][ordinal]
    assert exported.length == graphs[rank].imports[index].length
    return peer, exported.place.region, exported.place.start + place.start


def _matched_messages(graphs):
    queues = defaultdict(lambda: ([], []))
    for rank, graph in enumerate(graphs):
        for node in graph.nodes:
            if node.is_message:
                ends = (rank, node.peer) if node.kind is NodeKind.SEND else (node.peer, rank)
                queues[ends, node.is_acknowledgement][node.kind].append(node)
    for sends, receives in queues.values():
        for one_side in (sends, receives):  # the order of their starts must be fixed
            one_side.sort(key=lambda node: node.priority[2])
            assert all(later in earlier.on_start for earlier, later in pairwise(one_side))
        yield sends, receives


def _guaranteed_order(graphs):
    """Return the moments that precede each moment. A node is started by the host, begins, and ends."""
    before = defaultdict(set)
    for rank, graph in enumerate(graphs):
        before["return", rank] = {("end", node) for node in graph.nodes if node.lane != NOWHERE}
        for node in graph.nodes:
            before["begin", node] |= {("start", node), *(("end", other) for other in node.follows if other.has_event)}
            before["end", node].add(("begin", node))
            for later in node.on_start:
                before["start", later].add(("start", node))
                if node.stream and node.stream == later.stream:
                    before["begin", later].add(("end", node))
            for later in node.on_done:
                assert node.lane != NOWHERE
                assert node.is_message or node.has_event
                before["start", later].add(("end", node))
    for sends, receives in _matched_messages(graphs):
        for send, receive in zip(sends, receives, strict=True):
            assert send.count == receive.count
            before["end", receive].add(("begin", send))
    return before


def check_no_deadlock(graphs):
    """Raise graphlib's CycleError if the graphs can hang, even if MPI buffers no message."""
    before = _guaranteed_order(graphs)
    for sends, receives in _matched_messages(graphs):
        for send, receive in zip(sends, receives, strict=True):
            before["end", send].add(("begin", receive))
        for earlier, later in (*pairwise(sends), *pairwise(receives)):  # a lane is polled in order
            before["end", later].add(("end", earlier))
    TopologicalSorter(before).prepare()


def races(graphs):
    """Return the pairs of unordered accesses to an element, of which one writes. Callers write before and after."""
    before = _guaranteed_order(graphs)
    bits = {}
    ancestors = {}
    for moment in TopologicalSorter(before).static_order():
        bits[moment] = 1 << len(bits)
        ancestors[moment] = bits[moment]
        for earlier in before[moment]:
            ancestors[moment] |= ancestors[earlier]
    accesses = defaultdict(list)  # by rank and region: (elements, whether written, first moment, last moment)
    for rank, graph in enumerate(graphs):
        for region in (BUFFER, INPUT):
            for moment in (("end", graph.nodes[0]), ("return", rank)):
                accesses[rank, region].append((range(1 << 30), True, moment, moment))
        for node in graph.nodes:
            for number, place in enumerate(node.places):
                owner, region, start = owner_of(graphs, rank, place)
                writes = number < node.target_count and node.kind is not NodeKind.SEND
                accesses[owner, region].append(
                    (range(start, start + node.count), writes, ("begin", node), ("end", node))
                )
    found = []
    for one, other in (pair for listed in accesses.values() for pair in combinations(listed, 2)):
        overlap = max(one[0].start, other[0].start) < min(one[0].stop, other[0].stop)
        is_ordered = ancestors[other[2]] & bits[one[3]] or ancestors[one[2]] & bits[other[3]]
        if overlap and (one[1] or other[1]) and one[2] != other[2] and not is_ordered:
            found.append((one, other))
    return found
