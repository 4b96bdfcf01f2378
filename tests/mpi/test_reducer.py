"""Bucketed gradient reduction for any world size and layer order, with and without optimizer sharding."""

import itertools
import tracemalloc
from functools import partial

import numpy as np
import pytest

import hpcdist
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.layers import layers_of
from hpcdist.sgd.reduction import buckets as bucketing
from hpcdist.sgd.reduction.buckets import buckets_of
from hpcdist.sgd.reduction.queue import BucketQueue
from hpcdist.sgd.reduction.reducer import HOST_SLOTS, Reducer

pytestmark = pytest.mark.mpi

SHAPES = {"a": (37, 11), "b": (11,), "c": (11, 300), "d": (300,), "empty": (0, 4), "e": (5, 5), "f": (1,)}
LAYERS = layers_of(SHAPES)
SIZE = LAYERS[-1].stop


def train(comm, name, split, nbytes, dtype=np.float32, steps=4):
    """Return (parameters, optimizer state size) after training on small integer gradients, whose sums are exact."""
    parameters, gradient = np.random.default_rng(0).normal(size=SIZE).astype(np.float32), np.empty(SIZE, dtype)
    reducer = Reducer(
        comm, gradient, buckets_of(LAYERS, 4, nbytes), [{"algorithm": "ring"}], parameters if split else None
    )
    optimizer = OPTIMIZERS[name].make(
        parameters,
        LAYERS,
        ranges=reducer.owned(comm.rank) if split else None,
        weight_decay=0.01,
        total=(lambda numbers: hpcdist.allreduce(comm, numbers)) if split else (lambda numbers: numbers),
    )
    generator = np.random.default_rng(comm.rank + 1)
    for _ in range(steps):
        fresh = generator.integers(-8, 8, SIZE)
        order = [LAYERS[number] for number in generator.permutation(len(LAYERS))]
        for layer in order:  # the order differs between ranks
            reducer.wait_for_parameters(layer.name)
            gradient[layer.start : layer.stop] = fresh[layer.start : layer.stop]
            reducer.ready(layer.name)
        reducer.wait()
        optimizer.step(gradient.astype(np.float32), 0.01)
        if split:
            reducer.start_allgather()
    reducer.finish_allgather()
    kept = sum(array.size for array in optimizer.buffers.values())
    reducer.close()
    return parameters, kept


@pytest.mark.sampled
@pytest.mark.extra_ranks(1, 4, 5, 8)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_bucketing_and_optimizer_sharding_do_not_change_the_result(comm, name):
    wanted, whole = train(comm, name, False, 0)
    for split, nbytes in ((False, 4), (False, 2000), (True, 0), (True, 4), (True, 2000)):
        found, kept = train(comm, name, split, nbytes)
        assert found.tobytes() == wanted.tobytes(), (split, nbytes)
        assert comm.allreduce(kept) == whole * (1 if split else comm.size)


def test_buckets_are_ordered_from_the_last_layer_to_the_first():
    names = [[layer.name for layer in bucket.layers] for bucket in buckets_of(LAYERS, 4, 1200)]
    assert names == [["d", "empty", "e", "f"], ["c"], ["a", "b"]]
    assert [len(bucket.layers) for bucket in buckets_of(LAYERS, 4, 0)] == [len(LAYERS)]


def test_skipped_layer_counts_as_zeros_and_warns_once(comm):
    gradient = np.full(SIZE, comm.rank + 1.0, np.float32)
    reducer = Reducer(comm, gradient, buckets_of(LAYERS, 4, 4), [{"algorithm": "ring"}])
    for step in range(2):
        gradient[:] = comm.rank + 1.0
        skipped = "c" if comm.rank == 0 else ""
        for layer in LAYERS:
            if layer.name != skipped:
                reducer.ready(layer.name)
        if skipped and not step:
            with pytest.warns(UserWarning, match="rank 0 has no gradient for layer c; using zeros"):
                reducer.wait()
        else:
            reducer.wait()
        total = comm.size * (comm.size + 1) / 2
        for layer in LAYERS:
            assert (gradient[layer.start : layer.stop] == total - (layer.name == "c")).all()
    reducer.close()


def test_ready_rejects_unknown_and_repeated_layers(comm):
    reducer = Reducer(comm, np.zeros(SIZE, np.float32), buckets_of(LAYERS, 4), [{"algorithm": "ring"}])
    with pytest.raises(ValueError, match="unknown layer 'x'; the layers are "):
        reducer.ready("x")
    reducer.ready("a")
    with pytest.raises(ValueError, match="layer 'a' was already marked ready"):
        reducer.ready("a")
    for layer in LAYERS[1:]:
        reducer.ready(layer.name)
    reducer.wait()
    reducer.close()


