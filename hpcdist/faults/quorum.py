"""The rule that decides the next quorum (the set of ranks that remain in the job) from heartbeats and requests.

It is a pure function that follows torchft's lighthouse (github.com/pytorch/torchft). The lighthouse is a single
process; here several ranks replicate the decision (see `quorum_server`).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain, groupby
from typing import Any, NamedTuple


@dataclass(frozen=True)
class Rules:
    """Conditions and timeouts for forming a quorum, the agreed set of ranks that remain in the job.

    Attributes:
        least: Minimum number of ranks in a quorum.
        heartbeat: Interval between heartbeats, in seconds.
        healthy: A rank is considered dead after this many seconds without a heartbeat.
        join: Seconds to wait for live ranks that have not yet requested the quorum, once enough ranks have.
        closed: If True, a rank that was excluded from a quorum can never rejoin.
    """

    least: int = 1
    heartbeat: float = 0.5
    healthy: float = 5.0
    join: float = 60.0
    closed: bool = False


class Quorum(NamedTuple):
    """The set of ranks that are agreed to be in the job, valid until the ranks request the next such agreement.

    Attributes:
        number: Sequence number; increases with every quorum.
        epoch: Increases whenever the set of ranks changes, like the epoch of `transport.keyed.MessageKey`.
        ranks: The member ranks, in ascending order.
        agreed: True if no member requested this quorum with `agrees=False`.
    """

    number: int = 0
    epoch: int = 0
    ranks: tuple[int, ...] = ()
    agreed: bool = True

    def has(self, rank: int) -> bool:
        """Return whether `rank` is a member, in logarithmic time."""
        at = bisect_left(self.ranks, rank)
        return self.ranks[at : at + 1] == (rank,)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the ranks as ranges, so that the quorum of a large job fits in a datagram."""
        runs = ([rank for _, rank in run] for _, run in groupby(enumerate(self.ranks), lambda each: each[1] - each[0]))
        return _from_ranges, (self.number, self.epoch, [(run[0], run[-1] + 1) for run in runs], self.agreed)


def _from_ranges(number: int, epoch: int, ranges: list[tuple[int, int]], agreed: bool) -> Quorum:
    return Quorum(number, epoch, tuple(chain.from_iterable(range(*each) for each in ranges)), agreed)


def decide(
    last: Quorum, heard: Mapping[int, float], asked: Mapping[int, float], now: float, rules: Rules
) -> Quorum | str:
    """Return the next quorum (the set of ranks that remain in the job), or a string that says why none can form yet.

    Args:
        last: The previous quorum.
        heard: Time of each rank's last heartbeat, in seconds.
        asked: Time at which each waiting rank requested the next quorum, in seconds.
        now: Current time in seconds.
        rules: Conditions and timeouts for forming a quorum.
    """
    alive = {rank for rank, time in heard.items() if now - time < rules.healthy}
    if rules.closed and last.ranks:
        alive.intersection_update(last.ranks)
    ready = tuple(sorted(alive.intersection(asked)))
    if not last.ranks or not set(last.ranks).issubset(ready):  # otherwise no rank was lost: no need to wait
        if len(ready) < rules.least:
            return f"{len(ready)} ranks requested a quorum, but at least {rules.least} are required"
        if 2 * len(ready) <= len(alive):
            return f"{len(ready)} ranks requested a quorum, which is not a majority of the {len(alive)} live ranks"
        if len(ready) < len(alive) and now - min(asked[rank] for rank in ready) < rules.join:
            return f"waiting for live ranks {sorted(alive.difference(ready))} to request a quorum"
    return Quorum(last.number + 1, last.epoch + (ready != last.ranks), ready)
