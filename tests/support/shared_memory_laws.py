"""The law "members that share memory get each sum once, at every size", on views that Hypothesis generates.

All arrays of a case are views of flat pools. The same views of an array of indices show which elements they cover, and
plain MPI gives the expected values. The values are small integers, so no result depends on the order of a sum.
"""

import os
import traceback
from dataclasses import dataclass
from itertools import combinations
from math import prod
from unittest import mock

import numpy as np
import pytest
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st
from mpi4py import MPI

import hpcdist
from hpcdist.collectives.call import fusion
from hpcdist.collectives.call.blocking import calls_of
from hpcdist.sgd import tree

COMM = MPI.COMM_WORLD
POOL = 48  # elements
ARITHMETIC = {"sum": MPI.SUM, "prod": MPI.PROD, "max": MPI.MAX, "min": MPI.MIN, "avg": MPI.SUM}
BITWISE = {name: getattr(MPI, name.upper()) for name in ("band", "bor", "bxor", "land", "lor", "lxor")}
TAKE_ONE_ARRAY = ("reduce", "bcast", "reduce_scatter", "allgather", "alltoall", "gather", "scatter", "plan")


class NumPy:
    """Creates and reads the arrays of one library."""

    reverses = True  # whether it has negative strides

    def put(self, values):
        return values.copy()

    def get(self, array):
        return np.array(array)


class CuPy(NumPy):
    def put(self, values):
        import cupy

        return cupy.asarray(values)

    def get(self, array):
        return array.get()


@dataclass
class PyTorch:
    device: str = "cpu"
    reverses = False

    def put(self, values):
        import torch

        return torch.tensor(values, device=self.device)

    def get(self, array):
        return array.cpu().numpy()


@dataclass(frozen=True)
class View:
    pool: int
    start: int
    step: int
    shape: tuple[int, ...]
    is_transposed: bool

    def of(self, pools):
        flat = pools[self.pool][self.start :: abs(self.step)][: prod(self.shape)]
        array = (flat[::-1] if self.step < 0 else flat).reshape(self.shape)
        return array.T if self.is_transposed and array.ndim == 2 else array

    @property
    def elements(self):
        return self.of(np.arange(2 * POOL).reshape(2, POOL)).ravel()


@st.composite
def views(draw, reverses):
    """Draw views of two pools. Some repeat an earlier one, as it is or transposed."""
    drawn = []
    for _ in range(draw(st.integers(1, 5))):
        if drawn and draw(st.integers(0, 3)) == 0:
            first = draw(st.sampled_from(drawn))
            drawn.append(View(first.pool, first.start, first.step, first.shape, draw(st.booleans())))
            continue
        shape = draw(st.sampled_from([(3,), (8,), (16,), (2, 3), (4, 4), (1,), (), (0,)]))
        step = draw(st.sampled_from([1, 1, 2, 3, -1, -2] if reverses else [1, 1, 2, 3]))
        start = draw(st.integers(0, POOL - 1 - abs(step) * max(0, prod(shape) - 1)))
        drawn.append(View(draw(st.sampled_from([0, 0, 1])), start, step, shape, draw(st.booleans())))
    return drawn


def values_of(dtype, rank, salt=0):
    return np.random.default_rng([rank, salt]).integers(0, 4, POOL).astype(dtype)


def in_own_order(items):
    """Return a dict whose keys have another order on each rank."""
    keys = [*items]
    return {key: items[key] for key in np.random.default_rng(COMM.rank).permutation(keys).tolist()}


def collection(arrays, kind):
    return in_own_order({f"a{number}": array for number, array in enumerate(arrays)}) if kind is dict else kind(arrays)


# --- calls ---


def calls(library):
    return st.fixed_dictionaries(
        {
            "views": views(library.reverses),
            "op": st.sampled_from(["sum"] * 6 + [*ARITHMETIC, *BITWISE]),
            "dtypes": st.tuples(*[st.sampled_from(["float32", "float64", "int32"])] * 2),
            "kind": st.sampled_from([dict, list, tuple]),
            "out": st.sampled_from([None, None, "the same objects", "the same memory", "shifted", "other memory"]),
            "is_untied_on_rank_0": st.booleans(),
            "is_repeated": st.booleans(),
            "thresholds": st.tuples(st.sampled_from([1, 13, 40, 1 << 20]), st.sampled_from([1, 50, 16 << 20])),
        }
    )


def reduced(values, op):
    if op in ("land", "lor", "lxor"):
        values = (values != 0).astype(values.dtype)
    total = np.empty_like(values)
    COMM.Allreduce(values, total, (ARITHMETIC | BITWISE)[op])
    return (total / COMM.size).astype(values.dtype) if op == "avg" else total


