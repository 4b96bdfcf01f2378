"""Turn an error on some ranks into the same exception on all ranks.

If only one rank raises, for example rank 0 while writing a file, the other ranks hang in their next collective.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from xxhash import xxh3_64_digest

from hpcdist.errors import AgreedError, DivergedError, StorageError, WaitStoppedError
from hpcdist.mpi.comm_cache import world_ranks_of
from hpcdist.util import watchdog
from hpcdist.util.paths import as_given

if TYPE_CHECKING:
    from mpi4py import MPI

T = TypeVar("T")
# The messages of these exceptions, such as the key of a KeyError, mean little without the name of the class.
TERSE = (LookupError, AttributeError, NameError, AssertionError, ArithmeticError)
KEPT = (DivergedError, StorageError, WaitStoppedError)  # raised on all ranks if every failure is of that kind
# These come from the storage even if the error names no file. Others may come from a socket or a lack of memory.
FILE_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EIO, errno.ESTALE, errno.ENOLCK)


class Failure(str):
    """The text and the kind of an exception, which can be sent to other ranks even if the exception cannot.

    An exception that has a `Failure` as its message or among its `problems` inherits the attributes.

    Attributes:
        plain: The message for users; see `plain_message`.
        kinds: The `repr` of the exception's class and its bases. A user's class may have the same bare name.
        origins: Like `kinds`, but including the exceptions that it was raised from.
        errnos: The system's error numbers in all those exceptions.
        agreed_as: The class to raise on all ranks. An exception can choose it with an attribute of this name.
    """

    plain: str
    kinds: frozenset[str] = frozenset()
    origins: frozenset[str]
    errnos: tuple[int, ...]
    agreed_as: type[AgreedError]

    @classmethod
    def of(cls, error: BaseException, text: str = "") -> Failure:
        """Return the description of `error`, which reads `text`, or by default "Class: message"."""
        chain: list[BaseException] = []
        cause: BaseException | None = error
        while cause is not None and not any(cause is seen for seen in chain):
            chain.append(cause)
            cause = cause.__cause__ or (cause.__context__ if cause.__suppress_context__ else None)
        failure = cls.joined(as_given(text or f"{type(error).__name__}: {error}"), [*map(cls._without_causes, chain)])
        own = cls._without_causes(error)
        failure.plain = as_given(text) or plain_message(error)
        failure.kinds = own.kinds
        failure.agreed_as = own.agreed_as
        return failure

    @classmethod
    def _without_causes(cls, error: BaseException) -> Failure:
        parts = error.problems if isinstance(error, AgreedError) and error.problems else error.args[:1]
        failure = cls.joined("", parts)
        inherited = (part.kinds for part in parts if isinstance(part, Failure))
        failure.kinds = frozenset(map(repr, type(error).__mro__)).union(*inherited)
        failure.origins |= failure.kinds
        if isinstance(error, OSError | StorageError) and isinstance(error.errno, int):
            failure.errnos += (error.errno,)
            if error.errno in FILE_ERRNOS or getattr(error, "filename", None):
                failure.agreed_as = StorageError
        kept = (kind for kind in KEPT if issubclass(getattr(type(error), "agreed_as", type(error)), kind))
        failure.agreed_as = next(kept, failure.agreed_as)
        return failure

    @classmethod
    def joined(cls, text: str, problems: Sequence[str | None]) -> Failure:
        """Return a failure that reads `text` and stems from all `problems`. A plain string is of no special kind."""
        parts = [problem for problem in problems if isinstance(problem, Failure)]
        classes = {getattr(problem, "agreed_as", AgreedError) for problem in problems if problem is not None}
        failure = cls(text)
        failure.plain = text
        failure.origins = frozenset(name for part in parts for name in part.origins)
        failure.errnos = tuple(dict.fromkeys(number for part in parts for number in part.errnos))
        failure.agreed_as = classes.pop() if len(classes) == 1 else AgreedError
        return failure

    def stems_from(self, kind: type[Exception]) -> bool:
        """Return whether a `kind` on any rank has led to this failure."""
        return repr(kind) in self.origins

    def as_error(self, kind: type[AgreedError] = AgreedError) -> AgreedError:
        """Return an exception of class `kind` with this message. `AgreedError` stands for its matching subclass."""
        error = (self.agreed_as if kind is AgreedError else kind)(self)
        if isinstance(error, StorageError):
            error.errno = next(iter(self.errnos), None)
        return error


def plain_message(error: BaseException) -> str:
    """Return an error as one line for the user of a command: without class names, or a list of all ranks."""
    if isinstance(error, AgreedError) and error.problems:
        texts = [problem.plain if isinstance(problem, Failure) else problem for problem in error.problems]
        text = texts[0] if texts[0] and len(set(texts)) == 1 else format_rank_messages(texts)
    elif isinstance(error, TERSE) or not str(error):
        text = f"{type(error).__name__}: {error}".removesuffix(": ")
    else:
        text = str(error)
    return " ".join(line.strip() for line in as_given(text).splitlines() if line.strip())


def is_caused_by(error: Exception, kind: type[Exception]) -> bool:
    """Return whether `error` is a `kind`, or reports that one was raised on some rank in `on_all` or `on_root`."""
    return repr(kind) in Failure.of(error).kinds


def waiting_for_all(comm: MPI.Intracomm, purpose: str) -> AbstractContextManager[None]:
    """Mark a block as a small collective over `comm`. Hang reports read "waits for all ranks to <purpose>"."""
    need = watchdog.Need(purpose, world_ranks_of(comm))
    return watchdog.waiting(f"rank {comm.rank} of {comm.size} waits for all ranks to {purpose}", need)


def on_all(comm: MPI.Intracomm, action: Callable[[], T]) -> T:
    """Call `action` on every rank and return this rank's result. Collective over `comm`.

    `action` must not communicate.

    Raises:
        AgreedError: On all ranks, if `action` raised on any rank. It is a `DivergedError` or a `StorageError` if
            all failures are of that kind.
    """
    return on_all_through(partial(_gather_problems, comm), action)


def on_all_through(
    gather: Callable[[str | None], Sequence[str | None]],
    action: Callable[[], T],
    prefix: str = "",
    already_agreed: tuple[type[Exception], ...] = (),
) -> T:
    """Do what `on_all` does, for ranks that communicate in another way.

    Args:
        gather: A collective that takes this rank's problem or None, and returns the input of `raise_together`.
        action: The function to call.
        prefix: The start of a failure's message.
        already_agreed: Exceptions that `action` raises on all ranks at once, so that they need no exchange.
    """
    result = own_error = problem = None
    try:
        result = action()
    except already_agreed:
        raise
    except Exception as error:
        own_error = error
        problem = Failure.of(error, f"{prefix}{type(error).__name__}: {error}" if prefix else "")
    try:
        raise_together(gather(problem))
    except RuntimeError as agreed:
        raise agreed from own_error
    finally:
        del own_error  # as in `raise_together`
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
        message: Description of this rank's failure. A `Failure` keeps its kind. Ignored if `ok` is true.
        error: Exception class to raise.

    Raises:
        AgreedError: On all ranks, as an instance of `error` that lists the failed ranks and their messages.
    """
    raise_together(_gather_problems(comm, None if ok else message), error)


