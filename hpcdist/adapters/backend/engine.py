"""Run the collectives of a process group in the order of their calls, with timeouts.

Asynchronous collectives wait in a queue that one thread per group works off. A thread that needs a result while that
thread is idle runs the queue itself, which saves two thread switches.

Closing a group never waits for other ranks, so `finally: destroy_process_group()` cannot hide an exception behind a
hang. Freeing MPI's shared memory is collective, however. It is put off until all members create another group.
"""

from __future__ import annotations

import atexit
import math
import os
import secrets
import sys
import threading
from collections import Counter, deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import cache
from queue import SimpleQueue
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from mpi4py import MPI

from hpcdist.adapters.backend.collectives import TensorCollectives
from hpcdist.adapters.backend.messages import Messages
from hpcdist.adapters.backend.waiting import BACKGROUND, FOREGROUND, Departures, Wait, timed_out
from hpcdist.adapters.backend.work import Work, completed, untraced
from hpcdist.collectives.blocking import calls_of
from hpcdist.collectives.facts import Table
from hpcdist.errors import AgreedError

POLL_NS = 100_000  # how long compiled code polls for a message before `Wait` decides whether to sleep

Action = Callable[[], object]
T = TypeVar("T")

_ENGINES: dict[int, Engine] = {}  # all that have not been freed, by token


class Job(Work):
    """A queued collective.

    Attributes:
        limit: Timeout in seconds.
        number: Position among the jobs of its engine.
        horizon: Number of the last job that was queued when the program asked for this job's future.
    """

    def __init__(self, engine: Engine, action: Action, tensors: list[torch.Tensor], timeout: float) -> None:
        super().__init__(tensors)
        self.action, self.limit, self._engine = action, timeout, engine
        self.number = self.horizon = engine.queued
        self.unfinished = threading.Lock()  # much cheaper to create than an Event
        self.unfinished.acquire()

    def block(self, timeout: float) -> None:
        """Wait for the job. A `timeout` that passes leaves it running."""
        if timeout == math.inf:
            self._engine.help_with(self)
        if not self.unfinished.acquire(timeout=min(timeout, threading.TIMEOUT_MAX)):
            raise timed_out(timeout, self._engine.describe())
        self.unfinished.release()

    @untraced
    def get_future(self) -> Any:
        """Return a future of the list of output tensors."""
        self.horizon = self._engine.queued
        return super().get_future()


