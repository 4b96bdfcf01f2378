"""User-defined all-reduce algorithms: registered by name, loaded from a file, or passed as a `Schedule`.

A user's function takes the number of ranks, and optionally the node of each rank, and returns a `Schedule`, which is
verified before it runs. Ranks compare the name plus a digest of the transfers ("mine@1f3a..."), so they detect
differing definitions.
"""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import wraps
from numbers import Integral
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import xxhash

from hpcdist.schedule.ir import Schedule, Step, all_columns
from hpcdist.util.paths import named_file
from hpcdist.util.user_code import describe_failure, load_function, names_code

if TYPE_CHECKING:
    from hpcdist.algorithms.mistakes import CodePlace

ScheduleFactory = Callable[..., Schedule]
F = TypeVar("F", bound=Callable[..., Any])  # a `ScheduleFactory`, or a function of (comm, buffer)
FILE = ".py:"  # separator in FILE.py:FUNCTION
EXPLICIT = "explicit:"  # precedes code that calls MPI itself: that of `hpcdist.explicit`, or a user's FILE.py:FUNCTION
COMPILED = "compiled:"  # precedes such code, if its steps are to run on the engine
MAIN = ("ring", "halving_doubling", "binary_blocks")
EXPLICIT_MAIN = tuple(EXPLICIT + name for name in MAIN)
ONLY_WHERE = (
    "runs only in hpcdist sweep, hpcdist train and DistributedOptimizer; elsewhere, call the function itself. "
    "Plans and hpcdist simulate take it with compiled: in place of explicit:"
)
ONLY_PLANS = "is compiled for one length, so use it in hpcdist.plan, a sweep or training"
ALLOW_CODE = "HPCDIST_ALLOW_CODE"  # comma-separated FILE.py:FUNCTION names that selection tables may use
KEPT = 256  # maximum number of cached schedules
SUPPORTS = "hpcdist_supports"  # the attribute in which `supports` stores a function's rank counts

_registered: dict[str, ScheduleFactory] = {}
_given: set[str] = set()  # the FILE.py:FUNCTION names that the user has given in this process, as `absolute` has them
_kept: dict[str, Schedule | ValueError] = {}  # keyed by "name@digest"; holds the error for a rejected schedule


def add(name: str, function: ScheduleFactory) -> None:
    """Register `function` as the all-reduce algorithm `name`; see `hpcdist.register`."""
    if not re.fullmatch(r"[A-Za-z_]\w*", name):
        raise ValueError(f"an algorithm name must be an identifier (letters, digits and _), got {name!r}")
    if not callable(function):
        raise TypeError(f"an algorithm must be a function from a number of ranks to a Schedule, not {function!r:.60}")
    _registered[name] = function


def supports(ranks: Collection[int] | Callable[[int], bool]) -> Callable[[F], F]:
    """Return a decorator that declares the numbers of ranks for which a custom algorithm exists.

    It decorates a function that returns a schedule, or one of (comm, buffer). `hpcdist verify` and studies skip the
    other rank counts, and plans and training refuse them without calling the function.

    Args:
        ranks: The rank counts, such as `[4, 8]` or `range(2, 17)`, or a function that returns whether it supports one.

    Raises:
        TypeError: If `ranks` is neither a function nor a collection of integers.
    """
    is_list = isinstance(ranks, Collection) and (
        isinstance(ranks, range) or all(isinstance(size, Integral) for size in ranks)
    )
    if not (is_list or callable(ranks)):
        raise TypeError(f"supports takes rank counts, such as [4, 8], or a function of one, got {ranks!r:.60}")

    def decorate(function: F) -> F:
        if not callable(function):
            raise TypeError("supports needs the rank counts as its argument, as in @supports([4, 8])")

        @wraps(function)
        def declared(*arguments: Any, **named: Any) -> Any:
            return function(*arguments, **named)

        setattr(declared, SUPPORTS, ranks)
        return cast("F", declared)

    if callable(ranks):  # after a bare @supports, this is the algorithm, whose line the error above should name
        vars(decorate)["__wrapped__"] = ranks
    return decorate


