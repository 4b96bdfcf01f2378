"""`hpcdist.Run` in PyTorch programs that were not written for it."""

import copy
import multiprocessing.popen_fork
import random
from contextlib import nullcontext, suppress

import pytest
import torch
from mpi4py import MPI
from support.run_cases import assert_exact, finished, stopped
from torch import nn
from torch.utils import data

import hpcdist
from hpcdist.checkpoint import committed, inspect
from hpcdist.sgd.loop import saver

pytestmark = [pytest.mark.mpi, pytest.mark.usefixtures("world")]

COMM = MPI.COMM_WORLD


def linear():
    torch.manual_seed(0)
    model = nn.Linear(2, 1)
    return model, torch.optim.Adam(model.parameters(), torch.tensor(0.1))


def saved_steps(folder):
    return COMM.bcast([inspect(path).step for path in committed(folder)])


def test_a_resume_fills_the_tensors_that_a_captured_graph_would_hold(shared_folder):
    def train(folder, tick):
        model, optimizer = linear()
        model(torch.ones(2)).backward()  # the warm-up before a capture
        optimizer.step()

        def tensors():
            states = [tensor for state in optimizer.state.values() for tensor in state.values()]
            return [model.weight, model.weight.grad, model.bias.grad, optimizer.param_groups[0]["lr"], *states]

        held = [(tensor, tensor.data_ptr()) for tensor in tensors()]
        run = hpcdist.Run(folder, model=model, optimizer=optimizer)
        for step, _ in run.enumerate(range(8)):
            assert all(now is old and now.data_ptr() == at for now, (old, at) in zip(tensors(), held, strict=True))
            held[1][0].fill_(step)
            held[3][0].mul_(0.9)
            optimizer.step()
            tick(run)
        return model.weight.tolist()

    assert_exact(train, shared_folder, COMM)


def stepping(folder, tick, first_backward, first_update):
    model, optimizer = linear()
    run = hpcdist.Run(folder, model=model, optimizer=optimizer)
    for step, _ in run.enumerate(range(100), 1):
        if step >= first_backward:
            model(torch.ones(2)).backward()
        if step >= first_update:
            optimizer.step()
            optimizer.zero_grad()
        tick(run)


@pytest.mark.parametrize(
    ("first_backward", "first_update", "patience", "expected"),
    [(90, 90, 1e9, 2), (1, 4, 1e9, 4), (1, 90, 1e9, saver.USUAL_ACCUMULATION), (1, 90, -1, 2)],
)
def test_a_stop_waits_only_for_gradients_and_not_for_long(
    shared_folder, monkeypatch, first_backward, first_update, patience, expected
):
    monkeypatch.setattr(saver, "STOP_PATIENCE", patience)
    stopped(stepping, shared_folder, 2, COMM, first_backward=first_backward, first_update=first_update)
    assert saved_steps(shared_folder)[-1] == expected


class Batch:
    def __init__(self, samples):
        self.samples = torch.tensor(samples)


def reading(folder, tick, split_seed=0, offset=0, wrap=lambda loader: loader):
    subset, _ = data.random_split(range(offset, offset + 40), [30, 10], torch.Generator().manual_seed(split_seed))
    run = hpcdist.Run(folder)
    for _ in run.enumerate(wrap(data.DataLoader(subset, 5, collate_fn=Batch))):
        tick(run)


@pytest.mark.parametrize(
    ("change", "message"), [({}, None), ({"split_seed": 1}, "random_split"), ({"offset": 1}, "the first batch differs")]
)
def test_other_data_in_batches_of_an_own_class_is_refused(shared_folder, caplog, change, message):
    stopped(reading, shared_folder, 2, COMM)
    with pytest.raises(hpcdist.ArgumentError, match=message) if message else nullcontext():
        finished(reading, shared_folder, **change)
    assert "warning" not in COMM.bcast(caplog.text)


class Noise(data.Dataset):
    def __init__(self):
        self.generator = random.Random(0)

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return self.generator.random()


def test_a_seeded_generator_of_a_data_set_needs_no_seed_for_torch(shared_folder):
    def train(folder, tick):
        torch.seed()
        noise = Noise()
        run = hpcdist.Run(folder, generator=noise.generator, values={"seen": []})
        for _, x in run.enumerate(data.DataLoader(noise)):
            run.values.seen.append(x.item())
            tick(run)
        return run.values.seen

    assert_exact(train, shared_folder, COMM, [2])


def test_a_logging_wrapper_is_named_in_the_first_launch(shared_folder, caplog):
    def logged(loader):
        yield from loader

    finished(reading, shared_folder, wrap=logged)
    assert "wrap run.enumerate(loader) instead" in COMM.bcast(caplog.text)


