"""The ways to save a state: ours, the simple one, torch's, and plain files as the limit of all.

Each rank has a process with torch, which works when it is told to and sleeps while others are measured.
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

from hpcdist.bench.checkpoints import files
from hpcdist.bench.checkpoints.report import BACKGROUND, COLLECTIVE, PLAIN, RAW, SHARDS, SINGLE, TORCH, TORCH_ASYNC
from hpcdist.bench.checkpoints.state import State
from hpcdist.bench.harness.launch import free_port
from hpcdist.checkpoint.partition import PER_NODE, spread, writers_of
from hpcdist.checkpoint.store import Store
from hpcdist.mpi.collective_errors import on_all
from hpcdist.mpi.launcher import RANK_VARIABLES
from hpcdist.mpi.world import sleeping_barrier, topology_of
from hpcdist.util.atomic_files import fsync

PROGRAM = Path(__file__).with_name("dcp.py")
LAST_WORDS = 2000  # characters of what a process said before it ended


class Torch:
    """As many processes with torch as there are ranks, joined by gloo, on the same state. All methods are collective.

    Args:
        comm: The ranks.
        python: A Python that has torch.
        folder: Of the state; see `state.State`.

    Raises:
        AgreedError: on all ranks, if a process of any cannot start.
    """

    def __init__(self, comm: MPI.Intracomm, python: Path, folder: Path) -> None:
        self.comm = comm
        self._log = tempfile.TemporaryFile("w+")  # noqa: SIM115, open as long as the process lives
        address, port = comm.bcast((socket.gethostname(), free_port()) if comm.rank == 0 else None)
        who = {"rank": comm.rank, "size": comm.size, "address": address, "port": port, "folder": str(folder)}
        self._process = on_all(comm, lambda: _start(python, self._log.fileno()))
        self.version = str(self.ask(who)["version"])

    def ask(self, command: dict[str, Any]) -> dict[str, Any]:
        """Have all processes carry out a command; returns the answer of this rank's.

        Raises:
            AgreedError: on all ranks, if one failed.
        """
        answer = self._ask(command)
        sleeping_barrier(self.comm)  # those that are done leave the cores to the others
        return on_all(self.comm, lambda: _good(answer))

    def _ask(self, command: dict[str, Any]) -> dict[str, Any]:
        assert self._process.stdin
        assert self._process.stdout
        try:
            self._process.stdin.write(json.dumps(command) + "\n")
            line = self._process.stdout.readline()
        except BrokenPipeError:
            line = ""
        return json.loads(line) if line else {"error": self._last_words()}

    def _last_words(self) -> str:
        code = self._process.wait()
        self._log.seek(0)
        return f"its process ended with {code}: {self._log.read()[-LAST_WORDS:]}"

    def __enter__(self) -> Torch:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            self._process.kill()
        self._process.communicate()  # the end of its input ends it
        self._log.close()


def _good(answer: dict[str, Any]) -> dict[str, Any]:
    if "error" in answer:
        raise RuntimeError(f"torch: {answer['error']}")
    return answer


def _start(python: Path, log: int) -> subprocess.Popen[str]:
    # Torch is not to think that it was started by our launcher.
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
    """Seconds of a save on this rank: until it may change its arrays again, and until all is durable."""

    blocking: float
    total: float


Way = Callable[[Path], Times]  # saves into an empty folder; collective


def writers(comm: MPI.Intracomm, state: State) -> int:
    """How many shards ours writes."""
    return len(writers_of(state.arrays, spread(topology_of(comm), PER_NODE), 0))


@contextmanager
def ways(comm: MPI.Intracomm, state: State, torch: Torch | None) -> Iterator[dict[str, Way]]:
    """All ways that can be had here, by name; ours save into one folder each, again and again. Collective."""
    stores: dict[str, Store] = {}
    steps = count(1)

    def ours(layout: str, background: bool = False) -> Way:
        def save(folder: Path) -> Times:
            name, step = str(folder), next(steps)
            if name not in stores:
                stores[name] = Store(comm, folder, layout=layout, background=background)
            return timed(comm, lambda: stores[name].save(step, state.arrays, {}), stores[name].wait)

        return save

    found = {BACKGROUND: ours("shards", background=True), SHARDS: ours("shards"), SINGLE: ours("single")}
    if h5py.get_config().mpi:
        found[COLLECTIVE] = ours("collective")
    found[PLAIN] = lambda folder: timed(comm, lambda: _dump(state, folder / "state.h5") if comm.rank == 0 else None)
    if torch:
        found[TORCH] = lambda folder: Times(**torch.ask({"do": "save", "path": str(folder)}))
        found[TORCH_ASYNC] = lambda folder: Times(**torch.ask({"do": "save_in_background", "path": str(folder)}))
    found[RAW] = lambda folder: _raw(comm, state, folder)
    yield found
    for store in stores.values():  # not after an error: closing is collective, and the error may be this rank's alone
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
    """Call both in turn, begun by all ranks together. Collective."""
    comm.Barrier()
    began = time.perf_counter()
    save()
    blocking = time.perf_counter() - began
    finish()
    return Times(blocking, time.perf_counter() - began)
