"""`hpcdist train --device cuda` and `hpcdist evaluate --device cuda` with PyTorch models."""

import gc
import re
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import cuda_emulation
import gpus
import pytest
from cuda_emulation import counters
from default_path import automatic_path
from step_counts import LIMITS, Window, open_after
from support.delayed_gathers import compare_with_waiting
from support.pipelined import CODE
from support.training import close, losses, own_code, train
from torch_gpus import SIZE, WORLD, slow, torch, values

from hpcdist.checkpoint import committed, inspect
from hpcdist.collectives.run.library import nccl
from hpcdist.errors import AgreedError
from hpcdist.sgd.reduction.bucket_reducers import BucketReducer
from hpcdist.train import evaluate
from hpcdist.train.pytorch.losses import Criterion
from hpcdist.train.pytorch.torch_gpu import Uploader
from hpcdist.train.pytorch.torch_model import TorchModel
from hpcdist.train.step.trainer import Trainer

__all__ = ["automatic_path"]  # fixtures

pytestmark = pytest.mark.mpi
sample = pytest.mark.gpu_sample

FILE = Path(__file__).with_name("modules.py")
BASE = {"model": f"{FILE}:cnn", "data": f"{FILE}:images", "batch": 16, "epochs": 2, "warmup": 2, "checkpoint_every": 2}
ROUNDING, DISCRETE = 1e-4, 2e-2
TECHNIQUES = {
    "lars, class weights": ({"optimizer": "lars", "loss": f"{FILE}:weighted", "bucket_bytes": 256}, ROUNDING),
    "bfloat16, sharded": ({"precision": "bfloat16", "split": True, "accumulate": 2}, DISCRETE),
    "pipeline": ({"pp": 2, "accumulate": 2}, ROUNDING),
    "tokens, max_norm, workers": ({"model": f"{FILE}:language", "data": f"{FILE}:tokens", "data_workers": 2}, ROUNDING),
    "own stream": ({"model": f"{FILE}:SideStream", "bucket_bytes": 64}, ROUNDING),
    "no targets": ({"loss": f"{FILE}:of_some_classes", "batch": 4 * SIZE, "accumulate": 2, "epochs": 1}, ROUNDING),
    "nccl": ({"algorithm": "nccl", "bucket_bytes": 256}, ROUNDING),
    "extra state": ({"model": f"{FILE}:Centered"}, ROUNDING),
    "unused layer": ({"model": f"{FILE}:Alternating", "weight_decay": 0.1}, ROUNDING),
    "unused layer, lars": ({"model": f"{FILE}:Alternating", "optimizer": "lars"}, ROUNDING),
    "adamw, clipped": ({"optimizer": "adamw", "clip": 0.5, "epsilon": 1e-3}, ROUNDING),
    "float16": ({"precision": "float16"}, DISCRETE),
    "codec": ({"codec": "blockwise8"}, DISCRETE),
    "channels last": ({"model": f"{FILE}:channels_last"}, ROUNDING),
    "lstm, gru": ({"model": f"{FILE}:Recurrent", "epochs": 1}, ROUNDING),
    "shadow": ({"shadow": True}, ROUNDING),
    "partner copies, profile": ({"partner_every": 1, "profile": True, "checkpoint_mode": "wait"}, ROUNDING),
}
SAMPLE = (
    "lars, class weights",
    "pipeline",
    "tokens, max_norm, workers",
    "own stream",
    "unused layer",
    "nccl",
    "lstm, gru",
)


@pytest.fixture(autouse=True)
def usual_allocator():
    """Undo the trainer's choice of CuPy's allocator."""
    allocator = gpus.cupy.cuda.get_allocator()
    yield
    gpus.cupy.cuda.set_allocator(allocator)


def assert_resumes(shared, log, settings):
    checkpoint = committed(shared / "there" / "checkpoints")[-2]
    again = train(shared / "again", device="cuda", resume=str(checkpoint), **settings)
    assert again == log[inspect(checkpoint).step :]


