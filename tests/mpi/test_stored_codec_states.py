"""An optimizer's state from before a method was corrected continues with today's method, and loses no value."""

import numpy as np
import pytest
from mpi4py import MPI
from support import stored_codec_cases as cases

from hpcdist.sgd.reduction.methods import compression_ratio
from hpcdist.util import notes

pytestmark = pytest.mark.mpi(min_size=2)
COMM = MPI.COMM_WORLD
MATRIX = {"w": (40, 30), "b": (30,)}


@pytest.mark.parametrize("stored", ["0.8.0/own-loops/numpy-onebit", "0.10.0/own-loops/numpy-old-onebit"])
def test_a_released_residual_of_onebit_is_reordered(shared, stored):
    cases.assert_a_released_residual_is_reordered(COMM, np.array, shared, stored)


def test_a_residual_of_onebit_returns_to_its_own_weights(shared):
    cases.assert_a_residual_returns_to_its_own_weights(COMM, np.array, shared)


@pytest.mark.parametrize("is_nested", [False, True])
def test_powersgd_draws_missing_directions_and_keeps_its_residual(shared, is_nested):
    cases.assert_missing_directions_are_drawn(COMM, np.array, shared, is_nested)


@pytest.mark.parametrize("name", ["codec/lost", cases.NEW_DIRECTIONS])
def test_an_incomplete_state_is_refused(shared, name):
    cases.assert_an_incomplete_state_is_refused(COMM, np.array, shared, name)


@pytest.mark.parametrize(
    ("codec", "shapes", "settings", "differs"),
    [
        ("dgc:0.1", MATRIX, {}, True),
        ("onebit", MATRIX, {}, True),
        ("powersgd", cases.CONVOLUTION, {}, True),
        ("powersgd", MATRIX, {}, False),
        ("qsgd", MATRIX, {}, COMM.size > 2),
        ("terngrad", MATRIX, {}, COMM.size > 2),
        ("qsgd", MATRIX, {"algorithm": "ring"}, False),
    ],
)
def test_a_method_that_differs_is_reported_once_and_marked(caplog, codec, shapes, settings, differs):
    mark = "decay with momentum" if codec.startswith("dgc") else cases.MARK
    notes.forget()
    with cases.start(COMM, np.array, shapes, codec, **settings) as optimizer:
        state = cases.host_state(optimizer)
        optimizer.load_state_dict(state)
        assert "corrected method" not in caplog.text
        for _ in range(2):
            optimizer.load_state_dict(state | {mark: np.zeros(1, np.int64)})
        marked = 2 if codec.startswith(("onebit", "dgc")) else 1
        assert cases.host_state(optimizer)[mark].tolist() == [marked if differs else 0]  # a verify.json must still fit
    assert caplog.text.count("corrected method") == (differs and COMM.rank == 0)


def test_a_state_keeps_the_entries_that_stored_digests_cover():
    with cases.start(COMM, np.array, cases.CONVOLUTION, "powersgd") as optimizer:
        cases.step(COMM, np.array, optimizer, cases.CONVOLUTION)
        state = cases.host_state(optimizer)
    assert state["codec/directions/w"].tolist() == [[0, 0]] * 5
    assert [*state][-3:] == [cases.MARK, "missed steps", "steps"]


def test_the_buckets_of_onebit_are_sized_by_what_it_sends():
    with cases.start(COMM, np.array, {"w": (256, 256)}, "onebit") as optimizer:
        (bucket,) = optimizer._gradients.reducer.bucket_reducers
        assert compression_ratio("onebit", COMM.size) == bucket.plan.coded.codec.nbytes(256 * 256) / (4 * 256 * 256)
