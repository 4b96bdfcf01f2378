"""Pipeline parallelism over MPI: every schedule gives bitwise the same gradients as a single rank."""

import time
from contextlib import closing
from itertools import pairwise

import numpy as np
import pytest

from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.models.layers import Linear, ReLU
from hpcdist.models.model import Model, cross_entropy
from hpcdist.optim.layers import views
from hpcdist.parallel.pipeline.run import Pipeline
from hpcdist.parallel.pipeline.schedules import NAMES, make
from hpcdist.parallel.pipeline.stage import Layers, stages_of
from hpcdist.transport.mailbox import Mailbox
from hpcdist.util.backoff import wait_until

pytestmark = pytest.mark.mpi

WIDTHS = (7, 9, 8, 12, 5, 6, 11, 9, 4, 8, 7, 13, 5, 9, 8, 7, 6, 3)  # layer widths; 17 layers have parameters


def model():
    """Return a model deep enough for two stages on each of eight ranks."""
    layers = []
    for number, (inputs, outputs) in enumerate(pairwise(WIDTHS)):
        layers += [Linear(f"weight{number}", f"bias{number}", inputs, outputs), ReLU()]
    return Model(*layers[:-1])


def samples(number):
    """Return micro-batch `number`. Lengths vary, and one micro-batch in eight is empty."""
    generator, length = np.random.default_rng(number), (number * 5 + 3) % 8
    return generator.normal(size=(length, WIDTHS[0])), generator.integers(0, WIDTHS[-1], length)


def loss(number, logits):
    total, _, delta = cross_entropy(logits, samples(number)[1])
    return float(total), delta


def alone(parameters, numbers):
    """Return (gradient, losses) of a single stage with all layers that runs the micro-batches in order."""
    whole, losses = Layers(model().layers, views(parameters, model().shapes), first=True), {}
    for number in numbers:
        losses[number], delta = loss(number, whole.forward(number, samples(number)[0]))
        whole.by_input(number, delta)
        whole.by_weights(number)
    return whole.gradient, losses


def run(comm, order, parameters, extra, feed=lambda number: samples(number)[0]):
    """Run the pipeline and return this rank's (gradients by stage, losses)."""
    stages = stages_of(model(), parameters, order, comm.rank)
    pipeline = Pipeline(comm, order, stages, extra_micro_batches=extra)
    losses = pipeline(feed, loss)
    pipeline.close()
    return {stage: mine.gradient for stage, mine in stages.items()}, losses


@pytest.mark.extra_ranks(1, 4, 5, 8)
@pytest.mark.parametrize("extra", [None, 2], ids=["strictly", "as a hint"])
def test_gradients_are_bitwise_equal_to_a_single_rank(comm, extra):
    parameters = np.random.default_rng(9).normal(0, 0.7, model().size)
    count = 2 * comm.size
    for name in NAMES:
        if name == "dualpipe" and comm.size % 2:
            continue
        order = make(name, comm.size, count)
        found, losses = run(comm, order, parameters, extra)
        everywhere = {stage: each for part in comm.allgather(found) for stage, each in part.items()}
        copies = range(0, len(everywhere), order.depth)  # model replicas, which split the micro-batches
        for copy in copies:
            numbers = range(
                copy // order.depth * count // len(copies), (copy // order.depth + 1) * count // len(copies)
            )
            gradient, wanted = alone(parameters, numbers)
            got = np.concatenate([everywhere[stage] for stage in range(copy, copy + order.depth)])
            np.testing.assert_array_equal(got, gradient, err_msg=name)
            seen = {number: loss for part in comm.allgather(losses) for number, loss in part.items()}
            assert {number: seen[number] for number in numbers} == wanted


@pytest.mark.ranks(2, 4)
def test_dualpipe_trains_one_model_or_refuses(comm):
    order = make("dualpipe", comm.size, 2 * comm.size)
    expected = np.random.default_rng(9).normal(0, 0.5, model().size)

    def train(is_summed):
        stages = stages_of(model(), expected.copy(), order, comm.rank)
        with closing(Pipeline(comm, order, stages)) as pipeline:
            for _ in range(4):
                pipeline(lambda number: samples(number)[0], loss)
                parts = comm.allgather({number: stage.gradients for number, stage in stages.items()})
                gradients = {number: each for part in parts for number, each in part.items()}
                for number, stage in stages.items():
                    twin = gradients[(number + order.depth) % len(gradients)]
                    for name, gradient in stage.gradients.items():
                        stage.weights[name] -= 0.001 * (gradient + twin[name] if is_summed else gradient)
                    stage.gradient[:] = 0
        return {name: weight for stage in stages.values() for name, weight in stage.weights.items()}

    with pytest.raises(ArgumentError, match="are replicas, but their weights differ"):
        train(is_summed=False)
    trained = train(is_summed=True)
    for _ in range(4):
        expected -= 0.001 * alone(expected, range(2 * comm.size))[0]
    for name, weight in trained.items():
        np.testing.assert_allclose(weight, views(expected, model().shapes)[name], atol=1e-12)