def cycle(loader):
    while True:
        yield from loader


@pytest.mark.parametrize("is_cycled", [True, False])
def test_a_single_draw_from_a_cycled_loader_stops_each_later_resume(shared_folder, caplog, is_cycled):
    def train(folder, tick, **options):
        validation = data.DataLoader(range(9), shuffle=True)
        batches = cycle(validation)
        run = hpcdist.Run(folder, **options)
        for step, _ in run.enumerate(range(5)):
            if step == 0:
                next(batches if is_cycled else iter(validation))
            tick(run)

    stopped(train, shared_folder, 2, COMM)
    assert ("calls next() on a DataLoader" in COMM.bcast(caplog.text)) == is_cycled
    stopped(train, shared_folder, 3, COMM, harmless=["loaders"])  # this launch draws nothing
    with pytest.raises(hpcdist.ArgumentError, match="calls next") if is_cycled else nullcontext():
        finished(train, shared_folder)


def patched():
    iterator = data.dataloader._BaseDataLoaderIter
    return data.DataLoader._get_iterator, iterator.__next__, multiprocessing.popen_fork.Popen.terminate


@pytest.mark.parametrize("ending", ["end", "finish", "exception"])
def test_other_libraries_get_their_functions_back(shared_folder, ending):
    before = patched()
    run = hpcdist.Run(shared_folder)
    with suppress(KeyError):
        for _ in run.epochs(2):
            assert not set(patched()) & set(before)
            if ending == "exception":
                raise KeyError
            if ending == "finish":
                run.finish()
    assert patched() == before
    run.finish()


def test_a_missing_private_name_is_reported_before_the_loop(shared_folder, caplog, monkeypatch):
    monkeypatch.delattr(nn.parallel.DistributedDataParallel, "_post_forward")
    hpcdist.Run(shared_folder, model=nn.parallel.DistributedDataParallel(linear()[0]), harmless=["checkpoint"]).finish()
    assert "DDP lacks _post_forward" in COMM.bcast(caplog.text)


@pytest.mark.parametrize("factor", [1 + COMM.rank, (-1) ** COMM.rank, 1], ids=["unequal", "equal norms", "equal"])
def test_a_layer_that_was_used_only_under_no_sync_before_the_stop_is_reduced(shared_folder, monkeypatch, factor):
    class Branches(nn.ModuleList):
        def forward(self, x, number):
            return self[number](x).sum()

    def train(folder, tick):
        torch.manual_seed(0)
        model = nn.parallel.DistributedDataParallel(
            Branches(nn.Linear(2, 1, False) for _ in "ab"), find_unused_parameters=True
        )
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        run = hpcdist.Run(folder, model=model, optimizer=optimizer)
        for step, _ in run.enumerate(range(6)):
            with nullcontext() if step % 2 else model.no_sync():
                model(factor * torch.tensor([0.7 + step, 1.3]), step % 2).backward()
            if step % 2:
                optimizer.step()
                optimizer.zero_grad()
            tick(run)
        return [each.tolist() for each in model.parameters()]

    monkeypatch.setattr(saver, "USUAL_ACCUMULATION", 0)
    assert_exact(train, shared_folder, COMM, steps=(1, 3))


def test_a_resume_refuses_another_length_of_the_schedule(shared_folder):
    def launch(epochs, **options):
        optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], 1.0)
        schedule = torch.optim.lr_scheduler.ChainedScheduler(
            [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs)]
        )
        return [*hpcdist.Run(shared_folder, schedule=schedule, **options).epochs(epochs)]

    launch(2)
    with pytest.raises(
        hpcdist.ArgumentError, match=r"T_max of schedule\[0\] to 4, but the schedule keeps its stored 2"
    ):
        launch(4)
    assert launch(4, harmless=["schedule"]) == [2, 3]


def test_a_kept_tensor_can_still_be_resized(shared_folder):
    def train(folder, tick):
        run = hpcdist.Run(folder, save_every=1)
        steps = run.restored("steps", torch.zeros(1))
        for i, _ in run.enumerate(range(4)):
            steps.resize_(i + 2)[-1] = i
            tick(run)
        return steps.tolist()

    stopped(train, shared_folder, 2, COMM)
    assert finished(train, shared_folder) == [0, 0, 1, 2, 3]


def test_a_tensor_that_numpy_has_seen_does_not_count_as_changed(shared_folder, caplog):
    def train(folder, tick):
        x, y, weights = torch.arange(4.0), torch.arange(4.0), torch.zeros(1)
        run = hpcdist.Run(folder, weights=weights)
        for _ in run.epochs(2):
            for i, batch in run.enumerate(x):
                weights += batch * y.numpy()[i]
                tick(run)
        return weights.item()

    stopped(train, shared_folder, 6, COMM)
    assert finished(train, shared_folder) == 28
    assert "warning" not in COMM.bcast(caplog.text)


