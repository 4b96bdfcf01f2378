"""Bucketed gradient reduction that overlaps with the backward pass.

The training loop or framework adapter calls `ready(name)` as soon as a layer's gradient is in the buffer, and `wait()`
before it uses the sum. Buckets start in the same order on all ranks, regardless of the order in which gradients become
ready.

By default, each bucket is all-reduced. In sharded mode, each bucket is reduce-scattered during the backward pass and
each rank updates its own parameter shard. The shards are all-gathered during the next forward pass, which waits for
each layer just before using it (L. Zhang et al., "DeAR", ICDCS 2023). This shards the optimizer state as in stage 1 of
S. Rajbhandari et al., "ZeRO", SC 2020.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from threading import Condition
from typing import TYPE_CHECKING, Any

from numpy.typing import NDArray

from hpcdist.algorithms import is_reproducible
from hpcdist.compat.deprecation import Renamed
from hpcdist.executor.progress_thread import AUTO, BackgroundRun
from hpcdist.gradients.bucket_reducers import BucketReducer, BucketTask, uncompressed_reducer
from hpcdist.gradients.buckets import Bucket
from hpcdist.optim.layers import Layer
from hpcdist.schedule.layout import part
from hpcdist.util import watchdog
from hpcdist.util.backoff import wait_until

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.collectives.plan import Plan

Watch = Callable[["Plan", bool], object]  # called with a plan and True on completion, or False at its start
FAILURE_CHECK_INTERVAL = 0.05  # interval in seconds at which a waiter checks whether the progress thread has failed


def _mpi_calls() -> Any:
    from hpcdist.collectives import calls  # imported late, because that starts MPI

    return calls


class Reducer:
    """Sum the gradients of all ranks bucket by bucket, overlapped with the backward pass.

    The constructor is collective over `comm`.

    Args:
        comm: The data-parallel ranks.
        gradient: Flat buffer for this rank's gradients. After `wait`, it holds their sum.
        buckets: Partition of the buffer into buckets; must be the same on all ranks.
        how: Keyword arguments for `hpcdist.plan`: one mapping per bucket, or a single mapping for all. In sharded mode,
            the algorithm must have a reduce-scatter and an all-gather phase.
        parameters: Flat parameter buffer. Passing it selects sharded mode (as in ZeRO-1): gradients are
            reduce-scattered, and `start_allgather` all-gathers the updated parameters.
        watch: Called as `watch(plan, finished)` when a bucket starts and completes, possibly from another thread.
        comms: A communicator for each bucket, to use instead of `comm`.
        method: Factory for the bucket reducers; see `gradients.methods`. Sharded mode supports only the default.
        calls: An object with the functions `plan` and `allreduce`, if `comm` only stands in for an MPI communicator.

    Attributes:
        bucket_reducers: The reducer of each bucket.
        comms: The communicator of each bucket.
        model_size: The length of the whole model's gradient. Set it if `gradient` leaves out other ranks' layers.
        shifts: For each bucket, its offset in that whole gradient minus its offset in `gradient`.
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
        method: Callable[[BucketTask], BucketReducer] = uncompressed_reducer,
        calls: Any = None,
    ) -> None:
        self.calls = calls or _mpi_calls()
        self.comm = comm
        self.gradient = gradient
        self.buckets = buckets
        self.model_size = len(gradient)
        self.shifts = [0] * len(buckets)
        self.comms = [*comms] or [comm] * len(buckets)
        self.is_sharded = parameters is not None
        plan_options = [*how] * len(buckets) if len(how) == 1 else how
        collective = "reduce_scatter" if self.is_sharded else "allreduce"
        self.bucket_reducers: list[BucketReducer] = []
        for bucket_comm, bucket, options in zip(self.comms, buckets, plan_options, strict=True):
            make_plan = partial(self.calls.plan, bucket_comm, collective=collective, **options)
            task = BucketTask(bucket_comm, gradient[bucket.start : bucket.stop], bucket.layers, make_plan)
            self.bucket_reducers.append(method(task))
        gathers = [] if parameters is None else self._plan_allgathers(parameters, plan_options)
        self._watch = watch or _unwatched
        self._gathers = _PlanSequence(gathers[::-1], self._watch)
        first = self.bucket_reducers[0].plan
        if first.accelerator and method is uncompressed_reducer:
            from hpcdist.collectives.plan import share_one_stream  # starts MPI

            share_one_stream([reducer.plan for reducer in self.bucket_reducers])
        self._gathering = BackgroundRun(self._gathers, first.topology, first.accelerator)
        self._bucket_of = {layer.name: number for number, bucket in enumerate(buckets) for layer in bucket.layers}
        self._missing: list[dict[str, Layer]] = []  # for each bucket, the layers that are not ready yet
        self._started = 0  # the number of buckets that have been started in this step
        self._in_flight: list[BucketReducer] = []  # started, but not yet seen to complete
        self._warned: set[str] = set()
        self._layers = [{layer.name: layer for layer in bucket.layers} for bucket in buckets]
        self._communicates = True
        # On one node, buckets gain nothing from running concurrently, and the engine's own wait does not sleep.
        self._waits_in_order = (
            method is uncompressed_reducer
            and all(bucket_comm is comm for bucket_comm in self.comms)
            and first.accelerator is None
            and len(set(first.topology)) == 1
        )
        # Nothing overlaps with the last bucket, and a blocking run of a plan takes less Python.
        last_is_blocking = self._waits_in_order and watch is None
        self._overlapped = len(buckets) - 1 if last_is_blocking else len(buckets)  # the buckets that `_start` starts
        self._reset()

    def _plan_allgathers(self, parameters: NDArray, plan_options: Sequence[Mapping[str, Any]]) -> list[Plan]:
        """Return the plan that all-gathers the updated parameters of each bucket. Collective."""
        plans = []
        for comm, bucket, options in zip(self.comms, self.buckets, plan_options, strict=True):
            if is_reproducible(options.get("algorithm")):  # an all-gather adds nothing, so any algorithm will do
                options = {**options, "algorithm": AUTO}
            values = parameters[bucket.start : bucket.stop]
            plans.append(self.calls.plan(comm, values, collective="allgather", **options))
        return plans

    def owned(self, rank: int) -> list[tuple[int, int]]:
        """Return, for each bucket, the (start, stop) range of the gradient buffer whose sum `rank` receives.

        This is the rank's shard if the optimizer is sharded, and otherwise the whole bucket.
        """
        if not self.is_sharded:
            return [(bucket.start, bucket.stop) for bucket in self.buckets]
        return [_shard_of(bucket, rank, self.comm.size) for bucket in self.buckets]

    @property
    def own_ranges(self) -> list[tuple[int, int]]:
        """The result of `owned` for this rank. It is also correct if the buckets have their own communicators."""
        if not self.is_sharded:
            return [(bucket.start, bucket.stop) for bucket in self.buckets]
        return [_shard_of(bucket, comm.rank, comm.size) for bucket, comm in zip(self.buckets, self.comms, strict=True)]

    @property
    def has_started(self) -> bool:
        """Whether a bucket of the present step is being reduced, or has been."""
        return self._started > 0

    @property
    def missing(self) -> list[Layer]:
        """The layers that have not been marked ready in the present step."""
        return [layer for layers in self._missing for layer in layers.values()]

    def _reset(self) -> None:
        self._missing = [*map(dict, self._layers)]
        self._started = 0

    # --- the backward pass ---

    def ready(self, name: str) -> None:
        """Mark a layer's gradient as ready, and start reducing the buckets whose gradients are now all ready.

        The caller must not touch that gradient again until `wait` returns.

        Args:
            name: Name of the layer.

        Raises:
            ValueError: The layer is unknown, or was already marked ready in this step.
        """
        if name not in self._bucket_of:
            raise ValueError(f"unknown layer {name!r}; the layers are {', '.join(self._bucket_of)}.")
        if self._missing[self._bucket_of[name]].pop(name, None) is None:
            raise ValueError(f"layer {name!r} was already marked ready; call wait() once in each step.")
        if self._overlapped:
            self._start()

    def reduce_all(self, fill: Callable[[int], object]) -> None:
        """Call `fill` with the number of each bucket in turn, and reduce it. This replaces `ready` and `wait`."""
        if not self._waits_in_order:
            for number, missing in enumerate(self._missing):
                fill(number)
                missing.clear()
                self._start()
            self.wait()
            return
        for number, reducer in enumerate(self.bucket_reducers):
            fill(number)
            if self._communicates:
                reducer.plan()  # while the bucket is still in the cache

    def _start(self) -> None:
        """Start reducing, in order, the buckets whose gradients are all ready.

        First poll the running reductions that the progress thread does not handle.
        """
        if self._in_flight:
            self._progress([reducer for reducer in self._in_flight if not reducer.in_background])
        while self._started < self._overlapped and not self._missing[self._started]:
            reducer = self.bucket_reducers[self._started]
            self._watch(reducer.plan, False)
            reducer.start()
            self._in_flight.append(reducer)
            self._started += 1

    def wait(self) -> None:
        """Block until all gradient buckets are reduced.

        The gradient of a layer that was not marked ready is set to zero, with one warning per layer.
        """
        for missing in self._missing:
            for name, layer in missing.items():
                self.gradient[layer.start : layer.stop] = 0
                if name not in self._warned:
                    warnings.warn(f"rank {self.comm.rank} has no gradient for layer {name}; using zeros.", stacklevel=2)
                    self._warned.add(name)
            missing.clear()
        self._start()
        self.finish_allgather()  # finish all-gathers that this rank skipped, since a peer may be waiting for them
        while self._waits_in_order and self._in_flight:
            self._in_flight[0].plan.wait()
            self._progress(self._in_flight[:1])
        if self._in_flight:
            for reducer in self._in_flight:
                reducer.detach_progress()  # a second polling thread would take CPU time from ranks that still compute
            with watchdog.waiting(lambda: _awaited(self._in_flight)):
                wait_until(lambda: self._progress(self._in_flight))
        if self._communicates and self._started < len(self.bucket_reducers):
            self.bucket_reducers[-1].plan()
        self._reset()

    def enable_rollback(self) -> None:
        """Save the compression state before every future step, so that `roll_back` can roll the step back."""
        for reducer in self.bucket_reducers:
            reducer.enable_rollback()

    def roll_back(self) -> None:
        """Restore the compression state from before the last step. Requires an earlier call to `enable_rollback`."""
        for reducer in self.bucket_reducers:
            reducer.roll_back()

    # --- the forward pass, in sharded mode ---

    def start_allgather(self) -> None:
        """Start all-gathering the updated parameter shards, in layer order. Used when the optimizer is sharded."""
        self._gathering.start(AUTO)

    def wait_for_parameters(self, name: str) -> None:
        """Block until the updated parameters of layer `name` have been all-gathered for the forward pass."""
        needed = len(self.buckets) - self._bucket_of[name]  # the buckets are gathered in reverse order
        gathers = self._gathers
        if gathers.running:
            with watchdog.waiting(gathers.describe):
                # Sleep while the progress thread polls, because polling here too would double the CPU use.
                with gathers.advanced:
                    while gathers.complete < needed and self._gathering.in_background:
                        gathers.advanced.wait(FAILURE_CHECK_INTERVAL)
                wait_until(lambda: gathers.complete >= needed or self._gathering.test())

    def finish_allgather(self) -> None:
        """Block until all parameter all-gathers have completed."""
        if self.is_sharded and self._communicates:
            self._gathering.wait()

    def _progress(self, reducers: Sequence[BucketReducer]) -> bool:
        """Poll the reductions of `reducers`, and return whether all started reductions have now completed.

        Every one is polled, because another rank may be waiting for any of them.
        """
        completed = [reducer for reducer in reducers if reducer.test()]
        for reducer in completed:
            self._in_flight.remove(reducer)
            self._watch(reducer.plan, True)
        return not self._in_flight

    def stop_communicating(self, gradient: NDArray) -> None:
        """Close the plans, because the caller sums `gradient` in another way. Collective over `comm`."""
        self.close()
        self.gradient = gradient
        self._communicates = False
        self._overlapped = 0

    def close(self) -> None:
        """Wait for pending all-gathers and close all plans. Collective over `comm`."""
        self.finish_allgather()
        for reducer in self.bucket_reducers:
            reducer.close()
        for plan in self._gathers.plans:
            plan.close()

    sums = Renamed("bucket_reducers")
    split = Renamed("is_sharded")
    share = Renamed("start_allgather")
    need = Renamed("wait_for_parameters")
    settle = Renamed("finish_allgather")
    remember = Renamed("enable_rollback")
    forget = Renamed("roll_back")


def _shard_of(bucket: Bucket, rank: int, size: int) -> tuple[int, int]:
    """Return the (start, stop) range of the flat buffer that one of `size` ranks owns in a bucket."""
    shard = part(bucket.stop - bucket.start, rank, size)
    return bucket.start + shard.start, bucket.start + shard.stop


def _unwatched(plan: Plan, finished: bool) -> None:
    """Do nothing; the default `watch` callback."""


def _awaited(runs: Sequence[BucketReducer | Plan]) -> str:
    """Describe what the first of the pending collectives `runs` is waiting for, for reports of a hang."""
    return next((run.describe() for run in runs), "nothing")


class _PlanSequence:
    """Run plans one after another. Running them concurrently would divide the link bandwidth among them.

    Attributes:
        complete: Number of completed plans.
        advanced: Notified whenever `complete` increases.
    """

    def __init__(self, plans: Sequence[Plan], watch: Watch) -> None:
        self.plans = plans
        self._watch = watch
        self.complete = len(plans)
        self.advanced = Condition()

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
