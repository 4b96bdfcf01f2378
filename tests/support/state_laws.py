"""The law "what a save accepts, a restore returns", on states that Hypothesis generates for all ranks.

A case describes a state, so that each rank can build it twice: as it is saved, and as a new launch begins with it. A
save may refuse only what plain h5py cannot hold, or what differs between ranks. It must then name the entry.
"""

import io
import json
import os
from collections import OrderedDict, deque
from dataclasses import dataclass
from enum import IntEnum

import h5py
import ml_dtypes
import numpy as np
import pytest
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st
from mpi4py import MPI

import hpcdist
from hpcdist.checkpoint import (
    PerRank,
    Store,
    committed,
    hdf5,
    inspect,
    layout,
    partition,
    regular,
    sharded_saving,
    spreading,
)
from hpcdist.checkpoint.reader import check
from hpcdist.checkpoint.shards import Shard
from hpcdist.errors import AgreedError
from hpcdist.sgd.loop import storage
from support.train_folders import folder_of_all

COMM = MPI.COMM_WORLD
INITIAL, SAVED = 0, 1
THRESHOLDS = [
    (layout, "PIECE", 32),
    (sharded_saving, "PIECE", 32),
    (hdf5, "BLOCK", 24),
    (hdf5, "CHUNK", 16),
    (partition, "LEAST", 64),
    (partition, "LEAST_READ", 32),
    (partition, "ROUND", 128),
    (spreading, "LARGE", 32),
    (spreading, "AT_ONCE", 256),
    (regular, "LEAST_PIECES", 6),
    (storage, "SMALL", 24),
]
GPU_DTYPES = ["f4", "f8", "f2", "i1", "u2", "i8", "?", "c8"]
DTYPES = [*GPU_DTYPES, ">f4", ">i2", ">c16", "g", "G"]
NOT_IN_HDF5 = ["U2", "M8[s]", "O", "i2,f4", ">G"]
ONLY_IN_A_RUN = ["bfloat16", "float8_e5m2"]
ODD_NAMES = ["a/b", "a/b/c", "a/", "/a", "./a", "a//b", "", ".", "a/.", "..", "a\0b", "\ud800", "é %s"]
OWN_NAMES = ["__outline__", "__digests__", "__whole__", "a/rank-00000", "a.__mask__"]
PLAIN_VALUES = [
    *(None, True, 3, 2**70, -0.0, float("nan"), 1j, "é\0", b"\xff", frozenset({1, 2})),
    *(np.float16(0.1), np.uint64(2**63), np.bool_(True), np.complex64(1j), np.bytes_(b"a")),
    *(np.datetime64(5, "ns"), np.datetime64(5, "D"), np.timedelta64(5, "ns"), np.datetime64("NaT", "s")),
]


class Epoch(IntEnum):
    THIRD = 3


class Tagged(np.ndarray):
    """A program's own subclass."""


def check_on_all_ranks(law, cases, examples):
    """Let rank 0 generate and shrink the cases, and all ranks run `law(case, folder)` on each."""

    def failures_of(case):
        with folder_of_all() as folder, pytest.MonkeyPatch.context() as patch:
            for threshold in THRESHOLDS:
                patch.setattr(*threshold)
            failure = None
            try:
                law(case, folder)
            except Exception as error:
                failure = f"rank {COMM.rank}: {error!a}"
            return [*filter(None, COMM.allgather(failure))]

    @seed(os.environ.get("HPCDIST_TEST_SEED") or "1")
    @settings(max_examples=examples, deadline=None, database=None, suppress_health_check=list(HealthCheck))
    @given(cases)
    def holds(case):
        failures = failures_of(COMM.bcast(case))
        assert not failures, failures

    if COMM.rank:
        while (case := COMM.bcast(None)) is not None:
            failures_of(case)
        return
    try:
        holds()
    finally:
        COMM.bcast(None)


# --- states ---


