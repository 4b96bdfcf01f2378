"""What the controller knows of programs that hosts have, of their runs, and of the arrays that come of these."""

from __future__ import annotations

import linecache
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import CodeType, FrameType
from typing import NamedTuple, Protocol

from hpcdist.controller.memory import Reservation
from hpcdist.controller.messages import MOST
from hpcdist.controller.scheduler import Account
from hpcdist.controller.trace import Program
from hpcdist.errors import HostError

LINES = 8  # of a stack that are kept
NO_NODE = -1  # where it is not a function that has failed
OURS = str(Path(__file__).parent)
Line = tuple[CodeType, int]  # of a program: in which function, and its number


@dataclass(eq=False)
class Registered:
    """A program that hosts have.

    Attributes:
        number: By which they know it.
        program: What it does.
        ranks: By island, those that have a part in it.
        nodes: By island, the functions that run there.
        holders: Of each result, the ranks that have a part.
        seconds: That a function takes, as far as known.
        outdated: Whether its devices have moved to other hosts, so that it runs no more here.
        given_up: Whether hosts have it no more, as one of them is lost or its client closed.
        next: The same program where its devices are since.
    """

    number: int
    program: Program
    ranks: Mapping[int, Sequence[int]]
    nodes: Mapping[int, Sequence[int]]
    holders: Sequence[Sequence[int]]
    seconds: float = 0.0
    outdated: bool = False
    given_up: bool = False
    next: Registered | None = None


@dataclass(eq=False)
class Failure:
    """What went wrong in a run: at which node, on which rank; `told` is whether the client knows."""

    run: Run
    node: int
    rank: int
    text: str
    told: bool = False

    @property
    def place(self) -> tuple[int, int, int]:
        """What comes first is the cause of others."""
        return self.run.number, self.node, self.rank

    def error(self) -> HostError:
        """What the client gets to see: what failed, the stack above its call, and the one below it on the host."""
        self.told = True
        assert self.run.program
        graph = self.run.program.program.graph
        if self.node == NO_NODE:
            what = f"{graph.name} was under way when rank {self.rank} was lost, and could not begin again."
        else:
            what = f"{graph.nodes[self.node].name} of {graph.name} failed on rank {self.rank}."
        above = [
            f'  File "{code.co_filename}", line {line}, in {code.co_name}\n'
            f"    {linecache.getline(code.co_filename, line).strip()}\n"
            for code, line in self.run.call
        ]
        below = "Because:" if self.node == NO_NODE else f"On rank {self.rank}:"
        return HostError(f"{what}\nThe client called it here:\n{''.join(above)}{below}\n{self.text.rstrip()}")


@dataclass(eq=False)
class Run:
    """A program that was started, or an array that was sent.

    Attributes:
        number: From 0 on.
        program: None for an array.
        account: Whose it is.
        arguments: Kept until all hosts know of the run; or until it is over, if it may have to begin again.
        call: Where the client called it.
        needs: Runs that make its arguments.
        ends: By island, the slot after its last, once it has that.
        unneeded: Results that nobody needs, for when all hosts know of the run, or know of it again.
        failures: Of its functions.
        rows: By rank, how many it has of each result, if only the data know.
        cause: The first failure because of which its results are not to be used.
        settled: Whether it is over and this is known.
        reserved: Memory that it needs until then.
    """

    number: int
    program: Registered | None = None
    account: Account | None = None
    arguments: Sequence[Kept] = ()
    call: Sequence[Line] = ()
    needs: Sequence[Run] = ()
    ends: dict[int, int] = field(default_factory=dict)
    unneeded: list[Held] = field(default_factory=list)
    failures: list[Failure] = field(default_factory=list)
    rows: dict[int, Sequence[int]] = field(default_factory=dict)
    cause: Failure | None = None
    settled: bool = False
    reserved: Sequence[Reservation | None] = ()

    @property
    def placed(self) -> bool:
        """Whether it has all its slots, so that all hosts know of it."""
        return self.program is None or len(self.ends) == len(self.program.ranks)

    @property
    def gone(self) -> Failure | None:
        """Why it could not begin again after a loss, so that hosts know nothing of its results."""
        return next((each for each in (self.cause, *self.failures) if each and each.node == NO_NODE), None)

    def settle(self) -> None:
        """Note what came of it."""
        causes = [run.cause for run in self.needs if run.cause] or self.failures
        self.cause = min(causes, key=lambda failure: failure.place, default=None)
        self.needs, self.arguments, self.reserved, self.unneeded, self.settled = (), (), (), [], True


class Held(NamedTuple):
    """An array that lies on hosts.

    Attributes:
        run: Which makes it.
        number: By which hosts know it.
        sent_to: Its ranks, if it is no result of a program.
    """

    run: Run
    number: int
    sent_to: Sequence[int] = ()

    @property
    def ranks(self) -> Sequence[int]:
        """Those that have a part, in the order of its devices."""
        return self.run.program.holders[self.number & MOST] if self.run.program else self.sent_to


class Kept(Protocol):
    """What keeps an array on hosts for as long as there is a reference to it."""

    held: Held

    def bring(self) -> None:
        """See that it lies where its devices are, if these have moved.

        Raises:
            HostError: it is lost.
        """


def stack(until: Callable[..., object]) -> list[Line]:
    """The lines of the user's that are being run, the innermost last, from the call of a function on."""
    found: list[Line] = []
    frame: FrameType | None = sys._getframe(1)
    while frame and len(found) < LINES and frame.f_code is not until.__code__:
        if not frame.f_code.co_filename.startswith(OURS):
            found.append((frame.f_code, frame.f_lineno))
        frame = frame.f_back
    return found[::-1]
