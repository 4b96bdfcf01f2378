"""Deprecation warnings, and aliases for renamed class members and arguments."""

from __future__ import annotations

import inspect
import os
import sys
import warnings
from collections.abc import Callable
from functools import wraps
from pkgutil import resolve_name
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])

_FOLDER = os.path.dirname(__file__)


class HpcdistDeprecationWarning(DeprecationWarning):
    """A name, flag or value from an earlier release was used. The command line shows these warnings by default."""


def warn_deprecated(old: str, new: str, *, callers: int = 0) -> None:
    """Warn that `old` is deprecated and that `new` replaces it.

    The warning is attributed to the first stack frame outside `hpcdist.compat`. By default, Python shows a
    `DeprecationWarning` only if it is attributed to the user's script.

    Args:
        old: The deprecated name, as the user wrote it.
        new: The replacement.
        callers: Number of further stack frames to skip. Pass 1 if the calling function is itself the deprecated alias.
    """
    level, frame = 1, sys._getframe()
    while frame.f_back and (frame.f_code.co_filename.startswith(_FOLDER) or _is_import_frame(frame.f_code.co_filename)):
        level += not _is_import_frame(frame.f_code.co_filename)  # `warnings` skips the import system by itself
        frame = frame.f_back
    warnings.warn(f"{old} is deprecated; use {new}", HpcdistDeprecationWarning, stacklevel=level + callers)


def show_deprecations() -> None:
    """Print hpcdist's deprecation warnings once, on rank 0 only, unless the user has set warning options.

    The command-line tools call this. Their warnings are attributed to hpcdist's own code, so Python would otherwise
    hide them.
    """
    first_rank = all(os.environ.get(name, "0") == "0" for name in ("PMIX_RANK", "PMI_RANK"))
    if first_rank and not sys.warnoptions:
        warnings.simplefilter("once", HpcdistDeprecationWarning)


def _is_import_frame(filename: str) -> bool:
    return "importlib" in filename and "_bootstrap" in filename


def renamed_arguments(**new_names: str) -> Callable[[F], F]:
    """Return a decorator that lets a function accept deprecated argument names, given as `old_name="new_name"`."""

    def decorate(function: F) -> F:
        @wraps(function)
        def wrapper(*arguments: Any, **keywords: Any) -> Any:
            for old in new_names.keys() & keywords.keys():
                warn_deprecated(f"the argument {old} of {function.__qualname__}", new_names[old])
                keywords[new_names[old]] = keywords.pop(old)
            return function(*arguments, **keywords)

        signature = inspect.signature(function)
        parameters = list(signature.parameters.values())
        if all(parameter.kind is not parameter.VAR_KEYWORD for parameter in parameters):
            parameters.append(inspect.Parameter("deprecated", inspect.Parameter.VAR_KEYWORD))
        vars(wrapper)["__signature__"] = signature.replace(parameters=parameters)
        return cast(F, wrapper)

    return decorate


class Renamed:
    """Class attribute that forwards the old name of a method or attribute to its new name.

    A method that has become a function of the instance is named with its module.

    Example:
        class Client:
            def new_client(self): ...

            another = Renamed("new_client")
    """

    def __init__(self, new: str) -> None:
        self._new = new

    def __set_name__(self, owner: type, name: str) -> None:
        self._names = f"{owner.__name__}.{name}", self._new if "." in self._new else f"{owner.__name__}.{self._new}"

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is None:  # no warning, so that `inspect` and `help` can list the class
            return resolve_name(self._new) if "." in self._new else getattr(owner, self._new, self)
        warn_deprecated(*self._names)
        return resolve_name(self._new).__get__(instance) if "." in self._new else getattr(instance, self._new)
