"""Compute gradients with a graph: a two-stage pipeline with two data-parallel ranks per stage.

hpcdist run -n 4 -- python jobscripts/two_stages.py
"""

import numpy as np
from mpi4py import MPI

import hpcdist
from hpcdist import Form, Graph, Layout

STAGES, SAMPLES, WIDTH, MICRO_BATCHES = ((0, 1), (2, 3)), 64, 128, 4  # a stage has two devices


def forward(weights, x, y):
    """Compute the output `y` of one tanh layer."""
    np.tanh(x @ weights, out=y)


def backward(weights, x, y, slope, *rest):
    """Compute the input gradient, and add the weight gradient to that of the earlier micro-batches, if any."""
    *so_far, slope_before, gradient = rest
    inner = slope * (1 - y * y)
    np.matmul(inner, weights.T, out=slope_before)
    np.add(x.T @ inner, sum(so_far), out=gradient)


def build(seconds=0.0):
    """Build the graph of one step. In simulations a forward pass takes `seconds`, and a backward pass twice that."""
    graph, gradients = Graph("two stages"), ([], [])
    held = [Form(Layout.sharded(SAMPLES, stage), (WIDTH,)) for stage in STAGES]
    summand = [Form(Layout.summands(WIDTH, stage), (WIDTH,)) for stage in STAGES]
    weights = [graph.input(f"w{n}", Form(Layout.replicated(WIDTH, stage), (WIDTH,))) for n, stage in enumerate(STAGES)]
    for m in range(MICRO_BATCHES):
        x, wanted = graph.input(f"x.{m}", held[0]), graph.input(f"wanted.{m}", held[1])
        (h,) = graph.compute(f"F0.{m}", forward, [weights[0], x], held[0], seconds=seconds)
        there = graph.move(h, held[1].layout)
        (y,) = graph.compute(f"F1.{m}", forward, [weights[1], there], held[1], seconds=seconds)
        (slope,) = graph.compute(f"loss.{m}", np.subtract, [y, wanted], held[1])
        for n, (before, after) in ((1, (there, y)), (0, (x, h))):
            slope = graph.move(slope, held[n].layout)
            reads = [weights[n], before, after, slope, *gradients[n]]
            slope, *gradients[n][:] = graph.compute(
                f"B{n}.{m}", backward, reads, held[n], summand[n], seconds=2 * seconds
            )
    for device in STAGES[0]:  # 1F1B: the first stage runs one micro-batch ahead
        graph.order(device, ["F0.0", "F0.1", "B0.0", "F0.2", "B0.1", "F0.3", "B0.2", "B0.3"])
    sums = zip(gradients, STAGES, ("gradient0", "gradient1"), strict=True)
    graph.keep(*(graph.move(each, Layout.replicated(WIDTH, stage), name=name) for (each,), stage, name in sums))
    return graph


if __name__ == "__main__":
    plan = hpcdist.plan_graph(MPI.COMM_WORLD, build())
    for (name, device), array in plan.arrays.items():  # identical weights, but different samples on each device
        array[:] = np.random.default_rng([*name.encode(), device * (name[0] != "w")]).normal(0, 0.1, array.shape)
    plan()
    (norm,) = (np.linalg.norm(array) for (name, _), array in plan.arrays.items() if name.startswith("gradient"))
    for rank, found in enumerate(MPI.COMM_WORLD.gather(norm) or []):
        print(f"rank {rank}: norm of its gradient {found:.4f}")
