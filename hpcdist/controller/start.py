"""Start-up of the controller runtime: rank 0 runs the user's client code, and all other ranks execute work for it."""

from __future__ import annotations

import logging
import os
import pickle
import secrets
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, TypeVar

from mpi4py import MPI

from hpcdist.controller.admin_server import AdminServer
from hpcdist.controller.attach import ATTACHED, CONNECT, DEVICE, JOIN, LEAVE, OPENED, STOP, Address, announced, reach
from hpcdist.controller.client import Client
from hpcdist.controller.definitions import SharedVariables
from hpcdist.controller.dispatch import Dispatcher
from hpcdist.controller.host import Host
from hpcdist.controller.interrupter import Interrupter
from hpcdist.controller.messages import CONTROLLER, Links, MessageKind
from hpcdist.controller.resources import Resources
from hpcdist.controller.scheduler import GangScheduler
from hpcdist.controller.sessions import Sessions
from hpcdist.controller.shutdown import Shutdown
from hpcdist.controller.slot_queue import SlotQueue
from hpcdist.controller.tcp import TcpTransport
from hpcdist.device import Accelerator, driver
from hpcdist.device.host import CPU
from hpcdist.device.kinds import KINDS, by_name
from hpcdist.errors import ArgumentError, LaunchError
from hpcdist.mpi.collective_errors import agree_on
from hpcdist.mpi.world import guard, world
from hpcdist.schedule.layout import near_equal
from hpcdist.util.launcher_variables import batch_job
from hpcdist.util.signals import handled

logger = logging.getLogger(__name__)

T = TypeVar("T")
AHEAD, SHORTLY_AHEAD = 1024, 16  # default look-ahead window in slots: for "fifo", and for the other policies
PATIENCE = 60.0  # seconds that an attaching job waits for the controller


def run(
    program: Callable[[Client], T],
    islands: int = 1,
    *,
    policy: str = "fifo",
    ahead: int | None = None,
    memory: int | None = None,
    comm: MPI.Intracomm | None = None,
    file: Path | None = None,
    device: str = CPU,
) -> T | None:
    """Run `program(client)` on rank 0, with all other ranks serving as its hosts. Collective over `comm`.

    In a job started by `hpcdist controller attach`, all ranks become hosts of a client that runs in another job.

    A module-level function sees the host's global variables, so it is refused if `program` has changed one that it
    reads. Lambdas and nested functions are sent with their variables.

    Hosts keep an array for as long as the client refers to it. If a function raises, every dependent result raises
    `HostError`, and unrelated work continues. The controller detects a killed job immediately, and an unreachable node
    after 11 s.

    On GPUs, functions get CuPy arrays, but shapes are inferred with NumPy. A function that calls CuPy itself therefore
    needs `like=`; calls such as `np.zeros_like(x)` serve both libraries. Transfers are staged through host memory.

    Args:
        program: Function that is called on rank 0 with a `Client`.
        islands: Number of islands. This job's hosts are split into that many contiguous groups of near-equal size. If
            this job has no hosts, the program starts once that many jobs have attached.
        policy: Scheduling policy when several clients compete for an island: "fifo", "share" or "priority".
        ahead: Maximum number of granted but unfinished slots per island. A smaller value lets a newly submitted run
            start sooner. Default: 1024 for "fifo", 16 for the other policies.
        memory: Limit in bytes for the arrays on each host. Clients block until their request fits. Default: no limit.
        comm: Communicator of the controller and its hosts. Default: `MPI.COMM_WORLD`.
        file: Rendezvous file to write so that other jobs can attach. Default: the file given to `hpcdist controller
            start`; without that command, no job can attach. Other processes can also `connect` through it.
        device: Where this job's hosts keep arrays and run functions: "cpu", or "cuda" for one GPU per host.

    Returns:
        The return value of `program` on rank 0. Hosts return None when the program has ended or they are drained.

    Raises:
        ArgumentError: On all ranks, if there are fewer hosts than islands or another argument is invalid.
        HostError: On rank 0, if a sharded function failed and the program never observed the failure.
    """
    comm = comm or world()
    guard(comm)
    if ATTACHED in os.environ:
        try:
            attach(Path(os.environ[ATTACHED]), comm, os.environ.get(DEVICE, device))
        except ConnectionResetError as error:
            sys.exit(f"hpcdist: {error}")
        return None
    file = file or (Path(os.environ[OPENED]) if OPENED in os.environ else None)
    return launch(program, comm, file=file, islands=islands, policy=policy, ahead=ahead, memory=memory, device=device)


