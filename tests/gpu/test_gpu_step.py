"""The layout, the buckets and the host's work of a training step on CuPy arrays."""

import time
from functools import reduce
from operator import or_
from statistics import median

import cuda_emulation
import gpus
import numpy as np
import pytest
from mpi4py import MPI
from step_counts import LIMITS, Window, open_after, resnet50_shapes
from support.own_loop import MODES, Problem
from support.training import train

import hpcdist
from hpcdist.checkpoint import Store, committed, inspect
from hpcdist.device.clock import CudaClock
from hpcdist.models.mlp import MLP
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.sgd.packing import Packer
from hpcdist.timeline.events import decoded, is_named
from hpcdist.train.step.trainer import Trainer

cupy = gpus.cupy
pytestmark = pytest.mark.mpi
sample = pytest.mark.gpu_sample
SHARDED_IN_SAMPLE = [pytest.param("sharded", marks=sample), *sorted(MODES.keys() - {"sharded"})]


def counts_of_own_loop(comm, monkeypatch, repeats, optimizer, dtype=np.float32, **settings):
    """Return the counts after the reduction, and the launches of the whole step.

    The Python calls are those of the median step, because a finalizer may run in the window or outside it.
    """
    originals = [cupy.ones(shape, dtype) for shape in resnet50_shapes(repeats)]
    parameters = [*originals]
    window = Window()
    steps, launches = [], []
    with hpcdist.DistributedOptimizer(comm, parameters, optimizer, 0.01, clip=1.0, **settings) as made:
        made.step(originals)
        for _ in range(3):
            with monkeypatch.context() as patch, cuda_emulation.counting() as whole:
                open_after(patch, Packer, "reduce", window)
                assert made.step(originals)
                window.close()
            steps.append(window.counts)
            launches.append(whole["launches"])
    assert originals[-1].tolist() == parameters[-1].tolist() != [1] * 15
    most = reduce(or_, steps)
    assert most["python"] <= LIMITS["python"]
    most["python"] = median(counts["python"] for counts in steps)
    return most, max(launches)


@sample
@cuda_emulation.only
def test_the_work_after_the_reduction_does_not_grow_with_the_layers(comm, monkeypatch):
    (small, _), (large, launches) = (counts_of_own_loop(comm, monkeypatch, n, "adamw") for n in (1, 10))
    assert large <= small <= LIMITS
    assert launches <= LIMITS["launches"] + 2 * comm.size


@cuda_emulation.only
@pytest.mark.parametrize("settings", [{}, {"precision": "bfloat16"}, {"dtype": np.float64}], ids=str)
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_every_optimizer_updates_all_layers_at_once(monkeypatch, optimizer, settings):
    small, large = (counts_of_own_loop(MPI.COMM_SELF, monkeypatch, n, optimizer, **settings) for n in (1, 2))
    assert small == large


@pytest.mark.parametrize("mode", SHARDED_IN_SAMPLE)
def test_parameters_are_aligned(comm, gpu, mode):
    parameters = Problem(gpu).initial()
    with hpcdist.DistributedOptimizer(
        comm, parameters, learning_rate=0.1, **MODES[mode] | {"schedule": "constant"}
    ) as made:
        assert {array.data.ptr % 512 for array in parameters.values()} == {0}
        assert {array.data.ptr % 256 for array in made.weights.values()} == {0}


@pytest.mark.parametrize("mode", MODES)
def test_a_checkpoint_has_no_padding_and_resumes_on_the_other_device(comm, gpu, shared, mode):
    shapes = []
    for name, first, second in (("up", Problem(), Problem(gpu)), ("down", Problem(gpu), Problem())):
        with Store(comm, shared / name) as store:
            whole = first.train(comm, store=store, until=11, **MODES[mode])
        with Store(comm, shared / name) as store:
            resumed = second.train(comm, store=store, until=11, **MODES[mode])
        np.testing.assert_allclose(resumed, whole, atol=1e-5 if mode in ("plain", "sharded") else 0.01)
        shapes.append({key: entry.shape for key, entry in inspect(committed(shared / name)[0]).manifest.arrays.items()})
    assert shapes[0] == shapes[1]