MANY = layers_of({str(number): (1001 + 7 * number,) for number in range(3 * HOST_SLOTS)})


class Observed:
    """A reducer with a bucket for each layer of `MANY`, and a record of the starts and ends of their collectives."""

    def __init__(self, comm, split, spans_nodes=True):
        self.gradient = np.zeros(MANY[-1].stop, np.float32)
        self.parameters = np.zeros_like(self.gradient) if split else None
        self.events = []
        how = [{"algorithm": "ring", "topology": range(comm.size) if spans_nodes else None}]
        self.reducer = Reducer(comm, self.gradient, buckets_of(MANY, 4, 4), how, self.parameters)
        for transfer in self.reducer._reductions + self.reducer._gathers:
            transfer.run.start = partial(self.start, transfer.run)
        self.reducer._queue._finish = self.finish

    def start(self, run):
        self.note(run.plan, ends=False)
        type(run).start(run)

    def finish(self, transfer):
        self.note(transfer.run.plan, ends=True)
        BucketQueue._finish(self.reducer._queue, transfer)

    def note(self, plan, ends):
        signature = plan.collective.signature
        self.events.append((signature.call, str((signature.count - 1001) // 7), ends))

    def step(self, forward, backward, values=1.0):
        for name in forward:
            self.reducer.wait_for_parameters(name)
        self.gradient[:] = values
        for name in backward:
            self.reducer.ready(name)
        self.reducer.wait()

    def started(self, collective):
        return [name for call, name, ends in self.events if call == collective and not ends]


def shuffled_names(*seed):
    return np.random.default_rng(seed).permutation([layer.name for layer in MANY]).tolist()


@pytest.mark.ranks(2, 3)
def test_buckets_follow_the_observed_orders_in_which_an_idle_rank_has_no_say(comm, monkeypatch):
    is_idle = comm.rank == 0
    monkeypatch.setattr(bucketing, "perf_counter", itertools.count(0, 1e-6 if is_idle else 1).__next__)
    observed = Observed(comm, split=True)
    for seed in range(2):  # the model changes its order
        forward = shuffled_names(seed, 0)
        backward = shuffled_names(seed, 1)
        for _ in range(3):
            observed.events.clear()
            observed.reducer.start_allgather()
            observed.step(*([[], sorted(backward)] if is_idle else [forward, backward]))
        assert observed.started("allgather") == forward
        assert observed.started("reduce_scatter") == backward
    observed.reducer.close()


@pytest.mark.parametrize("spans_nodes", [False, True])
def test_any_orders_on_any_ranks_give_the_same_bits_with_few_buckets_in_flight(comm, spans_nodes):
    observed = Observed(comm, False, spans_nodes)
    values = np.random.default_rng(comm.rank).normal(size=MANY[-1].stop).astype(np.float32)
    sums = [hpcdist.allreduce(comm, values[layer.start : layer.stop].copy(), algorithm="ring") for layer in MANY]
    for step in range(6):
        if (step + comm.rank) % 3:
            observed.step([], shuffled_names(step, comm.rank), values)
        else:
            observed.gradient[:] = values
            observed.reducer.reduce_all(lambda number: None)
        assert observed.gradient.tobytes() == np.concatenate(sums).tobytes()
    assert max(itertools.accumulate(-1 if ends else 1 for *_, ends in observed.events), default=0) <= HOST_SLOTS
    observed.reducer.close()


@pytest.mark.ranks(2, 3)
def test_all_gathers_run_several_at_a_time_and_each_wait_delivers_its_bucket(comm):
    observed = Observed(comm, split=True)
    for start, stop in observed.reducer.own_ranges:
        observed.parameters[start:stop] = 1
    if comm.rank:
        observed.reducer.start_allgather()
    in_flight = comm.allgather(len(observed.started("allgather")))
    if comm.rank == 0:
        observed.reducer.start_allgather()
    for layer in MANY:
        observed.reducer.wait_for_parameters(layer.name)
        assert observed.parameters[layer.start : layer.stop].all()
    assert in_flight[1:] == [2] * (comm.size - 1)
    observed.reducer.close()


@pytest.mark.ranks(2)
def test_scratch_memory_does_not_grow_with_the_number_of_buckets(comm):
    count = 1 << 20
    layers = layers_of({str(number): (count,) for number in range(4 * HOST_SLOTS)})
    gradient = np.empty(layers[-1].stop, np.float32)
    tracemalloc.start()
    reducer = Reducer(comm, gradient, buckets_of(layers, 4), [{"algorithm": "ring"}])
    allocated, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    reducer.close()
    half_a_bucket = 2 * count
    assert allocated < (HOST_SLOTS + 1) * half_a_bucket
