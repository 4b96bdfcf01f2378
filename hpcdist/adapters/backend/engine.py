"""Run the collectives of a process group in the order of their calls, with timeouts.

Asynchronous collectives wait in a queue that one thread per group works off. A thread that needs a result while that
thread is idle runs the queue itself, which saves two thread switches.
"""

from __future__ import annotations

import math
import sys
import threading
from collections import deque
from collections.abc import Callable, Hashable
from queue import SimpleQueue
from time import perf_counter
from typing import Any, Generic, TypeVar

import torch
import torch.distributed as dist

from hpcdist.adapters.backend.collectives import TensorCollectives
from hpcdist.adapters.backend.link import Link
from hpcdist.adapters.backend.waiting import BACKGROUND, FOREGROUND, LONGEST_NAP, Wait, timed_out
from hpcdist.adapters.backend.work import Work, completed, recorded_as_wait, untraced
from hpcdist.device.accelerator import use_rank_gpu
from hpcdist.errors import AgreedError
from hpcdist.util.backoff import Pace
from hpcdist.util.recorder import THIS_THREAD

Action = Callable[[], object]
T = TypeVar("T")
L = TypeVar("L", bound=Link)


class QueuedCollective(Work):
    """A queued collective.

    Attributes:
        limit: Timeout in seconds.
        number: Position among the jobs of its engine.
        horizon: Number of the last job that was queued when the program asked for this job's future.
        gpu: The GPU of its outputs, if any.
    """

    def __init__(self, engine: Engine, action: Action, tensors: list[torch.Tensor], timeout: float) -> None:
        super().__init__(tensors)
        self.action, self.limit, self._engine = action, timeout, engine
        self.gpu = tensors[0].get_device() if tensors and tensors[0].is_cuda else None
        self.number = self.horizon = engine.queued
        self.unfinished = threading.Lock()  # much cheaper to create than an Event
        self.unfinished.acquire()

    @recorded_as_wait
    def block(self, timeout: float) -> None:
        """Wait for the job. A `timeout` that passes leaves it running."""
        if timeout == math.inf:
            self._engine.help_with(self)
        if not self.unfinished.acquire(timeout=min(timeout, threading.TIMEOUT_MAX)):
            raise timed_out(timeout, self._engine.link.describe())
        self.unfinished.release()

    @untraced
    def get_future(self) -> Any:
        """Return a future of the list of output tensors."""
        self.horizon = self._engine.queued
        return super().get_future()


