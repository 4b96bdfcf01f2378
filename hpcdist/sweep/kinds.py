"""Keep plain messages and the engine apart, because the same algorithm takes different times in the two."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from hpcdist.algorithms.custom import COMPILED, EXPLICIT, is_explicit
from hpcdist.collectives.choose.choice import LIBRARIES
from hpcdist.sweep.record import Timed, of_library

ENGINE = "engine"
PLAIN = "plain"
LIBRARY = "library"
WHERE = {ENGINE: "on the engine", PLAIN: "in plain messages"}
CAPTION = "Plain code and the engine are no equal rivals: only the engine runs in C, and sends segments between hosts"
REPEAT = re.compile(r"#\d+\Z")  # ends a name that a training study has twice


def kind_of(name: str) -> str:
    """Return `ENGINE`, `PLAIN` or `LIBRARY` for an algorithm of a sweep or of a training study."""
    if of_library(name) or REPEAT.sub("", name) in LIBRARIES:
        return LIBRARY
    return PLAIN if is_explicit(name) else ENGINE


def by_kind(results: Sequence[Timed]) -> dict[str, list[Timed]]:
    """Return the rivals of each kind, the engine first. The libraries are the baselines in each group."""
    present = {kind_of(result.algorithm) for result in results}
    kinds = [kind for kind in WHERE if kind in present] or [ENGINE]
    return {kind: [result for result in results if kind_of(result.algorithm) in (kind, LIBRARY)] for kind in kinds}


def mark(name: str, names: Collection[str]) -> str:
    """Return the suffix of a label that shows the kind of `name`, if any of `names` is plain code."""
    return f" ({kind_of(name)})" if kind_of(name) != LIBRARY and any(map(is_explicit, names)) else ""


def explanation(names: Collection[str]) -> str:
    """Return why the kinds differ, and how to run the plain code on the engine. Return "" unless `names` has both."""
    if not {ENGINE, PLAIN} <= {*map(kind_of, names)}:
        return ""
    twins = dict.fromkeys(REPEAT.sub("", name).replace(EXPLICIT, COMPILED, 1) for name in names if is_explicit(name))
    return (
        "Each kind is ranked by itself. The engine runs plans in C, and between hosts sends segments below MPI's eager "
        f"limit; plain code sends whole messages from Python. To run its all-reduce on the engine: {', '.join(twins)}"
    )
