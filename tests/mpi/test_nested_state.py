"""Nested state comes back from a `Store` as it was saved, replicated or per rank."""

import copy
import json
import random
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from pathlib import Path

import numpy as np
import pytest
from mpi4py import MPI
from support.train_folders import shared

from hpcdist import AgreedError, ArgumentError, DistributedOptimizer
from hpcdist.checkpoint import PerRank, Store, newest, restore

__all__ = ["shared"]

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
Pair = namedtuple("Pair", "left right")
LEAVES = [None, True, 1 << 100, -0.0, float("nan"), 1j, "é", b"\xff", {1, 2}, np.float32(0.1), np.uint64(2**63)]


def drawn(rng, depth=3):
    if not depth:
        return rng.choice([*LEAVES, np.full(rng.randrange(3), rng.random()), np.array(2), Counter("aab")])
    items = [drawn(rng, rng.randrange(depth)) for _ in range(3)]
    pairs = dict(zip(rng.sample(["a", "value", "dict", 0, (1, 2), 0.5], 3), items, strict=True))
    sequences = items, tuple(items), deque(items, 4), Pair(*items[:2])
    return rng.choice([*sequences, pairs, OrderedDict(pairs), defaultdict(list, pairs)])


def state_of():
    replicated = {f"shared{seed}": drawn(random.Random(seed)) for seed in range(30)}
    own = {f"own{seed}": PerRank(drawn(random.Random(seed + COMM.rank))) for seed in range(10)}
    return {**replicated, **own, "loss": PerRank(COMM.rank / 3), "scalar": PerRank(np.float32(COMM.rank))}


@pytest.mark.parametrize("is_empty", [True, False])
def test_generated_states_come_back_with_their_types(shared, is_empty):
    into = {**dict.fromkeys(state_of()), "scalar": PerRank(np.float32(9))} if is_empty else state_of()
    with Store(COMM, shared) as store:
        store.save(1, state_of())
        store.restore_newest(into)
        store.save(1, into)  # a repeated save is accepted only with equal values
    assert repr(into) == repr(state_of())


@pytest.mark.ranks(3)
def test_nested_per_rank_state_needs_the_same_ranks(shared):
    with Store(COMM, shared) as store:
        store.save(1, {"random": PerRank(random.getstate())})
    with pytest.raises(ArgumentError, match="random was saved per rank by 3 ranks, so 1 cannot"):
        restore(MPI.COMM_SELF, newest(shared)[0], {"random": None})


@pytest.mark.ranks(3)
def test_a_number_that_differs_is_named_and_its_class_may_differ(shared):
    with Store(COMM, shared) as store:
        with pytest.raises(ArgumentError, match=r"ranks 1-2: scores/loss differs from that of rank 0.*PerRank"):
            store.save(1, {"scores": {"best": float("nan"), "loss": COMM.rank / 3}})
        store.save(1, {"losses": [0.5 if COMM.rank else np.float64(0.5)]}, {"loss": np.float32(0.5)})
        assert store.newest()[0].metadata == {"loss": 0.5}


def test_an_unsupported_value_is_named(shared):
    with Store(COMM, shared) as store, pytest.raises(AgreedError, match=r"args/out cannot be saved: .* PosixPath"):
        store.save(1, {"args": {"out": Path("out")}})


def test_an_outline_without_classes_is_restored_and_its_step_may_be_saved_again(shared):
    outline = json.dumps({"dict": [["milestones", {"dict": [[5, {"value": 1}]]}]]})
    state = {"milestones": Counter([5])}
    with Store(COMM, shared) as store:
        store.save(1, {"__outline__": np.frombuffer(outline.encode(), np.uint8)})
        store.restore_newest(state)
        store.save(1, state)
    assert repr(state["milestones"]) == "Counter({5: 1})"


@pytest.mark.parametrize("kind", ["momentum", "adam"])
def test_an_optimizer_continues_from_a_deep_copy_of_its_state(kind):
    gradient = {"w": np.arange(4.0)}
    weights = [{"w": np.zeros(4)}, {"w": np.ones(4)}]
    with (
        DistributedOptimizer(COMM, weights[0], kind, 0.1) as old,
        DistributedOptimizer(COMM, weights[1], kind, 0.1) as new,
    ):
        old.step(gradient)
        new.load_state_dict(copy.deepcopy(old.state_dict()))
        old.step(gradient)
        new.step(gradient)
    assert weights[1]["w"].tolist() == weights[0]["w"].tolist()


def test_a_checkpoint_without_the_optional_entries_is_restored_into_plain_copies(shared):
    with DistributedOptimizer(COMM, {"w": np.ones(4)}, "sgd", 0.1) as optimizer, Store(COMM, shared) as store:
        state = optimizer.state_dict()
        store.save(1, {name: state[name] for name in state if name not in ("missed steps", "assigned learning rate")})
        store.restore_newest(copies := {name: np.full(array.shape, 5, array.dtype) for name, array in state.items()})
    assert all(np.array_equal(copies[name], state[name]) for name in state)
