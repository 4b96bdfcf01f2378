"""Train a small Transformer language model in one of three ways, which give the same losses.

Plain SPMD, in which every rank runs this script:

hpcdist run -n 2 -- python jobscripts/transformer.py spmd --steps 4

As a client of `hpcdist controller start` (see docs/other-methods.md), on one island or pipelined over two:

    python jobscripts/transformer.py data-parallel
    python jobscripts/transformer.py pipeline

With --checkpoints, a run resumes from the newest HDF5 checkpoint, whichever way wrote it.
"""

import argparse
import time
from contextlib import nullcontext
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np

import hpcdist
from hpcdist import controller
from hpcdist.models.language_model import LanguageModel, adam, cross_entropy

MODEL, BATCH, MICRO_BATCHES = LanguageModel(), 32, 4
TOKENS = BATCH * MODEL.context

# Each way takes the text and the state, and returns train(first step, number of steps) -> (losses, state).


def spmd(text, state):
    """Each rank computes the gradient of its rows of the batch, and an all-reduce sums them."""
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    rows = np.array_split(np.arange(BATCH), comm.size)[comm.rank]

    def train(first, count):
        losses = []
        for step in np.arange(first, first + count)[:, np.newaxis]:
            total = gradient(state["weights"], text, rows, step)
            hpcdist.allreduce(comm, total)
            state.update(adam(state, total[:-1], step))
            losses.append(total[-1])
        return losses, state

    return train


def gradient(weights, text, rows, step):
    """Return the gradient for some rows of a step's batch, followed by their share of the loss."""
    return MODEL.gradient(weights, *MODEL.batch(text, rows, step), TOKENS)


@controller.sharded
def update(state, total, losses, step):
    """Return the next state, the latest losses with the one that `gradient` has appended, and the next step number."""
    return adam(state, total[:-1], step), np.append(losses[1:], total[-1]), step + 1


def data_parallel(text, state):
    """The same functions, on the hosts of one island. The client only submits one program per step."""
    client = controller.connect()
    island = max(client.islands(), key=lambda each: len(each.ranks))
    devices = client.allocate(len(island.ranks), island.number)
    text, rows = client.replicate(text, devices), client.scatter(np.arange(BATCH), devices)
    state = {name: client.replicate(array, devices) for name, array in state.items()}
    summed_gradient = controller.sharded(gradient, summed=True).on(devices)

    @client.program
    def one_step(state, text, rows, losses, step):
        return update.on(devices)(state, summed_gradient(state["weights"], text, rows, step), losses, step)

    def train(first, count):
        nonlocal state
        losses, step = client.replicate(np.zeros(count), devices), client.replicate([first], devices)
        for _ in range(count):  # each call returns futures, so the client runs ahead of the hosts
            state, losses, step = one_step(state, text, rows, losses, step)
        return list(losses.get()), {name: array.get() for name, array in state.items()}

    return train


def stage(number):
    """Return the forward pass and the two halves of the backward pass of one half of the model."""
    return controller.Stage(
        controller.sharded(lambda weights, x: MODEL.forward(number, weights, x)),
        controller.sharded(lambda weights, saved, dy: MODEL.backward(number, weights, saved, dy, for_weights=False)),
        controller.sharded(lambda weights, saved, dy: MODEL.backward(number, weights, saved, dy)),
    )


def pipeline(text, state):
    """Each half of the model is on its own island, and micro-batches pass through them in 1F1B order."""
    client = controller.connect(islands=2)
    slices = [client.allocate(len(each.ranks), each.number) for each in client.islands()[:2]]
    passes = controller.Pipeline(
        [stage(0), stage(1)], controller.sharded(lambda *both: cross_entropy(*both, TOKENS)), slices
    )
    batch = controller.sharded(MODEL.batch).on(slices[0])
    descend = controller.sharded(lambda state, gradient, step: (adam(state, gradient, step), step + 1))
    text = client.replicate(text, slices[0])
    rows = [client.scatter(each, slices[0]) for each in np.split(np.arange(BATCH), MICRO_BATCHES)]
    halves = [
        {name: client.replicate(MODEL.split(array)[number], devices) for name, array in state.items()}
        for number, devices in enumerate(slices)
    ]

    @client.program
    def one_step(halves, text, rows, steps):
        inputs, targets = zip(*(batch(text, each, steps[0]) for each in rows), strict=True)
        losses, gradients = passes([half["weights"] for half in halves], inputs, targets)
        updated = [descend.on(devices)(*own) for devices, *own in zip(slices, halves, gradients, steps, strict=True)]
        return [half for half, _ in updated], losses, [step for _, step in updated]

    def train(first, count):
        nonlocal halves
        losses, steps = [], [client.replicate([first], devices) for devices in slices]
        for _ in range(count):
            halves, by_row, steps = one_step(halves, text, rows, steps)
            losses.append(by_row)
        return [np.sum(each) for each in losses], {
            name: np.concatenate([half[name] for half in halves]) for name in state
        }

    return train


def main():
    """Train in periods of --every steps, and report and checkpoint after each."""
    ways = {"spmd": spmd, "data-parallel": data_parallel, "pipeline": pipeline}
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("way", choices=ways)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--every", type=int, default=50, help="steps between reports and checkpoints")
    parser.add_argument("--text", type=Path, help="the text to learn; default: Python's language reference")
    parser.add_argument("--dtype", choices=["float32", "float64"], default="float32")
    parser.add_argument("--checkpoints", type=Path, help="directory of the HDF5 checkpoints")
    parser.add_argument("--losses", type=Path, help="write the loss of each step of this run to this file")
    options = parser.parse_args()
    text = np.frombuffer(options.text.read_bytes() if options.text else "".join(topics.values()).encode(), np.uint8)
    if len(text) <= MODEL.context or options.every < 1:
        parser.error(f"--text needs more than {MODEL.context} bytes, and --every must be at least 1")
    state, done, losses, leads, store = MODEL.initial(dtype=options.dtype), 0, [], True, None
    if options.way == "spmd" or options.checkpoints:
        from mpi4py import MPI

        from hpcdist.checkpoint import Store

        leads = MPI.COMM_WORLD.rank == 0
        store = Store(MPI.COMM_WORLD, options.checkpoints, keep=2) if options.checkpoints else None
    with store or nullcontext():
        if store and (checkpoint := store.newest()[0]):
            store.restore(checkpoint, state)
            done = checkpoint.step
        train = ways[options.way](text, state)
        for first in range(done, options.steps, options.every):
            count, began = min(options.every, options.steps - first), time.perf_counter()
            latest, state = train(first, count)
            losses += latest
            if leads:
                rate = count * TOKENS / (time.perf_counter() - began)
                print(f"step {first + count}: loss {latest[-1]:.4f}, {rate:.0f} tokens/s", flush=True)
            if store:
                store.save(first + count, state, {"way": options.way})
    if leads and options.losses:
        np.savetxt(options.losses, losses)


if __name__ == "__main__":
    main()
