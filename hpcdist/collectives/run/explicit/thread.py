"""The thread in which explicit code overlaps the backward pass.

Each thread has a communicator of its own, and serves one optimizer. So the ranks need not agree on an order between
optimizers, and none can hold up another.

All ranks reduce the buckets in the same order. MPI's own waits spin, so a function begins only once all ranks have
arrived. On a GPU, its input is then complete.

The optimizer's step raises any exception of the function.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial
from weakref import WeakSet

import numpy as np

from hpcdist.collectives.run.library.host import thread_for_mpi
from hpcdist.device.accelerator import Accelerator, Event, use_rank_gpu
from hpcdist.functions.deadlocks import FUNCTION_WATCH
from hpcdist.functions.sleeping import SLEEPER, SleepingComm, complete
from hpcdist.kernels.float_mode import in_present_mode
from hpcdist.mpi.comm_cache import CommCache
from hpcdist.mpi.failures import revoke_with_parent
from hpcdist.mpi.partners import partners_of
from hpcdist.transport.mpi import MpiTransport
from hpcdist.util.recorder import RECORDER, THIS_THREAD, CallSpans, Kind

_THREADS: CommCache[list[ExplicitThread]] = CommCache()


class ExplicitThread:
    """Runs explicit code in the order of submission, on GPUs on its own stream. Creating it is collective.

    Attributes:
        comm: The communicator for that code.
        device: Its GPU, or None.
        users: The plans' executors that submit to it. Once there are none, other plans may take it.
    """

    def __init__(self, transport: MpiTransport, device: Accelerator | None) -> None:
        self.comm = revoke_with_parent(SleepingComm.over(transport.comm.Dup()), transport.comm)
        self.users: WeakSet[object] = WeakSet()
        self.device = device
        self._stream = device.high_priority_stream() if device else None
        self._partners = partners_of(self.comm)
        self._partners.private(self.comm)  # now, because the watchdog would take the thread's wait for the program's
        self._partners.in_background = True
        if RECORDER.is_on:
            _ = self._partners.track  # now, because all ranks must create their tracks in one order
        self._error: BaseException | None = None
        self._is_awaited = threading.Event()
        self._thread = thread_for_mpi()
        transport.on_free.append(self._close)

    def submit(self, call: Callable[[], object], spans: CallSpans | None) -> Future[None]:
        """Queue `call`. On a GPU, it begins once the work on the caller's current stream has ended."""
        input_ready = self.device.current().record() if self.device else None
        outcome: Future[None] = Future()
        self._thread.submit(partial(self._run, in_present_mode(call), input_ready, spans), outcome)
        return outcome

    def wait(self, outcome: Future[None]) -> None:
        """Block until a call has ended, and raise its error. Meanwhile, the thread no longer sleeps."""
        self._partners.in_background = False
        self._is_awaited.set()
        FUNCTION_WATCH.awaited = self._thread.ident
        try:
            with RECORDER.span("waiting for a plan", Kind.WAIT):
                outcome.result()
        finally:
            FUNCTION_WATCH.awaited = None
            self._is_awaited.clear()
            self._partners.in_background = True

    def poll(self, test: Callable[[], bool]) -> bool:
        """Return True once `test` does, or False once the program waits for this thread, which may then block."""
        return self._thread.poll(test, self._is_awaited)

    def after_barrier(self, call: Callable[[], object]) -> None:
        """In the thread, sleep until all ranks have arrived, and then make `call`, whose own waits may spin."""
        barrier = self.comm.Ibarrier()
        self.poll(barrier.Test)
        call()
        complete(barrier)

    def _run(self, call: Callable[[], object], input_ready: Event | None, spans: CallSpans | None) -> None:
        if self._error:  # the other ranks would take the next call's messages for those of the failed one
            raise self._error
        SLEEPER.poll = self.poll
        THIS_THREAD.in_background = True
        try:
            with ExitStack() as stack:
                stack.enter_context(np.errstate(all="ignore"))  # as in a step, which skips an overflow
                if self.device and self._stream and input_ready:
                    use_rank_gpu(self.device.number)
                    stack.enter_context(self._stream.made_current())
                    self._wait_for(input_ready)
                else:
                    use_rank_gpu()
                if spans:
                    spans.begin()
                    stack.callback(spans.end)
                call()
                if self._stream:
                    self._wait_for(self._stream.record())
        except BaseException as error:
            self._error = error
            raise

    def _wait_for(self, event: Event) -> None:
        if not self.poll(event.done):
            event.wait()

    def _close(self) -> None:
        if self._thread.drain():  # or else it may still be using the communicator
            self.comm.Free()
        self._thread.close()


def idle_thread(transport: MpiTransport, device: Accelerator | None) -> ExplicitThread:
    """Return a thread for `device` that no rank is using. Collective."""
    threads = _THREADS.lookup(transport.comm) or _THREADS.store(transport.comm, [])
    idle = {number for number, thread in enumerate(threads) if thread.device is device and not thread.users}
    if common := idle.intersection(*transport.exchange(idle, "choose a thread for explicit code")):
        return threads[min(common)]
    threads.append(ExplicitThread(transport, device))
    return threads[-1]