class Engine(Generic[L]):
    """The collectives of one group of ranks. The constructor is collective over them.

    Args:
        link: The ranks. The engine takes ownership of it.
        timeout: Seconds without progress after which an operation fails.
        algorithm: The all-reduce algorithm; see `hpcdist.plan`.
        has_thread: Whether a thread of its own may run the queue.
        on_gpu: Whether CUDA tensors stay on the GPU; see `TensorCollectives`.

    Attributes:
        collectives: The blocking collectives. Call them only inside `run` or `submit`.
        queued: Number of jobs so far.
        failure: The error that has made the group unusable. Its traceback keeps memory alive that messages may reach.

    Raises:
        ArgumentError: On all ranks, if the algorithm is invalid.
    """

    def __init__(
        self, link: L, timeout: float = math.inf, algorithm: str = "auto", has_thread: bool = True, on_gpu: bool = False
    ) -> None:
        self.link, self.timeout, self.queued, self._has_thread = link, timeout, 0, has_thread
        self.collectives = TensorCollectives(link, algorithm, on_gpu)
        self._queue: deque[QueuedCollective] = deque()
        self._run_lock = threading.RLock()  # held by the thread that runs a collective, or the callbacks of one
        self._wake: SimpleQueue[bool] = SimpleQueue()
        self._worker: threading.Thread | None = None
        self._completing: tuple[int, QueuedCollective] | None = (
            None  # the thread that runs a job's callbacks, and that job
        )
        self._wait: Wait | None = None
        self._thread = 0  # that ran the last collective
        self._awake = FOREGROUND  # seconds before that thread sleeps in a wait
        self._pace = Pace()
        self._nap = 0.0  # the shortest sleep of the worker, in seconds
        self.running_timeout = timeout
        self.failure: BaseException | None = None
        self._is_closed = self._is_executing = False
        link.attach(self)
        self.collectives.allreduce(torch.zeros(1, dtype=torch.float32, device="cpu"), "sum")  # validates the options

    # --- running collectives ---

    @recorded_as_wait
    def run(self, action: Callable[[], T], timeout: float | None = None) -> T:
        """Run the queued collectives and then `action` in this thread, and return the result of `action`.

        Raises:
            DistBackendError: If the ranks' calls differ, the timeout passes, or the group is closed or broken.
        """
        with self._run_lock:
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
        job = QueuedCollective(self, action, tensors, timeout or self.timeout)
        self._queue.append(job)
        if self._worker is None and self._has_thread:
            self._worker = threading.Thread(target=self._work, name="hpcdist collectives", daemon=True)
            self._worker.start()
        if self._worker:
            self._wake.put(True)
        return job

    def help_with(self, job: QueuedCollective) -> None:
        """Run the queue up to `job` in this thread, unless another thread is running it."""
        if self._run_lock.acquire(blocking=False):
            try:
                self._run_queue(job.number)
            finally:
                self._run_lock.release()

    def _work(self) -> None:
        THIS_THREAD.in_background = True
        while self._wake.get():
            if self._queue:
                with self._run_lock:
                    self._run_queue(self.queued)

    def _run_queue(self, last: int) -> None:
        while self._queue and self._queue[0].number <= last:
            job, error = self._queue.popleft(), None
            began = perf_counter()
            try:
                if threading.current_thread() is self._worker:
                    use_rank_gpu(job.gpu)
                self._execute(job.action, job.limit)
                if self._awake == BACKGROUND:
                    self._fit_nap(job, perf_counter() - began)
            except BaseException as caught:
                error = caught
            job.action = tuple  # release the inputs
            outer, self._completing = self._completing, (threading.get_ident(), job)
            try:
                job.complete(error, job.unfinished.release)
            finally:
                self._completing = outer

    def _fit_nap(self, job: QueuedCollective, seconds: float) -> None:
        """Let the worker's sleeps follow the time that its jobs take."""
        nbytes = sum(tensor.nbytes for tensor in job.result() if tensor.layout is torch.strided)
        self._pace.count(2 * (self.link.size - 1), nbytes)  # a ring has the most steps
        self._pace.end_period(seconds)
        self._nap = min(self._pace.interval / 2, LONGEST_NAP)  # these polls are cheap, because they run no Python
        self.link.pace_waits(True, self._nap)

    def _execute(self, action: Callable[[], T], timeout: float) -> T:
        if self.failure or self._is_closed:
            self.check_usable()
        self._wait, self.running_timeout, self._is_executing = None, timeout, True
        if (thread := threading.get_ident()) != self._thread:
            self._thread = thread
            is_background = threading.current_thread() is self._worker
            self._awake = BACKGROUND if is_background else FOREGROUND
            self.link.pace_waits(is_background, self._nap)
        try:
            return action()
        except AgreedError as error:  # all ranks get this one, so they are still in step
            raise dist.DistBackendError(f"hpcdist: {error}") from error
        except BaseException as error:
            self.fail(error)
            raise
        finally:
            self._is_executing = False

    def rest(self, progress: Hashable) -> None:
        """Pause after a failed poll. Raise DistBackendError if the collective cannot complete."""
        if self.failure:
            self.check_usable()
        if self._wait is None:
            self._wait = Wait(self.running_timeout, self._awake, self.link.describe, self.link.obstacle)
        self._wait.rest(progress)

    # --- failing and closing ---

    def check_usable(self) -> None:
        """Raise DistBackendError if the group is closed, or if a failure has left its ranks out of step."""
        if self.failure:
            raise dist.DistBackendError(f"hpcdist: the process group is unusable after an error: {self.failure!r}")
        if self._is_closed:
            raise dist.DistBackendError("hpcdist: the process group has been destroyed")

    def fail(self, error: BaseException) -> None:
        """Make the running collective and all later ones fail because of `error`."""
        self.failure = self.failure or error
        self.link.fail()

    def close(self) -> None:
        """Finish the queued collectives and leave the group. They are abandoned if an exception is propagating."""
        if sys.exception() and (self._queue or self._is_executing):
            self.fail(RuntimeError("the process group was destroyed while collectives were pending"))
        with self._run_lock:
            if self._is_closed:
                return
            self._run_queue(self.queued)
            self._is_closed = True
        self._wake.put(False)
        if self._worker and self._worker is not threading.current_thread():
            self._worker.join()
        self.link.leave()

    def free(self) -> None:
        """Close the group and free its communicator and shared memory. Collective."""
        self.close()
        self.link.free()
