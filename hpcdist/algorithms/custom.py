"""User-defined all-reduce algorithms: registered by name, loaded from a file, or passed as a `Schedule`.

A user's function takes the number of ranks, and optionally the node of each rank, and returns a `Schedule`, which is
verified before it runs. Ranks compare the name plus a digest of the transfers ("mine@1f3a..."), so they detect
differing definitions.
"""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import xxhash

from hpcdist.schedule.ir import ALLREDUCE, Schedule
from hpcdist.schedule.verify import verify
from hpcdist.util.user_code import describe_error, load_function, names_code

ScheduleFactory = Callable[..., Schedule]
FILE = ".py:"  # separator in FILE.py:FUNCTION
ALLOW_CODE = "HPCDIST_ALLOW_CODE"  # comma-separated FILE.py:FUNCTION names that selection tables may use
KEPT = 256  # maximum number of cached schedules

_registered: dict[str, ScheduleFactory] = {}
_given: set[str] = set()  # the FILE.py:FUNCTION names that the user has given in this process
_kept: dict[str, Schedule | ValueError] = {}  # keyed by "name@digest"; holds the error for a rejected schedule


def add(name: str, function: ScheduleFactory) -> None:
    """Register `function` as the all-reduce algorithm `name`; see `hpcdist.register`."""
    if not re.fullmatch(r"[A-Za-z_]\w*", name):
        raise ValueError(f"an algorithm name must be an identifier (letters, digits and _), got {name!r}")
    if not callable(function):
        raise TypeError(f"an algorithm must be a function from a number of ranks to a Schedule, not {function!r:.60}")
    _registered[name] = function


def is_custom(name: str) -> bool:
    """Return whether `name` refers to a user-defined algorithm."""
    return name in _registered or FILE in name or "@" in name


def without_digest(name: str) -> str:
    """Return an algorithm name without its "@digest" suffix, the hash of its schedule. An "@" in a path is kept."""
    return re.sub(r"@\w*\Z", "", name)


def allow(name: str) -> None:
    """Allow selection tables to use the algorithm `name` in this process. The file is not executed yet.

    Args:
        name: "FILE.py:FUNCTION", spelled as in the table.

    Raises:
        ValueError: If `name` does not have this form.
    """
    if not names_code(name):
        raise ValueError(f"only a name of the form FILE.py:FUNCTION needs to be allowed, got {name!r}")
    _given.add(without_digest(name))


def is_allowed(name: str) -> bool:
    """Return whether an algorithm name that was read from a data file, such as a selection table, may be used.

    A name of the form FILE.py:FUNCTION executes code, so the user must have approved it: by using it as an algorithm,
    by passing it to `allow`, or by listing it in HPCDIST_ALLOW_CODE. All other names are allowed.
    """
    listed = (without_digest(each.strip()) for each in os.environ.get(ALLOW_CODE, "").split(","))
    return not names_code(name) or without_digest(name) in {*_given, *listed}


def function_of(name: str) -> ScheduleFactory:
    """Return the user's function that builds the schedules of algorithm `name`, registered or "FILE.py:FUNCTION".

    This executes the file, so a name from a data file must pass `is_allowed` first.

    Raises:
        ValueError: If the file cannot be read or executed, or does not define the function.
    """
    if name in _registered:
        return _registered[name]
    if not names_code(name):
        raise ValueError(f"{name!r} is neither a registered algorithm nor of the form FILE.py:FUNCTION")
    allow(name)
    return load_function(name)


def make(name: str, size: int, topology: Sequence[int] | None) -> Schedule:
    """Build the schedule of the user-defined algorithm `name` for `size` ranks.

    The schedule must be declared as an all-reduce on `size` ranks. Its transfers are not verified here.

    Raises:
        ValueError: If the function fails, returns an unsuitable schedule, or the hash of the schedule differs from
            an "@digest" suffix of `name`.
    """
    base = without_digest(name)
    digest = name[len(base) + 1 :]
    if digest and name in _kept:
        found = _kept[name]
        if isinstance(found, ValueError):
            raise found
        return found
    function = function_of(base)
    try:
        takes = len(inspect.signature(function).parameters)
        schedule = function(size) if takes < 2 else function(size, topology)
    except Exception as error:
        code = inspect.unwrap(function)
        path = Path(inspect.getsourcefile(code) or "")
        raise ValueError(f"{base} for {size} ranks: {describe_error(error, path)}") from error
    schedule = replace(_checked(schedule, base, size), name=base)
    if digest and digest != digest_of(schedule):
        raise ValueError(
            f"{base} does not match the expected schedule: its digest is {digest_of(schedule)}, not {digest}; "
            "the definition of the algorithm has changed"
        )
    return schedule


def settled(algorithm: Any, size: int, topology: Sequence[int] | None) -> str:
    """Return the name that ranks compare to confirm that they use the same algorithm.

    A built-in name is returned unchanged. A user-defined algorithm is verified and cached, and its name gets the suffix
    "@digest", a hash of its schedule. If it is invalid, the error is cached instead, and `make` raises it later.

    Args:
        algorithm: An algorithm name or a `Schedule`.
        size: Number of ranks.
        topology: The node of each rank.
    """
    if not isinstance(algorithm, Schedule) and not is_custom(str(algorithm)):
        return str(algorithm)
    given = isinstance(algorithm, Schedule)
    name = algorithm.name if given else str(algorithm)
    try:
        schedule = _checked(algorithm, name, size) if given else make(name, size, topology)
        name = f"{without_digest(name)}@{digest_of(schedule)}"
        if not isinstance(_kept.get(name), Schedule):
            verify(schedule)
            _keep(name, schedule)
    except ValueError as error:
        name = name if name != without_digest(name) else f"{name}@none"
        _keep(name, error)
    return name


def _keep(name: str, found: Schedule | ValueError) -> None:
    if len(_kept) >= KEPT:
        del _kept[next(iter(_kept))]
    _kept[name] = found


def _checked(schedule: Any, name: str, size: int) -> Schedule:
    if not isinstance(schedule, Schedule):
        raise ValueError(f"{name} must return a Schedule, got {schedule!r:.60}")
    if schedule.size != size:
        raise ValueError(f"{name} is a schedule for {schedule.size} ranks, but {size} were requested")
    if schedule.contract != ALLREDUCE or schedule.input_chunks:
        raise ValueError(f"{name} must be an all-reduce schedule, got {schedule.contract.kind}")
    return schedule


def digest_of(schedule: Schedule) -> str:
    """Return a hash of all transfers of a schedule, which is equal on ranks that have the same schedule."""
    digest = xxhash.xxh64(f"{schedule.size} {schedule.chunks}".encode())
    for step in schedule.steps:
        rows = step.rows()
        digest.update(str(len(rows)).encode())
        for column in rows.columns:
            digest.update(column.tobytes())
    return digest.hexdigest()
