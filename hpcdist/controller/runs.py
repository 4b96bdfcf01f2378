"""The controller's records of traced programs, their executions (runs), their failures and their result arrays."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from hpcdist.controller.call_sites import Line, formatted
from hpcdist.controller.fan_out import Gang
from hpcdist.controller.memory import Reservation
from hpcdist.controller.messages import CONTROLLER, MAX_RESULTS
from hpcdist.controller.scheduler import Account
from hpcdist.controller.trace import Program
from hpcdist.errors import HostError

NO_NODE = -1  # node of a failure caused by a host loss or a cancellation instead of a function
CANCELLED = 1 << 32  # node of a cancellation; it sorts last, so that a host's report of the interrupted line wins
SHORTEST = 2**-13  # minimum seconds charged per function; a power of two, so that sums are exact and ties stay ties


@dataclass(eq=False)
class RegisteredProgram:
    """A traced program that has been sent to its hosts. It is valid until its virtual devices move to other ranks.

    Attributes:
        number: ID by which the hosts know the program.
        program: The traced program.
        gangs: For each island, the hosts that take part in the program.
        nodes: For each island, the graph nodes of the functions that execute there.
        holders: For each result, the ranks that store a shard.
        holder_gangs: For each result, the gang that those ranks are in.
        outdated: Whether the devices were remapped, so that new runs need a new registration.
        given_up: Whether the hosts have discarded the program, because a host failed or the client closed.
        next: The registration that replaces this one after remapping.
        seconds: For each island, the estimated seconds of each function there. Queued runs share these lists.
    """

    number: int
    program: Program
    gangs: Mapping[int, Gang]
    nodes: Mapping[int, Sequence[int]]
    holders: Sequence[Sequence[int]]
    holder_gangs: Sequence[Gang]
    outdated: bool = False
    given_up: bool = False
    next: RegisteredProgram | None = None

    def __post_init__(self) -> None:
        self.seconds = {island: [SHORTEST] * max(1, len(nodes)) for island, nodes in self.nodes.items()}
        self._took: dict[int, dict[int, float]] = {island: {} for island in self.nodes}

    @property
    def ranks(self) -> set[int]:
        """All ranks that take part in the program."""
        return {rank for gang in self.gangs.values() for rank in gang.ranks}

    def took(self, island: int, rank: int, seconds: float) -> None:
        """Record a host's mean time per function. The slowest host of an island determines its estimate."""
        self._took[island][rank] = seconds
        self.seconds[island][:] = [max(SHORTEST, *self._took[island].values())] * len(self.seconds[island])


@dataclass(eq=False)
class Failure:
    """An error in one execution of a program, with the graph node and the rank at which it occurred.

    `is_reported` records whether the error has already been raised in client code.
    """

    run: Run
    node: int
    rank: int
    text: str
    is_reported: bool = False

    @property
    def place(self) -> tuple[int, int, int]:
        """Sort key that finds the root cause among failures: earliest execution, then graph node, then lowest rank."""
        return self.run.number, self.node, self.rank

    def error(self) -> HostError:
        """Build the exception for this failure, with the client's and the host's tracebacks. Marks it as reported."""
        self.is_reported = True
        assert self.run.program
        graph = self.run.program.program.graph
        if self.run.cancelled and self.node in (NO_NODE, CANCELLED):
            return HostError(
                f"{graph.name} was cancelled.\nThe client called it here:\n{formatted(self.run.call).rstrip()}"
            )
        if self.node == NO_NODE:
            what = f"{graph.name} was in flight when rank {self.rank} was lost, and could not be restarted."
        else:
            how = "was cancelled" if self.run.cancelled else "failed"
            what = f"{graph.nodes[self.node].name} of {graph.name} {how} on rank {self.rank}."
        below = "Reason:" if self.node == NO_NODE else f"On rank {self.rank}:"
        return HostError(f"{what}\nThe client called it here:\n{formatted(self.run.call)}{below}\n{self.text.rstrip()}")


