"""Keep the workers that a rank starts through `multiprocessing` out of MPI, and alive until the rank has stopped.

Neither `multiprocessing` nor PyTorch has a hook for this, so three of their functions are wrapped. A spawned
worker imports this module before the program's script, so it must import nothing heavy.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial, wraps
from types import FrameType
from typing import Any, NoReturn

from hpcdist.util.import_hooks import after_import
from hpcdist.util.launcher_variables import rank_variable
from hpcdist.util.signals import handled
from hpcdist.util.stop_request import SIGNALS, is_stop_requested

# `Process.terminate` sends this too, because Python hides the sender of a SIGTERM from its handler. Others ignore it.
FROM_PARENT = signal.SIGURG
FORKING = "multiprocessing.popen_fork"
LOADING = "torch.utils.data.dataloader"
SIGNAL_DELAY = 0.2  # seconds by which a signal to all processes may reach a rank later than its workers
WORKER_EXIT = 5.0  # seconds for a data worker to act on that, which it cannot do inside a C function

_sheltering: list[None] = []
_originals: dict[tuple[type, str], Callable[..., Any]] = {}  # of the methods that are wrapped while that is not empty
_sheltered_servers: set[int] = set()  # the process IDs of fork servers


class OnArrival:
    """Calls a function in the process that unpickles it, and becomes the result."""

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        return self._call


def _wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function or a method by `wrapper`, which gets the original as its first argument."""
    original = getattr(owner, name)
    setattr(owner, name, wraps(original)(lambda *arguments, **named: wrapper(original, *arguments, **named)))


# --- MPI in spawned workers ---


@cache
def prepare_spawning(rank: int, size: int) -> None:
    """Keep spawned workers, which import the script again, from joining the MPI job as copies of this rank."""

    def preparation(original: Callable[[str], dict[str, Any]], name: str) -> dict[str, Any]:
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])
        return {**original(name), "hpcdist": OnArrival(_begin_spawned, rank, size, blocked)}

    def preload_no_script() -> None:
        with suppress(ValueError):  # a fork server gets no preparation; each of its children imports the script instead
            sys.modules["multiprocessing.forkserver"]._forkserver._preload_modules.remove("__main__")

    spawn = "multiprocessing.spawn"
    after_import(spawn, lambda: _wrap(sys.modules[spawn], "get_preparation_data", preparation))
    after_import("multiprocessing.forkserver", preload_no_script)


def _begin_spawned(rank: int, size: int, blocked: set[int]) -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)  # a fork server keeps the mask that it was started with
    if rank_variable(os.environ):
        import mpi4py

        mpi4py.rc(initialize=False, finalize=False)
        after_import("mpi4py.MPI", lambda: _replace_local_calls(sys.modules["mpi4py.MPI"], rank, size))
        prepare_spawning(rank, size)


def _replace_local_calls(mpi: Any, rank: int, size: int) -> None:
    """Answer the calls that need no other rank. Before MPI_Init, the library would abort the process."""
    mpi.COMM_WORLD = _RanksWorld(rank, size)
    mpi.Get_processor_name = lambda: os.uname().nodename
    mpi.Wtime = time.perf_counter
    mpi.Wtick = lambda: time.get_clock_info("perf_counter").resolution
    mpi.Query_thread = mpi.Init_thread = lambda required=None: mpi.THREAD_MULTIPLE
    mpi.Is_thread_main = lambda: threading.current_thread() is threading.main_thread()
    mpi.Init = mpi.Finalize = lambda: None


class _RanksWorld:
    """MPI.COMM_WORLD in a spawned worker: it knows the parent's rank and the size, and cannot communicate."""

    def __init__(self, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self.Get_rank = lambda: rank
        self.Get_size = lambda: size

    def __getattr__(self, name: str) -> NoReturn:
        kind = AttributeError if name.startswith("_") else SystemExit
        raise kind(
            f"hpcdist: a spawned worker of rank {self.rank} uses MPI.COMM_WORLD.{name}, but it is no MPI rank. Such a "
            'worker imports the script again: move the MPI calls under `if __name__ == "__main__":`, or start the '
            'workers with "fork"'
        )


# --- stop signals ---


@contextmanager
def tolerating_stopped_workers() -> Iterator[None]:
    """Keep PyTorch from raising in mid-step if a stop signal has ended workers that began without shelter."""
    check_workers: Any = signal.getsignal(signal.SIGCHLD)

    def handle(number: int, frame: FrameType | None) -> None:
        try:
            check_workers(number, frame)
        except RuntimeError:
            time.sleep(SIGNAL_DELAY)
            if not is_stop_requested():
                raise

    is_pytorchs = getattr(check_workers, "__module__", "").startswith("torch.")
    with handled([signal.SIGCHLD] if is_pytorchs else [], handle):
        yield


@contextmanager
def sheltering_workers() -> Iterator[None]:
    """Make the DataLoader workers that start in this block ignore the stop signals, which Slurm sends to all processes.

    Call this after installing the rank's handlers. Other forked processes inherit those. `terminate` still ends both.
    """
    rank = os.getpid()
    inherited = signal.getsignal(signal.SIGTERM)

    def end_forked(number: int, frame: FrameType | None) -> None:
        handler = signal.getsignal(signal.SIGTERM)
        if os.getpid() != rank and getattr(handler, "__wrapped__", handler) == inherited:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)

    is_unused = bool(_sheltering) or signal.getsignal(FROM_PARENT) == signal.SIG_DFL
    _sheltering.append(None)
    try:
        _watch_imports()
        _wrap_for_signals()
        with handled([FROM_PARENT] if is_unused else [], end_forked):
            yield
    finally:
        _sheltering.pop()
        if not _sheltering:
            _unwrap()


