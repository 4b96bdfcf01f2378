"""`DistributedOptimizer` keeps a program's own containers and arrays up to date, without Python for each array."""

import gc
import sys
import weakref
from collections import Counter, namedtuple
from itertools import islice
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI

from hpcdist import AgreedError, ArgumentError, DistributedOptimizer, DistributedSampler, Run
from hpcdist.checkpoint import Store
from hpcdist.optim import optimizer as base
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.sgd import node_shards, packing, parameters
from hpcdist.sweep.timing import collector_paused

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
ONES = np.ones(2)
Dense = namedtuple("Dense", "w b")


class Foreign:
    """An immutable array of another library, as JAX's is."""

    def __init__(self, values):
        self._values = np.broadcast_to(values, values.shape)
        self.shape = values.shape
        self.dtype = values.dtype

    def __array__(self, dtype=None, copy=None):
        return self._values


def sgd(weights, **settings):
    return DistributedOptimizer(COMM, weights, "sgd", 1.0, **settings)


@pytest.mark.parametrize("steps", [0, 2, 8])
def test_a_write_to_an_original_is_refused_on_all_ranks(steps):
    original = np.zeros(2)
    weights = {"w": original}
    with sgd(weights) as optimizer:
        for _ in range(steps):
            weights["w"] += 3
            optimizer.step({"w": ONES})
        if COMM.rank == COMM.size - 1:
            original[0] = -5
        with pytest.raises(ArgumentError, match="written to the array that it first gave as 'w'"):
            optimizer.step({"w": ONES})
        assert (weights["w"] == 2 * steps).all()


def test_an_original_may_be_written_together_with_its_layer():
    original = np.zeros(2)
    weights = {"w": original}
    with sgd(weights) as optimizer:
        original[:] = weights["w"][:] = 5
        optimizer.step({"w": ONES})
        original *= 2
        weights["w"] = original
        optimizer.step({"w": ONES})
    assert (original == 7).all()


def test_nested_containers_foreign_arrays_and_numbers_are_trained():
    weights = [Dense(Foreign(np.zeros(2)), 0.0), (), {"frozen": [np.zeros(2, np.float32)], "absent": None}]
    with sgd(weights) as optimizer:
        optimizer.step([(Foreign(ONES), 1.0), (), {"frozen": [None], "absent": None}])
        weights[0] = Dense(Foreign(10 * weights[0].w), weights[0].b)
        optimizer.ready("0", [np.ones(4)[::2], np.float32(1)])
        optimizer.step({2: None})
        assert "parameters/2/frozen/0" in optimizer.state_dict()
    assert optimizer.weights[0].w is weights[0].w
    np.testing.assert_allclose([*weights[0].w, weights[0].b, *weights[2]["frozen"][0]], [-11, -11, -2, 0, 0], 1e-6)


def test_a_tuple_at_the_top_keeps_its_arrays_or_is_refused():
    weights = np.zeros(2), np.zeros((2, 2)).T
    with sgd(weights) as optimizer:
        optimizer.step((ONES, np.arange(4.0).reshape(2, 2)))
    np.testing.assert_allclose([*weights[0], *weights[1].ravel()], [-1, -1, 0, -1, -2, -3])
    with pytest.raises(ArgumentError, match="put the parameters into a dict or a list"):
        sgd((Foreign(ONES),))


@pytest.mark.parametrize("closes", [True, False])
def test_successive_optimizers_update_the_original_and_free_their_buffers(closes):
    original = np.zeros(4)
    weights = {"w": original[:2]}
    buffers = []
    for _ in range(4):
        optimizer = sgd(weights)
        optimizer.step({"w": ONES})
        buffers.append(weakref.ref(weights["w"].base))
        if closes:
            optimizer.close()
    np.testing.assert_allclose([*original, *weights["w"]], [-4, -4, 0, 0, -4, -4])
    gc.collect()
    assert [buffer() for buffer in buffers[:2]] == [None, None]


def test_two_optimizers_share_a_layer_and_see_writes_through_either_dict():
    trunk = np.zeros(2, np.float32)
    one, other = ({name: trunk, "head": np.zeros_like(trunk)} for name in ("trunk", "base"))
    with sgd(one) as first, sgd(other, precision="bfloat16", loss_scale=1) as second:
        first.step(dict.fromkeys(one, ONES))
        assert second.weights["base"][0] == -1
        second.step(dict.fromkeys(other, ONES))
        other["base"] *= 10
        first.step(dict.fromkeys(one, ONES))
    np.testing.assert_allclose([trunk, one["trunk"], other["base"]], -21, 0.01)


