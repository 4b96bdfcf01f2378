"""Tests of expert dispatch with tokens on a simulated device."""

import guarded
import numpy as np
import pytest

from hpcdist.parallel.experts import Dispatcher

pytestmark = pytest.mark.mpi


def test_dispatching_device_arrays_returns_device_arrays(comm):
    dispatcher = Dispatcher(comm, 4, 3)
    choices = np.random.default_rng(comm.rank).integers(0, 4, (6, 2))
    x = np.arange(18, dtype=np.float32).reshape(6, 3) + comm.rank
    batch = dispatcher.route(guarded.put(choices), guarded.put(np.ones((6, 2), np.float32)))
    inputs = batch.dispatch(guarded.put(x))
    assert isinstance(inputs, guarded.GuardedArray)
    assert (batch.combine(inputs).get() == 2 * x).all()
    slopes = batch.weight_gradient(guarded.put((batch.experts + 1).astype(np.float32)))
    assert (slopes.get() == choices + 1).all()
    dispatcher.close()
