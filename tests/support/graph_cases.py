"""Generate random layouts and graphs, and compare each way of running a graph with the serial reference."""

import random
from itertools import pairwise

import numpy as np

from hpcdist.graph.bound import BoundGraph
from hpcdist.graph.graph import Form, Graph
from hpcdist.graph.lower import lower
from hpcdist.schedule.layout import Layout, Piece
from hpcdist.schedule.program import AddressSpace
from hpcdist.tools.verify.interleavings import run_interleaved
from support.serial_graphs import run_serially
from support.thread_transport import ThreadWorld


def random_layout(rng, length, devices, partial=True):
    """Return a layout on a random subset of devices: replicated, sharded, uneven, scattered or partial.

    An uneven layout may have empty shards.
    """
    ranks = rng.sample(range(devices), rng.randint(1, devices))
    kind = rng.choice(["replicated", "sharded", "uneven", "pieces", *["summands"] * partial])
    if kind == "uneven":
        return Layout.sharded(length, ranks, [0, *sorted(rng.randint(0, length) for _ in ranks[1:])])
    if kind == "pieces":
        cuts = sorted({0, length, *(rng.randint(0, length) for _ in range(2 * len(ranks)))})
        pieces = [Piece(rng.choice(ranks), *ends) for ends in pairwise(cuts)]
        rng.shuffle(pieces)
        return Layout(length, tuple(pieces) or (Piece(ranks[0], 0, 0),))
    return getattr(Layout, kind)(length, ranks)


def mix(*arrays):
    """Fill the last array with a value that depends on all the others. This is the compute node of random graphs."""
    *reads, out = arrays
    out[:] = len(reads)
    for number, read in enumerate(reads):
        out += (number + 1) * read.sum() % 1000003


def random_graph(seed, nodes=40, devices=6):
    """Return a graph with at most `nodes` nodes on at most `devices` devices that keeps half of its buffers."""
    rng = random.Random(seed)
    nodes, devices, length = rng.randint(1, nodes), rng.randint(1, devices), rng.choice([1, 3, 8, 20])
    graph = Graph(f"random {seed}")
    buffers = [graph.input(f"x{i}", Form(random_layout(rng, length, devices), (2,), np.int64)) for i in range(3)]
    while len(graph.nodes) < nodes:
        number = len(graph.nodes)
        if rng.random() < 0.5:
            layout = random_layout(rng, length, devices, partial=False)
            buffers.append(graph.move(rng.choice(buffers), layout, name=f"m{number}"))
        else:
            ranks = rng.sample(range(devices), rng.randint(1, devices))
            there = [buffer for buffer in buffers if {*ranks} <= {*buffer.form.layout.ranks}]
            reads = rng.sample(there, min(len(there), rng.randint(0, 3)))
            form = Form(rng.choice([Layout.summands, Layout.sharded])(length, ranks), (2,), np.int64)
            buffers += graph.compute(f"c{number}", mix, reads, form)
        if len(graph.nodes) > 1 and rng.random() < 0.3:
            first, second = sorted(rng.sample(range(len(graph.nodes)), 2))
            graph.before(graph.nodes[first].name, graph.nodes[second].name)
    graph.keep(*rng.sample(buffers, len(buffers) // 2))
    return graph


def inputs_of(graph, seed=0):
    """Return random inputs keyed by (name, device). Replicated rows are equal on all devices."""
    found = {}
    for name, buffer in graph.buffers.items():
        if buffer.maker < 0:
            form, layout = buffer.form, buffer.form.layout
            for device in layout.ranks:
                own = device if layout.partial else 0  # in a partial layout, each device has its own summand
                numbers = np.random.default_rng([seed, *name.encode(), own])
                whole = numbers.integers(1, 1000, (layout.length, *form.row)).astype(form.dtype)
                rows = [whole[piece.start : piece.stop] for _, piece in layout.held(device)]
                found[name, device] = np.concatenate(rows)
    return found


def check(arrays, wanted):
    """Assert that a rank's arrays equal those of the serial run."""
    for key, array in arrays.items():
        np.testing.assert_array_equal(array, wanted[key], err_msg=str(key))


def programs_of(graph, placement=None, **how):
    """Return the lowered program of every rank."""
    return [lower(graph, rank, placement, **how) for rank in range(1 + max(placement or graph.devices))]


def play_graph(graph, programs, seeds, inputs=None):
    """Simulate the programs in one random legal interleaving per seed; some seeds use the driver's order."""
    inputs = inputs or inputs_of(graph)
    wanted = run_serially(graph, inputs)
    for seed in seeds:
        memories = [AddressSpace(*(np.full(s.count, -7, s.dtype) for s in program.slots)) for program in programs]
        arrays = [
            {key: memory.array(place) for key, place in program.arrays.items()}
            for program, memory in zip(programs, memories, strict=True)
        ]
        for held in arrays:
            for key in held.keys() & inputs.keys():
                held[key][...] = inputs[key]
        run_interleaved(programs, memories, random.Random(seed), "in_order" if seed % 8 == 7 else "any")
        for held in arrays:
            check(held, wanted)


def run_on_threads(graph, placement=None, runs=2, inputs=None, **how):
    """Run a graph with one thread per rank and synchronous sends. Return the bound graphs."""
    inputs = inputs or inputs_of(graph)
    wanted = run_serially(graph, inputs)
    programs = programs_of(graph, placement)

    def main(transport):
        bound = BoundGraph(programs[transport.rank], transport, **how)
        for number in range(runs):
            for key in bound.arrays.keys() & inputs.keys():
                bound.arrays[key][...] = inputs[key]
            if number % 2:
                bound.start()
                while not bound.test():
                    pass
            else:
                bound()
            check(bound.arrays, wanted)
        return bound

    return ThreadWorld(len(programs)).run(main)