def is_supported(algorithm: str | Callable[..., Any], size: int) -> bool:
    """Return False if a user's function declares its rank counts with `supports`, and `size` is not among them.

    Args:
        algorithm: The function, or the name of an algorithm that is a schedule.
        size: Number of ranks.

    Raises:
        ValueError: If the algorithm cannot be loaded, or its declaration fails.
    """
    from hpcdist.algorithms.mistakes import CodePlace

    if isinstance(algorithm, str):
        name = without_digest(algorithm)
        ranks = getattr(function_of(name), SUPPORTS, None) if is_custom(algorithm) else None
    else:
        name = getattr(algorithm, "__name__", "the function")
        ranks = getattr(algorithm, SUPPORTS, None)
    if not callable(ranks):
        return ranks is None or size in ranks
    with CodePlace(f"{name} for {size} rank{'s' * (size != 1)}").at(ranks).running():
        return bool(ranks(size))


def source_of(name: str, size: int) -> CodePlace:
    """Return the place where the user-defined algorithm `name` is defined, for errors about `size` ranks."""
    from hpcdist.algorithms.mistakes import CodePlace

    base = without_digest(name)
    return CodePlace(f"{base} for {size} rank{'s' * (size != 1)}").at(function_of(base))


def is_custom(name: str) -> bool:
    """Return whether `name` refers to a user-defined algorithm."""
    return not is_compiled(name) and (name in _registered or FILE in name or "@" in name)


def is_explicit(name: object) -> bool:
    """Return whether the algorithm `name` is code that calls MPI itself, and not a schedule."""
    return isinstance(name, str) and name.startswith(EXPLICIT)


def is_compiled(name: object) -> bool:
    """Return whether the algorithm `name` is the schedule that is compiled from explicit code."""
    return isinstance(name, str) and name.startswith(COMPILED)


def is_code(name: object) -> bool:
    """Return whether the algorithm `name` is explicit or compiled code."""
    return is_explicit(name) or is_compiled(name)


def as_explicit(name: str) -> str:
    """Return the name of the explicit code that `name` compiles, and any other name as it is."""
    return EXPLICIT + name.removeprefix(COMPILED) if is_compiled(name) else name


def is_own_function(name: str) -> bool:
    """Return whether `name` is a user's function of (comm, buffer)."""
    return is_explicit(name) and name not in EXPLICIT_MAIN


def check_explicit(name: str) -> str:
    """Return the name of explicit or compiled code, or raise `ValueError` if it is malformed. No file is opened."""
    prefix = COMPILED if is_compiled(name) else EXPLICIT
    if not (name.removeprefix(prefix) in MAIN or names_code(name)):
        choices = ", ".join(prefix + each for each in (*MAIN, "FILE.py:FUNCTION"))
        raise ValueError(f"unknown algorithm {name!r}; choose from {choices}.")
    return name


def without_digest(name: str) -> str:
    """Return an algorithm name without its "@digest" suffix, the hash of its schedule. An "@" in a path is kept."""
    return re.sub(r"@\w*\Z", "", name)


def absolute(name: str, directory: str | os.PathLike[str] = "") -> str:
    """Return FILE.py:FUNCTION with FILE as an absolute path, starting from `directory`. Other names are unchanged."""
    file, _, function = name.rpartition(":")
    if not names_code(name):
        return name
    path = named_file(Path(directory, file))
    return f"{Path(os.path.realpath(path.parent), path.name)}:{function}"  # a link's target may not end in .py


def is_defined(name: str) -> bool:
    """Return whether `name` is a registered algorithm, or FILE.py:FUNCTION of a file that exists. Nothing is run."""
    file = name.rpartition(":")[0]
    return without_digest(name) in _registered or (names_code(name) and os.path.isfile(named_file(file)))


def allow(name: str) -> None:
    """Allow selection tables to use the algorithm `name` in this process. The file is not executed yet.

    Args:
        name: "FILE.py:FUNCTION". A relative path starts at the current working directory.

    Raises:
        ValueError: If `name` does not have this form.
    """
    if not names_code(name):
        raise ValueError(f"only a name of the form FILE.py:FUNCTION needs to be allowed, got {name!r}")
    _given.add(absolute(without_digest(name)))


def is_allowed(name: str) -> bool:
    """Return whether an algorithm name that was read from a data file, such as a selection table, may be used.

    A name of the form FILE.py:FUNCTION executes code, so the user must have approved it: by using it as an algorithm,
    by passing it to `allow`, or by listing it in HPCDIST_ALLOW_CODE. All other names are allowed. Permission is for
    one file, and not for files of the same name in other directories.
    """
    listed = (absolute(without_digest(entry.strip())) for entry in os.environ.get(ALLOW_CODE, "").split(","))
    return not names_code(name) or absolute(without_digest(name)) in {*_given, *listed}


