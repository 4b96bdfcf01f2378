"""The error with which all ranks leave a step in which the user's code or data has failed."""

from __future__ import annotations

from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import Failure, plain_message


class UserCodeError(AgreedError):
    """The user's code or data has failed. The state of the last completed step is intact and can be saved.

    Attributes:
        ranks: Those on which it has failed, if the message is no longer made of `problems`.
    """

    ranks: tuple[int, ...] = ()


def extended(error: AgreedError, clause: str, kind: type[AgreedError] = AgreedError) -> AgreedError:
    """Return an error of class `kind` with the message of `error`, followed by `clause` if there is one."""
    text = "; ".join(filter(None, (plain_message(error), clause)))
    longer = kind(Failure.joined(text, [Failure.of(error), clause or None]))
    if isinstance(longer, UserCodeError):
        failed = tuple(rank for rank, problem in enumerate(error.problems) if problem is not None)
        longer.ranks = failed or getattr(error, "ranks", ())
    return longer
