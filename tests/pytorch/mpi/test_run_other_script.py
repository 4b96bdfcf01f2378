"""A finished PyTorch run, and a script with another split or other settings."""

from functools import partial

import pytest
from mpi4py import MPI
from support.run_cases import finished, stopped
from support.train_folders import shared

from hpcdist import ArgumentError, Run

torch = pytest.importorskip("torch")

__all__ = ["shared"]

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD


def train(folder, epochs=2, seed=0, momentum=0.9, length=4, resamples=False):
    data = torch.utils.data
    torch.manual_seed(0)
    samples = data.TensorDataset(torch.randn(20, 2))
    learned, _ = data.random_split(samples, [12, 8], torch.Generator().manual_seed(seed))
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=momentum)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, length)
    run = Run(folder, model=model, optimizer=optimizer, scheduler=scheduler)
    for epoch in run.epochs(epochs):
        chosen = data.Subset(samples, range(epoch, epoch + 12)) if resamples else learned
        for _, (x,) in run.enumerate(data.DataLoader(chosen, 4)):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        scheduler.step()
    return model.weight.tolist()


@pytest.mark.parametrize("epochs", [2, 3])
@pytest.mark.parametrize(
    ("edit", "cause"),
    [({"seed": 1}, "another Subset"), ({"momentum": 0.5}, "momentum of optimizer"), ({"length": 9}, "T_max")],
)
def test_a_finished_run_is_neither_reported_nor_extended_after_an_edit(shared, epochs, edit, cause):
    train(shared / "run")
    with pytest.raises(ArgumentError, match=cause):
        train(shared / "run", epochs, **edit)
    assert train(shared / "run", epochs) == train(shared / "whole", epochs)


def test_each_epoch_may_choose_its_own_subset(shared):
    train(shared / "run", resamples=True)
    assert train(shared / "run", 3, seed=1, resamples=True) == train(shared / "whole", 3, resamples=True)


def fit(folder, tick, schedule=None, rms=None, samples=8, slope=2, batch=4, epochs=2, **options):
    torch.manual_seed(0)
    data = torch.utils.data
    loaders = {"train": data.DataLoader(data.TensorDataset(slope * torch.linspace(0, 1, samples)[:, None]), batch)}
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.RMSprop([{"params": model.parameters(), **(rms or {})}], 0.1)
    kind, *arguments = schedule or ("StepLR", 3)
    scheduler = getattr(torch.optim.lr_scheduler, kind)(optimizer, *arguments)
    run = Run(folder, model=model, optimizer=optimizer, scheduler=scheduler, **options)
    for _ in run.epochs(epochs):
        for _, (x,) in run.enumerate(loaders["train"]):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            scheduler.step()
            if kind == "ExponentialLR":
                scheduler.gamma *= 0.5
            tick(run)
    return model.weight.item()


@pytest.mark.parametrize("is_finished", [False, True])
@pytest.mark.parametrize(
    ("first", "edit", "cause"),
    [
        (("StepLR", 3), {"schedule": ("StepLR", 2)}, "step_size of scheduler to 2"),
        (("ExponentialLR", 0.9), {"schedule": ("ExponentialLR", 0.5)}, "gamma of scheduler to 0.5"),
        (("CosineAnnealingWarmRestarts", 2), {"schedule": ("CosineAnnealingWarmRestarts", 2, 3)}, "T_mult"),
        (("OneCycleLR", 1, 9, None, None, 0.3), {"schedule": ("OneCycleLR", 1, 9, None, None, 0.5)}, "pct_start"),
        (("StepLR", 3), {"rms": {"alpha": 0.5}}, "alpha of optimizer to 0.5"),
    ],
)
def test_an_edited_setting_that_the_restore_would_replace_is_refused(shared, is_finished, first, edit, cause):
    expected = finished(fit, shared / "whole", schedule=first)
    folder = shared / ("whole" if is_finished else "stopped")
    if not is_finished:
        stopped(fit, folder, 2, COMM, schedule=first)
    with pytest.raises(ArgumentError, match=cause):
        finished(fit, folder, **{"schedule": first} | edit)
    assert finished(fit, folder, schedule=first) == expected


@pytest.mark.parametrize("edit", [{"samples": 12}, {"batch": 2}, {"slope": 3}])
def test_a_finished_run_is_not_the_result_of_another_loader(shared, edit):
    expected = finished(fit, shared)
    with pytest.raises(ArgumentError, match="the run had 8 samples in batches of 4"):
        finished(fit, shared, **edit)
    assert finished(fit, shared, **edit, harmless=["data"]) == finished(fit, shared) == expected


@pytest.mark.parametrize("edit", [{"samples": 12}, {"slope": 3}])
def test_a_finished_run_is_extended_only_on_its_data(shared, edit):
    finished(fit, shared)
    with pytest.raises(ArgumentError, match="the script's data is not that of"):
        finished(fit, shared, **edit, epochs=3)
    first = finished(fit, shared, batch=2, epochs=3)
    assert finished(fit, shared, **edit, epochs=4, harmless=["data"]) != first


@pytest.mark.mpi(min_size=2)
def test_on_more_ranks_a_schedule_of_fewer_steps_has_finished_but_cannot_continue(shared):
    if COMM.rank == 0:
        finished(fit, shared, schedule=("CosineAnnealingLR", 12), comm=MPI.COMM_SELF)
    COMM.Barrier()
    with pytest.raises(ArgumentError, match="T_max of scheduler to 24"):
        finished(fit, shared, schedule=("CosineAnnealingLR", 24), epochs=4)
    shorter = "CosineAnnealingLR", 12 // COMM.size
    finished(fit, shared, schedule=shorter)
    with pytest.raises(ArgumentError, match="stored 12, which counts steps of the earlier global batch"):
        finished(fit, shared, schedule=shorter, epochs=4)
    finished(fit, shared, schedule=shorter, epochs=4, harmless=["schedule"])


def linear(step, *, total):
    return 1 - step / total


def over_loader(steps):
    total = torch.utils.data.DataLoader(range(steps))
    return lambda step: 1 - step / len(total)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "function", [lambda total: partial(linear, total=total), lambda total: lambda s: 1 - s / total, over_loader]
)
def test_on_more_ranks_a_function_with_fewer_steps_cannot_continue(shared, function):
    if COMM.rank == 0:
        stopped(partial(fit, schedule=("LambdaLR", function(24)), comm=MPI.COMM_SELF), shared, 1, MPI.COMM_SELF)
    COMM.Barrier()
    with pytest.raises(ArgumentError, match=r"total\)? of scheduler to \d+ instead of 24"):
        finished(fit, shared, schedule=("LambdaLR", function(24 // COMM.size)))
    finished(fit, shared, schedule=("LambdaLR", function(24)))
