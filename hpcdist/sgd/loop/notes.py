"""The messages of a run, and the guard that keeps its checks from harming the program."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Collection, Iterable
from functools import wraps
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from hpcdist.util.notes import log_once

if TYPE_CHECKING:
    from mpi4py import MPI

logger = logging.getLogger("hpcdist.sgd.loop.driver")

P = ParamSpec("P")
T = TypeVar("T")

Problems = dict[str, str]  # reasons to refuse, each with the name that accepts it in `Run(harmless=...)`
ANYWAY = "continue without mending this, although a resume may then differ from an uninterrupted run"


def diagnostic(subject: str, otherwise: Callable[[], Any]) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Decorate a check of the program's `subject`. If it fails, it warns once and returns `otherwise()`.

    The check must not communicate, because it may fail on only one rank.
    """

    def decorate(check: Callable[P, T]) -> Callable[P, T]:
        @wraps(check)
        def guarded(*arguments: P.args, **named: P.kwargs) -> T:
            try:
                return check(*arguments, **named)
            except Exception as error:
                log_once(logger, f"hpcdist: could not check {subject}, and continues: {error!r}", key=subject)
                return otherwise()

        return guarded

    return decorate


class RunNotes:
    """Logs each message once, on rank 0."""

    def __init__(self, rank: int) -> None:
        self._is_silent = rank > 0
        self._said: set[str] = set()

    def say(self, text: str) -> None:
        """Log `text`."""
        if not (self._is_silent or text in self._said):
            self._said.add(text)
            logger.warning("hpcdist: %s", text)

    def warn(self, *texts: str) -> None:
        """Log reasons why a resume may not be exact."""
        for text in texts:
            self.say(f"warning: {text}")


def unlisted(comm: MPI.Intracomm, problems: Problems, harmless: Collection[str]) -> Problems:
    """Return the problems of all ranks that are not listed as harmless. Collective."""
    return {text: name for each in comm.allgather(problems) for text, name in each.items() if name not in harmless}


def or_harmless(purpose: str, names: Iterable[str], given: Iterable[str]) -> str:
    """Return the end of a refusal: the argument that accepts `names`, in addition to those that were `given`."""
    return f"To {purpose}, add this to the arguments of Run:\n    harmless={json.dumps(sorted({*names, *given}))}"
