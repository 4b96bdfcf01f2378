"""Infrastructure for `hpcdist doctor` checks: rank placement, gathering per-rank results, errors and timeouts.

A watchdog thread enforces a time limit on each check, so a hang is reported and the doctor still terminates.
"""

from __future__ import annotations

import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, TypeVar

from mpi4py import MPI

from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import format_rank_messages, raise_together
from hpcdist.mpi.world import topology_of
from hpcdist.tools.doctor.finding import FAIL, SKIP, Finding

EVERY = 0.1  # watchdog polling interval in seconds
GRACE = 1.0  # seconds between the timeout stages: stuck ranks print, rank 0 reports, the job is aborted


class CheckWatchdog:
    """A watchdog thread that reports a doctor check that exceeds its time limit, and then aborts the job.

    Args:
        seconds: Time limit for each check.
        report: Called with the name of a check that timed out. Should print the finding on the reporting rank.
        end: Called after `report` to abort the job.
    """

    def __init__(self, seconds: float, report: Callable[[str], None], end: Callable[[], None]) -> None:
        self.seconds, self._report, self._end = seconds, report, end
        self.who = "this rank"
        self._check: tuple[str, float] | None = None  # name and deadline of the current check
        self._doing: str | None = None  # this rank's current activity; None while it waits for other ranks
        threading.Thread(target=self._poll, name="hpcdist doctor limit", daemon=True).start()

    @contextmanager
    def on(self, check: str, more: float = 0.0) -> Iterator[None]:
        """Apply the time limit, extended by `more` seconds, to the check that runs inside the `with` block."""
        self._check = check, time.monotonic() + self.seconds + more
        try:
            yield
        finally:
            self._check = None

    @contextmanager
    def busy(self, what: str) -> Iterator[None]:
        """Record `what` as this rank's activity during the `with` block, to be printed if the check times out."""
        self._doing = what
        try:
            yield
        finally:
            self._doing = None

    def _poll(self) -> None:
        while True:
            time.sleep(EVERY)
            check = self._check
            if check and time.monotonic() > check[1]:
                self._expire(check[0])
                return

    def _expire(self, check: str) -> None:
        if self._doing:
            line = f"hpcdist doctor: {self.who} timed out in step: {self._doing} (check: {check})"
            print(line, file=sys.stderr, flush=True)
        time.sleep(GRACE)
        self._report(check)
        time.sleep(GRACE)
        self._end()


T = TypeVar("T")

END = "the end of the check"


class OutOfStep(RuntimeError):
    """Raised when ranks are at different points of a doctor check, because an exception made some leave it early."""


class RankPlacement:
    """The mapping between ranks, nodes and host names.

    Args:
        node: Node index of each rank, starting at 0. Ranks on the same node share memory.
        host_names: Host name reported by each rank.
    """

    def __init__(self, node: Sequence[int], host_names: Sequence[str]) -> None:
        self.node, self._host_names = node, host_names

    def host(self, rank: int) -> str:
        """Return the host name of `rank`. Nodes with the same name are distinguished by a "#<node index>" suffix."""
        return self.names[self.node[rank]]

    @cached_property
    def nodes(self) -> list[list[int]]:
        """The list of ranks on each node, indexed by node."""
        return [[r for r in range(len(self.node)) if self.node[r] == node] for node in range(max(self.node) + 1)]

    @cached_property
    def names(self) -> list[str]:
        """The unique host name of each node, indexed by node."""
        names = [self._host_names[ranks[0]] for ranks in self.nodes]
        return [name if names.count(name) == 1 else f"{name}#{number}" for number, name in enumerate(names)]

    @property
    def heads(self) -> list[int]:
        """The lowest rank on each node, indexed by node."""
        return [ranks[0] for ranks in self.nodes]

    def by_host(self, answers: Sequence[T]) -> dict[str, T]:
        """Turn the per-rank list `answers` into a dict by host name, using the value of each host's lowest rank."""
        return {name: answers[ranks[0]] for name, ranks in zip(self.names, self.nodes, strict=True)}


