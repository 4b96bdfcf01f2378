"""The synchronous data-parallel training step, its checks for divergence, and evaluation.

Each rank computes gradients for its shard of the global batch. They are all-reduced in buckets during the backward
pass. Every rank then applies the same update, so the parameters stay bitwise identical without being sent. With
`--shard-optimizer`, each rank updates only its own shard of the parameters, and the shards are all-gathered.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.collectives import calls
from hpcdist.data.dataset import Dataset
from hpcdist.device.kinds import Device
from hpcdist.errors import AgreedError
from hpcdist.gradients import codec_state
from hpcdist.models.model import Model, Tally
from hpcdist.mpi.collective_errors import agree
from hpcdist.optim.optimizer import clip, norm_of
from hpcdist.optim.policy import StepParams
from hpcdist.optim.precision import unscale_into
from hpcdist.optim.sgd import LARS, Momentum
from hpcdist.simulate.timeline import COMPUTES, WAITS
from hpcdist.train.accuracy import Evaluator
from hpcdist.train.batches import UserCodeError
from hpcdist.train.config import Config
from hpcdist.train.log import Row, Scores
from hpcdist.train.profile import FORWARD
from hpcdist.train.stragglers import StragglerDetector
from hpcdist.train.strategy import DataParallel, StepBuffers
from hpcdist.train.training_state import (
    CORRECT,
    FAILED,
    LABELLED,
    LOSS,
    SCORES,
    SQUARES,
    STOP,
    WEIGHT,
    Execution,
    TrainingState,
)


class Trainer(TrainingState):
    """Trains a model with synchronous data parallelism, one `step()` at a time. Construction is collective.

    Args:
        comm: All training ranks.
        config: The run's settings.
        model: The model to train.
        data: The data set, open on every rank.
        execution: The all-reduce configuration. Its algorithm may be "auto".
        device: This rank's compute device. The default is the CPU.
        strategy: How the ranks divide the model and the samples. The default is data parallelism.

    Attributes:
        last: The log row of the most recent step. See `TrainingState` for the other attributes.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        config: Config,
        model: Model,
        data: Dataset,
        execution: Execution,
        device: Device | None = None,
        strategy: DataParallel | None = None,
    ) -> None:
        super().__init__(comm, config, model, data, execution, device, strategy)
        self.last: Row | None = None
        self.waits = StragglerDetector(comm)
        place, width = self.strategy.test_place or self.place, self.strategy.pass_width
        self.evaluator = Evaluator(comm, config, model, data, place, width, self.device)
        self._squares: Any = 0.0  # squared norm of this rank's local gradient
        self._fresh: set[str] = set()  # layers whose copy in `low` is up to date
        self._factor = 1.0  # converts the summed, loss-scaled gradient to the batch mean
        self._held_back: list[str] | None = None  # layers whose gradient cannot be compressed before that is known

    def _step_params(self, done: int, seen: int) -> StepParams:
        """Return the learning rate, batch size and momentum after `done` steps and `seen` samples."""
        return self.policy.at(done, seen, self.noise.samples if self.noise else math.nan)

    def step(self, stop: bool = False) -> tuple[Row, bool]:
        """Run one training step: forward pass, backward pass, gradient all-reduce and update. Collective.

        Args:
            stop: Whether this rank was asked to stop.

        Returns:
            The step's log row, and whether any rank was asked to stop.

        Raises:
            AgreedError: On all ranks, if training has diverged.
            UserCodeError: On all ranks, if samples cannot be read. The parameters are then unchanged.
        """
        began = time.perf_counter()
        if self.profile:
            self.profile.begin()
        pace = self._step_params(self.done, self.seen)
        batch = self.sampler.indices(self.seen, pace.batch)
        with np.errstate(all="ignore"):  # non-finite results are detected below
            scale = self.loss_scale.scale / len(batch) if self.loss_scale else 1.0  # a mean is less likely to overflow
            self._factor, momentum = 1 / (len(batch) * scale), self._prepare(pace.momentum)
            has_idle_rank = self.batches.leaves_a_rank_idle(batch) or self.config.shadow
            if has_idle_rank and self.replicas.may_differ:  # merging all parameters could hide that
                self.check_replicas()
            self.replicas.watch(self.reducer.need, everything=has_idle_rank)
            self._start_scores(self._backward(batch, scale), stop)
            with self._span("waiting for gradients", WAITS):
                computed = time.perf_counter()
                self.reducer.wait()  # from here on, the buffer holds the sums over all ranks
                self.score_plan.wait()
                waited = time.perf_counter() - computed
                scores = self.device.get(self.scores).tolist()  # here the host waits for the device
            tally = Tally(*scores[:STOP])
            self._update_untrained()
            if scores[FAILED]:
                agree(self.comm, not self.strategy.error, self.strategy.error)
                agree(self.comm, not self.batches.error, self.batches.error, UserCodeError)
            if not (math.isfinite(tally.loss) or self.loss_scale):
                raise self._diverged(f"the loss became {tally.loss} in step {self.done + 1}")
            self._factor = 1 / ((tally.weight or 1) * scale)
            norm = self._average()
            counts = self.loss_scale is None or self._counts(norm)
            if not counts:
                self.reducer.forget()
            if counts and self.noise and tally.weight:
                squares = scores[SQUARES] * (self._factor * len(batch)) ** 2
                self.noise.add(squares, (norm * len(batch)) ** 2, self.batches.sizes(batch, self.comm.size))
            if counts:
                unused = [layer.name for layer, used in zip(self.layers, scores[SCORES:], strict=False) if not used]
                self._update(pace.rate, momentum, unused)
        epoch, _ = self.sampler.position(self.seen)
        self.done, self.seen = self.done + 1, self.seen + len(batch)
        if self.rebalancer:
            self.rebalancer.count()
            if self.done % self.config.rebalance_every == 0:
                self._place_experts(self.rebalancer.next_placement())
        seconds = time.perf_counter() - began
        self.waits.add(waited, seconds)
        return Row(self.done, epoch + 1, *tally.means(), pace.rate * counts, len(batch), seconds), scores[STOP] > 0

    def _start_scores(self, tally: Tally, stop: bool) -> None:
        """Start the all-reduce of this rank's scalars of the step."""
        self.scores[LOSS], self.scores[CORRECT], self.scores[SQUARES] = tally.loss, tally.correct, self._squares
        self.scores[WEIGHT], self.scores[LABELLED] = tally.weight, tally.labelled
        self.scores[STOP], self.scores[FAILED] = stop, bool(self.batches.error or self.strategy.error)
        if self._tracks_use and (used := self.model.used) is not None:
            self.scores[SCORES:] = [layer.name in used for layer in self.layers]
            used.clear()
        self.score_plan.start()

    def _update(self, rate: float, momentum: float | None, unused: list[str]) -> None:
        """Apply the mean gradient to all layers but those that no rank has used, as PyTorch's optimizers do."""
        if isinstance(self.optimizer, LARS):
            self.optimizer.slopes = self._norms_before_compression()
        with self._span("optimizer"), self.optimizer.leaving_out(unused):
            self.optimizer.step(self.mean, rate, momentum)
        if self.config.split:
            self.reducer.share()

    def _prepare(self, momentum: float | None) -> float | None:
        """Prepare gradient compression for the next step, and return the momentum that the optimizer should use.

        None means the optimizer's own value. The result is 0 if the compression method applies the momentum itself, as
        Deep Gradient Compression does.
        """
        own = self.optimizer.momentum if isinstance(self.optimizer, Momentum) else None
        taken = own if momentum is None else momentum
        for each in self.reducer.sums:
            each.prepare(self.done, taken if own is not None and taken else 0.0)
        if self.config.codec:
            codec_state.reseed(self.reducer, self.done)
        return 0.0 if own is not None and self.reducer.sums[0].corrects else momentum

    def _update_untrained(self) -> None:
        """Update what the optimizer does not: the state that the forward pass changes, and routing biases."""
        self.replicas.unify()
        for (comm, bucket, _), (start, stop) in zip(self.groups, self.reducer.own_ranges, strict=True):
            for layer in bucket.layers if self.config.split else ():
                if layer.name in self.model.statistics:  # the reduce-scatter gave this rank only its shard of them
                    values = self.gradient[layer.start : layer.stop]
                    values[: max(0, start - layer.start)] = values[max(0, stop - layer.start) :] = 0
                    calls.allreduce(comm, values)
        self.model.adjust(self.parameters, self.gradient)

    def _norms_before_compression(self) -> np.ndarray | None:
        """Return the gradient norm of each layer, if the codec's result does not show it."""
        if self.reducer.sums[0].norms is None:
            return None
        norms = np.zeros_like(self.parameters, shape=len(self.layers))
        for bucket, each in zip(self.reducer.buckets, self.reducer.sums, strict=True):
            norms[bucket.layers[0].number : bucket.layers[-1].number + 1] = each.norms
        return norms

    def _span(self, name: str, lane: str = COMPUTES) -> AbstractContextManager[None]:
        """Return a context manager that times its block if profiling is enabled."""
        return self.profile.span(name, lane) if self.profile else nullcontext()

    def _backward(self, batch: np.ndarray, scale: float) -> Tally:
        """Compute the gradient of this rank's part of the global `batch`, in micro-batches, and return its tally."""
        self._fresh.clear()
        self._squares = 0.0
        if self.config.codec and self.model.weighs_targets:
            self._held_back = []
        buffers = StepBuffers(self.low, self.gradient, self._need, self._ready)
        with self._span(FORWARD) if self.strategy.holds_all else nullcontext():  # a pipeline times its own passes
            tally = self.strategy.train(buffers, self._micro_batches(batch), scale)
        if (held_back := self._held_back) is not None:
            weight = calls.allreduce(self.comm, np.array([float(tally.weight)])).item()
            self._held_back, self._factor = None, 1 / ((weight or 1) * scale)
            for name in held_back:
                self._ready(name)
        return tally

    def _micro_batches(self, batch: np.ndarray) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        for number in range(self.batches.parts):
            x, y = self.batches.read(batch, number, self.sampler.position(self.seen)[0])
            if self.batches.ahead.listens:
                self._announce(batch, number + 1)
            self.model.begin(self.config.seed, self.done, *self.batches.key(number))
            yield self.device.put(x), self.device.put(y)

    def _announce(self, batch: np.ndarray, number: int) -> None:
        """Start prefetching micro-batch `number` of the current step, or else the first one of the next step."""
        if number == self.batches.parts:
            number, seen = 0, self.seen + len(batch)
            batch = self.sampler.indices(seen, self._step_params(self.done + 1, seen).batch)
        self.batches.ahead.announce(self.batches.indices(batch, number))

    def _need(self, name: str) -> None:
        """Wait for a layer's updated parameters and, in mixed precision, refresh its half-precision copy."""
        self.reducer.need(name)
        if self.loss_scale and name not in self._fresh:
            self._fresh.add(name)
            layer = self._layer[name]
            self.low[layer.start : layer.stop] = self.parameters[layer.start : layer.stop]

    def _ready(self, name: str) -> None:
        """Mark a layer's gradient ready for the all-reduce."""
        if self._held_back is not None:
            self._held_back.append(name)
            return
        layer = self._layer[name]
        gradient = self.gradient[layer.start : layer.stop]
        if self.noise:
            self._squares += np.square(gradient.astype(np.float32, copy=False), dtype=np.float64).sum()
        if self.config.codec:  # codecs get means, so that their state is independent of batch size and loss scale
            np.multiply(gradient, np.float32(self._factor), out=self.mean[layer.start : layer.stop])
        self.reducer.ready(name)

    def _average(self) -> float:
        """Convert the all-reduced gradient sum to a float32 mean, and clip it if `--clip` is set.

        Return the norm before clipping. It is NaN unless clipping, loss scaling or the gradient noise estimate needs
        it.
        """
        for start, stop in [] if self.config.codec else self.reducer.own_ranges:
            if self.loss_scale:
                unscale_into(self.mean[start:stop], self.gradient[start:stop], self._factor)
            else:
                self.mean[start:stop] *= self._factor
        if not (self.loss_scale or self.config.clip or self.noise):
            return math.nan
        norm = norm_of(self.optimizer.norms(self.mean))
        if self.config.clip and math.isfinite(norm) and not self.reducer.sums[0].corrects:
            for start, stop in self.reducer.own_ranges:
                clip(self.mean[start:stop], norm, self.config.clip)
        return norm

    def _counts(self, norm: float) -> bool:
        """Update the loss scale, and return whether to apply the step: False if the gradient norm `norm` overflowed.

        The norm is the same on all ranks, so they all decide alike.
        """
        assert self.loss_scale
        try:
            return self.loss_scale.take(math.isfinite(norm))
        except OverflowError as error:
            raise self._diverged(str(error)) from error

    # --- checks and evaluation ---

    def check_parameters(self) -> None:
        """Check that all parameters are finite. Collective.

        Raises:
            AgreedError: On all ranks, if a parameter is NaN or infinite.
        """
        self.reducer.settle()
        if not self._finite():
            raise self._diverged(f"parameters are not finite after step {self.done}")

    def _finite(self) -> bool:
        """Return whether all parameters are finite. The result is the same on all ranks."""
        is_finite = all(bool(np.isfinite(self.parameters[start:stop]).all()) for start, stop in self.reducer.own_ranges)
        # Not `allreduce`: mpi4py runs it on a private communicator, which a revocation after a failure does not reach.
        return all(self.comm.allgather(is_finite)) if self.is_sharded else is_finite

    @property
    def left_out(self) -> int:
        """The number of steps that were skipped because their half-precision gradients overflowed."""
        return self.done - int(self.optimizer.steps[0])

    def check_progress(self) -> None:
        """Check that at least one step updated the parameters. Collective.

        Raises:
            AgreedError: On all ranks, if every step was skipped because of overflow.
        """
        if self.done and self.left_out == self.done:
            raise self._diverged(f"all {self.done} steps were skipped because their gradients overflowed")

    def _diverged(self, what: str) -> AgreedError:
        """Return an error that reports that training has diverged.

        All ranks check the same values, so they raise it together without communicating.
        """
        return AgreedError(
            f"{what}: training diverged; lower --learning-rate ({self.policy.rate:g}), raise "
            f"--warmup ({self.config.warmup} steps), or normalize the data"
        )

    def check_replicas(self) -> None:
        """Raise `AgreedError` on all ranks if their parameters have drifted apart. Collective."""
        self.reducer.settle()
        self.replicas.check(self.done)

    def evaluate_splits(self) -> dict[str, Scores]:
        """Return the scores on the test set and any validation set, which are sharded across ranks. Collective.

        Raises:
            AgreedError: On all ranks, if a loss is not finite or the replicas differ.
            UserCodeError: On all ranks, if the samples cannot be read or the metric fails.
        """
        self.check_replicas()
        self._fresh.clear()
        self.replicas.watch(self.reducer.need, everything=True)
        run = self.strategy.evaluation_pass(self.parameters, self._need)
        found = {split: self.evaluator(split, run) for split in self.evaluator.splits}
        self.replicas.unify()
        for split, scores in found.items():
            if not math.isfinite(scores.loss):
                raise self._diverged(f"the {split} loss became {scores.loss} after step {self.done}")
        return found

    def evaluate(self) -> tuple[float, float]:
        """Return the mean loss and the accuracy on the test set; see `evaluate_splits`."""
        return self.evaluate_splits()["test"][:2]
