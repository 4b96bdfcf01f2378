"""A finished PyTorch run, and a script with another split or other settings."""

import pytest
from support.train_folders import shared

from hpcdist import ArgumentError, Run

torch = pytest.importorskip("torch")

__all__ = ["shared"]

pytestmark = pytest.mark.mpi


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