def _gather_problems(comm: MPI.Intracomm, problem: str | None) -> list[str | None]:
    with waiting_for_all(comm, "report success or failure"):
        return comm.allgather(problem)


def agree_on(comm: MPI.Intracomm, named: dict[str, object], error: type[AgreedError] = AgreedError) -> None:
    """Check that all ranks pass the same values. Collective over `comm`.

    Args:
        comm: The participating ranks.
        named: Values by name, compared by their `repr`. All ranks must use the same names.
        error: Exception class to raise.

    Raises:
        AgreedError: On all ranks, as an instance of `error` that lists the differing values and their ranks.
    """
    everywhere = gather_if_different(comm, {name: repr(value) for name, value in named.items()}, ", ".join(named))
    if not everywhere:
        return
    different = [
        f"{name} must be the same on all ranks, but {format_rank_messages([given.get(name) for given in everywhere])}"
        for name in everywhere[0]
        if len({given.get(name) for given in everywhere}) > 1
    ]
    if different:
        raise error("; ".join(different))


def gather_if_different(comm: MPI.Intracomm, value: T, what: str) -> list[T]:
    """Return every rank's `value`, or [] if all have the same `repr`, in which case only digests are sent. Collective.

    Hang reports read "waits for all ranks to compare <what>".
    """
    with waiting_for_all(comm, f"compare {what}"):
        digests = comm.allgather(xxh3_64_digest(ascii(value).encode()))
        return [] if len(set(digests)) == 1 else comm.allgather(value)


def require_same(what: str, summaries: Sequence[int | str], error: type[AgreedError] = AgreedError) -> None:
    """Raise `error` for the first rank whose summary of `what` differs from rank 0's. This does not communicate.

    A summary is a checksum, or a text that the message includes. All ranks must pass the same list.
    """
    for rank, summary in enumerate(summaries):
        if summary != summaries[0]:
            details = f": {summary}" if isinstance(summary, str) else ""
            raise error(f"{what} must be the same on all ranks, but rank {rank} differs from rank 0{details}")


def raise_together(problems: Sequence[str | None], error: type[AgreedError] = AgreedError) -> None:
    """Raise `error` if any entry of `problems`, which holds one message or None per rank, is not None.

    All ranks must pass the same list, so that all raise the same error. This function does not communicate.
    """
    if any(problem is not None for problem in problems):
        agreed = Failure.joined(format_rank_messages(problems), problems).as_error(error)
        agreed.problems = tuple(problems)
        try:
            raise agreed
        finally:
            del agreed  # a cycle with this frame would keep all callers' variables alive after the error is handled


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
