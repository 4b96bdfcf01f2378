"""`hpcdist.Run` with PyTorch: what tests/soak/generated_loops does not draw, and the reports of inexact loops."""

import functools
import itertools
import re
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from mpi4py import MPI
from soak.generated_loops.cases import SCHEDULERS
from soak.generated_loops.loop import scheduler_of
from support.run_cases import assert_exact, finished, stopped
from support.torch_versions import fully_shard
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.utils import data

import hpcdist
from hpcdist.checkpoint import Store, committed, require_finite
from hpcdist.checkpoint.tool.command import checkpoint
from hpcdist.sgd.loop import saver

pytestmark = [pytest.mark.mpi, pytest.mark.usefixtures("world")]

COMM = MPI.COMM_WORLD
DDP = nn.parallel.DistributedDataParallel
FORMS = (
    {},
    {"memory_format": torch.channels_last},
    *({"dtype": dtype} for dtype in (torch.bfloat16, torch.float16, torch.float64)),
)


class Samples(data.Dataset):
    def __init__(self, count):
        self.count = count
        self.rng = np.random.default_rng(0)
        self.reads = 0

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        self.reads += 1
        return index, np.float32(self.rng.random())


def network(sparse=False):
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(99, 5, sparse=sparse), nn.Dropout(0.1), nn.Linear(5, 9), nn.Linear(9, 1))


def train(
    folder, tick, make=lambda: DDP(network()), kind=torch.optim.NAdam, ranks=COMM, without="", around=iter, **how
):
    model = make()
    optimizer = kind(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3)
    samples = Samples(how.pop("count", 10 * COMM.size))
    sampler = data.DistributedSampler(samples, ranks.size, ranks.rank)
    loader = data.DataLoader(samples, **{"batch_size": 2, "sampler": sampler, **how})
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "rng": samples.rng, without: None}
    run = hpcdist.Run(folder, comm=ranks, values={"seen": []}, **parts)
    for epoch in run.epochs(2):
        if without != "set_epoch":
            sampler.set_epoch(epoch)
        for _, (x, y) in around(run.enumerate(loader)):
            optimizer.zero_grad()
            (model(torch.as_tensor(x)).squeeze() - y).square().mean().backward()
            optimizer.step()
            scheduler.step()
            run.values.seen += np.hstack(ranks.allgather(np.asarray(x))).tolist()
            tick(run)
    weights = [getattr(each, "full_tensor", each.detach)().tolist() for each in model.parameters()]
    return SimpleNamespace(weights=weights, seen=run.values.seen, reads=samples.reads)


class Endless:
    def __iter__(self):
        return (int(torch.randint(10, ())) for _ in itertools.count())


EXACT = {
    "bfloat16": {"make": lambda: DDP(network().bfloat16())},
    "sparse": {"make": lambda: DDP(network(sparse=True)), "kind": torch.optim.SGD},
    "compiled": {"make": lambda: torch.compile(DDP(network()), backend="eager")},
    "own generator in a worker": {"num_workers": 1},
    "no batching": {"batch_size": None},
    "endless": {"sampler": Endless(), "around": lambda pairs: itertools.takewhile(lambda pair: pair[0] < 7, pairs)},
}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.soak] * (name == "compiled")) for name in EXACT]
)
def test_loops_resume_exactly_without_a_warning(shared_folder, caplog, name):
    assert_exact(lambda folder, tick: train(folder, tick, **EXACT[name]).weights, shared_folder, COMM, (1, 5, 6))
    assert "warning" not in caplog.text


def test_a_fused_optimizer_with_channels_last_resumes_exactly(shared_folder):
    def loop(folder, tick):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Conv2d(1, 2, 2), nn.Conv2d(2, 3, 2), nn.Conv2d(3, 2, 1))
        optimizer = torch.optim.Adam(model.to(memory_format=torch.channels_last).parameters(), fused=True)
        run = hpcdist.Run(folder, model=model, optimizer=optimizer)
        for step, x in run.enumerate(torch.randn(8, 1, 1, 4, 4)):
            run.values.setdefault("columns", np.full((2, 3), step, order="F"))
            optimizer.zero_grad()
            model(x).square().sum().backward()
            optimizer.step()
            tick(run)
        moments = [state["exp_avg"] for state in optimizer.state.values()]
        return [(moment.tolist(), moment.stride()) for moment in moments], run.values.columns.strides

    assert_exact(loop, shared_folder, COMM)