@sample
def test_originals_and_gradients_of_any_layout_are_copied(comm):
    originals = {
        "scalar": cupy.zeros((), "f"),
        "dropped": cupy.zeros(3, "f"),
        "empty": cupy.zeros(0, "f"),
        "transposed": cupy.zeros((2, 3), "f").T,
        "view": cupy.zeros(9, "f")[1:6],
    }
    parameters = dict(originals)
    slopes = {name: np.arange(1, 1 + array.size, dtype="f").reshape(array.shape) for name, array in originals.items()}
    with hpcdist.DistributedOptimizer(comm, parameters, "sgd", 1.0) as made:
        made.step({name: cupy.array(slope) for name, slope in slopes.items()})
        memory = originals.pop("dropped").data
        made.step({name: cupy.array(slope, order="F") for name, slope in slopes.items()})
        made.step({name: cupy.array(slope, "d") for name, slope in slopes.items()})
        with pytest.raises(hpcdist.ArgumentError, match="must have the shape"):
            made.step({name: cupy.array(slope.T, order="C") for name, slope in slopes.items()})
    for name, array in originals.items():
        np.testing.assert_allclose(array.get(), -3 * slopes[name], rtol=1e-6)
    np.testing.assert_allclose(cupy.ndarray(3, "f", memory).get(), -slopes["dropped"], rtol=1e-6)


@sample
def test_a_subclass_that_splits_the_vector_itself_gets_no_padding(gpu):
    class Own(MLP):
        def adjust(self, parameters, gradient):
            parameters[self.size - 1] = 0

    assert {layer.start % 128 for layer in MLP((3,), 3).layout_on(gpu)} == {0}
    model = Own((3,), 3)
    model.shapes = {"scale": (), **model.shapes}
    assert model.layout_on(gpu)[-1].stop == model.size


@pytest.mark.parametrize(("settings", "buckets"), [pytest.param({}, 1, marks=sample), ({"bucket_bytes": 1 << 20}, 2)])
def test_the_buckets_of_an_own_loop(comm, settings, buckets):
    with hpcdist.DistributedOptimizer(comm, [*cupy.zeros((2, 1 << 18), "f")], "sgd", 1.0, **settings) as made:
        assert len(made._gradients.plans) == buckets


@pytest.mark.parametrize(
    ("first", "nbytes"),
    [
        pytest.param({"device": "cuda"}, 25 << 20, marks=sample),
        ({"device": "cuda", "bucket_bytes": 1 << 20}, 1 << 20),
        ({}, 1 << 20),
    ],
)
def test_a_run_keeps_the_buckets_of_its_start(shared, first, nbytes):
    train(shared, steps=1, checkpoint_every=1, **first)
    train(shared, steps=2, checkpoint_every=1, device="cuda", resume="auto")
    stored = [inspect(path).metadata["configuration"]["bucket_bytes"] for path in committed(shared / "checkpoints")]
    assert stored == [nbytes, nbytes]


@sample
@cuda_emulation.only
def test_the_clock_allows_for_a_gpu_that_reaches_its_origin_late():
    clock = CudaClock()
    gpus.slow(gpus.GPU.current(), 0.4)
    clock.CALIBRATE_EVERY = 1
    clock.calibrate()
    began = time.perf_counter()
    gpus.slow(gpus.GPU.current(), 0.2)
    mark = clock.mark()
    clock.synchronize()
    assert mark() - began > 0.15  # a busy machine only adds to it


@sample
@cuda_emulation.only
def test_kernels_that_outlast_the_hosts_passes_count_as_computing(shared, monkeypatch):
    delay, steps = 0.3, []
    passes = MLP.loss_and_gradient

    def slow_passes(*arguments, **options):
        result = passes(*arguments, **options)
        gpus.slow(gpus.GPU.current(), delay)
        return result

    def one_step(trainer, stop, step=Trainer.step):
        result = step(trainer, stop)
        steps.append((trainer.stragglers._times[-1], trainer.profile._record()))
        return result

    monkeypatch.setattr(MLP, "loss_and_gradient", slow_passes)
    monkeypatch.setattr(Trainer, "step", one_step)
    monkeypatch.setattr("hpcdist.train.step.profile.Profile.write", lambda *_: "")
    train(shared, model="mlp", steps=2, device="cuda", profile=True)
    times, record = steps[-1]
    events = decoded(record)
    last = events[is_named(events, record.names, "forward and backward")][-1]
    assert min(times.computing, (last["end"] - last["start"]) / 1e9) > delay / 2


@sample
def test_gradients_of_one_bucket_may_come_from_different_streams(comm):
    weights = {name: cupy.zeros(100, np.float32) for name in "ab"}
    gradient = gpus.put(np.ones(100, np.float32))
    slow, fast = gpus.GPU.stream(), gpus.GPU.stream()
    with hpcdist.DistributedOptimizer(comm, weights, "sgd", 1.0) as optimizer:
        for step in range(1, 4):
            gpus.slow(slow, 0.05)
            for name, stream in (("b", slow), ("a", fast)):
                with stream.made_current():
                    optimizer.ready(name, step * gradient)
            optimizer.step()
    np.testing.assert_allclose([array.get() for array in weights.values()], -6, rtol=1e-6)