@dataclass(eq=False)
class Run:
    """One execution of a traced program. An array that is sent to hosts directly also gets one, with no program.

    Attributes:
        number: Sequence number, starting at 0.
        program: The program to execute; None for a sent array.
        account: Scheduling account of the submitting client.
        arguments: Argument arrays, kept alive until all hosts know of the run, or until the run finishes if a host
            failure could force a restart.
        call: The client's call stack at submission.
        needs: Runs that produce the arguments.
        ends: For each island that has granted all the run's slots, the slot after the last one.
        unneeded: Results that the client has dropped, to be freed once all hosts know of the run or its restart.
        failures: Failures reported for this run.
        rows: For each rank, the row count of each result, if the counts depend on the data.
        cause: The root-cause failure that invalidates the results, if any.
        settled: Whether the controller has recorded that the run is finished.
        reserved: Memory reservations held until the run settles.
        cancelled: Whether the client has given the run up. Its results are invalid, and it is never restarted.
    """

    number: int
    program: RegisteredProgram | None = None
    account: Account | None = None
    arguments: Sequence[ArrayHandle] = ()
    call: Sequence[Line] = ()
    needs: Sequence[Run] = ()
    ends: dict[int, int] = field(default_factory=dict)
    unneeded: list[StoredArray] = field(default_factory=list)
    failures: list[Failure] = field(default_factory=list)
    rows: dict[int, Sequence[int]] = field(default_factory=dict)
    cause: Failure | None = None
    settled: bool = False
    reserved: Sequence[Reservation | None] = ()
    cancelled: bool = False

    @property
    def placed(self) -> bool:
        """Whether this program execution has been scheduled in full and sent to all its hosts."""
        return self.program is None or len(self.ends) == len(self.program.gangs)

    @property
    def gone(self) -> Failure | None:
        """The failure that kept this program execution from restarting after a host was lost, or None.

        If there is such a failure, the execution's results exist on no host.
        """
        return next((each for each in (self.cause, *self.failures) if each and each.node == NO_NODE), None)

    def abandon(self, rank: int, why: str) -> None:
        """Mark this program execution, which no host knows of, as failed."""
        assert self.program
        self.failures, self.ends = [Failure(self, NO_NODE, rank, why)], dict.fromkeys(self.program.gangs, 0)

    def cancel(self) -> None:
        """Mark this program execution as cancelled."""
        self.cancelled = True
        self.failures.append(Failure(self, CANCELLED, CONTROLLER, ""))

    def check_usable(self) -> None:
        """Raise a `HostError` if the results cannot be arguments, because they were cancelled or exist on no host."""
        if self.cancelled or self.gone:
            raise (self.gone or self.cause or self.failures[0]).error()

    def settle(self) -> None:
        """Mark this program execution as finished, record the root cause if it failed, and release its inputs."""
        causes = [run.cause for run in self.needs if run.cause] or self.failures
        self.cause = min(causes, key=lambda failure: failure.place, default=None)
        self.needs, self.arguments, self.reserved, self.unneeded, self.settled = (), (), (), [], True


class StoredArray(NamedTuple):
    """The controller's record of an array that is stored on hosts.

    Attributes:
        run: The run that produces the array.
        number: ID by which the hosts know the array.
        sent_to: Ranks that store the array, if it was sent instead of computed by a program.
    """

    run: Run
    number: int
    sent_to: Sequence[int] = ()

    @property
    def ranks(self) -> Sequence[int]:
        """The ranks that store the array's shards, in device order."""
        return self.run.program.holders[self.number & MAX_RESULTS] if self.run.program else self.sent_to


class ArrayHandle(Protocol):
    """An array handle that keeps its data alive on the hosts while it is referenced, such as `ShardedArray`."""

    held: StoredArray

    def bring(self) -> None:
        """Move the array's shards to the ranks that now back its virtual devices, after a host has failed or left.

        Raises:
            HostError: A shard was lost with its host.
        """