@cache
def _watch_imports() -> None:
    for module in (FORKING, LOADING):
        after_import(module, _wrap_for_signals)


def _wrap_for_signals() -> None:
    for module, kind, name, wrapper in (
        (FORKING, "Popen", "terminate", _terminate),
        (LOADING, "DataLoader", "_get_iterator", _start_workers),
    ):
        base = getattr(sys.modules.get(module), kind, None)
        owners = [base] if base and _sheltering else []
        for owner in owners:
            owners += owner.__subclasses__()
            if name in vars(owner) and (owner, name) not in _originals:
                _originals[owner, name] = getattr(owner, name)
                _wrap(owner, name, wrapper)


def _unwrap() -> None:
    """Put the original methods back. The children that still run keep the `terminate` that can end them."""
    for (owner, name), original in _originals.items():
        for child in sys.modules["multiprocessing"].active_children() if name == "terminate" else ():
            child._popen.terminate = partial(_terminate, original, weakref.proxy(child._popen))
        if getattr(getattr(owner, name), "__wrapped__", None) is original:  # unless the program has replaced it since
            setattr(owner, name, original)
    _originals.clear()


def _terminate(original: Callable[[Any], None], child: Any) -> None:
    original(child)
    child._send_signal(FROM_PARENT)
    if getattr(child, "is_sheltered", False) and child.wait(WORKER_EXIT) is None:
        child.kill()


def _start_workers(original: Callable[..., Any], loader: Any, *arguments: Any, **named: Any) -> Any:
    """Start a DataLoader's workers with the signals blocked, until `_begin_worker` has replaced PyTorch's handler."""
    is_sheltered = getattr(loader.worker_init_fn, "func", None) is _begin_worker  # by a subclass's method
    if is_sheltered or not (_sheltering and loader.num_workers):
        return original(loader, *arguments, **named)
    import multiprocessing.resource_tracker

    own_start = loader.worker_init_fn
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    try:
        method = (loader.multiprocessing_context or multiprocessing).get_start_method()
        if method != "fork":
            multiprocessing.resource_tracker.ensure_running()  # starting it unblocks the signals
        signal.pthread_sigmask(signal.SIG_BLOCK, [*SIGNALS, FROM_PARENT])
        if method == "forkserver":
            _shelter_fork_server()
        loader.worker_init_fn = partial(_begin_worker, own_start)
        iterator = original(loader, *arguments, **named)
    finally:
        loader.worker_init_fn = own_start
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    for worker in getattr(iterator, "_workers", ()):
        worker._popen.is_sheltered = True
    return iterator


def _shelter_fork_server() -> None:
    """Start a fork server with the signals blocked. One that is older would die of them, and its workers with it."""
    import multiprocessing.forkserver

    server = multiprocessing.forkserver._forkserver
    if server._forkserver_pid not in _sheltered_servers:  # type: ignore[attr-defined]
        vars(server).update(_forkserver_pid=None, _forkserver_address=None, _forkserver_alive_fd=None)
    server.ensure_running()
    _sheltered_servers.add(server._forkserver_pid)  # type: ignore[attr-defined]


def _begin_worker(own_start: Callable[[int], None] | None, number: int) -> None:
    """Ignore the stop signals. The helpers that a worker starts now inherit their blocking; later ones, SIGUSR1's."""
    for stop in SIGNALS:
        signal.signal(stop, lambda *_: None)  # unlike SIG_IGN, a handler does not pass to the worker's subprocesses
    signal.signal(FROM_PARENT, lambda *_: os._exit(0))  # as PyTorch's own handler does
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [FROM_PARENT])
    if own_start:
        own_start(number)
    torch = sys.modules["torch"]
    if torch.multiprocessing.get_sharing_strategy() == "file_system":
        torch.empty(1).share_memory_()  # starts torch_shm_manager
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM, signal.SIGINT])  # a data set may end its subprocesses
