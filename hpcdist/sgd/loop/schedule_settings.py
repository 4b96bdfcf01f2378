"""Find the settings of learning-rate schedulers, which a restore overwrites."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sized
from functools import partial
from itertools import islice
from typing import Any

from hpcdist.sgd.loop.notes import diagnostic
from hpcdist.sgd.loop.objects import is_data
from hpcdist.sgd.loop.parts import Part

LENGTHS = ("T_max", "total_steps", "total_iters", "t_initial", "milestones", "_milestones")
NO_SETTINGS = (*LENGTHS, "last_epoch", "verbose")
CYCLES = ("total_size", "step_ratio")  # what CyclicLR makes of its arguments
MOST_SCHEDULERS = 1024  # wrappers may refer to each other


def _schedulers(parts: Mapping[str, Part]) -> Iterator[tuple[str, Any]]:
    """Yield the parts that may be schedulers and the schedulers within them, with their names."""
    pending = [(name, part.given) for name, part in parts.items() if not part.is_plain]
    for name, scheduler in islice(pending, MOST_SCHEDULERS):  # the list grows
        settings = getattr(scheduler, "__dict__", {})
        pending += [(f"{name}[{index}]", inner) for index, inner in enumerate(settings.get("_schedulers", ()))]
        if hasattr(settings.get("scheduler"), "state_dict"):  # in a wrapper such as Accelerate's
            pending.append((name, settings["scheduler"]))
        if settings:
            yield name, scheduler


@diagnostic("the schedules", dict)
def schedule_lengths(parts: Mapping[str, Part]) -> dict[str, str]:
    """Return the settings that depend on the length of the run, as texts by their descriptions."""
    lengths = {}
    for name, scheduler in _schedulers(parts):
        for key in filter(vars(scheduler).__contains__, LENGTHS):
            value = vars(scheduler)[key]
            lengths[f"{key} of {name}"] = str(sorted(value) if isinstance(value, dict) else value)
    return lengths


@diagnostic("the schedules", dict)
def schedule_arguments(parts: Mapping[str, Part]) -> dict[str, str]:
    """Return the other numbers and texts that the schedulers keep of their constructors' arguments, likewise."""
    arguments = {}
    for name, scheduler in _schedulers(parts):
        attributes = vars(scheduler)
        if "optimizer" not in attributes or hasattr(scheduler, "param_groups"):
            continue
        for key in (*inspect.signature(type(scheduler)).parameters, *CYCLES):
            if key not in NO_SETTINGS and isinstance(attributes.get(key), int | float | str):
                arguments[f"{key} of {name}"] = str(attributes[key])
        if phases := attributes.get("_schedule_phases"):  # of OneCycleLR
            arguments[f"pct_start of {name}"] = f"{(phases[0]['end_step'] + 1) / attributes['total_steps']:.6g}"
    return arguments


@diagnostic("the schedules", dict)
def function_counts(parts: Mapping[str, Part]) -> dict[str, int]:
    """Return the integers and the loaders' lengths that the functions of a `LambdaLR` read, by their descriptions."""
    counts: dict[str, int] = {}
    for name, scheduler in _schedulers(parts):
        for function in vars(scheduler).get("lr_lambdas", ()):
            for key, value in _read_by(function).items():
                if type(value) is int:
                    counts[f"{key} of {name}"] = value
                elif is_data(value) and isinstance(getattr(value, "dataset", None), Sized):
                    counts[f"len({key}) of {name}"] = len(value)
    return counts


def _read_by(function: Any) -> Mapping[str, Any]:
    if isinstance(function, partial):  # as in Transformers' schedules
        return function.keywords
    if not inspect.isfunction(function):
        return {}
    variables = inspect.getclosurevars(function)
    defaults = {name: each.default for name, each in inspect.signature(function).parameters.items()}
    return {**variables.globals, **variables.nonlocals, **defaults}