@pytest.mark.parametrize("finds_unused", [False, True])
@pytest.mark.parametrize("clears", [False, True])
def test_accumulated_gradients_return_to_ddps_bucket_views(shared_folder, finds_unused, clears):
    def loop(folder, tick):
        model = DDP(network(), gradient_as_bucket_view=True, find_unused_parameters=finds_unused)
        run = hpcdist.Run(folder, model=model, values={"seen": []})
        for step, _ in run.enumerate(range(9)):
            with model.no_sync() if step % 3 == 0 else nullcontext():
                model(torch.arange(9) + COMM.rank).square().sum().backward()
            run.values.seen.append([(each.grad.numpy().tobytes(), each.grad._is_view()) for each in model.parameters()])
            if step % 3 == 2:
                model.zero_grad(set_to_none=clears)
            tick(run)
        return run.values.seen

    assert_exact(loop, shared_folder, COMM, (1, 2, 3, 4))


def test_a_resume_reads_no_earlier_sample_and_its_export_loads(shared_folder):
    stopped(train, shared_folder, 8, COMM)
    result = finished(train, shared_folder)
    assert result.reads == 4
    file = shared_folder / f"model-{COMM.rank}.pt"
    assert CliRunner().invoke(checkpoint, ["export", str(shared_folder), str(file)]).exit_code == 0
    loaded = network()
    loaded.load_state_dict(torch.load(file, weights_only=True))
    assert [each.tolist() for each in loaded.parameters()] == result.weights


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("wrap", [DDP, lambda model: fully_shard(model, mesh=init_device_mesh("cpu", (COMM.size,)))])
def test_no_sample_is_skipped_on_other_numbers_of_ranks(shared_folder, caplog, wrap):
    together = {"make": lambda: wrap(network()), "kind": torch.optim.Adam, "count": 41}
    stopped(train, shared_folder, 2, COMM, **together)
    if COMM.rank == 0:
        alone = {**together, "make": network, "ranks": MPI.COMM_SELF, "batch_size": 3}
        stopped(train, shared_folder, 3, MPI.COMM_SELF, **alone)
        assert "the global batch has changed" in caplog.text
    COMM.Barrier()
    seen = finished(train, shared_folder, **together).seen
    padded = 41 + -41 % COMM.size
    resumed, undisturbed = seen[:-padded], seen[-padded:]
    assert set(resumed) == set(undisturbed) == set(range(41))
    assert len(resumed) < 41 + COMM.size


class Rotating(list):
    def __iter__(self):
        self.append(self.pop(0))
        return super().__iter__()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"without": "scheduler"}, "has a scheduler that is not saved"),
        ({"without": "optimizer"}, "steps the optimizer NAdam, which is not saved"),
        ({"without": "model"}, "updates parameters that are not saved"),
        ({"without": "rng"}, "the first batch differs"),
        ({"around": lambda pairs: (first for first, _ in itertools.pairwise(pairs))}, "If a prefetcher reads ahead"),
        ({"around": lambda pairs: zip(pairs, data.DataLoader(Samples(99), 2), strict=False)}, "calls next() on a"),
        ({"sampler": Rotating(range(10))}, "the sampler's order differs"),
    ],
)
def test_a_loop_that_cannot_be_exact_is_refused(shared_folder, options, message):
    is_refused_at_once = "not saved" in message
    if not is_refused_at_once:
        stopped(train, shared_folder, 7, COMM, **options)
    with pytest.raises(hpcdist.ArgumentError, match=re.escape(message)):
        finished(train, shared_folder, **options)
    assert COMM.bcast(len(committed(shared_folder))) == (not is_refused_at_once)


def test_the_sampler_follows_the_epochs_without_set_epoch(shared_folder):
    for step in (2, 7):
        stopped(train, shared_folder / "without", step, COMM, without="set_epoch")
    seen = finished(train, shared_folder / "without", without="set_epoch").seen
    assert seen == finished(train, shared_folder / "with").seen


@pytest.mark.parametrize("has_scheduler", [False, True])
def test_an_edited_rate_applies_to_the_rest_of_the_schedule(shared_folder, has_scheduler):
    def loop(folder, tick, rate):
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), rate)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5**step) if has_scheduler else None
        run = hpcdist.Run(folder, model=model, optimizer=optimizer, scheduler=scheduler)
        rates = [optimizer.param_groups[0]["lr"]]
        for _ in run.epochs(2):
            for _ in run.enumerate(range(2)):
                rates.append(optimizer.param_groups[0]["lr"])
                optimizer.step()
                if scheduler:
                    scheduler.step()
                else:
                    optimizer.param_groups[0]["lr"] *= 0.5
                tick(run)
        return rates

    stopped(loop, shared_folder, 1, COMM, rate=1.0)
    stopped(loop, shared_folder, 2, COMM, rate=8.0)
    assert finished(loop, shared_folder, rate=8.0) == [8, 2, 1]


def test_an_optimizer_that_the_loop_creates_stops_a_resume(shared_folder, caplog):
    def loop(epochs):
        model = network()
        for _ in hpcdist.Run(shared_folder, model=model).epochs(epochs):
            optimizer = torch.optim.Adam(model.parameters())
            model(torch.tensor(0)).backward()
            optimizer.step()

    loop(1)
    assert "a resume will be refused" in COMM.bcast(caplog.text)
    with pytest.raises(hpcdist.ArgumentError, match="the optimizer Adam, which is not saved"):
        loop(2)


