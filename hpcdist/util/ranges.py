"""Declare the valid values of a dataclass's fields with `msgspec.Meta`, and find the fields that violate them."""

from __future__ import annotations

import math
import operator
from collections.abc import Collection, Iterator
from dataclasses import MISSING
from functools import cache
from typing import Annotated, Any, get_origin, get_type_hints

from msgspec import Meta

Natural = Annotated[int, Meta(ge=0)]
Positive = Annotated[int, Meta(ge=1)]
NonNegative = Annotated[float, Meta(ge=0)]
Proportion = Annotated[float, Meta(ge=0, lt=1, description="at least 0 and below 1")]
_BOUNDS = {"ge": "at least", "gt": "above", "le": "at most", "lt": "below"}


def one_of(choices: Collection[str]) -> Meta:
    """Return the annotation of a field whose value must be in `choices`."""
    return Meta(description=f"one of {', '.join(choices)}", extra={"is_valid": choices.__contains__})


def finite(description: str = "a finite number of at least 0") -> Meta:
    """Return the annotation of a field whose value must be finite and at least 0."""
    return Meta(ge=0, description=description, extra={"is_valid": math.isfinite})


def violations(settings: Any) -> Iterator[tuple[str, str]]:
    """Yield the name of each invalid field of the dataclass `settings`, and a rule that completes "NAME must be ...".

    The rule is the `description` of the field's `Meta`, or else the bound that was violated. NaN violates every bound.
    A field's default is always valid, so it may be a sentinel such as -1. Unlike `msgspec.convert`, this function does
    not check types, so NumPy scalars are accepted.
    """
    kind: Any = type(settings)
    for name, meta in _annotations(kind).items():
        value = getattr(settings, name)
        if value != getattr(kind, name, MISSING) and (rule := _violated_rule(value, meta)):
            yield name, meta.description or rule


@cache
def _annotations(kind: Any) -> dict[str, Meta]:
    hints = get_type_hints(kind, include_extras=True)
    return {name: hint.__metadata__[0] for name, hint in hints.items() if get_origin(hint) is Annotated}


def _violated_rule(value: Any, meta: Meta) -> str:
    for comparison, text in _BOUNDS.items():
        if (bound := getattr(meta, comparison)) is not None and not getattr(operator, comparison)(value, bound):
            return f"{text} {bound:g}"
    return str(meta.description) if meta.extra and not meta.extra["is_valid"](value) else ""
