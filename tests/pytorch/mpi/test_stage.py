"""A pipeline of `TorchStage` objects gives the gradients of the whole model."""

import copy
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from mpi4py import MPI
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch_models import COMM, RANK, SIZE

from hpcdist.adapters.torch import Distributed
from hpcdist.adapters.torch_stage import TorchStage, main_output
from hpcdist.errors import ArgumentError
from hpcdist.parallel.pipeline.run import Pipeline
from hpcdist.parallel.pipeline.schedules import make

pytestmark = pytest.mark.mpi

CODES = np.random.default_rng(0).integers(0, 6, (2 * SIZE + 2, 5))


class Through(nn.Module):
    """A linear layer that `call(layer, x)` applies."""

    def __init__(self, call):
        super().__init__()
        self.layer, self.call = nn.Linear(6, 6), call

    def forward(self, x):
        return self.call(self.layer, x)


def in_bfloat16(layer, x):
    with torch.autocast("cpu", dtype=torch.bfloat16):
        return layer(x)


STAGES = {
    "plain": lambda: nn.Sequential(nn.Linear(6, 6), nn.GELU()),
    "in place": lambda: nn.Sequential(nn.ReLU(inplace=True), nn.Linear(6, 6)),
    "frozen": lambda: nn.Linear(6, 6).requires_grad_(False),
    "no parameters": nn.Tanh,
    "bfloat16": lambda: Through(in_bfloat16),
    "checkpoint": lambda: Through(lambda layer, x: checkpoint(layer, x, use_reentrant=False)),
    "reentrant": lambda: Through(lambda layer, x: checkpoint(layer, x, use_reentrant=True)),
    "tuple": lambda: Through(lambda layer, x: (layer(x), None)),
    "output object": lambda: Through(lambda layer, x: {"last_hidden_state": layer(x), "attentions": (x,)}),
}


def squares(number, y):
    return float((y.astype(np.float32) ** 2).sum() / 2), y


def modules_of(depth, middle="plain", tied=False):
    torch.manual_seed(0)
    modules = [nn.Embedding(6, 6), *(STAGES[middle]() for _ in range(depth - 1))]
    if tied:
        modules[-1][0].weight = modules[0].weight
    return modules


def whole_gradients(modules, calls):
    for codes in [*CODES] * calls:
        x = torch.from_numpy(codes)
        for module in modules:
            x = main_output(module(x))
        (x.float().square().sum() / 2).backward()
    return [[each.grad for each in module.parameters()] for module in modules]


def check(order, build, calls=1, options=lambda module: {}):
    modules = build()
    mine = [stage for stage, rank in order.rank_of.items() if rank == RANK]
    pipeline = Pipeline(COMM, order, {stage: TorchStage(modules[stage], **options(modules[stage])) for stage in mine})
    evaluated = pipeline.evaluate(CODES.__getitem__, squares)
    for _ in range(calls):
        assert pipeline(CODES.__getitem__, squares) == evaluated
    pipeline.close()
    expected = whole_gradients(build(), calls)
    for stage in mine:
        torch.testing.assert_close([each.grad for each in modules[stage].parameters()], expected[stage])


@pytest.mark.parametrize("kind", STAGES)
def test_ordinary_modules_work_as_stages(kind):
    order = make("zbv", SIZE, len(CODES))
    check(order, lambda: modules_of(order.depth, kind))


def test_the_first_stage_may_be_frozen():
    def build():
        first, *rest = modules_of(2 * SIZE)
        return [first.requires_grad_(False), *rest]

    check(make("zbv", SIZE, len(CODES)), build)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("schedule", ["1f1b", "zbv"])
def test_tied_weights_get_the_sum_of_their_gradients_over_several_calls(schedule):
    order, built = make(schedule, SIZE, len(CODES)), []

    def build():
        built.append(modules_of(order.depth, tied=True))
        return built[-1]

    def options(module):
        table = built[0][0].weight
        return {"tied": {"table": table} if any(each is table for each in module.parameters()) else {}}

    check(order, build, calls=2, options=options)


@pytest.mark.mpi(min_size=2)
def test_tied_weights_that_begin_unequal_are_refused():
    def build():
        built.append(modules_of(SIZE, tied=True))
        built[-1][0].weight.data += MPI.COMM_WORLD.rank
        return built[-1]

    def options(module):
        table = built[0][0].weight
        return {"tied": {"table": table} if any(each is table for each in module.parameters()) else {}}

    built = []
    with pytest.raises(ArgumentError, match=f"the tied weight table differs between stages 0 and {SIZE - 1}"):
        check(make("1f1b", SIZE, len(CODES)), build, options=options)


