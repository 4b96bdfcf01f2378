"""Adds up the gradients of all ranks while the backward pass goes on.

A loop, or an adapter to another framework, says `ready(name)` as soon as the gradient of a layer is in the buffer, and
`wait()` before it uses the sum. Buckets start in one order on all ranks, whatever the order in which gradients come.

There are two modes. An all-reduce for each bucket gives every rank the whole sum. Split, a bucket is reduced and
scattered under the backward pass, each rank steps the parameters that it owns, and these are gathered under the next
forward pass, which waits for a layer just before it needs it (L. Zhang et al., "DeAR", ICDCS 2023; the optimizer's
state is then shared out as in S. Rajbhandari et al., "ZeRO", SC 2020, stage 1).
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from threading import Condition
from typing import Any

from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives import calls
from hpcdist.collectives.plan import Plan
from hpcdist.executor.progress_thread import AUTO, BackgroundRun
from hpcdist.gradients.bucket_reducers import Sum, Task, whole
from hpcdist.gradients.buckets import Bucket
from hpcdist.optim.layers import Layer
from hpcdist.util import watchdog
from hpcdist.util.backoff import wait_until

Watch = Callable[[Plan, bool], object]  # called with a plan, and whether it ends
FAILED = 0.05  # seconds after which a caller sees that the progress thread has ended a run with an error


class Reducer:
    """The gradients of all ranks, added up bucket by bucket.

    Args:
        comm: The ranks.
        gradient: [n], where this rank's gradients come, and where their sums are after `wait`.
        buckets: How it is cut, the same on all ranks.
        how: For each bucket, or for all if there is one, arguments of `hpcdist.plan`; with `parameters`, an algorithm
            that has the two phases.
        parameters: [n], to split: what ranks own of it is gathered again after each step. None for all-reduces.
        comms: For each bucket, over which ranks it is summed, where not over all; not for a split one.
        watch: Hears when a bucket starts, and when it is complete; sometimes in another thread.
        method: What adds up a bucket; see `gradients.methods`. Not to split.

    Attributes:
        sums: Of the buckets.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        gradient: NDArray,
        buckets: Sequence[Bucket],
        how: Sequence[Mapping[str, Any]],
        parameters: NDArray | None = None,
        watch: Watch | None = None,
        comms: Sequence[MPI.Intracomm] = (),
        method: Callable[[Task], Sum] = whole,
    ) -> None:
        self.comm, self.gradient, self.buckets = comm, gradient, buckets
        self.split = parameters is not None
        hows = [*how] * len(buckets) if len(how) == 1 else how
        call = "reduce_scatter" if self.split else "allreduce"
        parts = [slice(bucket.start, bucket.stop) for bucket in buckets]
        self.sums = [
            method(Task(over, gradient[part], bucket.layers, partial(calls.plan, over, collective=call, **one)))
            for over, part, bucket, one in zip(comms or [comm] * len(buckets), parts, buckets, hows, strict=True)
        ]
        gathers: list[Plan] = []
        if parameters is not None:
            for part, one in zip(parts, hows, strict=True):
                gathers.append(calls.plan(comm, parameters[part], collective="allgather", **one))
        self._watch = watch or _unwatched
        self._gathers = _InTurn(gathers[::-1], self._watch)
        first = self.sums[0].plan
        self._sharing = BackgroundRun(self._gathers, first.topology, first.accelerator)
        self._of = {layer.name: number for number, bucket in enumerate(buckets) for layer in bucket.layers}
        self._missing: list[dict[str, Layer]] = []
        self._started = 0
        self._travelling: list[Sum] = []  # those that were started, and not seen to be complete
        self._told: set[str] = set()
        self._expect()

    def owned(self, rank: int) -> list[tuple[int, int]]:
        """(start, stop) of what a rank has the sum of, in each bucket."""
        if not self.split:
            return [(bucket.start, bucket.stop) for bucket in self.buckets]
        size = self.comm.size
        counts = [(bucket.start, bucket.stop - bucket.start) for bucket in self.buckets]
        return [(start + count * rank // size, start + count * (rank + 1) // size) for start, count in counts]

    def _expect(self) -> None:
        self._missing = [{layer.name: layer for layer in bucket.layers} for bucket in self.buckets]
        self._started = 0

    # --- the backward pass ---

    def ready(self, name: str) -> None:
        """The gradient of a layer is in the buffer, which is not the caller's from now on until `wait`.

        Raises:
            ValueError: there is no such layer, or it was ready before.
        """
        if name not in self._of:
            raise ValueError(f"there is no layer {name}; there are {', '.join(self._of)}.")
        if self._missing[self._of[name]].pop(name, None) is None:
            raise ValueError(f"the gradient of {name} was ready before; call wait() once in each step.")
        self._start()

    def _start(self) -> None:
        """Let buckets go on that no thread looks at, and start those that are full, in their order."""
        self._go_on([each for each in self._travelling if not each.in_background])
        while self._started < len(self.sums) and not self._missing[self._started]:
            following = self.sums[self._started]
            self._watch(following.plan, False)
            following.start()
            self._travelling.append(following)
            self._started += 1

    def wait(self) -> None:
        """Block until the sums of all ranks are there. A layer that was not ready counts as zeros, and is said once."""
        for missing in self._missing:
            for name, layer in missing.items():
                self.gradient[layer.start : layer.stop] = 0
                if name not in self._told:
                    warnings.warn(f"rank {self.comm.rank} has no gradient of {name}, which counts as 0.", stacklevel=2)
                    self._told.add(name)
            missing.clear()
        self._start()
        self.settle()  # of layers that this rank did not need, and another may wait for
        for each in self._travelling:
            each.detach_progress()  # two that look at it would keep the cores from ranks that still compute
        with watchdog.waiting(lambda: _awaited(self._travelling)):
            wait_until(lambda: self._go_on(self._travelling))
        self._expect()

    def remember(self) -> None:
        """From now on, be able to `forget`."""
        for each in self.sums:
            each.remember()

    def forget(self) -> None:
        """Let codecs keep what they had before the last sums, as if these had not been."""
        for each in self.sums:
            each.forget()

    # --- the forward pass, if split ---

    def share(self) -> None:
        """Begin to give all ranks the parameters that this one has changed, the first layers first."""
        self._sharing.start(AUTO)

    def need(self, name: str) -> None:
        """Block until the parameters of a layer are those of all ranks."""
        place, gathers, sharing = len(self.buckets) - self._of[name], self._gathers, self._sharing
        if gathers.running:
            with watchdog.waiting(gathers.describe):
                with gathers.advanced:  # asleep while the thread looks: two that look would take twice the cores' time
                    while gathers.complete < place and sharing.in_background:
                        gathers.advanced.wait(FAILED)
                wait_until(lambda: gathers.complete >= place or sharing.test())

    def settle(self) -> None:
        """Block until all parameters are."""
        self._sharing.wait()

    def _go_on(self, sums: Sequence[Sum]) -> bool:
        """Let sums go on, as another rank may wait for any of them; whether all that were started are complete."""
        for done in [each for each in sums if each.test()]:
            self._travelling.remove(done)
            self._watch(done.plan, True)
        return not self._travelling

    def close(self) -> None:
        """Collective: give up the plans."""
        self.settle()
        for each in self.sums:
            each.close()
        for plan in self._gathers.plans:
            plan.close()


def _unwatched(plan: Plan, ends: bool) -> None:
    """For who does not want to know."""


def _awaited(runs: Sequence[Sum | Plan]) -> str:
    """For the watchdog: for whom the first of some runs waits."""
    return next((each.describe() for each in runs), "nothing")


class _InTurn:
    """Plans of which each begins when the one before it is complete: all at once, they would share the links.

    Attributes:
        complete: How many are.
        advanced: Notified when there are more.
    """

    def __init__(self, plans: Sequence[Plan], watch: Watch) -> None:
        self.plans, self._watch = plans, watch
        self.complete, self.advanced = len(plans), Condition()

    @property
    def running(self) -> bool:
        return self.complete < len(self.plans)

    def start(self) -> None:
        self.complete = 0
        self._begin()

    def _begin(self) -> None:
        if self.running:
            plan = self.plans[self.complete]
            self._watch(plan, False)
            plan.bound.start()

    def test(self) -> bool:
        while self.running and self.plans[self.complete].bound.test():
            self._watch(self.plans[self.complete], True)
            self.complete += 1
            self._begin()
            with self.advanced:
                self.advanced.notify()
        return not self.running

    def wait(self) -> None:
        with watchdog.waiting(self.describe):
            wait_until(self.test)

    def describe(self) -> str:
        return _awaited(self.plans[self.complete :])
