"""Training loops under `Distributed` agree with one process or with DDP, or are refused with the cause."""

import contextlib
import copy
import gc
import weakref

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.checkpoint import checkpoint
from torch_models import COMM, LAST, RANK, SIZE, assert_same_on_all_ranks, batch, flat, loss_of, mlp

from hpcdist.adapters.torch import Distributed
from hpcdist.errors import AgreedError

pytestmark = pytest.mark.mpi
several_ranks = pytest.mark.mpi(min_size=2)

LOOPS = {}


def loop(function):
    """Register a training loop, which gets `wrap(model, optimizer)` and `data(step)` and returns its parameters."""
    LOOPS[function.__name__] = function
    return function


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.9, weight_decay=0.1)


def steps(model, optimizer, data, count=4, between=lambda: None, to_none=True):
    for step in range(count):
        optimizer.zero_grad(set_to_none=to_none)
        loss_of(model, data(step)).backward()
        between()
        optimizer.step()
    return [*model.parameters()]


def wrapped(wrap, model=None):
    model = model or mlp()
    wrap(model, optimizer := sgd(model.parameters()))
    return model, optimizer


@loop
def gradients_that_are_zeroed_in_place(wrap, data):
    return steps(*wrapped(wrap), data, to_none=False)


@loop
def clipping(wrap, data):
    model, optimizer = wrapped(wrap)
    return steps(model, optimizer, data, between=lambda: nn.utils.clip_grad_norm_(model.parameters(), 0.1))


def clip(gradients):
    norm = torch.stack([each.norm() for each in gradients]).norm()
    for each in gradients:
        each.mul_(0.1 / norm)


@loop
def gradients_that_are_kept_after_the_first_step(wrap, data):
    model, optimizer = wrapped(wrap)
    kept = [each.grad for each in steps(model, optimizer, data, 1)]
    return steps(model, optimizer, data, between=lambda: clip(kept), to_none=False)


@loop
def gradients_that_are_assigned_and_kept_before_the_loop(wrap, data):
    model, optimizer = wrapped(wrap)
    for each in model.parameters():
        each.grad = torch.zeros_like(each)
    kept = [each.grad for each in model.parameters()]
    return steps(model, optimizer, data, between=lambda: clip(kept), to_none=False)


@loop
def gradients_in_one_flat_buffer(wrap, data):
    model, optimizer = wrapped(wrap)
    sizes = [each.numel() for each in model.parameters()]
    buffer = torch.zeros(sum(sizes))
    for each, part in zip(model.parameters(), buffer.split(sizes), strict=True):
        each.grad = part.view_as(each)
    return steps(model, optimizer, data, between=lambda: clip([buffer]), to_none=False)


@loop
def views_of_gradients_that_are_kept(wrap, data):
    model, optimizer = wrapped(wrap)
    kept = [each.grad.data.view(-1) for each in steps(model, optimizer, data, 1)]
    return steps(model, optimizer, data, between=lambda: clip(kept), to_none=False)


@loop
def gradients_that_are_expanded(wrap, data):
    model, optimizer = wrapped(wrap)
    for step in range(2):
        for each in model.parameters():
            each.grad = data(step).mean().expand_as(each)
        optimizer.step()
    return [*model.parameters()]


@loop
def a_history_of_gradients(wrap, data):
    model, optimizer = wrapped(wrap)
    history = []
    steps(model, optimizer, data, between=lambda: history.extend(each.grad.detach() for each in model.parameters()))
    return history


@loop
def updates_by_hand(wrap, data):
    model, _ = wrapped(wrap)
    for step in range(3):
        loss_of(model, data(step)).backward()
        for each in model.parameters():
            each.data -= 0.1 * each.grad.data
            each.grad.data.zero_()
    return [*model.parameters()]


@loop
def gradients_assigned_by_hand(wrap, data):
    model, optimizer = wrapped(wrap)
    for step in range(4):
        found = torch.autograd.grad(loss_of(model, data(step)), [*model.parameters()])
        for each, gradient in zip(model.parameters(), found, strict=True):
            if step % 2:
                each.grad.data.copy_(gradient)
            else:
                each.grad = gradient
        optimizer.step()
    return [*model.parameters()]