@pytest.mark.parametrize("has_one_dict", [True, False])
def test_two_optimizers_take_turns_on_one_model(has_one_dict):
    original = np.zeros(2)
    weights = {"w": original}
    first, second = (sgd(weights if has_one_dict else {"w": original}) for _ in range(2))
    with first, second:
        for optimizer in (first, second, second, first):
            optimizer.step({"w": ONES})
    np.testing.assert_allclose([original, weights["w"]], -4)


def test_two_copies_of_a_dict_stay_two_models(caplog):
    initial = {"w": np.zeros(2)}
    one, other = dict(initial), dict(initial)
    with sgd(one) as first, sgd(other) as second:
        first.step({"w": ONES})
        second.step({"w": 5 * ONES})
    np.testing.assert_allclose([one["w"][0], other["w"][0]], [-1, -5])
    assert ("each trains the model in its own container" in caplog.text) == (COMM.rank == 0)


def test_weights_that_are_tied_by_a_transpose_are_refused():
    table = np.zeros((2, 2))
    with pytest.raises(ArgumentError, match="the same array"):
        sgd({"in": table, "out": table.T})
    with sgd({"in": table}) as first, sgd({"out": table.T}), pytest.raises(ArgumentError, match="'in' overlaps 'out'"):
        first.step({"in": np.ones((2, 2))})


@pytest.mark.parametrize("settings", [{}, {"shard": True}, {"codec": "topk:0.1"}], ids=str)
def test_a_save_may_repeat_its_step_unless_the_arrays_have_changed(shared, settings):
    rng = np.random.default_rng(COMM.rank)
    for last in (2, 5):
        weights = {"w": np.zeros((70, 70), np.float32)}
        sampler = DistributedSampler(COMM, 60, 10)
        optimizer = DistributedOptimizer(COMM, weights, "momentum", 0.1, sampler=sampler, **settings)
        with optimizer, Store(COMM, shared) as store:
            if store.restore_newest(state := {"model": optimizer.state_dict()}):
                optimizer.load_state_dict(state["model"])
            for _ in sampler:
                store.save(optimizer.steps, {"model": optimizer.state_dict()}, {})
                if optimizer.steps == last:
                    break
                optimizer.step({"w": rng.random((70, 70), np.float32)})
            store.save(last, {"model": optimizer.state_dict()}, {})
            weights["w"][-1] += 1
            with pytest.raises(AgreedError, match="never overwritten"):
                store.save(last, {"model": optimizer.state_dict()}, {})
            assert store.newest()[0].step == last


def test_one_state_dict_serves_for_the_restore_and_every_save(shared):
    for first in (0, 3):
        sampler = DistributedSampler(COMM, 60, 10)
        with sgd({"w": np.zeros(2), "unused": np.zeros(2)}, sampler=sampler) as optimizer, Store(COMM, shared) as store:
            if store.restore_newest(state := optimizer.state_dict()):
                optimizer.load_state_dict(state)
            assert (optimizer.steps, sampler.seen) == (first, 10 * first)
            for _ in islice(sampler, 3):
                optimizer.step({"w": ONES, "unused": None})
                np.testing.assert_equal(state, optimizer.state_dict())
            store.save(optimizer.steps, state, {})


@pytest.mark.parametrize(
    ("saved", "initial"), [(np.float32(3), np.float32(0)), (np.float64(3), np.inf), (ONES, Foreign(np.zeros(2)))]
)
def test_a_restore_replaces_what_it_cannot_fill(shared, saved, initial):
    with Store(COMM, shared) as store:
        store.save(1, {"best": saved}, {})
        store.restore_newest(state := {"best": initial})
    assert repr(state["best"]) == repr(saved)


def test_two_layers_can_change_places():
    weights = [np.zeros(2), np.ones(2)]
    with sgd(weights) as optimizer:
        weights.reverse()
        optimizer.step([None, None])
    np.testing.assert_equal(weights, [[1, 1], [0, 0]])


