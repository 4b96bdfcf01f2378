"""How a run begins: rank 0 is its client, all others are hosts, and so are jobs that attach themselves."""

from __future__ import annotations

import os
import pickle
import secrets
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from itertools import pairwise
from pathlib import Path
from typing import TypeVar

from mpi4py import MPI

from hpcdist.controller.admin_server import AdminServer
from hpcdist.controller.attach import ATTACHED, JOIN, LEAVE, OPENED, Address, announced, reach
from hpcdist.controller.client import Client
from hpcdist.controller.dispatch import Dispatcher
from hpcdist.controller.host import Host
from hpcdist.controller.messages import CONTROLLER, Kind, Links
from hpcdist.controller.resources import Resources
from hpcdist.controller.scheduler import GangScheduler
from hpcdist.controller.slot_queue import SlotQueue
from hpcdist.errors import ArgumentError, LaunchError
from hpcdist.mpi.collective_errors import agree_on
from hpcdist.mpi.world import world
from hpcdist.schedule.layout import near_equal
from hpcdist.transport.tcp import TcpTransport
from hpcdist.util.signals import handled

T = TypeVar("T")
AHEAD, SHORTLY_AHEAD = 1024, 16  # slots that an island is given before it has passed the earlier ones
PATIENCE = 60.0  # seconds for which a job that attaches itself waits for the controller


def run(
    program: Callable[[Client], T],
    islands: int = 1,
    *,
    policy: str = "fifo",
    ahead: int | None = None,
    memory: int | None = None,
    comm: MPI.Intracomm | None = None,
    file: Path | None = None,
) -> T | None:
    """Collective: let rank 0 run a program as a client of all others, which are its hosts.

    In a job that `hpcdist controller attach` has started, all ranks are hosts of the client that is running elsewhere.

    Args:
        program: Called on rank 0.
        islands: Into how many groups of near-equal size the hosts are parted, neighbours together; without any in this
            job, how many have to attach themselves before the program begins.
        policy: Who is next where several clients want an island: "fifo", "share" or "priority".
        ahead: How many slots an island is given before it has passed the earlier ones. With fewer, who comes later has
            the first slot sooner; by default many for "fifo", and few for the others.
        memory: Bytes that each host may fill with arrays; clients wait for room. None for no limit.
        comm: Of all ranks; MPI.COMM_WORLD if None.
        file: Written for jobs that attach themselves; None for that of `hpcdist controller start`, or no such jobs.

    Returns:
        What the program returns, on rank 0; None on hosts, when it has ended.

    Raises:
        ArgumentError: on all ranks alike, if there are too few.
    """
    comm = comm or world()
    if ATTACHED in os.environ:
        try:
            attach(Path(os.environ[ATTACHED]), comm)
        except ConnectionResetError as error:
            sys.exit(f"hpcdist: {error}")
        return None
    file = file or (Path(os.environ[OPENED]) if OPENED in os.environ else None)
    agree_on(comm, {"islands": islands, "policy": policy, "memory": memory, "file": file})
    if memory is not None and not (isinstance(memory, int) and memory > 0):
        raise ArgumentError(f"memory is a number of bytes above 0, or None for no limit; not {memory!r}.")
    if islands < 1 or islands >= comm.size > (1 if file else 0):
        raise ArgumentError(
            f"{comm.size} ranks are a controller and {comm.size - 1} hosts, which cannot be {islands} islands; "
            "start more: hpcdist run -n 5 -- python ..."
        )
    scheduler, secret = GangScheduler(policy), comm.bcast(secrets.token_bytes())
    others = TcpTransport(comm.rank, secret) if file else None
    contacts = dict(enumerate(comm.allgather(others.contact))) if others else {}
    links = Links(comm, others)
    if comm.rank:
        Host(links).serve()
        links.close()
        return None
    cuts = near_equal(comm.size - 1, islands) if comm.size > 1 else []
    resources = Resources([range(1 + start, 1 + stop) for start, stop in pairwise(cuts)])
    ahead = ahead or (AHEAD if policy == "fifo" else SHORTLY_AHEAD)
    dispatcher = Dispatcher(links, SlotQueue(links, resources, scheduler, ahead), memory)
    dispatcher.members.contacts = contacts
    return _serve(program, dispatcher, _found_by_others(file, dispatcher, secret, islands) if file else nullcontext())


def _serve(program: Callable[[Client], T], dispatcher: Dispatcher, while_it_runs: AbstractContextManager[None]) -> T:
    """Run a program, and let all hosts go.

    Raises:
        HostError: a function has failed, of which the program was not told.
    """
    try:
        with while_it_runs:
            result = Client(dispatcher).run(program)
    finally:  # also if it has failed, as its caller may go on
        dispatcher.end()
        dispatcher.links.close()
    unknown = [failure for failure in dispatcher.causes if not failure.told]
    if unknown:
        raise unknown[0].error()
    return result


@contextmanager
def _found_by_others(file: Path, dispatcher: Dispatcher, secret: bytes, islands: int) -> Iterator[None]:
    """Let jobs attach themselves as long as the block runs, which begins when there are so many islands."""
    others, there = dispatcher.links.others, dispatcher.resources.list_islands
    assert others
    others.answer = AdminServer(dispatcher).answer
    with announced(file, others.contact, secret):
        if len(there()) < islands:
            print(f"hpcdist: waits for {islands} islands: hpcdist controller attach --file {file}", file=sys.stderr)
            dispatcher.wait(lambda: len(there()) >= islands)
        yield


def attach(file: Path, comm: MPI.Intracomm) -> None:
    """Collective: be an island of the controller that has written a file, until it needs this no more.

    Raises:
        LaunchError: on all ranks alike, if there is none.
        ConnectionResetError: it has died.
    """
    found: tuple[Address, int] | LaunchError | None = None
    if comm.rank == 0:
        try:
            found = reach(file, JOIN, PATIENCE, ranks=comm.size)
        except LaunchError as error:
            found = error
    found = comm.bcast(found)
    if not isinstance(found, tuple):
        raise found or LaunchError(f"rank 0 has not read {file}.")
    address, first = found
    others = TcpTransport(first + comm.rank, bytes.fromhex(address.secret))
    others.meet({CONTROLLER: address.contact})
    others.watch(CONTROLLER)
    links = Links(comm, others, first)
    links.send(CONTROLLER, Kind.HERE, pickle.dumps((links.job, others.contact, links.survives)))
    try:
        with _let_go_by_signal(address, links):
            Host(links).serve()
    except BaseException:
        others.end()  # so that nobody waits for this rank
        raise
    links.close()


@contextmanager
def _let_go_by_signal(address: Address, links: Links) -> Iterator[None]:
    """While the block runs, SIGUSR1 lets this island go; batch systems can send it before a job's time is up."""

    def ask() -> None:
        with suppress(OSError):  # the client has ended
            if why := address.ask(LEAVE, None, rank=links.rank):
                print(f"hpcdist: this island cannot go yet: {why}", file=sys.stderr)

    def leave(*_: object) -> None:
        if links.rank == links.job.start:
            threading.Thread(target=ask, daemon=True).start()

    if threading.current_thread() is not threading.main_thread():  # which alone gets signals
        yield
        return
    with handled([signal.SIGUSR1], leave):
        yield
