"""hpcdist's gradient codecs as a communication hook of DistributedDataParallel."""

import copy
import io

import pytest
import torch
from support import unused_cases
from support.run_cases import finished, stopped
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch_models import COMM, LAST, RANK, assert_same_on_all_ranks, batch, flat, loss_of, mlp

from hpcdist import Run
from hpcdist.adapters.compression import CompressionState, compression_hook
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.sgd.reduction.methods import METHODS
from hpcdist.util import notes

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.usefixtures("world")]

ARGUMENTS = {"topk": ":0.2", "dgc": ":0.2"}


@pytest.fixture(params=["hpcdist", "gloo"])
def group(request, world, gloo):
    return gloo if request.param == "gloo" else world


def hooked(codec, model=None, group=None, **options):
    ddp = DDP(model or mlp(), bucket_cap_mb=0.0005, process_group=group)
    state = CompressionState(ddp, codec, bucket_bytes=200, **options)
    ddp.register_comm_hook(state, compression_hook)
    return ddp, state


def train(ddp, steps):
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    for step in steps:
        optimizer.zero_grad()
        loss_of(ddp, batch(step)).backward()
        optimizer.step()
    return flat(ddp.parameters())


@pytest.mark.parametrize("method", METHODS)
def test_every_codec_trains_and_resumes_bit_for_bit(method, group):
    codec = method + ARGUMENTS.get(method, "")
    ddp, state = hooked(codec, group=group, warmup=1)
    first = loss_of(ddp.module, batch(99, whole=True))
    assert not torch.equal(train(ddp, range(6)), train(DDP(mlp()), range(6)))
    torch.save({"model": ddp.module.state_dict(), "hook": state.state_dict()}, file := io.BytesIO())
    expected = train(ddp, range(6, 20))
    assert_same_on_all_ranks(expected)
    assert loss_of(ddp.module, batch(99, whole=True)) < first / 2

    saved = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    resumed, again = hooked(codec, mlp(seed=1), group, warmup=1)
    resumed.module.load_state_dict(saved["model"])
    again.load_state_dict(saved["hook"])
    assert torch.equal(train(resumed, range(6, 20)), expected)
    state.close(), again.close()


@pytest.mark.parametrize("codec", ["onebit", "powersgd:1"])
def test_a_state_without_the_mark_keeps_its_values(codec, caplog):
    notes.forget()
    ddp, state = hooked(codec)
    train(ddp, range(2))
    stored = state.state_dict()
    del stored["corrected"]
    _, resumed = hooked(codec)
    for _ in range(2):
        resumed.load_state_dict(stored)
    loaded = resumed.state_dict()
    assert stored["arrays"]["lost"].any()
    torch.testing.assert_close(loaded["arrays"], stored["arrays"], rtol=0, atol=0)
    differs = codec == "onebit"  # otherwise a stored verify.json must still fit
    assert ("corrected" in loaded) == differs
    assert caplog.text.count("corrected method") == (differs and RANK == 0)
    state.close(), resumed.close()


def test_onebit_keeps_the_residual_of_a_parameter_in_that_order():
    """So the hook need not reorder the residual of a state without the mark."""
    _, state = hooked("onebit", nn.Conv2d(2, 3, 2, bias=False))
    residual = torch.arange(24.0)
    stored = state.state_dict() | {"arrays": {"lost": residual}}
    del stored["corrected"]
    state.load_state_dict(stored)
    assert torch.equal(state.state_dict()["arrays"]["lost"], residual)
    assert [bucket._order for bucket in state._reducer.bucket_reducers] == [None]
    state.close()


def test_an_incomplete_state_is_refused():
    _, state = hooked("powersgd:1")
    stored = state.state_dict()
    del stored["arrays"][next(name for name in stored["arrays"] if name.startswith("directions"))]
    with pytest.raises(ArgumentError, match="has no entry 'directions/"):
        state.load_state_dict(stored)
    state.close()


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.half_layer = nn.Embedding(9, 2, sparse=True), nn.Linear(2, 2).bfloat16()
        self.conv = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)

    def forward(self, x):
        return self.conv(x.view(4, 2, 2, 2)).sum() + self.half_layer(self.table(torch.tensor([RANK])).bfloat16()).sum()


def test_a_codec_that_drops_nothing_gives_the_gradients_of_ddp(group):
    gradients = []
    for ddp in (hooked("topk:1", Mixed(), group)[0], DDP(Mixed())):
        ddp(batch(0)).backward()
        gradients.append([each.grad.to_dense() for each in ddp.parameters()])
    torch.testing.assert_close(*gradients, rtol=2e-2, atol=1e-2)