def unfreezing(folder, tick, wraps="first", epochs=4, is_frozen=True, changes=(1, 3)):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    model[0].requires_grad_(wraps == "first")
    ddp = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
    model[0].requires_grad_(not is_frozen)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = hpcdist.Run(folder, model=ddp, optimizer=optimizer, harmless=["ddp"])
    for epoch in run.epochs(epochs):
        if epoch in changes:
            model[0].requires_grad_(epoch == 1)
        if (wraps == "once" and epoch == 1) or (wraps == "always" and epoch >= 1):
            ddp = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
        for i, _ in run.enumerate(range(3)):
            optimizer.zero_grad()
            ddp(torch.tensor([1.0 + COMM.rank, i])).square().backward()
            optimizer.step()
            tick(run)
    return [each.tolist() for each in model.parameters()]


@pytest.mark.parametrize("options", [{}, {"wraps": "always"}, {"is_frozen": False, "changes": [2]}], ids=str)
def test_a_resume_keeps_what_the_loop_has_frozen_or_unfrozen(shared_folder, options):
    assert_exact(lambda folder, tick: unfreezing(folder, tick, **options), shared_folder, COMM, (4, 7, 8, 10))


def test_a_resume_keeps_the_floats_that_the_loop_has_given_its_layers(shared_folder):
    def train(folder, tick):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Dropout(0.8), nn.LeakyReLU(0.5), nn.Linear(2, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        run = hpcdist.Run(folder, model=model, optimizer=optimizer, may_differ=["model"])
        for epoch in run.epochs(4):
            model[1].negative_slope *= 0.9
            if epoch == 1:
                model[0].p = 0
            for i, _ in run.enumerate(range(3)):
                optimizer.zero_grad()
                model(torch.tensor([-1.0, i])).square().backward()
                optimizer.step()
                tick(run)
        return [each.tolist() for each in model.parameters()]

    assert_exact(train, shared_folder, COMM, (2, 6, 7, 10))


def test_an_edited_script_may_unfreeze_a_layer(shared_folder):
    frozen = finished(unfreezing, shared_folder, epochs=1, changes=())
    assert finished(unfreezing, shared_folder, epochs=2, changes=(), is_frozen=False)[0] != frozen[0]


@pytest.mark.mpi(min_size=2)
def test_a_resume_is_refused_if_ddp_lacks_an_unfrozen_layer(shared_folder):
    stopped(unfreezing, shared_folder, 7, COMM, wraps="once")
    with pytest.raises(hpcdist.ArgumentError, match=r"had unfrozen parameters such as model\.0\.weight"):
        finished(unfreezing, shared_folder, wraps="once")
    assert saved_steps(shared_folder)[-1] == 7


def test_a_copy_of_the_model_from_the_top_of_an_epoch_is_kept(shared_folder):
    def train(folder, tick, is_mended=True):
        model, optimizer = linear()
        run = hpcdist.Run(folder, model=model, optimizer=optimizer)
        for _ in run.epochs(2):
            target = copy.deepcopy(model)
            if is_mended:
                target = run.restored("target", target)
            for _ in run.enumerate(range(4)):
                optimizer.zero_grad()
                (model(torch.ones(2)) - target(torch.ones(2)).detach() - 1).square().backward()
                optimizer.step()
                tick(run)
        return model.weight.tolist()

    stopped(train, shared_folder / "stopped", 2, COMM, is_mended=False)
    with pytest.raises(hpcdist.ArgumentError, match="has computed target again"):
        finished(train, shared_folder / "stopped", is_mended=False)
    assert finished(train, shared_folder / "stopped") == finished(train, shared_folder / "whole")


def test_a_finished_run_is_not_the_result_of_another_kind_of_optimizer_or_scheduler(shared_folder):
    def train(kind, schedule):
        model = linear()[0]
        optimizer = kind(model.parameters(), lr=0.1)
        scheduler = schedule(optimizer)
        for _ in hpcdist.Run(shared_folder, model=model, optimizer=optimizer, scheduler=scheduler).epochs(2):
            model(torch.ones(2)).backward()
            optimizer.step()
            scheduler.step()

    schedules = torch.optim.lr_scheduler
    for _ in range(2):
        train(torch.optim.SGD, schedules.LinearLR)
    with pytest.raises(hpcdist.ArgumentError, match="class of optimizer to RMSprop, but the run had SGD"):
        train(torch.optim.RMSprop, schedules.LinearLR)
    with pytest.raises(hpcdist.ArgumentError, match="class of scheduler to ConstantLR"):
        train(torch.optim.SGD, schedules.ConstantLR)
