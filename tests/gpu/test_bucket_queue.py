"""The gradient buckets of a GPU share their scratch memory, and each waits only for its own input."""

import gc

import cuda_emulation
import gpus
import pytest
from gpus import cupy

from hpcdist.optim.layers import layers_of
from hpcdist.sgd.reduction.buckets import buckets_of
from hpcdist.sgd.reduction.reducer import DEVICE_SLOTS, Reducer
from hpcdist.transport.mpi import transport_of
from hpcdist.util import backoff

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.gpu_sample, cuda_emulation.only]

COUNT = 1 << 14
LAYERS = layers_of({str(number): (COUNT,) for number in range(4 * DEVICE_SLOTS)})


def reducer_of(comm, gradient, path, parameters=None):
    return Reducer(comm, gradient, buckets_of(LAYERS, 4, 4), [{"algorithm": "ring", "path": path}], parameters)


@pytest.mark.parametrize("path", ["peer", "staged"])
def test_both_phases_of_all_buckets_share_a_few_slots(comm, gpu, path):
    gradient, parameters = (gpu.empty(LAYERS[-1].stop, "f") for _ in range(2))
    gc.collect()
    with cuda_emulation.counting() as counted:
        reducer = reducer_of(comm, gradient, path, parameters)
    reducer.close()
    assert counted["device_bytes"] + counted["pinned_bytes"] <= 1.5 * DEVICE_SLOTS * 4 * COUNT


def test_a_queued_bucket_waits_for_its_stream_and_the_rank_spins_on_its_own_core(comm, gpu, monkeypatch):
    naps = []
    monkeypatch.setattr(backoff, "sleep", naps.append)
    monkeypatch.setattr(transport_of(comm), "oversubscribed", False)
    gradient = gpu.empty(LAYERS[-1].stop, "f")
    reducer = reducer_of(comm, gradient, "peer")
    with gpus.new_stream():
        for value in (1, 2):
            for layer in reversed(LAYERS):
                cuda_emulation.delay(cupy.cuda.get_current_stream(), 0.03)
                gradient[layer.start : layer.stop].fill(value)
                reducer.ready(layer.name)
            reducer.wait()
            assert set(gradient.tolist()) == {value * comm.size}
    assert not naps
    reducer.close()