def technique(name):
    """Return the test case of a technique, with its marks."""
    marks = [pytest.mark.gpu_sample] if name in SAMPLE else []
    if "pp" in TECHNIQUES[name][0]:
        marks.append(pytest.mark.ranks(2))
    return pytest.param(name, marks=marks)


@pytest.mark.parametrize("name", [technique(name) for name in TECHNIQUES])
def test_technique_gives_the_losses_of_the_cpu_and_resumes_bit_for_bit(shared, name):
    settings, tolerance = TECHNIQUES[name]
    if name == "nccl" and not (gpus.HAS_OWN_GPU and nccl.bindings()):
        pytest.skip("needs NCCL, and a GPU for each rank")
    settings = BASE | settings | {"partner_dir": str(shared)}
    here = train(shared / "here", **settings | {"algorithm": "auto"})
    there = train(shared / "there", device="cuda", **settings)
    assert close(there, here, tolerance), (losses(there), losses(here))
    assert_resumes(shared, there, settings)


@sample
def test_a_module_that_is_made_on_the_gpu_is_seeded_and_needs_the_device(shared):
    settings = BASE | {"model": f"{FILE}:made_on_the_gpu"}
    there = train(shared / "there", device="cuda", **settings)
    assert train(shared / "twice", device="cuda", **settings) == there
    assert_resumes(shared, there, settings)
    with pytest.raises(AgreedError, match="add --device cuda"):
        train(shared / "here", **settings)


@sample
def test_a_checkpoint_evaluates_on_either_device(shared):
    log = train(shared, device="cuda", **BASE)
    for kind in ("cuda", "cpu"):
        _, said = evaluate._evaluate(shared, BASE["data"], WORLD, kind, model=BASE["model"])
        assert float(re.search(r"test loss ([\d.]+)", said)[1]) == pytest.approx(log[-1].test_loss, abs=1e-4)


@sample
def test_nccl_is_refused_where_it_cannot_be_the_baseline(shared):
    with pytest.raises(AgreedError, match=r"nccl cannot be the baseline here: .* not on NVIDIA GPUs"):
        train(shared, algorithm="nccl", **BASE)


def spy(monkeypatch, kind, name, before, after=lambda *_: None):
    original = getattr(kind, name)

    def spying(self, *arguments, **options):
        before(self, *arguments)
        result = original(self, *arguments, **options)
        after(self)
        return result

    monkeypatch.setattr(kind, name, spying)


@sample
@cuda_emulation.only
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("path", [each for each in gpus.PATHS if each != "staged"])
@pytest.mark.parametrize("loss", ["auto", f"{FILE}:weighted"], ids=["built in", "class weights"])
def test_the_counts_of_a_steady_step(shared, monkeypatch, path, loss):
    marks = []

    def mark(name):
        return lambda *_: marks.append((name, counters()))

    spy(monkeypatch, Trainer, "step", mark("step"), mark("end"))
    spy(monkeypatch, TorchModel, "loss_and_gradient", mark("forward"), mark("backward done"))
    spy(monkeypatch, TorchModel, "write_gradient", mark("gradient"))
    spy(monkeypatch, BucketReducer, "start", mark("bucket"))
    gc.collect()
    settings = {"batch": 4 * SIZE, "epochs": 1, "checkpoint_every": 0, "loss": loss, "bucket_bytes": 256, "path": path}
    train(shared, device="cuda", **BASE | settings)
    starts = [index for index, (name, _) in enumerate(marks) if name == "step"]
    step = marks[starts[-2] : starts[-1]]
    at = dict(step)

    def change(first, last, name):
        return at[last][name] - at[first][name]

    for name in ("device_bytes", "device_synchronizations", "ipc_opens", "streams", "bytes_from_pageable"):
        assert change("step", "end", name) == 0, name
    assert change("step", "end", "bytes_to_host") <= 8 * (10 + 8)  # the step's scalars, and a flag for each parameter
    names = [name for name, _ in step]
    # Once a bucket is in flight, a CUDA-aware MPI library waits for copies of its own.
    last = step[names.index("bucket" if path == "aware" else "backward done")][1]
    assert last["blocking_waits"] == at["forward"]["blocking_waits"]
    assert Counter(names)["bucket"] > 2
    assert "gradient" in names[names.index("bucket") :], "no all-reduce starts during the backward pass"


