"""Save methods of the checkpoint benchmark: hpcdist, plain h5py, torch.distributed.checkpoint and raw files.

Each rank has a PyTorch helper process, which is idle while the other methods are measured.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from types import TracebackType
from typing import Any

import h5py
from mpi4py import MPI

from hpcdist.checkpoint.partition import PER_NODE, spread, writers_of
from hpcdist.checkpoint.store import Store
from hpcdist.mpi.collective_errors import on_all
from hpcdist.mpi.world import sleeping_barrier, topology_of
from hpcdist.tools.bench.checkpoints import files
from hpcdist.tools.bench.checkpoints.report import (
    BACKGROUND,
    COLLECTIVE,
    PLAIN,
    RAW,
    SHARDS,
    SINGLE,
    TORCH,
    TORCH_ASYNC,
)
from hpcdist.tools.bench.checkpoints.state import State
from hpcdist.tools.bench.harness.launch import free_port
from hpcdist.util.atomic_files import fsync
from hpcdist.util.launcher_variables import RANK_VARIABLES

PROGRAM = Path(__file__).with_name("dcp.py")
OUTPUT_TAIL_CHARS = 2000  # characters of a dead helper's output to include in the error


class Torch:
    """Runs torch.distributed.checkpoint in one helper process per MPI rank.

    The helpers form a Gloo process group, and memory-map the same arrays that the MPI ranks save.

    All methods are collective over `comm`.

    Args:
        comm: Communicator of the benchmark ranks.
        python: Python interpreter with torch installed.
        folder: Directory of the state files; see `state.State`.

    Raises:
        AgreedError: On all ranks, if any helper fails to start.
    """

    def __init__(self, comm: MPI.Intracomm, python: Path, folder: Path) -> None:
        self.comm = comm
        self._log = tempfile.TemporaryFile("w+")  # noqa: SIM115, open as long as the process lives
        address, port = comm.bcast((socket.gethostname(), free_port()) if comm.rank == 0 else None)
        rank_info = {"rank": comm.rank, "size": comm.size, "address": address, "port": port, "folder": str(folder)}
        self._process = on_all(comm, lambda: _start(python, self._log.fileno()))
        self.version = str(self.ask(rank_info)["version"])

    def ask(self, command: dict[str, Any]) -> dict[str, Any]:
        """Send `command` to each rank's PyTorch helper process, and return the reply of this rank's helper.

        Raises:
            AgreedError: On all ranks, if the command failed in any helper.
        """
        answer = self._ask(command)
        sleeping_barrier(self.comm)  # ranks that finish early must not spin on the cores
        return on_all(self.comm, lambda: _checked(answer))

    def _ask(self, command: dict[str, Any]) -> dict[str, Any]:
        assert self._process.stdin
        assert self._process.stdout
        try:
            self._process.stdin.write(json.dumps(command) + "\n")
            line = self._process.stdout.readline()
        except BrokenPipeError:
            line = ""
        return json.loads(line) if line else {"error": self._exit_message()}

    def _exit_message(self) -> str:
        code = self._process.wait()
        self._log.seek(0)
        return f"the helper process exited with code {code}: {self._log.read()[-OUTPUT_TAIL_CHARS:]}"

    def __enter__(self) -> Torch:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            self._process.kill()
        self._process.communicate()  # closing stdin makes the helper exit
        self._log.close()


def _checked(answer: dict[str, Any]) -> dict[str, Any]:
    if "error" in answer:
        raise RuntimeError(f"torch: {answer['error']}")
    return answer


def _start(python: Path, log: int) -> subprocess.Popen[str]:
    # Hide the launcher's rank variables, so that torch does not take the helper for an MPI rank.
    variables = {name: value for name, value in os.environ.items() if name not in RANK_VARIABLES}
    return subprocess.Popen(
        [str(python), "-W", "ignore", str(PROGRAM)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=log,
        env=variables,
        text=True,
        bufsize=1,
    )


@dataclass(frozen=True)
class Times:
    """Duration of one checkpoint save on this rank, in seconds.

    `blocking` lasts until the saved arrays may be modified again, and `total` until the checkpoint is durable.
    """

    blocking: float
    total: float


SaveMethod = Callable[[Path], Times]  # a collective function that saves the state into an empty directory


def writers(comm: MPI.Intracomm, state: State) -> int:
    """Return the number of shards that hpcdist writes for `state`."""
    return len(writers_of(state.arrays, spread(topology_of(comm), PER_NODE), 0))


@contextmanager
def ways(comm: MPI.Intracomm, state: State, torch: Torch | None) -> Iterator[dict[str, SaveMethod]]:
    """Provide the available checkpoint save methods by name, as a context manager. Collective over `comm`.

    Each method saves `state` into a given directory and returns its timings. hpcdist's checkpoint stores stay open
    between saves and are closed when the context exits.
    """
    stores: dict[str, Store] = {}
    steps = count(1)

    def with_store(layout: str, background: bool = False) -> SaveMethod:
        def save(folder: Path) -> Times:
            name, step = str(folder), next(steps)
            if name not in stores:
                stores[name] = Store(comm, folder, layout=layout, background=background)
            return timed(comm, lambda: stores[name].save(step, state.arrays, {}), stores[name].wait)

        return save

    found = {
        BACKGROUND: with_store("shards", background=True),
        SHARDS: with_store("shards"),
        SINGLE: with_store("single"),
    }
    if h5py.get_config().mpi:
        found[COLLECTIVE] = with_store("collective")
    found[PLAIN] = lambda folder: timed(comm, lambda: _dump(state, folder / "state.h5") if comm.rank == 0 else None)
    if torch:
        found[TORCH] = lambda folder: Times(**torch.ask({"do": "save", "path": str(folder)}))
        found[TORCH_ASYNC] = lambda folder: Times(**torch.ask({"do": "save_in_background", "path": str(folder)}))
    found[RAW] = lambda folder: _raw(comm, state, folder)
    yield found
    for store in stores.values():  # skipped on error: close is collective, and only this rank may have failed
        store.close()


def _dump(state: State, path: Path) -> None:
    with h5py.File(path, "w") as file:
        for name, values in state.arrays.items():
            file[name] = values
    fsync(path)


def _raw(comm: MPI.Intracomm, state: State, folder: Path) -> Times:
    parts = writers(comm, state)
    ranks = spread(topology_of(comm), PER_NODE)[:parts]
    path = folder / f"{comm.rank:04d}"

    def save() -> None:
        if comm.rank in ranks:
            files.write(path, state.arrays, ranks.index(comm.rank), parts)

    return timed(comm, save)


def timed(comm: MPI.Intracomm, save: Callable[[], object], finish: Callable[[], object] = lambda: None) -> Times:
    """Time one checkpoint save, starting from a barrier. Collective over `comm`.

    `save` is the call that blocks the application, and `finish` waits for any background write.
    """
    comm.Barrier()
    began = time.perf_counter()
    save()
    blocking = time.perf_counter() - began
    finish()
    return Times(blocking, time.perf_counter() - began)