@dataclass(frozen=True)
class Array:
    dtype: str = "f8"
    shape: tuple = (6,)
    strides: str = "C"
    kind: str = "plain"
    holder: str = "all"

    def build(self, launch):
        generator = np.random.default_rng([launch, COMM.rank if self.holder == "each" else 0])
        values = generator.integers(0, 2 if self.dtype == "?" else 9, self.shape).astype(dtype_of(self.dtype))
        mask = np.asarray(generator.random(self.shape) < 0.5)
        if self.holder != "shards":
            array = self._of_kind(values, mask, launch)
            return PerRank(array) if self.holder == "each" else array
        start, stop = (values.size * rank // COMM.size for rank in (COMM.rank, COMM.rank + 1))
        part = self._of_kind(values.ravel()[start:stop], mask.ravel()[start:stop], launch)
        return Shard(part, self.shape, ((start, stop),))

    def _of_kind(self, values, mask, launch):
        if self.kind == "gpu":
            return self._on_gpu(values)
        values = self._strided(values)
        is_masked = {
            "masked": True,
            "masked later": launch == SAVED,
            "masked on the last rank": launch == SAVED and (self.holder != "each" or COMM.rank == COMM.size - 1),
        }
        if is_masked.get(self.kind):
            has_fill = values.dtype.kind in "iufc" and self.dtype in DTYPES
            has_fill |= self.dtype in ONLY_IN_A_RUN and values.ndim > 0  # their defaults are a case of their own
            fill_value = 3 + launch if has_fill else None
            return np.ma.array(values, mask=mask, fill_value=fill_value, hard_mask=len(self.shape) == 2)
        if self.kind == "unmasked later":
            return np.ma.array(values, mask=mask if launch == INITIAL else np.ma.nomask)
        if self.kind == "matrix" and values.ndim == 2:
            return values.view(np.matrix)
        return values.view(Tagged) if self.kind == "subclass" else values

    def _on_gpu(self, values):
        import cupy

        if self.strides == "C" or not values.ndim or self.holder == "shards":
            return cupy.asarray(values)
        if self.strides == "F":
            return cupy.asarray(values.T.copy()).T
        return cupy.asarray(np.repeat(values, 2, axis=0))[::2]

    def _strided(self, values):
        if self.strides == "C" or not values.ndim or self.holder == "shards":
            return values
        if self.strides == "F":
            return np.asfortranarray(values)
        return np.repeat(values[::-1], 2, axis=0)[::-2]


@dataclass(frozen=True)
class Views:
    """A buffer and views of it, in the order of `names`."""

    names: tuple

    def build(self, launch):
        whole = Array().build(launch)
        views = {"whole": whole, "again": whole, "head": whole[:2], "tail": whole[3:], "turned": whole.reshape(2, 3).T}
        return {name: views[name] for name in self.names}


@dataclass(frozen=True)
class Plain:
    index: int

    def build(self, launch):
        return PLAIN_VALUES[self.index] if launch == SAVED else None


@dataclass(frozen=True)
class Branch:
    kind: type
    items: tuple

    def build(self, launch):
        items = {key: item.build(launch) for key, item in self.items}
        return self.kind(items if issubclass(self.kind, dict) else items.values())


def dtype_of(name):
    return np.dtype(getattr(ml_dtypes, name, name))


def rarely(usual, rare):
    """Return a strategy that takes one of `rare` in about a tenth of its draws."""
    return st.sampled_from([*usual * (9 * len(rare) // len(usual) + 1), *rare])


def states(on_gpu):
    kinds = ["plain", "masked", "masked later", "masked on the last rank", "unmasked later", "matrix", "subclass"]
    arrays = st.builds(
        Array,
        dtype=st.sampled_from(GPU_DTYPES) if on_gpu else rarely(DTYPES, NOT_IN_HDF5 + ONLY_IN_A_RUN),
        shape=st.sampled_from([(), (0,), (1,), (7,), (20,), (0, 3), (3, 0), (5, 3), (2, 3, 4)]),
        strides=st.sampled_from(["C", "C", "F", "every other"]),
        kind=st.sampled_from(["gpu"] * 20 + kinds if on_gpu else ["plain"] * 3 + kinds),
        holder=st.sampled_from(["all", "all", "each", "shards"]),
    )
    views = st.permutations(["whole", "again", "head", "tail", "turned"]).map(lambda names: Views(tuple(names[:3])))
    plain = st.builds(Plain, st.sampled_from(range(len(PLAIN_VALUES))))
    names = st.one_of(st.sampled_from("abcd"), rarely([*"abcd"], OWN_NAMES), st.sampled_from(ODD_NAMES))
    keys = st.one_of(names, st.sampled_from([0, "0", 1.5, None, (1, "a"), np.int64(4)]))

    def branches(kinds, keys, items):
        pairs = st.dictionaries(keys, items, min_size=1, max_size=3).map(lambda each: tuple(each.items()))
        return st.builds(Branch, st.sampled_from(kinds), pairs)

    containers = [dict, OrderedDict, list, tuple, deque]
    trees = st.recursive(arrays | views | plain, lambda items: branches(containers, keys, items), max_leaves=4)
    names |= st.just(np.str_("e"))
    return branches([dict], names, arrays) | branches([dict], names, trees)


def leaves_of(node, path=""):
    """Yield the path and the description of each array."""
    if isinstance(node, Array):
        yield path, node
    elif isinstance(node, Views):
        yield from ((f"{path}/{name}" if path else name, Array()) for name in node.names)
    elif isinstance(node, Branch):
        for index, (key, item) in enumerate(node.items):
            name = key if issubclass(node.kind, dict) else index
            yield from leaves_of(item, f"{path}/{name}" if path else str(name))


def hdf5_holds(names):
    with h5py.File(io.BytesIO(), "w") as file:
        links = h5py.h5p.create(h5py.h5p.LINK_CREATE)
        links.set_create_intermediate_group(True)
        try:
            for name in names:
                space = h5py.h5s.create(h5py.h5s.SCALAR)
                h5py.h5d.create(file.id, name.encode(), h5py.h5t.NATIVE_INT8, space, None, links)
        except (ValueError, RuntimeError, OSError):
            return False
    return True


def refusable(state, in_run):
    """Return the paths of which a refusal may name one."""
    leaves = [*leaves_of(state, "values" if in_run else "")]
    names = []
    for path, array in leaves:
        stored = [f"{path}/rank-{rank:05d}" for rank in range(COMM.size)] if array.holder == "each" else [path]
        names += stored
        if "masked" in array.kind:
            names += [f"{name}.__mask__" for name in stored]
    paths = [path for path, _ in leaves]
    if not hdf5_holds(names) or len(set(paths)) < len(paths):
        return paths

    def is_refusable(path, array):
        takes_all_dtypes = in_run and array.holder == "all"
        has_odd_dtype = array.dtype in NOT_IN_HDF5 or (array.dtype in ONLY_IN_A_RUN and not takes_all_dtypes)
        is_strided_on_gpu = array.kind == "gpu" and array.strides != "C" and not takes_all_dtypes
        return has_odd_dtype or is_strided_on_gpu or "__" in path

    flat_scalars = [key for key, item in state.items if isinstance(item, Plain) and not in_run]  # stored as arrays
    is_flat = all(hasattr(item.build(SAVED), "dtype") or isinstance(item, Array) for _, item in state.items)
    return [path for path, array in leaves if is_refusable(path, array)] + (flat_scalars if is_flat else [])


def assert_names_one(error, paths):
    assert "Unable to" not in str(error)
    assert any(form in str(error) for path in paths for form in (path, repr(str(path))[1:-1], ascii(path)[1:-1])), (
        f"refused: {error}"
    )


def assert_same(restored, saved, path=""):
    if isinstance(saved, PerRank | Shard):
        assert_same(restored.values, saved.values, path)
    elif isinstance(saved, dict | list | tuple | deque):
        assert isinstance(restored, type(saved)), path
        assert len(restored) == len(saved), path
        for key in saved if isinstance(saved, dict) else range(len(saved)):
            assert_same(restored[key], saved[key], f"{path}/{key}")
    elif hasattr(saved, "__cuda_array_interface__"):
        assert type(restored) is type(saved), path
        assert_same(restored.get(), saved.get(), path)
    elif isinstance(saved, np.ndarray):
        assert (restored.dtype, restored.shape) == (saved.dtype, saved.shape), f"type of {path}"
        assert np.array_equal(np.asarray(restored), np.asarray(saved)), f"values of {path}"
        assert np.ma.isMA(restored) == np.ma.isMA(saved), f"class of {path}"
        if np.ma.isMA(saved):
            assert np.array_equal(np.ma.getmaskarray(restored), np.ma.getmaskarray(saved)), f"mask of {path}"
            assert (restored.fill_value, restored.hardmask) == (saved.fill_value, saved.hardmask), f"fill of {path}"
    elif isinstance(saved, np.generic) and isinstance(restored, np.ndarray):  # a flat state stores it as an array
        assert_same(restored, np.asarray(saved), path)
    else:
        assert repr(restored) == repr(saved), f"{path}: {restored!r} for {saved!r}"


def assert_format(folder):
    path = committed(folder)[-1]
    check(inspect(path))
    assert json.loads((path / "manifest.json").read_text())["format"] == 8


def reversed_on_last_rank(state, is_reversed):
    return dict(reversed(state.items())) if is_reversed and COMM.rank == COMM.size - 1 else state


# --- the laws ---

STORE_SETTINGS = [{}, {"writers": 1}, {"layout": "single"}, {"compression": "gzip"}, {"background": False}]
STORE_SETTINGS += [{"incremental": True}]  # after a save of other values
STEPS = [3, np.int64(3), np.uint8(3), np.array(3), Epoch.THIRD, True, 3.0, np.float32(3), "3", None, -1]
METADATA = [
    (None, {}),
    ({"loss": np.float32(0.5), "ids": (1, np.int8(2))}, {"loss": 0.5, "ids": [1, 2]}),
    (OrderedDict(best=float("inf"), text="\ud800"), {"best": float("inf"), "text": "\ud800"}),
    ({1: 2**70}, {"1": 2**70}),
    ({"fine": 1, "history": [np.zeros(2)]}, "history"),
    ({"fine": 1, "began": np.datetime64(5, "D")}, "began"),
    ({"classes": {np.int64(1): "cat"}}, "classes"),
    (["a list"], "metadata"),
    ("a string", "metadata"),
]


def store_cases(on_gpu=False):
    return st.tuples(states(on_gpu), st.sampled_from(STORE_SETTINGS), rarely([False], [True]))


def store_law(case, folder):
    state, options, is_reversed = case
    saved = reversed_on_last_rank(state.build(SAVED), is_reversed)
    with Store(COMM, folder, **options) as store:
        try:
            if options.get("incremental"):
                saved["constant"] = constant = np.ones(500)
                store.save(0, {**state.build(INITIAL), "constant": constant})
            store.save(1, saved)
        except AgreedError as error:
            assert_names_one(error, refusable(state, False))
            return
        store.wait()
        restored = reversed_on_last_rank(state.build(INITIAL), True)
        is_strided = any(each.kind == "gpu" and each.strides != "C" for _, each in leaves_of(state))
        if is_strided:  # such a destination is refused
            restored = contiguous_on_gpu(restored)
        store.restore_newest(restored)
    saved.pop("constant", None)
    assert_format(folder)
    assert_same(restored, saved)


def contiguous_on_gpu(value):
    if isinstance(value, PerRank):
        return PerRank(contiguous_on_gpu(value.values))
    if isinstance(value, dict):
        return type(value)({key: contiguous_on_gpu(item) for key, item in value.items()})
    if isinstance(value, list | tuple | deque):
        return type(value)(map(contiguous_on_gpu, value))
    return value.copy() if hasattr(value, "__cuda_array_interface__") else value


def argument_cases():
    """Return the indices of rank 0's step, the other ranks' step and the metadata."""
    steps = st.sampled_from(range(len(STEPS)))
    pairs = steps.map(lambda index: (index, index)) | st.tuples(steps, steps)
    return st.tuples(pairs, st.just(0)) | st.tuples(st.just((0, 0)), st.sampled_from(range(len(METADATA))))


def argument_law(case, folder):
    steps = [STEPS[index] for index in case[0][: COMM.size]]
    metadata, expected = METADATA[case[1]]
    is_valid = all(np.asarray(step).dtype.kind in "biu" and step >= 0 and step == steps[0] for step in steps)
    with Store(COMM, folder) as store:
        if is_valid and isinstance(expected, dict):
            store.save(steps[COMM.rank > 0], {"w": np.ones(2)}, metadata)
            checkpoint = store.restore_newest({"w": np.zeros(2)})
            assert (checkpoint.step, checkpoint.metadata) == (steps[0], expected)
        else:
            with pytest.raises(AgreedError, match=expected if is_valid else "step") as refusal:
                store.save(steps[COMM.rank > 0], {"w": np.ones(2)}, metadata)
            assert "format code" not in str(refusal.value)


def run_cases(on_gpu=False):
    return st.tuples(states(on_gpu), st.booleans(), st.booleans())


def run_law(case, folder):
    state, exists_at_first, is_reversed = case
    exists_at_first |= any(array.holder != "all" for _, array in leaves_of(state))
    saved = reversed_on_last_rank(state.build(SAVED), is_reversed)
    try:
        run = hpcdist.Run(folder, values=saved)
    except AgreedError as error:
        assert_names_one(error, refusable(state, True))
        return
    for _ in run.enumerate(range(1)):
        pass
    initial = state.build(INITIAL) if exists_at_first else {}
    views = {key: dict(initial[key]) for key, item in state.items if isinstance(item, Views) and exists_at_first}
    run = hpcdist.Run(folder, values=initial)
    run.finish()
    assert_format(folder)
    assert_same(dict(run.values), state.build(SAVED))
    for key, arrays in views.items():
        assert all(run.values[key][name] is array for name, array in arrays.items()), "a view has been replaced"


def optimizer_cases():
    shapes = st.sampled_from([(), (0,), (7,), (5, 3), (2, 3, 4)])
    names = st.sampled_from([*"abcd"]) | st.sampled_from(ODD_NAMES)
    arrays = st.builds(Array, dtype=st.just("f4"), shape=shapes, strides=st.sampled_from("CF"))
    more = [{}, {"shard": True}, {"precision": "float16"}, {"precision": "bfloat16"}, {"codec": "topk:0.5"}]
    return st.tuples(
        st.dictionaries(names, arrays, max_size=2).map(lambda each: {"w": Array("f4", (3, 2)), **each}),
        st.sampled_from(["sgd", "momentum", "adamw", "lamb"]),
        st.sampled_from(more),
    )


def optimizer_law(case, folder, put=np.asarray):
    arrays, name, options = case

    def train(launch):
        parameters = {key: put(array.build(launch)) for key, array in arrays.items()}
        with (
            hpcdist.DistributedOptimizer(COMM, parameters, name, 0.1, **options) as optimizer,
            Store(COMM, folder) as store,
        ):
            state = optimizer.state_dict()
            if store.restore_newest(state):
                optimizer.load_state_dict(state)
            for step in range(optimizer.steps, 3):
                optimizer.step({key: put(array.build(step + COMM.rank) / 64) for key, array in arrays.items()})
                if step == 1:
                    try:
                        store.save(optimizer.steps, optimizer.state_dict())
                    except AgreedError as error:
                        is_valid = hdf5_holds(f"parameters/{key}" for key in arrays)
                        assert_names_one(error, [] if is_valid else [*arrays])
                        return {}
            return {key: array.copy() for key, array in parameters.items()}

    uninterrupted = train(SAVED)
    assert_same(train(INITIAL), uninterrupted)
