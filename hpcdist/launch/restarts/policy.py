"""The decisions between two attempts: which hosts the next one gets, and whether there is one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Sequence
from itertools import pairwise

from hpcdist.launch.restarts import record
from hpcdist.launch.restarts.options import Settings
from hpcdist.launch.restarts.record import Attempt

MAX_FAULTS = 2  # of one host, after which it is left out
PROGRAM_FAULTS = record.ERROR, record.HANG  # a host may cause these, but so may the program
MAX_SAME_ERRORS = 3  # in a row and without progress, although the hosts have changed


def choose_hosts(settings: Settings, up: Sequence[str], attempts: Sequence[Attempt]) -> list[str]:
    """Return the hosts of the next attempt in the order of `up`, or none if there are too few.

    A host on which the program has failed or stalled gives way to a spare. Otherwise the last attempt's healthy hosts
    come first, because they hold its partner copies, and then those with the fewest faults. A host that has failed
    repeatedly is taken only if the job could not run otherwise.
    """

    def blamed(causes: Container[str]) -> Counter[str]:
        return Counter(host for attempt in attempts if attempt.cause in causes for host in attempt.failed_hosts)

    suspicions = blamed(PROGRAM_FAULTS)
    faults = blamed(record.HOST_FAULTS)
    if len(suspicions) == 1:  # a failure that moves from host to host is the program's
        faults += suspicions
    last = attempts[-1] if attempts else None
    kept = set(last.hosts).difference(last.failed_hosts if last.cause == record.HOST_LOST else ()) if last else set()
    ranked = sorted(up, key=lambda host: (faults[host] >= MAX_FAULTS, suspicions[host], host not in kept, faults[host]))
    trusted = sum(faults[host] < MAX_FAULTS for host in up)
    count = next(filter(None, map(settings.usable, range(trusted, len(up) + 1))), 0)
    chosen = set(ranked[:count])
    return [host for host in up if host in chosen]


def reason_to_give_up(
    settings: Settings, attempts: Sequence[Attempt], next_hosts: Sequence[str] = (), unknown: Container[int] = ()
) -> str | None:
    """Return why no further attempt follows those of this process, or None.

    An error recurs if the exit code is the same, and the run has not got further.

    Args:
        settings: Gives the most restarts.
        attempts: The attempts so far.
        next_hosts: The hosts that another attempt would get. Default: those of the last one.
        unknown: The numbers of the attempts that may have made progress without reporting any.
    """
    if sum(attempt.cause in (*record.HOST_FAULTS, *PROGRAM_FAULTS) for attempt in attempts) > settings.restarts:
        return f"--restarts {settings.restarts} allows no more"
    in_a_row = 1
    for before, last in pairwise(attempts):
        is_same = before.cause == last.cause == record.ERROR and before.exit_code == last.exit_code
        is_further = last.number in unknown or (last.last_step or 0) > (before.last_step or 0)
        in_a_row = in_a_row + 1 if is_same and not is_further else 1
    has_other_hosts = bool(next_hosts) and [*next_hosts] != attempts[-1].hosts
    if in_a_row >= (MAX_SAME_ERRORS if has_other_hosts else 2):
        return f"the same error has ended {'two' if in_a_row == 2 else in_a_row} attempts in a row"
    return None