def test_rank_delays_do_not_change_the_gradients(comm):
    parameters = np.random.default_rng(9).normal(0, 0.7, model().size)
    order = make("zbv", comm.size, 6)
    first, _ = run(comm, order, parameters, 1)
    late = np.random.default_rng(comm.rank)

    def feed(number):
        time.sleep(late.uniform(0, 0.02))
        return samples(number)[0]

    again, _ = run(comm, order, parameters, 1, feed)
    assert all((again[stage] == first[stage]).all() for stage in first)


@pytest.mark.sampled
@pytest.mark.parametrize("extra", [None, 2], ids=["strictly", "as a hint"])
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.ranks(2, 4)) if name == "dualpipe" else name for name in NAMES]
)
def test_consecutive_calls_pair_each_output_with_its_own_labels(comm, name, extra):
    parameters, count = np.random.default_rng(9).normal(0, 0.7, model().size), 2 * comm.size
    order = make(name, comm.size, count)
    pipeline = Pipeline(comm, order, stages_of(model(), parameters, order, comm.rank), extra_micro_batches=extra)
    pipeline.watch = lambda cell, began: time.sleep(2e-4 * comm.rank)  # lets the early stages run ahead
    calls, losses = "eeeetetteeeee", {}
    for first, call in zip(range(0, len(calls) * count, count), calls, strict=True):
        found = (pipeline if call == "t" else pipeline.evaluate)(
            lambda number, first=first: samples(first + number)[0],
            lambda number, logits, first=first: loss(first + number, logits),
        )
        losses |= {first + number: value for number, value in found.items()}
    pipeline.close()
    everywhere = {number: value for part in comm.allgather(losses) for number, value in part.items()}
    assert everywhere == alone(parameters, range(len(calls) * count))[1]


def test_fast_stage_is_at_most_one_evaluation_ahead_of_the_next(comm):
    order, entered, left = make("gpipe", comm.size, 2), [], []
    pipeline = Pipeline(comm, order, stages_of(model(), np.zeros(model().size), order, comm.rank))
    for _ in range(10):
        time.sleep(2e-3 * comm.rank)
        entered.append(time.monotonic())  # all ranks of a test share one clock
        pipeline.evaluate(lambda number: samples(number)[0], loss)
        left.append(time.monotonic())
    pipeline.close()
    for (_, sender_left), (receiver_entered, _) in pairwise(comm.allgather((entered, left))):
        assert all(np.greater_equal(sender_left, receiver_entered))


def test_invalid_pipeline_arguments_are_rejected_on_all_ranks(comm):
    parameters = np.zeros(model().size)
    order = make("1f1b", comm.size, 4)
    stages = stages_of(model(), parameters, order, comm.rank)
    with pytest.raises(AgreedError, match=rf"requires {comm.size + 1} ranks, but the communicator has {comm.size}"):
        Pipeline(comm, make("1f1b", comm.size + 1, 4), stages)
    with pytest.raises(AgreedError, match=r"1f1b assigns stages \[1\] to rank 1, got \[\]"):
        Pipeline(comm, order, {} if comm.rank == 1 else stages)
    with pytest.raises(AgreedError, match=r"the order must be the same on all ranks, but rank.* '1f1b, \w{16}'"):
        Pipeline(comm, make("gpipe", comm.size, 4) if comm.rank == 1 else order, stages)
    with pytest.raises(AgreedError, match="at least 0, got -1"):
        Pipeline(comm, order, stages, extra_micro_batches=-1)


def test_closed_or_failed_pipeline_cannot_run_again(comm):
    parameters, order = np.zeros(model().size), make("1f1b", comm.size, 2)
    pipeline = Pipeline(comm, order, stages_of(model(), parameters, order, comm.rank))
    for stage in pipeline.stages.values():
        stage.forward = None  # fails on every rank that reaches a forward pass
    if comm.rank == 0:
        with pytest.raises(TypeError):
            pipeline(lambda number: samples(number)[0], loss)
        with pytest.raises(RuntimeError, match="an earlier call did not complete"):
            pipeline(lambda number: samples(number)[0], loss)
    for _ in range(2):
        pipeline.close()
    with pytest.raises(RuntimeError, match="it was closed"):
        pipeline(lambda number: samples(number)[0], loss)


def test_mailbox_accepts_large_ids_and_copies_sent_arrays(comm):
    mailbox, number = Mailbox(comm), 1 << 40  # larger than any MPI tag
    array = np.arange(6.0).reshape(2, 3) + comm.rank
    mailbox.send(array.T, (comm.rank + 1) % comm.size, number)
    array[:] = np.nan
    wait_until(lambda: mailbox.poll() or mailbox.has(number))
    np.testing.assert_array_equal(mailbox.take(number), np.arange(6.0).reshape(2, 3).T + (comm.rank - 1) % comm.size)
    mailbox.settle()


def test_mailbox_keeps_arrays_with_the_same_id_in_order(comm):
    lengths = [1 << 18, 1, 1 << 16, 0, 3]
    for step in (0, 1):  # to this rank itself, and to its neighbour
        mailbox = Mailbox(comm)
        for length in lengths:
            mailbox.send(np.ones(length), (comm.rank + step) % comm.size, 7)
        comm.Barrier()
        for length in lengths:
            wait_until(lambda mailbox=mailbox: mailbox.poll() or mailbox.has(7))
            assert mailbox.take(7).sum() == length
        assert not mailbox.has(7)
        mailbox.settle()
        comm.Barrier()