@pytest.mark.mpi(min_size=2)
def test_a_tie_that_is_not_declared_is_refused():
    with pytest.raises(ArgumentError, match=f"weight of stage 0 and 0.weight of stage {SIZE - 1} seem to be one tied"):
        check(make("1f1b", SIZE, len(CODES)), lambda: modules_of(SIZE, tied=True))


def test_an_ambiguous_output_must_be_selected():
    module, x = Through(lambda layer, x: (layer(x), x, None)), np.ones((2, 6), np.float32)
    with pytest.raises(TypeError, match="returned a tuple with 2; select"):
        TorchStage(module).forward(0, x)
    assert np.array_equal(TorchStage(module, output=lambda result: result[1]).forward(0, x), x)


class Masked(nn.Linear):
    def forward(self, x, mask):
        return super().forward(x) * mask, mask


@pytest.mark.parametrize("schedule", ["1f1b", "dualpipev"])
def test_stages_pass_tuples_whole_or_as_arguments(schedule):
    def build():
        torch.manual_seed(0)
        whole = Through(lambda layer, pair: (layer(pair[0]), pair[1]))
        return [whole, *(Masked(6, 6) for _ in range(order.depth - 1))]

    order = make(schedule, SIZE, len(CODES))
    inputs = [(np.eye(6, dtype=np.float32)[codes], codes[:, None] > 1) for codes in CODES]
    modules, expected = build(), build()
    mine = [stage for stage, rank in order.rank_of.items() if rank == RANK]
    pipeline = Pipeline(COMM, order, {stage: TorchStage(modules[stage]) for stage in mine})
    pipeline(inputs.__getitem__, lambda number, y: (0.0, y))
    pipeline.close()
    for arrays in inputs:
        values = expected[0](tuple(map(torch.from_numpy, arrays)))
        for module in expected[1:]:
            values = module(*values)
        (values[0].square().sum() / 2).backward()
    for stage in mine:
        torch.testing.assert_close(*([each.grad for each in its[stage].parameters()] for its in (modules, expected)))


@pytest.mark.mpi(min_size=2)
@pytest.mark.usefixtures("world")
def test_a_stage_refuses_what_waits_for_autograd_to_write_its_gradients():
    layer = nn.Linear(2, 2)
    with pytest.raises(ArgumentError, match="DDP would never average"):
        TorchStage(nn.Sequential(nn.parallel.DistributedDataParallel(layer)))
    layer.bias.register_post_accumulate_grad_hook(print)
    with pytest.raises(ArgumentError, match="hook of bias"):
        TorchStage(layer)


@pytest.mark.parametrize("way", ["plain", "two calls", "accumulating", "idle rank", "rank 0 reads"])
def test_replicas_of_a_stage_clip_the_averaged_gradient(way):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    expected = copy.deepcopy(model)
    optimizer, reference = (torch.optim.SGD(each.parameters(), 0.1) for each in (model, expected))
    distributed = Distributed(COMM, model, optimizer)
    stages = {number: TorchStage(layer) for number, layer in enumerate(model)}
    pipeline = Pipeline(MPI.COMM_SELF, make("interleaved", 1, 2), stages)
    calls = 2 if way in ("two calls", "accumulating") else 1
    busy = max(1, SIZE - 1) if way == "idle rank" else SIZE
    for x in torch.randn(3, busy, calls, 2, 5, 4):
        optimizer.zero_grad()
        if busy > RANK:
            for call, batches in enumerate(x[RANK].numpy()):
                with distributed.accumulating() if way == "accumulating" and call == 0 else nullcontext():
                    pipeline(batches.__getitem__, lambda _, y: (0.0, 2 * y))
            if way == "rank 0 reads":
                COMM.bcast(model[0].bias.grad.sum() if RANK == 0 else None)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        reference.zero_grad()
        (expected(x).square().sum() / SIZE).backward()
        nn.utils.clip_grad_norm_(expected.parameters(), 1.0)
        reference.step()
    pipeline.close()
    distributed.close()
    torch.testing.assert_close(model.state_dict(), expected.state_dict())
