"""Check the PyTorch module that a user's function returns, choose its dtype, and make a `TorchModel` of it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from hpcdist.adapters.losses import Criterion
from hpcdist.adapters.torch_model import TorchModel
from hpcdist.adapters.torch_trial import SAMPLES, Findings, Trial, uncompiled
from hpcdist.data.dataset import Dataset

FULL_PRECISION = {torch.float32, torch.float64}
HALF_PRECISION = {torch.float16, torch.bfloat16}
_initial_values = WeakIdKeyDictionary()  # of the tensors that outlive a call of the user's function


class TrialError(ValueError):
    """The module or its loss fails on the samples. The cause is the exception that they raised."""


def load_model(
    function: Callable[[], nn.Module],
    first: nn.Module,
    loss: str,
    data: Dataset,
    batches: tuple[int, int],
    cast: str | None,
    widens_frozen: bool,
) -> TorchModel:
    """Try a module on the data, and return a model of a new one.

    The module keeps its dtypes if it can be trained in them. Otherwise it is converted to float32, with a warning.

    Args:
        function: Creates the module, with the same values at every call.
        first: A result of `function`.
        loss: The name of the loss.
        data: The data set.
        batches: The sizes of the global batch and of a micro-batch.
        cast: None to keep float64, "" to convert to float32 as the user asked, or the setting that needs float32.
        widens_frozen: Whether frozen weights or buffers in half precision are a reason to convert it.

    Raises:
        ValueError: The module has no trained parameters, or has some that are not supported.
        TrialError: It fails on the samples.
    """
    _check(first)
    module, criterion = function(), Criterion(loss)
    for each in {*_tensors(first)} & {*_tensors(module)}:  # such as a global variable, which a trial must not spoil
        if each not in _initial_values:
            _initial_values[each] = each.detach().clone()
    real = {each.dtype for each in _tensors(_reset(first)) if each.is_floating_point()}
    reason = _reason_to_convert(first, real, cast, widens_frozen)

    def prepared(made: nn.Module) -> nn.Module:
        made = _reset(
            made if uncompiled(made).training else made.train()
        )  # submodules that it set to evaluation stay so
        return made.float() if reason or cast == "" else made

    while True:
        try:
            findings = _try(uncompiled(prepared(first)), criterion, data, batches)
            break
        except Exception as error:
            if reason or cast == "" or real == {torch.float32}:
                raise TrialError from error
            reason = "it fails in its own dtypes"
    if reason and cast != "":
        found = ", ".join(sorted(str(each).removeprefix("torch.") for each in real))
        findings.notes.append(f"warning: the module ({found}) is converted to float32, because {reason}")
    return TorchModel(lambda: prepared(function()), prepared(module), criterion, findings)


def _try(module: nn.Module, criterion: Criterion, data: Dataset, batches: tuple[int, int]) -> Findings:
    """Try the module on a few samples or, since it may need a certain number of them, on a micro-batch."""
    batch, micro_batch = batches
    modes = [(each, each.training) for each in module.modules()]
    errors = []
    for samples in dict.fromkeys([min(SAMPLES, batch), micro_batch]):
        try:
            return Trial(module, criterion, data, samples).run()
        except Exception as error:
            errors.append(error)
        finally:
            module.train()
            for each, mode in modes:
                each.training = mode
    raise errors[0]


def _tensors(module: nn.Module) -> Iterator[Tensor]:
    return chain(module.parameters(), module.buffers())


def _reset(module: nn.Module) -> nn.Module:
    for each in _tensors(module):
        if each in _initial_values:
            each.data = _initial_values[each].clone()
    return module


def _reason_to_convert(module: nn.Module, real: set[torch.dtype], cast: str | None, widens_frozen: bool) -> str:
    trained = {each.dtype for each in module.parameters() if each.requires_grad}
    if not (real if widens_frozen else trained) <= FULL_PRECISION or not real <= {*FULL_PRECISION, *HALF_PRECISION}:
        return "the optimizer needs full precision; --precision sets the dtype of the computation"
    if len(trained) > 1:
        return "its trained parameters must have one dtype"
    return f"{cast} needs that" if cast and torch.float64 in trained else ""


def _check(module: nn.Module) -> None:
    for name, each in module.named_parameters():
        if nn.parameter.is_lazy(each):
            raise ValueError(f"{name} is not initialized; call the module once on a sample before you return it")
        if each.is_complex() or not each.is_cpu:
            raise ValueError(f"parameters must be real and on the CPU, but {name} is {each.dtype} on {each.device}")
    if not any(each.requires_grad for each in module.parameters()):
        raise ValueError("the module has no parameters to train")