def test_an_overflow_on_one_rank_reaches_all_and_leaves_the_state_unchanged():
    (ddp, state), (reference, _) = hooked("onebit"), hooked("onebit")
    train(ddp, range(2))
    (loss_of(ddp, batch(0)) * (float("inf") if RANK == LAST else 1)).backward()
    assert all(each.grad.isnan().all() for each in ddp.parameters())
    assert state.step == 2
    assert torch.equal(train(ddp, range(2, 4)), train(reference, range(4)))


@pytest.mark.parametrize(("codec", "momentum", "warns"), [("onebit", 0.9, 1), ("onebit", 0.7, 0), ("topk", 0.9, 0)])
def test_onebit_warns_of_a_high_momentum(codec, momentum, warns, caplog):
    ddp, state = hooked(codec)
    notes.forget()
    torch.optim.SGD(mlp().parameters(), lr=0.1, momentum=0.99).step()
    loss_of(ddp, batch(0)).backward()
    torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=momentum).step()
    assert caplog.text.count("at a momentum of") == (warns if RANK == 0 else 0)
    state.close()


def test_misuse_is_refused():
    with pytest.raises(ValueError, match="must be a DistributedDataParallel"):
        CompressionState(mlp(), "onebit")
    with pytest.raises(AgreedError, match="unknown codec 'zip'"):
        hooked("zip")
    with pytest.raises(AgreedError, match="only dgc applies momentum"):
        hooked("onebit", momentum=0.9)
    state = hooked("onebit")[1]
    with pytest.raises(ValueError, match="has codec 'qsgd', but this one has 'onebit'"):
        state.load_state_dict(hooked("qsgd")[1].state_dict())
    with pytest.raises(TypeError, match="call state_dict"):
        copy.deepcopy(state)


@pytest.mark.parametrize("was_saved_without_scaler", [False, True])
@pytest.mark.parametrize("codec", ["topk:0.1", "dgc:0.1"])
def test_residuals_survive_changes_of_the_loss_scale(group, codec, was_saved_without_scaler):
    scaler = torch.amp.GradScaler("cpu", growth_interval=4)
    model = nn.Linear(1024, 1, bias=False)
    nn.init.zeros_(model.weight)
    ddp, state = hooked(codec, model, group, scaler=None if was_saved_without_scaler else scaler)
    for value in [1.0, float("inf")] + [0.0] * 40:
        optimizer = torch.optim.SGD(ddp.parameters(), lr=1)
        optimizer.zero_grad()
        scaler.scale(ddp(torch.full((1, 1024), value)).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
        if value == 1:
            saved = state.state_dict()
            ddp, state = hooked(codec, copy.deepcopy(model), group, scaler=scaler)
            state.load_state_dict(saved)
    assert ddp.module.weight.flatten().tolist() == pytest.approx([-1] * 1024, abs=1e-5)


@pytest.mark.parametrize("cause", ["overflow", "growth"])
def test_a_scaler_that_was_not_passed_is_refused_before_it_distorts_residuals(cause):
    def train_scaled(codec):
        ddp, state = hooked(codec)
        optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
        scaler = torch.amp.GradScaler("cpu", growth_interval=3 if cause == "growth" else 100)
        for step in range(3):
            optimizer.zero_grad()
            factor = torch.inf if (cause, step) == ("overflow", 2) else 1
            scaler.scale(loss_of(ddp, batch(step)) * factor).backward()
            scaler.step(optimizer)
            scaler.update()
        return ddp, state

    train(train_scaled("bfloat16")[0], range(1))  # it has no residuals
    train(hooked("topk:0.2")[0], range(2))  # the scalers belong to other models
    ddp, state = train_scaled("topk:0.2")
    with pytest.raises(ArgumentError, match="scaler=scaler"):
        train(ddp, range(1))
    assert state.step == (3 if cause == "growth" else 2)


@pytest.mark.parametrize("codec", ["onebit", "powersgd", "topk:0.2"])
def test_error_feedback_loses_nothing_of_a_parameter_that_is_seldom_used(codec):
    direction = torch.randn(10, 30, generator=torch.Generator().manual_seed(0))

    class Branching(nn.Module):
        def __init__(self):
            super().__init__()
            self.seldom = nn.Parameter(torch.zeros(10, 30))
            self.always = nn.Parameter(torch.zeros(10))

        def forward(self, step):
            return self.always.sum() + (0 if step % 4 else (self.seldom * direction).sum())

    ddp = DDP(Branching(), find_unused_parameters=True)
    state = CompressionState(ddp, codec)
    ddp.register_comm_hook(state, compression_hook)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=1)
    for step in range(200):
        optimizer.zero_grad()
        ddp(step).backward()
        optimizer.step()
    state.close()
    share = -(ddp.module.seldom.detach() * direction).sum() / (50 * direction.square().sum())
    assert share.item() == pytest.approx(1, abs=0.1)