class Job(RankPlacement):
    """The MPI job that `hpcdist doctor` checks: its communicator and rank placement. Construction is collective.

    Attributes:
        comm: Duplicate of the communicator, reserved for the doctor's messages.
        limit: Watchdog that enforces the time limit on each check.
    """

    def __init__(self, comm: MPI.Intracomm, limit: CheckWatchdog) -> None:
        self.comm, self.limit = comm.Dup(), limit
        self.rank, self.size = comm.rank, comm.size
        super().__init__(topology_of(self.comm), self.comm.allgather(socket.gethostname()))
        limit.who = f"rank {self.rank} on {self.host(self.rank)}"

    @property
    def is_head(self) -> bool:
        """Whether this rank is the lowest rank on its node."""
        return self.rank in self.heads

    def ask(self, what: str, query: Callable[[], T]) -> list[T]:
        """Call `query` on every rank and all-gather the results. Collective over `comm`.

        Args:
            what: Description of the step, printed if a rank times out in it. Must be the same on all ranks.
            query: Function to call. It may only communicate with ranks that are inside the same call.

        Returns:
            The return value of `query` on each rank, indexed by rank.

        Raises:
            AgreedError: On all ranks, if `query` raised on any rank. The message names those ranks.
            OutOfStep: If another rank has already left the check.
        """
        answer: Any = None
        problem = None
        with self.limit.busy(what):
            try:
                answer = query()
            except Exception as error:
                problem = format_exception(error)
        return self._allgather(what, answer, problem)

    def ask_rank_0(self, what: str, query: Callable[[], T]) -> T:
        """Call `query` on rank 0 and return its result on all ranks. Collective over `comm`.

        `what` describes the step for timeout messages. If `query` raises, all ranks raise `AgreedError`.
        """
        return self.ask(what, lambda: query() if self.rank == 0 else None)[0]  # type: ignore[return-value]

    def close(self, problem: str | None) -> str | None:
        """Finish the current doctor check, and return all ranks' errors as one message, or None if there were none.

        `problem` is this rank's error, if any. All ranks receive the same result. Collective over `comm`.
        """
        problems = [message for _, _, message in self.comm.allgather((END, None, problem))]
        if len(set(problems)) == 1:
            return problem
        return format_rank_messages(problems)

    def _allgather(self, what: str, answer: Any, problem: str | None) -> list[Any]:
        answers = self.comm.allgather((what, answer, problem))
        if any(other != what for other, _, _ in answers):
            raise OutOfStep(format_rank_messages([message for _, _, message in answers]))
        raise_together([message for _, _, message in answers])
        return [answer for _, answer, _ in answers]


def format_exception(error: BaseException) -> str:
    """Format an exception as one line: "TypeName: message"."""
    text = " ".join(str(error).split())
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


@dataclass(frozen=True)
class Check:
    """One check of `hpcdist doctor`: its name, its function, and the conditions under which it runs.

    Attributes:
        name: Name shown if the check is skipped, raises or times out.
        run: Collective function that performs the check and returns its findings.
        more: Seconds added to the default time limit.
        alone: Whether the check is still useful when a wrong launcher made each process a separate MPI world.
    """

    name: str
    run: Callable[[Job], list[Finding]]
    more: float = 0.0
    alone: bool = False


def run_checks(job: Job, checks: Sequence[Check], tell: Callable[[Finding], None], alone: bool) -> None:
    """Run the checks in order and pass each finding to `tell`. Collective over `job.comm`.

    Args:
        job: The job to check.
        checks: Checks to run.
        tell: Called with each finding as soon as its check finishes.
        alone: Whether a wrong launcher made each process a separate MPI world. If so, multi-rank checks are skipped.
    """
    for check in checks:
        if alone and not check.alone:
            tell(Finding(SKIP, check.name, "the processes do not form one MPI job; see the launcher finding"))
            continue
        for finding in run_check(job, check):
            tell(finding)


def run_check(job: Job, check: Check) -> list[Finding]:
    """Run one doctor check and return its results; an exception becomes a failed result. Collective over `job.comm`."""
    found: list[Finding] = []
    problem = None
    with job.limit.on(check.name, check.more):
        try:
            found = check.run(job)
        except OutOfStep as error:  # our last all-gather already matched the failed rank's `close`
            return [_broken(check, str(error))]
        except AgreedError as error:
            problem = str(error)
        except Exception as error:
            problem = format_exception(error)
        problem = job.close(problem)
    return [_broken(check, problem)] if problem else found


def skipped_check(name: str, why: str) -> Callable[[Job], list[Finding]]:
    """Return a check function that only reports SKIP, with `why` as the reason."""
    return lambda job: [Finding(SKIP, name, why)]


def timeout_finding(check: str, seconds: float) -> Finding:
    """Return the FAIL finding for a check that timed out after `seconds`."""
    return Finding(
        FAIL,
        check,
        f"this check timed out after {seconds:g} s; aborting the job",
        "the same call would hang a real job; typical causes are an unresponsive file system or blocked traffic "
        "between hosts",
        "see stderr for the stuck ranks and their current step; exclude their hosts (--exclude) or raise --timeout; "
        "for storage, try another --checkpoint-dir; to skip the network check, pass --no-network",
    )


def _broken(check: Check, problem: str) -> Finding:
    return Finding(
        FAIL,
        check.name,
        f"the check itself failed: {problem}",
        "this part of the setup was not checked",
        "fix the cause of the exception and run hpcdist doctor again; the other checks are not affected",
    )
