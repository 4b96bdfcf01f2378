"""Turn an error on some ranks into the same exception on all ranks.

If only one rank raises, for example rank 0 while writing a file, the other ranks hang in their next collective.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, TypeVar

from xxhash import xxh3_64_digest

from hpcdist.errors import AgreedError, DivergedError
from hpcdist.mpi.comm_cache import world_ranks_of
from hpcdist.util import watchdog

if TYPE_CHECKING:
    from mpi4py import MPI

T = TypeVar("T")
# The messages of these exceptions, such as the key of a KeyError, mean little without the name of the class.
TERSE = (LookupError, AttributeError, NameError, AssertionError, ArithmeticError)


class Failure(str):
    """An exception as the text "Class: message", which can be sent to other ranks even if the exception cannot.

    Attributes:
        plain: The message for users; see `plain_message`.
        kinds: The names of the exception's class and its base classes.
    """

    plain: str
    kinds: tuple[str, ...]

    @classmethod
    def of(cls, error: Exception) -> Failure:
        """Return the description of `error`."""
        failure = cls(f"{type(error).__name__}: {error}")
        failure.plain, failure.kinds = plain_message(error), tuple(kind.__name__ for kind in type(error).__mro__)
        return failure


def plain_message(error: Exception) -> str:
    """Return an error as one line for the user of a command: without class names, or a list of all ranks."""
    if isinstance(error, AgreedError) and error.problems:
        texts = [problem.plain if isinstance(problem, Failure) else problem for problem in error.problems]
        text = texts[0] if texts[0] and len(set(texts)) == 1 else format_rank_messages(texts)
    elif isinstance(error, TERSE) or not str(error):
        text = f"{type(error).__name__}: {error}".removesuffix(": ")
    else:
        text = str(error)
    return " ".join(line.strip() for line in text.splitlines() if line.strip())


def is_caused_by(error: Exception, kind: type[Exception]) -> bool:
    """Return whether `error` is a `kind`, or reports that one was raised on some rank in `on_all` or `on_root`."""
    problems = error.problems if isinstance(error, AgreedError) else ()
    return isinstance(error, kind) or any(
        isinstance(problem, Failure) and kind.__name__ in problem.kinds for problem in problems
    )


def waiting_for_all(comm: MPI.Intracomm, purpose: str) -> AbstractContextManager[None]:
    """Mark a block as a small collective over `comm`. Hang reports read "waits for all ranks to <purpose>"."""
    need = watchdog.Need(purpose, world_ranks_of(comm))
    return watchdog.waiting(f"rank {comm.rank} of {comm.size} waits for all ranks to {purpose}", need)


def on_all(comm: MPI.Intracomm, action: Callable[[], T]) -> T:
    """Call `action` on every rank and return this rank's result. Collective over `comm`.

    `action` must not communicate.

    Raises:
        AgreedError: On all ranks, if `action` raised on any rank.
    """
    result, own_error = None, None
    try:
        result = action()
    except Exception as error:
        own_error = error
    try:
        agree(comm, own_error is None, "" if own_error is None else Failure.of(own_error))
    except RuntimeError as agreed:
        raise agreed from own_error
    return result  # type: ignore[return-value]  # it is None only if `action` returns None


def on_root(comm: MPI.Intracomm, action: Callable[[], T]) -> T:
    """Call `action` on rank 0 and broadcast its result to all ranks. Collective over `comm`.

    Raises:
        AgreedError: On all ranks, if `action` raised.
    """
    try:
        result = on_all(comm, action if comm.rank == 0 else lambda: None)
    except AgreedError as error:
        error.problems = error.problems[:1]  # the other ranks did nothing, so the error is not particular to rank 0
        raise
    return comm.bcast(result)


def agree(comm: MPI.Intracomm, ok: bool, message: str, error: type[AgreedError] = AgreedError) -> None:
    """Raise the same error on all ranks if any rank reports a failure. Collective over `comm`.

    Args:
        comm: The participating ranks.
        ok: Whether this rank succeeded.
        message: Description of this rank's failure. Ignored if `ok` is true.
        error: Exception class to raise.

    Raises:
        AgreedError: On all ranks, as an instance of `error` that lists the failed ranks and their messages.
    """
    with waiting_for_all(comm, "report success or failure"):
        problems = comm.allgather(None if ok else message)
    raise_together(problems, error)


def agree_on(comm: MPI.Intracomm, named: dict[str, object], error: type[AgreedError] = AgreedError) -> None:
    """Check that all ranks pass the same values. Collective over `comm`.

    Args:
        comm: The participating ranks.
        named: Values by name, compared by their `repr`. All ranks must use the same names.
        error: Exception class to raise.

    Raises:
        AgreedError: On all ranks, as an instance of `error` that lists the differing values and their ranks.
    """
    texts = {name: repr(value) for name, value in named.items()}
    with waiting_for_all(comm, f"compare {', '.join(named)}"):
        if len(set(comm.allgather(xxh3_64_digest(ascii(texts).encode())))) == 1:  # the values may be long
            return
        everywhere = comm.allgather(texts)
    different = [
        f"{name} must be the same on all ranks, but {format_rank_messages([given.get(name) for given in everywhere])}"
        for name in everywhere[0]
        if len({given.get(name) for given in everywhere}) > 1
    ]
    if different:
        raise error("; ".join(different))


def raise_together(problems: Sequence[str | None], error: type[AgreedError] = AgreedError) -> None:
    """Raise `error` if any entry of `problems`, which holds one message or None per rank, is not None.

    All ranks must pass the same list, so that all raise the same error. This function does not communicate.
    """
    if failed := [problem for problem in problems if problem is not None]:
        if error is AgreedError and all(DivergedError.__name__ in getattr(problem, "kinds", ()) for problem in failed):
            error = DivergedError
        agreed = error(format_rank_messages(problems))
        agreed.problems = tuple(problems)
        raise agreed


def format_rank_messages(texts: Sequence[str | None]) -> str:
    """Format one message per rank, grouping ranks with equal messages and skipping None.

    Example result: "rank 3: disk full; ranks 0-2, 5: permission denied".
    """
    ranks_with: dict[str, list[int]] = {}
    for rank, text in enumerate(texts):
        if text is not None:
            ranks_with.setdefault(text, []).append(rank)
    return "; ".join(f"{format_ranks(ranks)}: {text}" for text, ranks in ranks_with.items())


def format_ranks(ranks: Sequence[int]) -> str:
    """Format rank numbers for a message, collapsing ranges: "rank 3" or "ranks 0-2, 5"."""
    spans: list[list[int]] = []
    for rank in sorted(ranks):
        if spans and rank == spans[-1][1] + 1:
            spans[-1][1] = rank
        else:
            spans.append([rank, rank])
    text = ", ".join(str(a) if a == b else f"{a}-{b}" for a, b in spans)
    return f"rank {text}" if len(ranks) == 1 else f"ranks {text}"