def test_a_bypassed_container_gives_a_warning_and_a_rebound_one_is_refused(caplog):
    original = np.zeros(2)
    weights = [original]
    for count, container in enumerate([weights, [original], weights]):
        with sgd(container) as optimizer:
            optimizer.step([ONES])
        assert ("differs from the original" in caplog.text) == (COMM.rank == 0 and count == 2)
    weights = [np.zeros(2)]
    with sgd(weights) as optimizer:
        optimizer.step([ONES])
        weights = [weights[0].clip(-1, 1)]
        assert optimizer.weights[0] is not weights[0]
        with pytest.raises(ArgumentError, match="no longer has the container"):
            optimizer.step([ONES])


def test_pending_jax_calls_read_the_weights_from_before_the_step(monkeypatch):
    weights, read = [np.zeros(2)], []
    jax = SimpleNamespace(live_arrays=lambda: weights, block_until_ready=lambda arrays: read.append(arrays[0][0]))
    monkeypatch.setitem(sys.modules, "jax", jax)
    monkeypatch.setattr(Foreign, "__module__", "jaxlib")
    with sgd(weights, shard=True) as optimizer:
        for _ in range(2):
            optimizer.step([Foreign(ONES)])
    assert read == pytest.approx([0, -1])


def lines_of_a_step(layers, name, dtype, **settings):
    originals = [{"w": np.ones((3, 2), dtype), "b": np.ones(2, dtype)} for _ in range(layers)]
    gradients = [{key: array / 8 for key, array in layer.items()} for layer in originals]
    lines = []

    def trace(frame, event, argument):
        lines.append(frame.f_code.co_qualname)
        return trace

    with DistributedOptimizer(MPI.COMM_SELF, [*map(dict, originals)], name, 0.1, clip=0.1, **settings) as optimizer:
        for _ in range(5):  # the originals are compared at powers of two
            optimizer.step(gradients)
        gc.collect()  # a finalizer would count
        with collector_paused():
            earlier_trace = sys.gettrace()  # that of `make coverage`
            sys.settrace(trace)
            optimizer.step(gradients)
            sys.settrace(earlier_trace)
    assert originals[-1]["b"][0] < 1
    return Counter(lines)


@pytest.mark.compiled
@pytest.mark.paired
@pytest.mark.parametrize(
    ("dtype", "settings"),
    [(np.float32, {}), (np.float64, {"weight_decay": 0.1}), (np.float32, {"precision": "float16", "loss_scale": 1})],
)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_step_runs_no_python_for_each_array(name, dtype, settings):
    assert lines_of_a_step(40, name, dtype, **settings) == lines_of_a_step(4, name, dtype, **settings)


def trained_bits(name, seed, **settings):
    """Return the parameters after three steps on random layers, and whether the ranks read each other's gradients."""
    rng, own = np.random.default_rng(seed), np.random.default_rng([seed, COMM.rank])
    dtype = np.float64 if seed % 3 == 2 else np.float32
    originals = [rng.normal(size=rng.integers(0, 50, rng.integers(0, 3))).astype(dtype) for _ in range(9)]
    has_matrix = any(array.ndim > 1 for array in originals)
    settings |= {"clip": seed % 2, "weight_decay": 0.1 if has_matrix else 0.0, "bucket_bytes": 4000}
    with DistributedOptimizer(COMM, list(originals), name, 0.01, **settings) as optimizer:
        for step in range(3):
            gradients = [own.normal(size=array.shape).astype(dtype) for array in originals]
            gradients[step] = None
            optimizer.step(gradients)
        is_fused = optimizer._gradients.node is not None
    return [array.tobytes() for array in originals], is_fused


@pytest.mark.compiled
@pytest.mark.extra_ranks(1, 4, 5, 8)
def test_the_update_between_the_phases_has_the_bits_of_the_plans(monkeypatch):
    def lacks_memory(*arguments):
        raise AgreedError("no shared memory")

    for seed, name in enumerate([*OPTIMIZERS, "lamb", "momentum"]):
        with monkeypatch.context() as patch:
            for module in (base, packing) if seed % 4 < 2 else ():
                patch.setattr(module, "UNCACHED", 0)
            bits, is_fused = trained_bits(name, seed, shard=True)
            assert is_fused == (COMM.size > 1)
            patch.setattr(node_shards, "NodeShards", lacks_memory)
            assert trained_bits(name, seed, shard=True) == (bits, False)


@pytest.mark.compiled
@pytest.mark.parametrize(("seed", "precision"), [*enumerate(["float16", "bfloat16", "float32", "float32"])])
def test_packing_in_c_has_the_bits_of_numpy(monkeypatch, seed, precision):
    compiled = trained_bits("adam", seed, precision=precision)
    for module in (packing, parameters):
        monkeypatch.setattr(module, "loops_for", lambda: None)
    assert trained_bits("adam", seed, precision=precision) == compiled