@pytest.mark.parametrize("is_kept", [False, True])
def test_an_optimizer_of_the_inputs_must_be_saved_only_if_it_outlasts_a_batch(shared_folder, is_kept):
    @functools.lru_cache(maxsize=int(is_kept))
    def search():
        shift = torch.zeros(2, requires_grad=True)
        return shift, torch.optim.Adam([shift], 0.1, maximize=True)

    def loop(folder, tick):
        torch.manual_seed(0)
        model = nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        run = hpcdist.Run(folder, model=model, optimizer=optimizer)
        for _ in run.epochs(2):
            for _ in run.enumerate(range(4)):
                shift, inner = search()
                model(1 + shift).square().sum().backward(inputs=[shift])
                inner.step()
                optimizer.zero_grad()
                model(1 + shift.detach()).square().sum().backward()
                optimizer.step()
                tick(run)
        return model.weight.tolist()

    if is_kept:
        with pytest.raises(hpcdist.ArgumentError, match="the optimizer Adam, which is not saved"):
            finished(loop, shared_folder)
    else:
        stopped(loop, shared_folder / "stopped", 5, COMM)
        assert finished(loop, shared_folder / "stopped") == finished(loop, shared_folder / "whole")


def test_a_loop_without_an_inner_one_is_told_when_it_saves(shared_folder, caplog):
    model = network()
    optimizer = torch.optim.SGD(model.parameters())
    for _ in hpcdist.Run(shared_folder, model=model, optimizer=optimizer).epochs(1):
        optimizer.step()
        optimizer.step()
    assert "only between epochs" in COMM.bcast(caplog.text)


def test_an_unapplied_sparse_gradient_is_saved(shared_folder, monkeypatch):
    def loop(folder, tick):
        model = network(sparse=True)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        run = hpcdist.Run(folder, model=model, optimizer=optimizer)
        for step, _ in run.enumerate(range(8)):
            model(torch.tensor([step, 1])).sum().backward()
            if step % 4 == 3:
                optimizer.step()
                optimizer.zero_grad()
            tick(run)
        return model[0].weight.tolist()

    monkeypatch.setattr(saver, "USUAL_ACCUMULATION", 0)
    assert_exact(loop, shared_folder, COMM)


def test_a_first_step_that_a_loss_scaler_skips_is_not_taken_for_a_prefetcher(shared_folder, caplog):
    model = DDP(network())
    optimizer = torch.optim.SGD(model.parameters())
    for _, index in hpcdist.Run(shared_folder, model=model, optimizer=optimizer).enumerate(torch.arange(2)):
        model(index).backward()
        optimizer.zero_grad()
    assert "warning" not in caplog.text


def test_the_generated_loops_know_all_schedulers():
    assert set(torch.optim.lr_scheduler.__all__) - set(SCHEDULERS) == {"LRScheduler"}


@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_store_restores_each_scheduler(shared_folder, name):
    def rates(folder, steps):
        optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.01, 0.9)
        parts = {"optimizer": optimizer, "scheduler": scheduler_of(name, optimizer)}
        with Store(COMM, folder) as store:
            if store.restore_newest(state := {key: part.state_dict() for key, part in parts.items()}):
                for key, part in parts.items():
                    part.load_state_dict(state[key])
            for _ in steps:
                optimizer.step()
                parts["scheduler"].step(*[1.0] * (name == "ReduceLROnPlateau"))
                yield optimizer.param_groups[0]["lr"]
            store.save(steps.stop, {key: part.state_dict() for key, part in parts.items()})

    resumed = [rate for first in (0, 3, 6) for rate in rates(shared_folder / "a", range(first, first + 3))]
    assert resumed == [*rates(shared_folder / "b", range(9))]


@pytest.mark.parametrize("form", FORMS, ids=str)
def test_require_finite_takes_tensors(shared_folder, form):
    model = nn.Conv2d(2, 2, 2).to(**form)
    require_finite(*model.state_dict().values())
    model.weight.data[1, 0, 1] = torch.inf
    with Store(COMM, shared_folder) as store, pytest.raises(hpcdist.DivergedError, match="model/weight is not finite"):
        store.save(1, {"model": model.state_dict()})


@pytest.mark.parametrize("workers", [0, 1])
def test_the_sampler_refuses_its_state_only_if_it_is_read_ahead(workers):
    sampler = hpcdist.DistributedSampler(COMM, 120, 12)
    for _ in data.DataLoader(range(120), batch_sampler=sampler, num_workers=workers):
        with pytest.raises(hpcdist.ArgumentError, match="read ahead in the sampler") if workers else nullcontext():
            sampler.state_dict()
        break