def function_of(name: str) -> ScheduleFactory:
    """Return the user's function that builds the schedules of algorithm `name`, registered or "FILE.py:FUNCTION".

    This executes the file, so a name from a data file must pass `is_allowed` first.

    Raises:
        ValueError: If the file cannot be read or executed, or does not define the function.
    """
    if name in _registered:
        return _registered[name]
    if is_explicit(name):
        raise ValueError(f"{name} {ONLY_WHERE}")
    if not names_code(name):
        raise ValueError(f"{name!r} is neither a registered algorithm nor of the form FILE.py:FUNCTION")
    allow(name)
    try:
        return load_function(name)
    except SystemExit as error:
        raise ValueError(f"{name} cannot be run: {describe_failure(error, name)}") from error


def make(name: str, size: int, topology: Sequence[int] | None) -> Schedule:
    """Build the schedule of the user-defined algorithm `name` for `size` ranks.

    The schedule must be declared as an all-reduce on `size` ranks. Its transfers are not verified here.

    Raises:
        ValueError: If the function does not support `size`, fails or returns an unsuitable schedule, or if the hash of
            the schedule differs from an "@digest" suffix of `name`.
    """
    from hpcdist.algorithms.mistakes import guarded

    base = without_digest(name)
    digest = name[len(base) + 1 :]
    if digest and name in _kept:
        outcome = _kept[name]
        if isinstance(outcome, ValueError):
            raise outcome
        return outcome
    function, source = function_of(base), source_of(base, size)
    if not is_supported(base, size):
        ranks = getattr(function, SUPPORTS)
        declared = "" if callable(ranks) else f"; it declares {ranks!r:.100}"
        raise source.error(f"the algorithm does not support this number of ranks{declared}")
    with source.running():
        takes_topology = _takes_topology(function)
        try:
            schedule = function(size, topology) if takes_topology else function(size)
        except AttributeError as error:
            if takes_topology and (error.obj is size or error.obj is topology):
                error.args = (f"{error}; name a function of (comm, buffer) as {EXPLICIT}{base}",)
            raise
    schedule = replace(guarded(schedule, size, source), name=base)
    if digest and digest != digest_of(schedule):
        raise ValueError(
            f"{base} does not match the expected schedule: its digest is {digest_of(schedule)}, not {digest}; "
            "the definition of the algorithm has changed"
        )
    return schedule


def _takes_topology(function: ScheduleFactory) -> bool:
    """Return whether `function` has several parameters, and room for a second positional argument."""
    kinds = [parameter.kind for parameter in inspect.signature(function).parameters.values()]
    if inspect.Parameter.VAR_POSITIONAL in kinds:
        return len(kinds) > 1
    return len(kinds) > 1 and kinds[1] not in (inspect.Parameter.KEYWORD_ONLY, inspect.Parameter.VAR_KEYWORD)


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
    from hpcdist.algorithms.mistakes import CodePlace, guarded, verify_guarded

    given = isinstance(algorithm, Schedule)
    name = str(algorithm.name if given else algorithm)
    try:
        source = CodePlace(name)
        schedule = guarded(algorithm, size, source) if given else make(name, size, topology)
        is_named = not given and name == without_digest(name)
        source = source_of(name, size) if is_named else source
        name = f"{without_digest(name)}@{digest_of(schedule)}"
        if not isinstance(_kept.get(name), Schedule):
            verify_guarded(schedule, source)
            _keep(name, replace(schedule, steps=[*map(_as_verified, schedule.steps)]))
    except ValueError as error:
        name = name if name != without_digest(name) else f"{name}@none"
        _keep(name, error)
    return name


def verified(name: str, size: int, topology: Sequence[int] | None) -> Schedule:
    """Build and verify the schedule of the user-defined algorithm `name`. Raise `ValueError` if it is invalid."""
    return make(settled(name, size, topology), size, topology)


def _as_verified(step: Step) -> Step:
    """Return a step in which every rank finds its transfers among all, which the verifier has seen at any size."""
    return step if step.is_local else replace(step, make=lambda rank: step.rows())


def _keep(name: str, outcome: Schedule | ValueError) -> None:
    if len(_kept) >= KEPT:
        del _kept[next(iter(_kept))]
    _kept[name] = outcome


def digest_of(schedule: Schedule) -> str:
    """Return a hash of all transfers of a schedule, which is equal on ranks that have the same schedule."""
    digest = xxhash.xxh64(f"{schedule.size} {schedule.chunks}".encode())
    for step in schedule.steps:
        rows = step.rows()
        digest.update(str(len(rows)).encode())
        for column in all_columns(rows):
            digest.update(column.tobytes())
    return digest.hexdigest()