def launch(
    program: Callable[[Client], T],
    comm: MPI.Intracomm,
    *,
    file: Path | None,
    islands: int,
    policy: str,
    ahead: int | None,
    memory: int | None,
    device: str,
    stop: threading.Event | None = None,
) -> T | None:
    """Start the controller and its hosts; see `run`. With `stop`, the event that ends it, it is a service."""
    agree_on(comm, {"islands": islands, "policy": policy, "memory": memory, "file": file, "device": device})
    if memory is not None and not (isinstance(memory, int) and memory > 0):
        raise ArgumentError(f"memory must be a positive integer (bytes) or None for no limit, got {memory!r}.")
    if islands < 1 or islands >= comm.size > (1 if file else 0):
        raise ArgumentError(
            f"islands must be between 1 and the number of hosts ({comm.size - 1}; rank 0 is the controller), "
            f"got {islands}. To start more ranks: hpcdist run -n 5 -- python ..."
        )
    scheduler, secret = GangScheduler(policy), comm.bcast(secrets.token_bytes())
    accelerator = _accelerator(comm, device, is_host=comm.rank > 0)
    others = TcpTransport(comm.rank, secret) if file else None
    contacts = dict(enumerate(comm.allgather(others.contact))) if others else {}
    links = Links(comm, others)
    if comm.rank:
        Host(links, accelerator).serve()
        links.close()
        return None
    cuts = near_equal(comm.size - 1, islands) if comm.size > 1 else []
    resources = Resources([range(1 + start, 1 + end) for start, end in pairwise(cuts)], device)
    ahead = ahead or (AHEAD if policy == "fifo" else SHORTLY_AHEAD)
    dispatcher = Dispatcher(links, SlotQueue(links, resources, scheduler, ahead), memory)
    dispatcher.members.contacts = contacts
    serving = _accepting_jobs(file, dispatcher, secret, islands, stop) if file else _ending(dispatcher)
    return _serve(program, dispatcher, serving)


def _accelerator(comm: MPI.Intracomm, device: str, is_host: bool) -> Accelerator | None:
    """Return this rank's GPU, or None on the CPU. Raise `ArgumentError` on all ranks if a host has none."""
    if device not in KINDS:
        raise ArgumentError(f"device must be one of {', '.join(KINDS)}, got {device!r}.")
    if device == CPU:
        if is_host and comm.rank == comm.size - 1 and _job_has_gpus():
            logger.warning(
                "hpcdist: warning: these hosts compute with NumPy, and leave the job's GPUs unused; give --device cuda "
                'to hpcdist controller, or device="cuda" to controller.run'
            )
        return None
    found: Any = None
    problem = ""
    try:
        found = by_name(device) if is_host else None
    except RuntimeError as error:
        problem = f"rank {comm.rank} cannot use the device {device!r}: {error}"
    if first := next(filter(None, comm.allgather(problem)), ""):
        raise ArgumentError(first)
    return found


def _job_has_gpus() -> bool:
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return False
    job = batch_job(os.environ)
    return job.has_gpus if job and job.is_slurm else driver.gpus_present()


def _serve(program: Callable[[Client], T], dispatcher: Dispatcher, while_it_runs: AbstractContextManager[None]) -> T:
    """Run the client's program and then shut down all hosts.

    Raises:
        HostError: A sharded function failed and the program never observed the failure.
    """
    with while_it_runs:
        client = Client(dispatcher, shared=SharedVariables(program))
        try:
            result = client.run(program)
        except KeyboardInterrupt:
            client.cancel()
            raise
    unknown = [failure for failure in dispatcher.causes if not failure.is_reported]
    if unknown:
        raise unknown[0].error()
    return result