class Quadratics(nn.Module):
    """The layers of `unused_cases`, of which each pass uses those that `pattern` names."""

    def __init__(self, pattern):
        super().__init__()
        self.pattern = pattern
        self.layers = nn.ParameterDict({name: torch.zeros(shape) for name, shape in unused_cases.SHAPES.items()})

    def forward(self, step):
        used = [name for name in self.layers if self.pattern(name, step, RANK)]
        return sum((self.layers[name] - torch.from_numpy(unused_cases.BEST[name])).square().sum() for name in used) / 2


def hooked_quadratics(codec, pattern, group, **options):
    ddp = DDP(Quadratics(pattern), process_group=group, find_unused_parameters=True)
    state = CompressionState(ddp, codec, **options)
    ddp.register_comm_hook(state, compression_hook)
    return ddp, state


def descend(ddp, steps):
    optimizer = torch.optim.SGD(ddp.parameters(), lr=unused_cases.RATE)
    for step in steps:
        optimizer.zero_grad()
        ddp(step).backward()
        optimizer.step()
    return {name: values.detach().numpy().copy() for name, values in ddp.module.layers.items()}


@pytest.mark.parametrize("codec", unused_cases.CODECS)
def test_learning_continues_while_layers_are_frozen(codec, world):
    ddp, state = hooked_quadratics(codec, unused_cases.frozen(10), world)
    unused_cases.assert_head_has_learned(descend(ddp, range(210)), codec)
    state.close()


@pytest.mark.parametrize(("seed", "codec"), [*enumerate(["topk", "dgc:0.01", "levels", "onebit", "powersgd"])])
def test_a_run_with_unused_parameters_resumes_bit_for_bit(codec, seed, group):
    pattern = unused_cases.generated(seed, LAST + 1, 36)
    (ddp, state), (resumed, again) = (hooked_quadratics(codec, pattern, group, bucket_bytes=50) for _ in range(2))
    for first in range(0, 36, 4):
        resumed.load_state_dict(ddp.state_dict())
        again.load_state_dict(state.state_dict())
        for each in (ddp, resumed):
            descend(each, range(first, first + 4))
        assert torch.equal(flat(ddp.parameters()), flat(resumed.parameters()))
    assert_same_on_all_ranks(flat(ddp.parameters()))
    state.close(), again.close()


def test_momentum_in_both_dgc_and_the_optimizer_is_refused_before_the_update():
    ddp, state = hooked("dgc:0.2", momentum=0.9)
    before = flat(ddp.parameters())
    loss_of(ddp, batch(0)).backward()
    with pytest.raises(ArgumentError, match="give the optimizer momentum=0"):
        torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9).step()
    assert torch.equal(flat(ddp.parameters()), before)
    state.close()


@pytest.mark.parametrize(
    ("codec", "as_part", "is_refused"),
    [
        ("topk:0.2", lambda state: {}, True),
        ("topk:0.2", lambda state: {"hook": state}, False),
        ("topk:0.2", lambda state: {"hooks": [state]}, False),
        ("bfloat16", lambda state: {}, False),
    ],
)
def test_a_run_does_not_resume_without_the_residuals(shared_folder, codec, as_part, is_refused):
    def program(folder, tick):
        ddp, state = hooked(codec)
        optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
        run = Run(folder, model=ddp, optimizer=optimizer, save_every=1, **as_part(state))
        for step, _ in run.enumerate(range(6)):
            optimizer.zero_grad()
            loss_of(ddp, batch(step)).backward()
            optimizer.step()
            tick(run)
        return flat(ddp.parameters()).tolist()

    stopped(program, shared_folder / "stopped", 3, COMM)
    if is_refused:
        with pytest.raises(ArgumentError, match="add `codec=state` to Run"):
            finished(program, shared_folder / "stopped")
    else:
        assert finished(program, shared_folder / "stopped") == finished(program, shared_folder / "whole")
