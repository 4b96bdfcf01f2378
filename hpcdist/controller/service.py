"""The controller as a long-lived service without a client program, and the jobs that attach to it."""

from __future__ import annotations

import threading
from pathlib import Path

from hpcdist.controller import start
from hpcdist.controller.attach import STATUS, reach
from hpcdist.controller.client import Client
from hpcdist.errors import LaunchError
from hpcdist.mpi.world import world
from hpcdist.util.host.allocator import keep_freed_memory
from hpcdist.util.signals import ENDINGS, handled


def serve(file: Path, islands: int, policy: str, ahead: int | None, memory: int | None, device: str) -> None:
    """Run a controller on rank 0 until `hpcdist controller stop` or a signal ends it. Other ranks are its hosts.

    The arguments are those of `controller.run`.

    Raises:
        LaunchError: On all ranks, if `file` belongs to a controller that is running.
    """
    comm, stop = world(), threading.Event()
    if comm.rank:
        keep_freed_memory()
    if comm.bcast(comm.rank == 0 and _is_running(file)):
        raise LaunchError(f"the controller of {file} is running; stop it, or choose another --file.")

    def wait(_: Client) -> None:
        print(f"hpcdist: the controller is ready; clients and islands find it through {file}", flush=True)
        while not stop.wait(1):  # the timeout lets Python handle a signal that another thread has received
            pass

    with handled(ENDINGS if comm.rank == 0 else (), lambda *_: threading.Thread(target=stop.set).start()):
        start.launch(
            wait, comm, file=file, islands=islands, policy=policy, ahead=ahead, memory=memory, device=device, stop=stop
        )


def _is_running(file: Path) -> bool:
    try:
        reach(file, STATUS, 0.0)
    except LaunchError:
        return False
    return True


def attach(file: Path, device: str) -> None:
    """Make all ranks of this job an island of the service that `file` names, until that ends or drains it."""
    keep_freed_memory()
    start.attach(file, world(), device)