@contextmanager
def _ending(dispatcher: Dispatcher, meanwhile: AbstractContextManager[None] | None = None) -> Iterator[None]:
    """Shut down the hosts after the `with` block, also after an exception, because the caller may continue.

    The context `meanwhile` stays entered until the hosts have ended.
    """
    with ExitStack() as stack:
        if meanwhile:
            stack.enter_context(meanwhile)
        try:
            yield
        finally:
            dispatcher.end()
            stack.close()
            dispatcher.links.close()


@contextmanager
def _accepting_jobs(
    file: Path, dispatcher: Dispatcher, secret: bytes, islands: int, stop: threading.Event | None
) -> Iterator[None]:
    """Let other jobs join as hosts and other processes connect as clients, during the `with` block.

    Unless the controller is a service, entry waits until `islands` islands exist. Exit shuts down the hosts.
    """
    others, there = dispatcher.links.others, dispatcher.resources.list_islands
    assert others
    sessions, shutdown = Sessions(dispatcher), Shutdown(stop)
    interrupter = Interrupter(dispatcher, secret, shutdown.abort)
    others.answer = AdminServer(dispatcher, sessions, interrupter).answer
    others.services |= {CONNECT: sessions.serve, STOP: shutdown.request}
    with (
        ExitStack() as stopping,
        _ending(dispatcher, interrupter.running()),
        closing(sessions),
        announced(file, others.contact, secret, is_service=bool(stop)),
    ):
        if stop:
            sessions.start()
        elif len(there()) < islands:
            logger.warning(
                "hpcdist: waiting for %d islands; start each with: hpcdist controller attach --file %s", islands, file
            )
            dispatcher.wait(lambda: len(there()) >= islands)
        yield
        if stop:
            stopping.enter_context(shutdown.deadline())
            interrupter.begin_stop()
    if stop:
        left = "; ".join(interrupter.left_behind)
        shutdown.reply(left and f"the service has ended, but {left}.")


def attach(file: Path, comm: MPI.Intracomm, device: str = CPU) -> None:
    """Join a controller in another MPI job as an island (a group of hosts), and execute its commands.

    Collective over `comm`. Returns when the controller ends or removes the island.

    Args:
        file: The controller's rendezvous file.
        comm: The ranks that form the island.
        device: Where the hosts keep arrays and run functions: "cpu" or "cuda".

    Raises:
        LaunchError: On all ranks, if the controller cannot be reached.
        ConnectionResetError: The controller failed.
    """
    accelerator = _accelerator(comm, device, is_host=True)
    found: tuple[Address, int] | LaunchError | None = None
    if comm.rank == 0:
        try:
            found = reach(file, JOIN, PATIENCE, ranks=comm.size)
        except LaunchError as error:
            found = error
    found = comm.bcast(found)
    if not isinstance(found, tuple):
        raise found or LaunchError(f"rank 0 could not read {file}.")
    address, first = found
    others = TcpTransport(first + comm.rank, bytes.fromhex(address.secret))
    others.meet({CONTROLLER: address.contact})
    others.watch(CONTROLLER)
    links = Links(comm, others, first)
    links.send(CONTROLLER, MessageKind.HERE, pickle.dumps((links.job, others.contact, links.survives, device)))
    try:
        with _drain_on_signal(address, links):
            Host(links, accelerator).serve()
    except BaseException:
        others.end()  # close the connections so that no peer waits for this rank
        raise
    links.close()


@contextmanager
def _drain_on_signal(address: Address, links: Links) -> Iterator[None]:
    """During the `with` block, make SIGUSR1 ask the controller to move all work off this job's hosts.

    Batch systems can send that signal shortly before a job's time limit.
    """
    draining = threading.Lock()  # job.sbatch repeats the signal

    def ask() -> None:
        with suppress(OSError):  # the client has ended
            why = address.ask(LEAVE, None, rank=links.rank)
            if not why:
                return
            logger.warning("hpcdist: this island received SIGUSR1 but keeps serving: %s", why)
        draining.release()

    def leave(*_: object) -> None:
        if links.rank == links.job.start and draining.acquire(blocking=False):
            threading.Thread(target=ask, daemon=True).start()

    is_main = threading.current_thread() is threading.main_thread()  # only the main thread can handle signals
    with handled([signal.SIGUSR1] if is_main else [], leave):
        yield
