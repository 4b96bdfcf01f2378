"""Expert-parallel token dispatch and combine, compared with single-process results."""

import numpy as np
import pytest
from support.expert_workloads import WORKLOADS, chosen, owners

from hpcdist.errors import AgreedError
from hpcdist.parallel.experts import Dispatcher, Router
from hpcdist.transport import node_memory
from hpcdist.transport.exchange import exchange_sparsely

pytestmark = pytest.mark.mpi

TOPOLOGIES = {
    "as it is": lambda size: None,
    "each alone": range,
    "in pairs": lambda size: [rank // 2 for rank in range(size)],
    "the first alone": lambda size: [7] + [3] * (size - 1),
}


@pytest.fixture(params=TOPOLOGIES)
def topology(comm, request):
    return TOPOLOGIES[request.param](comm.size)


def tokens_of(comm, experts, width=3, dtype=np.float64):
    """Return tokens and weights with small integer values, so that sums are exact."""
    rng = np.random.default_rng(comm.rank)
    x = rng.integers(-99, 99, (len(experts), width)).astype(dtype)
    return x, rng.integers(1, 9, experts.shape).astype(np.float32)


def check(comm, dispatcher, experts):
    """Check the forward and backward passes, with expert e multiplying its inputs by e + 1."""
    x, weights = tokens_of(comm, experts, dispatcher.width, dispatcher.dtype)
    batch = dispatcher.route(experts, weights)
    everywhere = np.concatenate(comm.allgather(experts)).reshape(-1)
    assert batch.experts.tolist() == sorted(expert for expert in everywhere if expert in dispatcher.mine)
    inputs = batch.dispatch(x)
    factors = batch.experts[:, None] + 1
    total = batch.combine((inputs * factors).astype(x.dtype))
    assert (total == x * (weights * (experts + 1)).sum(axis=1, keepdims=True)).all()
    slopes = batch.dispatch(2 * x)  # gradient of a loss with respect to the combined outputs
    assert (
        batch.weight_gradient((slopes * inputs * factors).sum(axis=1))
        == 2 * (x * x).sum(axis=1, keepdims=True) * (experts + 1)
    ).all()
    back = batch.combine((slopes * factors * batch.weights[:, None]).astype(x.dtype), weighted=False)
    assert (back == 2 * total).all()
    shared = batch.dispatch(x, out=batch.shared())
    assert (shared == inputs).all()
    shared *= factors
    assert (batch.combine(shared) == total).all()
    return batch


@pytest.mark.sampled
@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_combine_is_correct_and_tokens_are_sent_once_per_remote_node(comm, topology):
    experts, top_k = 16, 4
    dispatcher = Dispatcher(comm, experts, 3, np.float64, topology)
    nodes = np.array(dispatcher.transport.topology if topology is None else topology)
    for workload in WORKLOADS:
        for step in (0, 3):
            choices = chosen(workload, step, comm.rank, comm.size, 40, experts, top_k)
            batch = check(comm, dispatcher, choices)
            there = [{*nodes[owners(experts, comm.size)[its]].tolist()} - {nodes[comm.rank]} for its in choices]
            assert sum(len(its) for peer, its in batch.sent.items() if peer != comm.rank) == sum(map(len, there))
    dispatcher.close()


@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_extreme_routings_are_handled(comm, topology):
    experts, rank, last = comm.size + 2, comm.rank, comm.size - 1
    dispatcher = Dispatcher(comm, experts, 2, np.float64, topology)
    for choices in (
        np.zeros((9, 1), np.int64),  # all to one expert
        np.full((rank, 2), experts - 1),  # the same expert twice; rank 0 has no tokens
        np.zeros((5 * (rank == last), 1), np.int64),  # only the last rank has tokens
        np.zeros((0, 3), np.int64),  # no rank has tokens
        Router(2).choose(np.zeros((6, experts)))[0],  # equal scores
        np.tile(np.arange(experts), (3, 1)),  # every token to every expert
        np.random.default_rng(rank).integers(0, experts, (300, 2)),  # needs a larger workspace
    ):
        check(comm, dispatcher, choices)
    dispatcher.close()


def test_combine_uses_a_fixed_summation_order(comm, topology):
    rng, experts = np.random.default_rng(comm.rank), 7
    dispatcher = Dispatcher(comm, experts, 50, np.float32, topology)
    choices = np.argsort(rng.random((60, experts)), axis=1)[:, :5]
    x, weights = rng.normal(size=(60, 50)).astype(np.float32), rng.random((60, 5)).astype(np.float32)
    batch = dispatcher.route(choices, weights)
    outputs = batch.dispatch(x) * (batch.experts[:, None] + 1)
    found = batch.combine(outputs.astype(np.float32))
    nodes = np.array(dispatcher.transport.topology if topology is None else topology)
    owner = owners(experts, comm.size)
    for token, its in enumerate(choices):
        total = np.zeros(50, np.float32)
        for holder in dispatcher.peers:
            of_node = np.zeros(50, np.float32)
            for rank in sorted(np.flatnonzero(nodes == nodes[holder]), key=lambda each: (each != holder, each)):
                of_rank = np.zeros(50, np.float32)
                for choice in np.flatnonzero(owner[its] == rank):
                    of_rank += x[token] * np.float32(its[choice] + 1) * weights[token, choice]
                of_node += of_rank
            total += of_node
        assert found[token].tobytes() == total.tobytes()
    dispatcher.close()


@pytest.mark.parametrize("dtype", [np.float32, np.float16])
def test_shared_inputs_give_the_same_bits_without_partial_sums(comm, topology, dtype, monkeypatch):
    rng, dispatcher = np.random.default_rng(comm.rank), Dispatcher(comm, 7, 50, dtype, topology)
    x, weights = rng.normal(size=(60, 50)).astype(dtype), rng.random((60, 5)).astype(np.float32)
    # With only 2 experts chosen, some ranks are idle.
    batch = dispatcher.route(rng.integers(0, 2 if dtype is np.float32 else 7, (60, 5)), weights)
    wanted, shared = batch.combine(batch.dispatch(x)).tobytes(), batch.shared()
    # Rank 0 does not use the shared buffer.
    assert batch.combine(batch.dispatch(x, out=shared if comm.rank else None)).tobytes() == wanted
    monkeypatch.delattr(type(batch), "_sum_partials")
    shared[...] = 0
    assert batch.combine(batch.dispatch(x, out=shared)).tobytes() == wanted
    dispatcher.close()


def test_outstanding_batches_can_be_combined_in_any_order(comm):
    dispatcher = Dispatcher(comm, 5, 4, np.float64)
    kept = []
    for count in (3, 30, 8):
        choices = np.random.default_rng([count, comm.rank]).integers(0, 5, (count + comm.rank, 2))
        x, weights = tokens_of(comm, choices, 4)
        batch = dispatcher.route(choices, weights)
        room = np.empty((200, 4))
        kept.append((batch, batch.dispatch(x, out=room), x * weights.sum(axis=1, keepdims=True)))
        assert np.shares_memory(kept[-1][1], room)
    for batch, inputs, wanted in kept[::-1]:
        assert (batch.combine(inputs) == wanted).all()
    dispatcher.close()


@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_half_precision_tokens_are_dispatched_and_combined(comm, dtype, topology):
    from hpcdist.kernels.reduce import DTYPES

    dispatcher = Dispatcher(comm, 4, 3, DTYPES[dtype], topology)
    choices = np.tile([0, 3], (5, 1))
    x = (np.arange(15).reshape(5, 3) % 8).astype(DTYPES[dtype])
    batch = dispatcher.route(choices, np.ones((5, 2), np.float32))
    assert (batch.combine(batch.dispatch(x)) == 2 * x).all()
    dispatcher.close()


def test_invalid_arguments_on_one_rank_raise_on_all(comm, monkeypatch):
    last = comm.size - 1
    bad = comm.rank == last
    good = np.zeros((4, 2), np.int64), np.ones((4, 2), np.float32)

    def refused(said, call, *arguments, **named):
        with pytest.raises(AgreedError, match=said):
            call(*arguments, **named)

    refused("dtype must be float64, float32, float16 or bfloat16, got int32", Dispatcher, comm, 3, 2, np.int32)
    refused("experts and width must be at least 1", Dispatcher, comm, 0, 2)
    refused("topology must give a node for each", Dispatcher, comm, 3, 2, topology=[0] * (comm.size + 1))
    dispatcher = Dispatcher(comm, 3, 2)
    refused(
        f"rank {last}: expert indices must be in 0..2, got 0..3",
        dispatcher.route,
        good[0] + 3 * bad * np.eye(4, 2, dtype=int),
        good[1],
    )
    refused(f"rank {last}: experts must be integers", dispatcher.route, good[0], good[1][: 4 - bad])
    if comm.size > 1:
        refused("width must be the same on all ranks", Dispatcher, comm, 3, 2 + bad)
        refused(f"rank {last}: top_k is 1", dispatcher.route, *(each[:, : 2 - bad] for each in good))
    batch = dispatcher.route(*good)
    refused(
        rf"rank {last}: x must be float32\[4, 2\], got float32\[3, 2\]",
        batch.dispatch,
        np.ones((4 - bad, 2), np.float32),
    )
    refused(
        f"rank {last}: x must be a NumPy or CuPy array", batch.dispatch, None if bad else np.ones((4, 2), np.float32)
    )
    x = np.ones((4, 2), np.float32)
    refused(f"rank {last}: out must be float32", batch.dispatch, x, out=np.empty((1000, 2 + bad), np.float32))
    refused(
        f"rank {last}: out is read-only", batch.dispatch, x, out=np.broadcast_to(x, (999, 4, 2))[0] if bad else None
    )
    refused(f"rank {last}: slopes must have shape", batch.weight_gradient, np.ones(len(batch.experts) + bad))
    assert (batch.combine(batch.dispatch(x)) == 2).all()
    if comm.size > 1:
        with monkeypatch.context() as patch:
            patch.setattr(node_memory, "available_memory", lambda: 0)
            many = dispatcher.route(*(np.tile(each, (5000, 1)) for each in good))
            refused("the token dispatch workspace takes", many.dispatch, np.ones((20000, 2), np.float32))
            refused("the token dispatch workspace takes", many.shared)
        assert (batch.combine(batch.dispatch(x)) == 2).all()  # the failed calls freed this batch's workspace
    check(comm, dispatcher, np.zeros((20000, 2), np.int64))
    dispatcher.close()


@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_sparse_exchange_delivers_messages_from_unknown_senders(comm):
    for number in range(6):
        rng = np.random.default_rng(number)
        table = rng.integers(0, 2, (comm.size, comm.size)) * rng.integers(1, 70000, (comm.size, comm.size))
        messages = {peer: np.full(count, comm.rank, np.uint8) for peer, count in enumerate(table[comm.rank]) if count}
        found = exchange_sparsely(comm, messages, 5)
        assert [*found] == np.flatnonzero(table[:, comm.rank]).tolist()
        for source, memory in found.items():
            assert memory.tobytes() == bytes([source]) * table[source, comm.rank]
        comm.Barrier()