@sample
@pytest.mark.parametrize("data_workers", [0, 1])
def test_each_batch_but_the_first_is_on_its_way_before_its_step(shared, monkeypatch, data_workers):
    ahead = []
    spy(monkeypatch, Trainer, "step", lambda trainer, *_: None, lambda trainer: ahead.extend(_uploads(trainer)))
    train(shared, device="cuda", data_workers=data_workers, **BASE | {"epochs": 1})
    assert ahead == [True, True]


def _uploads(trainer):
    """Yield whether each batch that is being read ahead arrives on the GPU without a further call."""
    for _, reader in trainer.loader._pending:
        yield reader.result().batch[0].inputs[0].is_cuda


@sample
def test_the_passes_wait_for_a_batch_and_it_is_not_overwritten_before_they_have_read_it():
    uploader = Uploader(torch.device("cuda", gpus.GPU.number))
    slow(uploader._stream)
    (x,), _ = uploader.take(uploader.start(1, (torch.full((99,), 3.0),), None))
    assert values(x) == {3}
    slow(torch.cuda.current_stream())
    (x,), _ = uploader.take(uploader.start(1, (torch.full((99,), 4.0),), None))
    later = [uploader.start(1, (torch.full((99,), 5.0),), None) for _ in range(3)]
    later[-1].copied.synchronize()
    assert values(x) == {4}


@sample
@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.parametrize("model", ["wide", "wide_with_script"])
@pytest.mark.parametrize("pp", [1, pytest.param(2, marks=pytest.mark.ranks(2))])
def test_a_gpu_holds_one_copy_of_only_its_own_layers(shared, monkeypatch, pp, model):
    found = []

    def first_step(trainer, *_):
        frozen = [each.is_cuda for each in trainer.model.module.parameters() if not each.requires_grad]
        found.extend([(torch.cuda.max_memory_allocated() - before) >> 20, sum(frozen)])
        raise StopIteration

    monkeypatch.setattr(Trainer, "step", first_step)
    gc.collect()
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    with pytest.raises(StopIteration):
        train(shared / "out", device="cuda", pp=pp, **BASE | {"model": f"{FILE}:{model}"})
    assert found == ([4, 4] if pp == 1 else [2, 2])  # MiB at the peak, and frozen tensors on the GPU


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({}, marks=sample),
        {"split": True},
        {"precision": "float16"},
        {"codec": "topk:0.5", "warmup": 0},
        {"pp": 2},
    ],
    ids=str,
)
@pytest.mark.ranks(2)
def test_parameters_are_aligned_in_training_and_evaluation(shared, settings):
    model = f"{FILE}:aligned"
    train(shared, device="cuda", **BASE | settings | {"model": model, "epochs": 1})
    evaluate._evaluate(shared, BASE["data"], WORLD, "cuda", model=model)