def check_call(library, views, op, dtypes, kind, out, is_untied_on_rank_0, thresholds, is_repeated=False):
    calls_of(COMM).by_form.clear()
    initial = [values_of("int32" if op in BITWISE else dtype, COMM.rank, salt) for salt, dtype in enumerate(dtypes)]
    totals = [reduced(values, op) for values in initial]
    shift = 5  # elements between a pool and its shifted version
    memory = [library.put(np.concatenate([values, values[:shift]])) for values in initial]
    pools = [each[:POOL] for each in memory]
    is_untied = is_untied_on_rank_0 and COMM.rank == 0
    sources = [view.of([*map(library.put, initial)] if is_untied else pools) for view in views]
    elsewhere = {"the same memory": pools, "shifted": [each[shift:] for each in memory]}
    result_pools = elsewhere.get(out, [*map(library.put, initial)] if out == "other memory" else pools)
    targets = sources if out in (None, "the same objects") else [view.of(result_pools) for view in views]
    expected = [library.get(pool).copy() for pool in result_pools]
    with mock.patch.multiple(fusion, UNPACKED_FROM=thresholds[0], PACK_BYTES=thresholds[1]):
        if is_repeated:  # on other memory, so that the form is known and the overlaps are new
            earlier = [view.of([*map(library.put, initial)]) for view in views]
            hpcdist.allreduce(COMM, collection(earlier, kind), op, out=out and collection(earlier, kind))
        hpcdist.allreduce(COMM, collection(sources, kind), op, out=out and collection(targets, kind))
    calls_of(COMM).by_form.clear()  # they hold only for these thresholds
    for view, target in zip(views, targets, strict=True):
        np.testing.assert_allclose(library.get(target), view.of(totals), 1e-6)
        view.of(expected)[...] = view.of(totals)
    if not (is_untied and targets is sources):  # no other element has changed
        np.testing.assert_allclose([*map(library.get, result_pools)], expected, 1e-6)


# --- what takes no list or dict ---


def refusals(library):
    return st.fixed_dictionaries(
        {
            "views": views(library.reverses),
            "name": st.sampled_from(["allreduce", *TAKE_ONE_ARRAY]),
            "kind": st.sampled_from([dict, list, tuple]),
            "threshold": st.sampled_from([1, 1 << 20]),
        }
    )


def check_refusal(library, views, name, kind, threshold):
    """Only `allreduce` takes a collection, and no nested one. A refusal changes nothing."""
    initial = values_of("float32", COMM.rank)
    pool = library.put(initial)
    arrays = [view.of([pool, pool]) for view in views]
    buffer = collection([*arrays, arrays] if name == "allreduce" else arrays, kind)
    out = {"out": buffer} if name in ("alltoall", "gather", "scatter") else {}
    with mock.patch.object(fusion, "UNPACKED_FROM", threshold), pytest.raises(hpcdist.ArgumentError):
        getattr(hpcdist, name)(COMM, buffer, **out)
    np.testing.assert_array_equal(library.get(pool), initial)


# --- the optimizer ---


def steps(library):
    return st.fixed_dictionaries(
        {
            "views": views(library.reverses),
            "ties": st.sampled_from(["gradients", "parameters", "gradients are the parameters"]),
            "is_nested": st.booleans(),
            "uses_ready": st.booleans(),
            "bucket_bytes": st.sampled_from([0, 1, 40]),
            "shard": st.booleans(),
        }
    )


def check_step(library, views, ties, is_nested, uses_ready, **options):
    """Tied gradients count once for each parameter. Parameters that share an element are refused."""

    def nest(arrays):
        return {"first": arrays[0], "rest": [{"w": array} for array in arrays[1:]]} if is_nested else [*arrays]

    if not any(view.elements.size for view in views):
        return
    initial = [values_of("float32", 0, salt) for salt in (2, 3)]
    own = [values_of("float32", COMM.rank, salt) for salt in (0, 1)]
    pools, gradient_pools = [*map(library.put, initial)], [*map(library.put, own)]
    originals = [view.of(pools if ties == "parameters" else [*map(library.put, initial)]) for view in views]
    parameters = nest(originals)
    firsts = [view.elements[0] for view in views if view.elements.size]
    if ties == "parameters" and len({*firsts}) < len(firsts):
        with pytest.raises(hpcdist.ArgumentError, match="the same array"):
            hpcdist.DistributedOptimizer(COMM, parameters, "sgd", 0.5, **options)
        return
    if ties == "parameters" and any({*one.elements} & {*other.elements} for one, other in combinations(views, 2)):
        with pytest.raises(hpcdist.ArgumentError, match="overlap"):
            hpcdist.DistributedOptimizer(COMM, parameters, "sgd", 0.5, **options)
        return
    means = initial if ties == "gradients are the parameters" else [reduced(values, "avg") for values in own]
    with hpcdist.DistributedOptimizer(COMM, parameters, "sgd", 0.5, **options) as optimizer:
        gradients = parameters if means is initial else nest([view.of(gradient_pools) for view in views])
        if uses_ready:
            for name, gradient in in_own_order(dict(tree.leaves_of(gradients))).items():
                optimizer.ready(name, gradient)
        optimizer.step(None if uses_ready else gradients)
    for view, original, (_, array) in zip(views, originals, tree.leaves_of(parameters), strict=True):
        expected = view.of(initial) - 0.5 * view.of(means)
        for values in (array, original):
            np.testing.assert_allclose(library.get(values), expected, atol=1e-6)
    np.testing.assert_array_equal([*map(library.get, gradient_pools)], own)


# --- running a law on all ranks ---

LAWS = {"calls": (calls, check_call), "refusals": (refusals, check_refusal), "steps": (steps, check_step)}


def holds(law, library, examples):
    """Check a law. Only rank 0 runs Hypothesis and sends each case, so that the ranks also shrink together."""
    cases, check = LAWS[law]

    def failures_of(case):
        failure = ""
        try:
            check(library, **case)
        except (Exception, pytest.fail.Exception):
            failure = f"rank {COMM.rank}: {traceback.format_exc()}"
        return "".join(COMM.allgather(failure))

    @seed(int(os.environ.get("HPCDIST_TEST_SEED") or 0))
    @settings(max_examples=examples, deadline=None, database=None, suppress_health_check=[*HealthCheck])
    @given(cases(library))
    def search(case):
        failures = failures_of(COMM.bcast(case))
        assert not failures, failures

    if COMM.rank:
        while case := COMM.bcast(None):
            failures_of(case)
        return
    try:
        search()
    finally:
        COMM.bcast(None)