def test_live_containers_can_be_rebuilt_by_their_type_and_reversed():
    weights = {"layers": [np.zeros(2, np.float32)], "w": np.zeros(2, np.float32)}
    with sgd(weights, precision="float16") as optimizer:
        casts, state = optimizer.weights, optimizer.state_dict()
        weights["w"] = weights["layers"][0] = np.full(2, 3, np.float32)
        for container, key in ((casts, "w"), (casts["layers"], 0), (state, "parameters/w")):
            rebuilt = type(container)(container)
            assert type(rebuilt) in (dict, list)
            assert (rebuilt[key] == 3).all()
        assert type(casts)(w=1) == {"w": 1}
        np.testing.assert_equal([*reversed(state.items())], [*state.items()][::-1])
        np.testing.assert_equal([*reversed(state.values())], [*state.values()][::-1])


@pytest.mark.parametrize("has_state", [False, True])
@pytest.mark.parametrize("rebind", [dict, lambda weights: (weights["w"], *weights["layers"])], ids=["copy", "unpack"])
def test_a_program_may_drop_its_container_while_it_keeps_all_views(rebind, has_state):
    weights = {"w": np.zeros(2), "layers": [np.zeros(2)]}
    gradients = {"w": ONES, "layers": [ONES]}
    with sgd(weights) as optimizer:
        states = [optimizer.state_dict(), {**optimizer.state_dict()}] if has_state else []
        optimizer.step(gradients)
        weights = rebind(weights)
        for _ in range(2):
            optimizer.step(gradients)
        weights = weights["w"] if rebind is dict else weights[0]
        np.testing.assert_allclose(weights, -3)
        with pytest.raises(ArgumentError, match="no longer has the container"):
            optimizer.step(gradients)
    del states


def test_a_rebound_container_is_refused_under_a_run(shared):
    weights = {"w": np.zeros(2)}
    with sgd(weights) as optimizer:
        run = Run(shared, save_every=1, optimizer=optimizer)
        for step, _ in run.enumerate(range(3)):
            if step < 2:
                optimizer.step({"w": ONES})
                continue
            weights = {"w": weights["w"].clip(-1, 1)}
            with pytest.raises(ArgumentError, match="no longer has the container"):
                optimizer.step({"w": ONES})


def test_a_program_may_exchange_its_container_for_the_weights_in_half_precision():
    weights = [np.zeros(2, np.float32)]
    with sgd(weights, precision="float16", loss_scale=1) as optimizer:
        for _ in range(3):
            optimizer.step([ONES])
            weights = optimizer.weights
        np.testing.assert_allclose(weights[0], -3, 0.01)


@pytest.mark.parametrize("keeps_casts", [False, True])
def test_a_rebound_container_is_refused_in_half_precision(keeps_casts):
    weights = [np.zeros(2, np.float32)]
    with sgd(weights, precision="float16", loss_scale=1) as optimizer:
        casts = optimizer.weights if keeps_casts else [ONES]
        optimizer.step([casts[0]])
        weights = [weights[0].clip(-1, 1)]
        with pytest.raises(ArgumentError, match="no longer has the container"):
            optimizer.step([casts[0]])


@pytest.mark.parametrize("name", ["lars", "lamb"])
def test_layer_wise_rates_of_vectors_are_refused(name):
    weights = [np.zeros(2)]
    with DistributedOptimizer(COMM, weights, name, 0.1) as optimizer:
        with pytest.raises(ArgumentError, match=f"the layer-wise learning rates of {name} have no effect"):
            optimizer.step([ONES])
        assert not weights[0].any()


def test_a_decay_of_vectors_is_refused_unless_a_stored_run_continues(caplog):
    with sgd([np.zeros(2)]) as earlier, sgd([np.zeros(2)], weight_decay=0.5) as optimizer:
        with pytest.raises(ArgumentError, match=r"leave the decay out, or give the weights the shape \(n, 1\)"):
            optimizer.step([ONES])
        earlier.step([ONES])
        optimizer.load_state_dict(earlier.state_dict())
        optimizer.step([ONES])
    assert ("the weight decay of 0.5 has no effect" in caplog.text) == (COMM.rank == 0)