@loop
def loss_scaling_with_an_overflow_on_one_rank(wrap, data):
    (model, optimizer), scaler = wrapped(wrap), torch.amp.GradScaler("cpu")
    for step in range(4):
        optimizer.zero_grad()
        x = data(step)
        overflows = step == 1 and (RANK == LAST or len(x) > 4)
        scaler.scale(loss_of(model, x) * (1e38 if overflows else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    return [*model.parameters(), torch.tensor(scaler.get_scale())]


@loop
def two_optimizers(wrap, data):
    model = mlp()
    first, second = sgd(model[:2].parameters()), sgd(model[2:].parameters())
    wrap(model, second)
    for step in range(4):
        model.zero_grad()
        loss_of(model, data(step)).backward()
        first.step(), second.step()
    return [*model.parameters()]


@loop
def two_models_with_one_optimizer_and_a_loose_parameter(wrap, data):
    encoder, decoder, scale = mlp(1), mlp(2), torch.ones(1, requires_grad=True)
    optimizer = sgd([*encoder.parameters(), *decoder.parameters(), scale])
    wrap(encoder, optimizer), wrap(decoder, optimizer)
    for step in range(3):
        optimizer.zero_grad()
        loss_of(lambda x: scale * decoder(encoder(x)), data(step)).backward()
        optimizer.step()
    return optimizer.param_groups[0]["params"]


@loop
def wrapping_again_without_closing(wrap, data):
    steps(*(first := wrapped(wrap)), data)
    return steps(*wrapped(wrap, first[0]), data)


@loop
def a_new_optimizer(wrap, data):
    model = wrapped(wrap)[0]
    gc.collect()
    return steps(model, sgd(model.parameters()), data)


@loop
def several_backward_passes_with_logging_on_one_rank(wrap, data):
    model, optimizer = wrapped(wrap)
    for step in range(2):
        optimizer.zero_grad()
        for part in range(3):
            loss_of(model, data(10 * step + part)).backward()
            if RANK == 0:
                assert model[0].weight.grad.norm() > 0
        optimizer.step()
    return [*model.parameters()]


@loop
def adversarial_training_with_a_gradient_penalty(wrap, data):
    (generator, by_generator), (critic, by_critic) = wrapped(wrap, mlp(1)), wrapped(wrap, mlp(2))
    for step in range(3):
        by_critic.zero_grad()
        real = data(step).requires_grad_()
        (slope,) = torch.autograd.grad(critic(real).sum(), real, create_graph=True)
        (loss_of(critic, real) + slope.square().mean()).backward()
        critic(generator(data(9 + step)).detach()).mean().backward()
        by_critic.step()
        by_generator.zero_grad()
        loss_of(critic, generator(data(9 + step))).backward()
        by_generator.step()
    return [*generator.parameters(), *critic.parameters()]


@loop
def line_search(wrap, data):
    model = mlp().double()
    wrap(model, optimizer := torch.optim.LBFGS(model.parameters(), max_iter=4, line_search_fn="strong_wolfe"))

    def closure():
        optimizer.zero_grad()
        (loss := loss_of(model, data(0).double())).backward()
        return loss

    return [optimizer.step(closure), optimizer.step(closure=closure), *model.parameters()]


@loop
def unfreezing_with_clipping(wrap, data):
    model = mlp()
    model[0].requires_grad_(False)
    model, optimizer = wrapped(wrap, model)
    steps(model, optimizer, data, 2)
    model.requires_grad_()
    return steps(model, optimizer, data, between=lambda: nn.utils.clip_grad_norm_(model.parameters(), 0.1))


@loop
def a_new_head_and_a_new_dtype(wrap, data):
    model, optimizer = wrapped(wrap)
    steps(model, optimizer, data, 2)
    model.append(nn.Linear(8, 2))
    optimizer.add_param_group({"params": model[-1].parameters()})
    steps(model, optimizer, data, 2)
    return steps(model.double(), sgd(model.parameters()), lambda step: data(step).double())


@loop
def heads_that_no_rank_uses(wrap, data):
    model, optimizer = wrapped(wrap, nn.ModuleList([mlp(1), mlp(2)]))
    for step in range(4):
        steps(model[step % 2], optimizer, data, 1)
    return [*model.parameters()]


@loop
def sparse_embeddings(wrap, data):
    torch.manual_seed(0)
    model = nn.ModuleList([nn.Embedding(9, 8, sparse=True), nn.Embedding(9, 8, sparse=True), nn.Embedding(9, 8)])
    wrap(model, optimizer := torch.optim.SGD(model.parameters(), lr=0.1))

    def forward(x):
        codes = (x[:, 0].abs() * 3).long() % 9
        tied = model[1](codes) @ model[1].weight.T  # this gradient is dense
        return model[0](codes) + tied[:, :8] + nn.functional.embedding(codes, model[2].weight, sparse=True)

    for step in range(3):
        optimizer.zero_grad()
        (loss_of(forward, data(step)) / 100).backward()
        optimizer.step()
    assert [each.grad.is_sparse for each in model.parameters()] == [True, False, True]
    return [*model.parameters()]


@loop
def complex_parameters(wrap, data):
    torch.manual_seed(0)
    return steps(*wrapped(wrap, nn.Linear(8, 2, dtype=torch.cfloat)), lambda step: data(step).to(torch.cfloat))


@loop
def channels_last_with_a_fused_optimizer(wrap, data):
    torch.manual_seed(0)
    model = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
    wrap(model, optimizer := torch.optim.SGD(model.parameters(), lr=0.1, fused=True))
    return steps(model, optimizer, lambda step: data(step).view(-1, 2, 2, 2))


@loop
def reentrant_checkpoints_that_share_a_layer(wrap, data):
    model, optimizer = wrapped(wrap)
    for step in range(3):
        optimizer.zero_grad()
        x = data(step).requires_grad_()
        for _ in range(2):
            x = checkpoint(model, x, use_reentrant=True)
        x.square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        optimizer.step()
    return [*model.parameters()]


@loop
def a_copy_of_the_model_between_backward_and_step(wrap, data):
    (model, optimizer), copies = wrapped(wrap), []
    steps(model, optimizer, data, 2, between=lambda: copies.append(copy.deepcopy(model)))
    return steps(copies[1], sgd(copies[1].parameters()), lambda step: batch(step, whole=True))


@loop
def a_compiled_model_with_two_passes(wrap, data):
    torch.compiler.reset()
    model, optimizer = wrapped(wrap)
    compiled = torch.compile(model, backend="aot_eager")
    return steps(compiled, optimizer, data, between=lambda: loss_of(compiled, data(9)).backward())


@pytest.mark.parametrize(
    ("name", "blocking"),  # with `blocking`, new parameters need a call of wait(), which is tested below
    [*((name, False) for name in LOOPS), *((name, True) for name in LOOPS if "new_head" not in name)],
)
def test_loop_agrees_with_one_process(name, blocking):
    expected = LOOPS[name](lambda *_: None, lambda step: batch(step, whole=True))
    found = LOOPS[name](lambda *pair: Distributed(COMM, *pair, bucket_bytes=300, blocking=blocking), batch)
    assert_same_on_all_ranks(flat(found))
    torch.testing.assert_close(flat(found), flat(expected), rtol=1e-4, atol=1e-5)


def distributed(model=None, **options):
    model = model or mlp()
    optimizer = sgd(model.parameters())
    return model, optimizer, Distributed(COMM, model, optimizer, **options)


def reference(parts, between=lambda model: None):
    """Return the parameters after steps in which rank r runs `parts(step, r)` backward passes."""
    model = mlp()
    optimizer = sgd(model.parameters())
    for step in range(3):
        optimizer.zero_grad()
        for rank in range(SIZE):
            for part in range(parts(step, rank)):
                (loss_of(model, batch(step + part, whole=True)[4 * rank :][:4]) / SIZE).backward()
        between(model)
        optimizer.step()
    return flat(model.parameters())


@several_ranks
@pytest.mark.parametrize("idle", [0, LAST])
@pytest.mark.parametrize("clips", [None, "busy ranks", "all ranks"])
@pytest.mark.parametrize("passes", [1, 2])
def test_an_idle_rank_may_make_other_mpi_calls_before_its_step(idle, clips, passes):
    def parts(step, rank):
        return 0 if step and rank == idle else passes

    def clip(model):
        return clips and nn.utils.clip_grad_norm_(model.parameters(), 0.1)

    model, optimizer, together = distributed()
    for step in range(3):
        if parts(step, RANK):
            optimizer.zero_grad()
        for part in range(parts(step, RANK)):
            loss_of(model, batch(step + part)).backward()
        assert COMM.allreduce(1) == SIZE
        if clips == "all ranks":
            together.wait()
        if clips == "all ranks" or parts(step, RANK):
            clip(model)
        optimizer.step()
    assert_same_on_all_ranks(flat(model.parameters()))
    torch.testing.assert_close(flat(model.parameters()), reference(parts, clip))


@pytest.mark.parametrize("accumulates", ["never", "all but the last", "always"])
def test_ranks_may_run_different_numbers_of_backward_passes(accumulates):
    model, optimizer, together = distributed()
    for step in range(3):
        optimizer.zero_grad()
        for part in range(RANK + 1):
            is_local = accumulates == "always" or (accumulates != "never" and part < RANK)
            with together.accumulating() if is_local else contextlib.nullcontext():
                loss_of(model, batch(step + part)).backward()
        optimizer.step()
    torch.testing.assert_close(flat(model.parameters()), reference(lambda step, rank: rank + 1))


@several_ranks
def test_clipping_after_different_numbers_of_passes_is_refused():
    model, optimizer, _ = distributed()
    for part in range(1 + (RANK == LAST)):
        loss_of(model, batch(part)).backward()
    with pytest.raises(AgreedError, match="different numbers of backward passes"):  # noqa: PT012
        nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        optimizer.step()


def test_a_head_that_only_one_rank_uses_counts_in_every_ranks_norm():
    model, *_ = distributed(nn.ModuleList([mlp(1), mlp(2)]))
    loss_of(model[RANK == LAST], batch(0)).backward()
    assert_same_on_all_ranks(nn.utils.clip_grad_norm_(model.parameters(), 1.0))


def test_buffers_and_losses_match_ddp(gloo):
    def run(is_ddp):
        model = nn.Sequential(mlp(RANK), nn.BatchNorm1d(8))
        optimizer = sgd(model.parameters())
        net = DDP(model, process_group=gloo) if is_ddp else Distributed(COMM, model, optimizer) and model
        steps(net, optimizer, batch)
        return net.eval()(batch(9, whole=True))

    assert_same_on_all_ranks(found := run(False))
    torch.testing.assert_close(found, run(True), rtol=1e-4, atol=1e-4)


def test_buffers_stay_local_on_request_or_if_their_shapes_differ():
    for broadcasts in (True, False):
        model, optimizer, _ = distributed(broadcast_buffers=broadcasts)
        model.register_buffer("cache", torch.zeros(RANK + 1))
        model.register_buffer("count", torch.tensor(RANK))
        steps(model, optimizer, batch, 1)
        assert (len(model.cache), model.count) == (RANK + 1, 0 if broadcasts else RANK)


def test_the_optimizer_state_of_rank_0_is_broadcast():
    def resumed(loads):
        model = mlp()
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01 if loads else 0.5)
        if loads:
            steps(model, optimizer, lambda step: batch(step, whole=True))
        return model, optimizer

    Distributed(COMM, *(pair := resumed(RANK == 0)))
    expected = steps(*resumed(True), lambda step: batch(step, whole=True))
    torch.testing.assert_close(flat(steps(*pair, batch)), flat(expected))


@several_ranks
def test_learning_rates_that_differ_are_refused():
    model, optimizer, _ = distributed()
    optimizer.param_groups[0]["lr"] /= 1 + (RANK == LAST)
    with pytest.raises(AgreedError, match=r"learning rate .* must be the same on all ranks"):
        steps(model, optimizer, batch)


def test_new_parameters_need_a_wait_before_their_gradients_are_used():
    for waits in (True, False):
        model, optimizer, together = distributed()
        model.append(nn.Linear(8, 2))
        if waits:
            together.wait()
        with contextlib.nullcontext() if waits else pytest.raises(AgreedError, match=r"5.weight, 5.bias appeared"):
            steps(model, optimizer, batch, between=lambda model=model: nn.utils.clip_grad_norm_(model.parameters(), 1))
        assert_same_on_all_ranks(flat(model.parameters()))


@pytest.mark.parametrize(
    ("hook", "message"),
    [
        (lambda model, optimizer: optimizer.step(), "optimizer steps or wait.. inside the backward pass"),
        (lambda model, optimizer: setattr(model[0].bias, "grad", None), "removed the gradient of 0.bias"),
        (lambda model, optimizer: model[4].weight.grad, "4.weight is being averaged"),
    ],
)
def test_using_gradients_inside_the_backward_pass_is_refused(hook, message):
    model, optimizer, together = distributed()
    model[0].bias.register_post_accumulate_grad_hook(lambda _: hook(model, optimizer) and None)
    with pytest.raises(RuntimeError, match=message):
        loss_of(model, batch(0)).backward()
    together.close()


def test_one_round_serves_a_step_with_checkpoints():
    model, _, together = distributed()
    x = batch(0).requires_grad_()
    for layer in model:
        x = checkpoint(layer, x, use_reentrant=True)
    x.sum().backward()
    together.wait()
    assert together._averager.rounds == 1


def test_a_closed_model_trains_alone_and_an_unused_one_is_collected():
    model, optimizer, together = distributed()
    steps(model, optimizer, batch)
    together.close()
    together.close()
    assert len({*COMM.allgather(flat(steps(model, optimizer, batch)).sum().item())}) == SIZE
    model, optimizer, together = distributed()
    steps(model, optimizer, batch)
    kept = weakref.ref(together), weakref.ref(model[0].weight)
    del model, optimizer, together
    gc.collect()
    assert [each() for each in kept] == [None, None]


@several_ranks
def test_unsuitable_models_are_refused():
    with pytest.raises(AgreedError, match="weight must be the same on all ranks"):
        distributed(nn.Linear(3 + (RANK == 1), 1))
    with pytest.raises(AgreedError, match="rank 1: weight is not in host memory"):
        distributed(nn.Linear(3, 1, device="meta" if RANK == 1 else "cpu"))
    with pytest.raises(AgreedError, match="weight is not initialized yet"):
        distributed(nn.LazyLinear(1))
