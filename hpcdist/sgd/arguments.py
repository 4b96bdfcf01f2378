"""Validate the arguments of a `DistributedOptimizer` on all ranks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from numbers import Integral, Real
from typing import Annotated, Any

import numpy as np
from mpi4py import MPI

from hpcdist.algorithms.table import canonical_name, refusal_of
from hpcdist.algorithms.uses import Use
from hpcdist.checkpoint.nested import is_tensor
from hpcdist.device import accelerator_of
from hpcdist.device.buffers import address_of
from hpcdist.device.overlaps import tied_pairs
from hpcdist.errors import ArgumentError
from hpcdist.mpi.collective_errors import agree, agree_on
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.layers import LayerRange, is_on_gpu
from hpcdist.optim.optimizer import Array
from hpcdist.optim.policy import NOISE_SCALE_POLICY, POLICIES
from hpcdist.optim.precision import TYPES
from hpcdist.sgd import tree
from hpcdist.sgd.reduction import methods
from hpcdist.sgd.sampler import DistributedSampler, total_steps
from hpcdist.sgd.setting_warnings import (
    codec_warnings,
    momentum_warnings,
    problem_with_codec,
    problem_with_vectors,
)
from hpcdist.util.ranges import Natural, finite, one_of, violations

Finite = Annotated[float, finite()]
KINDS = {
    **dict.fromkeys(("optimizer", "schedule", "precision", "codec"), str),
    **dict.fromkeys(("learning_rate", "weight_decay", "clip", "loss_scale"), Real),
    **dict.fromkeys(("warmup", "bucket_bytes"), Integral),
}
WORDS = {str: "a string", Real: "a number", Integral: "an integer"}
_ADAM = ("betas", "epsilon")
HYPERPARAMETERS = {
    "sgd": ("momentum",),
    "momentum": ("momentum",),
    "nesterov": ("momentum",),
    "lars": ("momentum", "trust"),
    "lamb": _ADAM,
    "adam": _ADAM,
    "adamw": _ADAM,
    "rmsprop": ("momentum", "smoothing", "epsilon"),
}


@dataclass(frozen=True)
class Settings:
    """The arguments of a `DistributedOptimizer` that must be equal on all ranks."""

    optimizer: Annotated[str, one_of(OPTIMIZERS)]
    learning_rate: Finite
    schedule: Annotated[str, one_of(POLICIES)]
    warmup: Natural
    weight_decay: Finite
    clip: Finite
    precision: Annotated[str, one_of(TYPES)]
    loss_scale: Finite
    codec: str
    shard: bool
    algorithm: Any
    bucket_bytes: Natural
    hyperparameters: dict[str, Any]


def checked_arrays(comm: MPI.Intracomm, parameters: Any, settings: Settings, sampler: Any) -> dict[str, Array]:
    """Return the parameters by name. Raise `ArgumentError` on all ranks unless the arguments are valid and equal."""
    leaves = [(name, leaf) for name, leaf in tree.leaves_of(parameters) if leaf is not None]
    arrays = {name: as_array(leaf) for name, leaf in leaves}
    # Only the first problem is taken, because each check assumes that the earlier ones have passed.
    problems = chain(_problems_with_parameters(parameters, leaves), _problems_with_settings(arrays, settings, sampler))
    problem = next(problems, "")
    agree(comm, not problem, problem, ArgumentError)
    layout = [f"{name} {array.dtype}{list(array.shape)}" for name, array in arrays.items()]
    on_gpu = any(map(is_on_gpu, arrays.values()))
    agree_on(comm, {"the number of parameters": len(layout), "whether they are on a GPU": on_gpu}, ArgumentError)
    entries = {f"parameter {number}": text for number, text in enumerate(layout)}
    agree_on(comm, {**entries, **vars(settings), "whether there is a sampler": sampler is not None}, ArgumentError)
    return arrays


def problem_with_new_run(settings: Settings, layers: Sequence[LayerRange], sampler: DistributedSampler | None) -> str:
    """Return why a run would be trained without a setting that it names, or "". A stored run may continue."""
    if problem := problem_with_vectors(settings.optimizer, settings.weight_decay, layers):
        return problem
    return "" if sampler is None else problem_with_codec(settings.codec, settings.warmup, total_steps(sampler))


def setting_warnings(
    settings: Settings, layers: Sequence[LayerRange], sampler: DistributedSampler | None, ranks: int
) -> Iterator[str]:
    """Yield a warning for each valid setting that has no effect, or another than it names."""
    given = settings.hyperparameters
    momentum = given["betas"][0] if "betas" in given else given.get("momentum")
    yield from momentum_warnings(settings.optimizer, momentum, settings.schedule, settings.codec)
    if problem := problem_with_new_run(settings, layers, sampler):
        yield f"warning: {problem}"
    steps = None if sampler is None else total_steps(sampler)
    if steps is not None and settings.warmup >= steps:
        yield f"warning: the warm-up of {settings.warmup} steps covers the whole run of {steps}"
    if settings.schedule == NOISE_SCALE_POLICY and ranks == 1:
        yield f"warning: the schedule {NOISE_SCALE_POLICY} has no effect on one rank"
    if settings.codec:
        yield from codec_warnings(settings.codec, ranks)


def as_array(leaf: Any) -> Any:
    """Return a number, or an array of a library such as JAX, as a NumPy array. Anything else stays as it is."""
    if isinstance(leaf, np.ndarray) or accelerator_of(leaf) or is_tensor(leaf):
        return leaf
    if isinstance(leaf, float) or hasattr(leaf, "__array__"):
        with suppress(TypeError, ValueError, RuntimeError):  # such as a tracer's; the checks then name its type
            return np.asarray(leaf)
    return leaf


def _problems_with_parameters(parameters: Any, leaves: list[tuple[str, Any]]) -> Iterator[str]:
    if not (tree.is_branch(parameters) and leaves):
        yield f"parameters must be a dict or list with at least one array, got {parameters!r:.60}"
    first, first_leaf = leaves[0]
    irreplaceable = tree.irreplaceable(parameters)
    names: set[str] = set()
    owners: dict[int, str] = {}  # by address
    for name, leaf in leaves:
        array = as_array(leaf)
        if name in names:
            yield f"two parameters have the name {name!r}"
        elif not (type(array) is np.ndarray or accelerator_of(array)):
            advice = "; for PyTorch, use DDP or hpcdist.adapters.torch.Distributed" if is_tensor(array) else ""
            yield f"{name!r} must be a NumPy or CuPy array, got {type(array).__name__}{advice}"
        elif array.dtype not in (np.float32, np.float64):
            yield f"{name!r} must be float32 or float64, got {array.dtype}; `precision` selects half precision"
        elif accelerator_of(array) is not accelerator_of(first_leaf):
            yield f"all parameters must be on one device, but {first!r} and {name!r} are not"
        elif array is not leaf:
            if name in irreplaceable:
                yield f"{name!r} can neither be written to nor replaced; put the parameters into a dict or a list"
        elif not getattr(array.flags, "writeable", True):
            yield f"{name!r} is read-only; pass a copy"
        elif array.size and (owner := owners.setdefault(address_of(array), name)) != name:
            yield f"{owner!r} and {name!r} are the same array; pass it once, with the sum of its gradients"
        names.add(name)
    writable = {name: leaf for name, leaf in leaves if as_array(leaf) is leaf}
    for one, other in tied_pairs(writable):
        yield (
            f"{one!r} and {other!r} overlap. To tie them, pass the whole once, with the sum of the gradients; to train "
            f"them apart, pass a .copy() of {other!r}"
        )


def _problems_with_settings(parameters: Mapping[str, Array], settings: Settings, sampler: Any) -> Iterator[str]:
    for name, kind in KINDS.items():
        if not isinstance(value := getattr(settings, name), kind):
            yield f"{name} must be {WORDS[kind]}, got {value!r:.60}"
    for name, rule in violations(settings):
        yield f"{name} must be {rule}, got {getattr(settings, name)!r:.60}"
    allowed = HYPERPARAMETERS[settings.optimizer]
    for name, value in settings.hyperparameters.items():
        if name not in allowed:
            yield f"there is no argument {name!r}; the hyperparameters of {settings.optimizer} are {', '.join(allowed)}"
        elif not _is_hyperparameter(name, value):
            expected = "two numbers" if name == "betas" else "a number"
            yield f"{name} must be {expected} in [0, 1), got {value!r:.60}"
    if not isinstance(sampler, DistributedSampler | None):
        yield f"sampler must be a DistributedSampler, got {type(sampler).__name__}"
    if sampler is None and settings.schedule != "constant":
        yield f"the schedule {settings.schedule!r} needs a sampler; or pass a function of the step as learning_rate"
    if settings.codec:
        try:
            methods.check(settings.codec)
        except ValueError as error:
            yield str(error)
        if settings.shard:
            yield "codec cannot be combined with shard; remove one of the two"
    algorithm = canonical_name(str(settings.algorithm))
    for name, use in (("codec", Use.COMPRESSION), ("shard", Use.SHARDING)):
        if getattr(settings, name) and (refusal := refusal_of(algorithm, use, name)):
            yield refusal
    has_float64 = any(array.dtype == np.float64 for array in parameters.values())
    if has_float64 and (settings.codec or settings.precision != "float32"):
        yield "a codec and half precision need float32 parameters, got float64"
    if settings.loss_scale and settings.precision == "float32":
        yield "loss_scale requires the precision float16 or bfloat16"


def _is_hyperparameter(name: str, value: Any) -> bool:
    try:
        numbers = np.asarray(value)
    except (TypeError, ValueError, RuntimeError):  # such as a ragged sequence, or an array on a GPU
        return False
    shape = (2,) if name == "betas" else ()
    if numbers.dtype.kind not in "iuf" or numbers.shape != shape:
        return False
    if name in ("epsilon", "trust"):  # these have no upper limit
        return bool((numbers >= 0).all())
    return bool(((numbers >= 0) & (numbers < 1)).all())


def problem_with_gradient(name: str, gradient: Any, buffer: Array) -> str:
    """Return why the gradient of the parameter `name` cannot be copied to `buffer`, or ""."""
    if not isinstance(gradient, type(buffer)):
        expected, got = [f"{type(array).__module__}.{type(array).__name__}" for array in (buffer, gradient)]
        return f"the gradient of {name!r} must be a {expected}, got {got}"
    if gradient.shape != buffer.shape:
        return f"the gradient of {name!r} must have the shape {buffer.shape}, got {gradient.shape}"
    if gradient.dtype.kind not in "fiu" and gradient.dtype != TYPES["bfloat16"]:
        return f"the gradient of {name!r} must be real, got {gradient.dtype}"
    return ""