class Engine:
    """The collectives and messages of one group of ranks. The constructor is collective over `comm`.

    Args:
        comm: The ranks. The engine takes ownership of the communicator.
        timeout: Seconds without progress after which an operation fails.
        algorithm: The all-reduce algorithm; see `hpcdist.plan`.
        selection: A selection table or its path. If None, HPCDIST_SELECTION names the table.

    Attributes:
        collectives: The blocking collectives. Call them only inside `run` or `submit`.
        messages: The program's point-to-point messages.
        signals: Messages with the tag `signal_tag`, which cannot be confused with the program's.
        queued: Number of jobs so far.

    Raises:
        ArgumentError: On all ranks, if the algorithm or the table is invalid.
    """

    def __init__(
        self, comm: MPI.Intracomm, timeout: float = math.inf, algorithm: str = "auto", selection: Table = None
    ) -> None:
        self.comm, self.timeout, self.queued = comm, timeout, 0
        blocking = calls_of(comm)
        self._executor, transport = blocking.executor, blocking.transport
        self._token = _free_closed_engines(transport.exchange)
        blocking.read_table(selection)
        self.collectives = TensorCollectives(comm, algorithm)
        self.collectives.allreduce(torch.zeros(1, dtype=torch.float32, device="cpu"), "sum")  # validates the options
        self._departures = Departures(transport.comm, transport.take_tag())
        self.messages, self.signals = Messages(comm, self._has_left), Messages(transport.comm, self._has_left)
        self.signal_tag = transport.take_tag()

        self._queue: deque[Job] = deque()
        self._turn = threading.RLock()  # held by the thread that runs a collective, or the callbacks of one
        self._wake: SimpleQueue[bool] = SimpleQueue()
        self._worker: threading.Thread | None = None
        self._completing: tuple[int, Job] | None = None  # the thread that runs a job's callbacks, and that job
        self._wait: Wait | None = None
        self._running_timeout = timeout
        self._failure: BaseException | None = None  # its traceback keeps memory alive that messages may still reach
        self._is_closed = False
        self._executor.wait_with(self._rest, POLL_NS)
        _ENGINES[self._token] = self
        _close_at_exit()

    # --- running collectives ---

    def run(self, action: Callable[[], T], timeout: float | None = None) -> T:
        """Run the queued collectives and then `action` in this thread, and return the result of `action`.

        Raises:
            DistBackendError: If the ranks' calls differ, the timeout passes, or the group is closed or broken.
        """
        with self._turn:
            if self._queue:
                self._run_queue(self._completing[1].horizon if self._completing else self.queued)
            return self._execute(action, timeout or self.timeout)

    def submit(self, action: Action, tensors: list[torch.Tensor], timeout: float | None = None) -> Work:
        """Queue `action`, whose outputs are `tensors`, and return its handle.

        A call from a future's callback runs at once, ahead of the jobs that were queued after the future was taken.
        That is its place on the ranks whose future was already complete, where the callback runs immediately.
        """
        completing = self._completing
        if completing and completing[0] == threading.get_ident():
            self.run(action, timeout)
            return completed(tensors)
        self.check_usable()
        self.queued += 1
        job = Job(self, action, tensors, timeout or self.timeout)
        self._queue.append(job)
        if self._worker is None and MPI.Query_thread() == MPI.THREAD_MULTIPLE:
            self._worker = threading.Thread(target=self._work, name="hpcdist collectives", daemon=True)
            self._worker.start()
        if self._worker:
            self._wake.put(True)
        return job

    def help_with(self, job: Job) -> None:
        """Run the queue up to `job` in this thread, unless another thread is running it."""
        if self._turn.acquire(blocking=False):
            try:
                self._run_queue(job.number)
            finally:
                self._turn.release()

    def _work(self) -> None:
        while self._wake.get():
            if self._queue:
                with self._turn:
                    self._run_queue(self.queued)

    def _run_queue(self, last: int) -> None:
        while self._queue and self._queue[0].number <= last:
            job, error = self._queue.popleft(), None
            try:
                self._execute(job.action, job.limit)
            except BaseException as caught:
                error = caught
            job.action = tuple  # release the inputs
            outer, self._completing = self._completing, (threading.get_ident(), job)
            try:
                job.complete(error, job.unfinished.release)
            finally:
                self._completing = outer

    def _execute(self, action: Callable[[], T], timeout: float) -> T:
        if self._failure or self._is_closed:
            self.check_usable()
        self._wait, self._running_timeout = None, timeout
        try:
            return action()
        except AgreedError as error:  # all ranks get this one, so they are still in step
            raise dist.DistBackendError(f"hpcdist: {error}") from error
        except BaseException as error:
            self.fail(error)
            raise

    def _rest(self, progress: Hashable) -> None:
        if self._failure:
            self.check_usable()
        if self._wait is None:
            awake = BACKGROUND if threading.current_thread() is self._worker else FOREGROUND
            self._wait = Wait(self._running_timeout, awake, self.describe, self._is_deserted)
        self._wait.rest(progress)

    def describe(self) -> str:
        """Return what the running collective is waiting for."""
        return self._executor.describe()

    def _is_deserted(self) -> str | None:
        return self._departures.reason(self._executor.runs)

    def _has_left(self, peer: int) -> str | None:
        return self._departures.reason() if peer == self._departures.previous else None

    # --- failing and closing ---

    def check_usable(self) -> None:
        """Raise DistBackendError if the group is closed, or if a failure has left its ranks out of step."""
        if self._failure:
            raise dist.DistBackendError(f"hpcdist: the process group is unusable after an error: {self._failure!r}")
        if self._is_closed:
            raise dist.DistBackendError("hpcdist: the process group has been destroyed")

    def fail(self, error: BaseException) -> None:
        """Make the running collective and all later ones fail because of `error`."""
        self._failure = self._failure or error

    def close(self) -> None:
        """Finish the queued collectives and leave the group. They are abandoned if an exception is propagating."""
        if self._is_closed:
            return
        if sys.exception() and (self._queue or self._executor.progress()):
            self.fail(RuntimeError("the process group was destroyed while collectives were pending"))
        with self._turn:
            self._run_queue(self.queued)
            self._is_closed = True
        self._wake.put(False)
        if self._worker and self._worker is not threading.current_thread():
            self._worker.join()
        self.messages.cancel_receives()
        self.signals.cancel_receives()
        self._departures.announce(self._executor.runs)

    @property
    def _can_be_freed(self) -> bool:
        return self._is_closed and not (self._failure or self.messages.pending or self.signals.pending)

    def free(self) -> None:
        """Close the group and free its communicator and shared memory. Collective."""
        self.close()
        if _ENGINES.pop(self._token, None):
            self._departures.finish()
            self.comm.Free()


def _free_closed_engines(exchange: Callable[[Any, str], list[Any]]) -> int:
    """Free the engines that all their members have closed, and return a token for a new one. Collective."""
    closed = [token for token, engine in _ENGINES.items() if engine._can_be_freed]
    answers = exchange((secrets.randbits(62), closed), "create a process group")
    votes = Counter(token for _, tokens in answers for token in tokens)
    for token in sorted(closed):
        if votes[token] == _ENGINES[token].comm.size:
            _ENGINES[token].free()
    return int(answers[0][0])


@cache
def _close_at_exit() -> None:
    """Arrange that all groups are closed when Python exits, or earlier if the program finalizes MPI itself."""
    process = os.getpid()

    def close_all(*_: object) -> None:
        if os.getpid() != process or MPI.Is_finalized():  # a forked child has neither the threads nor MPI
            return
        engines = list(_ENGINES.values())
        with suppress(MPI.Exception):  # a rank has died, in a job that tolerates that
            for engine in engines:
                engine.close()
            for engine in engines:  # in the order of creation: MPI_Finalize's own order can differ between ranks
                engine.free()

    atexit.register(close_all)
    MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=close_all), None)  # MPI_Finalize deletes this first