def counts_after_the_reduction(folder, monkeypatch, model):
    """Return the counts between the second step's reduction and the third step's forward pass."""
    window = Window()

    def before_step(trainer, *_):
        if trainer.completed_steps == 1:
            open_after(patch, Trainer, "_reduce", window)

    def submit_and_wait(*arguments, submit=ThreadPoolExecutor.submit):
        """Make the upload of the next batch, in another thread, always fall within the window."""
        profile = sys.getprofile()
        sys.setprofile(None)
        future = submit(*arguments)
        future.result()
        sys.setprofile(profile)
        return future

    def before_forward(*_):
        window.close()
        if window.counts:
            raise SystemExit

    settings = {
        "model": f"{FILE}:{model}",
        "optimizer": "adamw",
        "clip": 0.01,
        "checkpoint_every": 0,
        "batch": 2 * SIZE,
    }
    with monkeypatch.context() as patch:
        patch.setattr(ThreadPoolExecutor, "submit", submit_and_wait)
        spy(patch, Trainer, "step", before_step)
        spy(patch, Criterion, "run", before_forward)
        with pytest.raises(SystemExit):
            train(folder, device="cuda", **BASE | settings)
    return window.counts


@cuda_emulation.only
@pytest.mark.ranks(2)
@pytest.mark.limit(300)
@pytest.mark.parametrize(
    "models", [pytest.param(("cnn", "ResNetTensors"), marks=sample), ("ResNetTensors", "ten_resnets")], ids=str
)
def test_the_work_after_the_reduction_does_not_grow_with_the_layers(shared, monkeypatch, models):
    small, large = (counts_after_the_reduction(shared / model, monkeypatch, model) for model in models)
    assert large <= small <= LIMITS


@sample
def test_a_label_out_of_range_is_found_before_the_gpu_aborts(shared):
    settings = BASE | {"model": f"{FILE}:two_classes", "data": f"{FILE}:mislabelled", "batch": 4}
    with pytest.raises(AgreedError, match=r"the label 7 is out of bounds .* 20\b.* is saved"):
        train(shared / "run", device="cuda", **settings)


@sample
@cuda_emulation.only
@pytest.mark.mpi(min_size=2)
def test_a_short_last_batch_and_a_resume_leave_no_copy_in_the_pool(shared, monkeypatch):
    cached = []
    spy(monkeypatch, Trainer, "step", lambda *_: None, lambda _: cached.append(gpus.GPU._pool.free_bytes()))
    settings = BASE | {"model": f"{FILE}:wide_unfrozen", "batch": 47}  # of 48 samples
    for epochs in (1, 2):
        monkeypatch.setattr(gpus.GPU, "_pool", gpus.cupy.cuda.MemoryPool())  # without the blocks of earlier runs
        train(shared, device="cuda", **settings | {"epochs": epochs, "resume": "auto"})
    assert len(cached) == 4
    assert max(cached) < 1 << 19, cached  # half of a layer


@sample
@pytest.mark.mpi(min_size=2)
def test_forward_pass_overlaps_the_all_gather_and_reads_no_stale_weight(shared):
    assert compare_with_waiting(shared, WORLD, device="cuda", **BASE | {"epochs": 1, "bucket_bytes": 64}) == []


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("model", "settings"),
    [
        ("masked", {"schedule": "dualpipev"}),
        pytest.param("fine_tuned", {"clip": 0.1}, marks=sample),
        ("fine_tuned", {"codec": "dgc:0.5", "optimizer": "lars"}),
        ("frozen_end", {"split": True, "optimizer": "lamb", "precision": "bfloat16"}),
    ],
    ids=str,
)
def test_stages_pass_tuples_and_may_be_frozen(shared, model, settings):
    settings = BASE | own_code(shared, CODE)(model=model) | {"collate": "pad", "batch": 48, "pp": 2, **settings}
    there = train(shared / "there", device="cuda", **settings)
    assert close(there, train(shared / "here", **settings), DISCRETE if "precision" in settings else ROUNDING)
    assert_resumes(shared, there, settings)


@sample
def test_the_default_stream_is_current_again_after_the_model_function(shared):
    expected = train(shared / "plain", device="cuda", **BASE)
    assert train(shared / "other", device="cuda", **BASE | {"model": f"{FILE}:leaving_another_stream"}) == expected
    assert torch.cuda.current_stream() == torch.cuda.default_stream()
