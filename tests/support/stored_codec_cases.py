"""States of `DistributedOptimizer` from before the codecs were corrected. `put` makes a host or a GPU array."""

import shutil

import numpy as np
import pytest

from hpcdist import DistributedOptimizer, Run
from hpcdist.checkpoint import Store
from hpcdist.device.transfers import on_host
from hpcdist.errors import ArgumentError
from support.released import RELEASES, newest_arrays

MARK = "corrected codec"
CONVOLUTION = {"w": (12, 8, 5, 5), "b": (12,)}
NEW_DIRECTIONS = "codec/w/directions by output"


def start(comm, put, shapes, codec, **settings):
    weights = {name: put(np.zeros(shape, np.float32)) for name, shape in shapes.items()}
    return DistributedOptimizer(comm, weights, "momentum", 0.125, momentum=0.5, codec=codec, **settings)


def step(comm, put, optimizer, shapes):
    rng = np.random.default_rng([optimizer.steps, comm.rank])
    optimizer.step({name: put(rng.normal(size=shape).astype(np.float32)) for name, shape in shapes.items()})


def host_state(optimizer):
    return {name: on_host(entry).copy() for name, entry in optimizer.state_dict().items()}


def assert_a_released_residual_is_reordered(comm, put, folder, stored):
    """Three ranks have stored the loop. `w` has a column for each output unit."""
    (residual,) = (values for name, values in newest_arrays(RELEASES / stored).items() if name.endswith("codec/lost"))
    assert np.count_nonzero(residual) > 100
    if comm.rank == 0:
        shutil.copytree(RELEASES / stored, folder / "loop")
    comm.Barrier()
    with start(comm, put, {"w": (16, 12), "b": (12,)}, "onebit") as optimizer:
        run = Run(folder / "loop", optimizer=optimizer)
        run.finish()
        state = host_state(optimizer)
    assert state["codec/lost"].tolist() == [*residual[:192].reshape(16, 12).T.ravel(), *residual[192:]]
    assert state[MARK].tolist() == [2]


def assert_a_residual_returns_to_its_own_weights(comm, put, folder):
    """Each column of the residual is constant, so one bit sends it exactly if it has the right order."""
    shapes = {"w1": (5, 3), "b1": (3,), "w2": (3, 2), "b2": (2,)}
    columns = {"w1": [1, -2, 4], "b1": 8, "w2": [-16, 32], "b2": -64}
    residuals = {name: np.full(shape, columns[name], np.float32) for name, shape in shapes.items()}
    with start(comm, put, shapes, "onebit", bucket_bytes=1) as optimizer, Store(comm, folder) as store:
        stored = host_state(optimizer) | {"codec/lost": np.concatenate([each.ravel() for each in residuals.values()])}
        del stored[MARK]
        store.save(1, stored)
        state = optimizer.state_dict()
        store.restore_newest(state)
        for _ in range(2):  # the first call must leave `state` as it was stored
            optimizer.load_state_dict(state)
        expected = [*[1] * 5, *[-2] * 5, *[4] * 5, *[8] * 3, *[-16] * 3, *[32] * 3, *[-64] * 2]
        assert host_state(optimizer)["codec/lost"].tolist() == expected
        store.save(1, optimizer.state_dict())  # a finished loop repeats its last save
        optimizer.step({name: put(np.zeros(shape, np.float32)) for name, shape in shapes.items()})
        lost = host_state(optimizer)["codec/lost"]
        sent = np.concatenate([on_host(each).T.ravel() for each in optimizer.weights.values()]) / -0.125
        np.testing.assert_allclose(sent + lost, expected, rtol=1e-6)


def assert_missing_directions_are_drawn(comm, put, folder, is_nested):
    """Up to 0.9.0, the factor of a convolution had a row for each column of its kernel."""
    with start(comm, put, CONVOLUTION, "powersgd") as optimizer, Store(comm, folder) as store:
        step(comm, put, optimizer, CONVOLUTION)
        stored = host_state(optimizer) | {"codec/directions/w": np.ones((5, 2), np.float32)}
        del stored[MARK], stored[NEW_DIRECTIONS]
        store.save(1, {"optimizer": stored} if is_nested else stored)
        step(comm, put, optimizer, CONVOLUTION)
        state = optimizer.state_dict()
        store.restore_newest({"optimizer": state} if is_nested else state)
        for given in (state, stored):  # `Run` passes exactly the stored entries
            optimizer.load_state_dict(given)
            loaded = host_state(optimizer)
            assert stored["codec/lost"].any()
            np.testing.assert_array_equal(loaded["codec/lost"], stored["codec/lost"])
            assert loaded[NEW_DIRECTIONS].tolist() == np.zeros((200, 2)).tolist()
            step(comm, put, optimizer, CONVOLUTION)
            assert host_state(optimizer)[NEW_DIRECTIONS].all()


def assert_an_incomplete_state_is_refused(comm, put, folder, name):
    with start(comm, put, CONVOLUTION, "powersgd") as optimizer, Store(comm, folder) as store:
        stored = host_state(optimizer)
        with pytest.raises(ArgumentError, match="must have the shape"):
            optimizer.load_state_dict(stored | {name: np.zeros(1, np.float32)})
        del stored[name]
        with pytest.raises(ArgumentError, match="has no entry"):
            optimizer.load_state_dict(stored)
        store.save(1, stored)
        with pytest.raises(ArgumentError, match=name):
            store.restore_newest(optimizer.state_dict())
