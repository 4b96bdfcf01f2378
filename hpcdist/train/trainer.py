"""The synchronous data-parallel training step and its state.

Each rank computes gradients for its shard of the global batch. They are all-reduced in buckets during the backward
pass. Every rank then applies the same update, so the parameters stay bitwise identical without being sent. With
`--shard-optimizer`, each rank updates only its own shard of the parameters, and the shards are all-gathered.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import DTypeLike

from hpcdist.collectives import calls
from hpcdist.collectives.decide import is_shared
from hpcdist.collectives.graphs import reshard
from hpcdist.compat.deprecation import Renamed
from hpcdist.data.dataset import Dataset
from hpcdist.data.prefetch import Prefetcher
from hpcdist.data.sampler import Sampler, part
from hpcdist.device.host import CPU, Host
from hpcdist.device.kinds import Device
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.gradients import codec_state
from hpcdist.gradients.buckets import buckets_of
from hpcdist.gradients.methods import compression_ratio, method_of
from hpcdist.gradients.reducer import Reducer
from hpcdist.models import Model
from hpcdist.models.model import views
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.layers import layers_of
from hpcdist.optim.noise import NoiseScale
from hpcdist.optim.optimizer import clip, norm_of
from hpcdist.optim.policy import GROWTHS, NOISE_SCALE_POLICY, StepParams
from hpcdist.optim.precision import TYPES, LossScale
from hpcdist.optim.sgd import LARS, Momentum
from hpcdist.schedule.layout import Layout, Piece
from hpcdist.simulate.timeline import COMPUTES, WAITS
from hpcdist.train.config import Config
from hpcdist.train.grad_buffers import allocate_buffers
from hpcdist.train.inputs import data_facts
from hpcdist.train.log import Row
from hpcdist.train.profile import FORWARD, Profile
from hpcdist.train.stragglers import StragglerDetector
from hpcdist.transport.mpi import transport_of

LOSS, CORRECT, STOP, SQUARES, SCORES = 0, 1, 2, 3, 4  # indices into the all-reduced `scores`, and its length
CODEC = "codec/"  # prefix of the checkpoint arrays that hold codec state


@dataclass(frozen=True)
class Execution:
    """The execution parameters that fix the order of floating-point operations, and so make a run reproducible.

    Attributes:
        ranks: Number of ranks.
        algorithm: Name of the gradient all-reduce algorithm, or a comma-separated list if the buckets differ.
        plans: The (algorithm, segment size in bytes) of each bucket, or one entry for all buckets. A segment size of
            None is chosen automatically.
        topology: The node of each rank, or None to detect it.
        threads: Number of BLAS threads per rank.
        device: The device type, such as "cpu" or "cuda".
    """

    ranks: int
    algorithm: str
    plans: tuple[tuple[str, int | None], ...]
    topology: tuple[int, ...] | None
    threads: int
    device: str = CPU


class Trainer:
    """Trains a model with synchronous data parallelism, one `step()` at a time. Construction is collective.

    Args:
        comm: All training ranks.
        config: The run's settings.
        model: The model to train.
        data: The data set, open on every rank.
        execution: The all-reduce configuration. Its algorithm may be "auto".
        device: This rank's compute device. The default is the CPU.

    Attributes:
        done: Number of completed steps.
        last: The log row of the most recent step.
        seen: Number of samples processed, summed over all ranks.
        notes: Start-up messages for the user, such as a fallback from shared memory.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        config: Config,
        model: Model,
        data: Dataset,
        execution: Execution,
        device: Device | None = None,
    ) -> None:
        self.comm, self.config, self.model, self.data = comm, config, model, data
        self.device = device = device or Host()
        self.place = self._place()
        self.sampler = Sampler(data.sizes["train"], config.seed, data.block, data.window)
        self.ahead = Prefetcher(data)
        self.policy = config.policy_for(data.sizes["train"])
        self.parameters = device.put(self.model.initialize(config.seed, model.elsewhere))
        self.done = self.seen = 0
        self.last: Row | None = None
        self.notes: list[str] = []
        self.waits = StragglerDetector(comm)
        self.profile = Profile(comm) if config.profile else None

        dtype = TYPES[config.precision]
        self.layers = layers_of(model.shapes)
        self._layer = {layer.name: layer for layer in self.layers}
        self.gradient, self.scores = self._allocate_buffers(
            execution.algorithm, [(model.size, dtype), (SCORES, np.float64)]
        )
        self.loss_scale = LossScale(config.loss_scale) if dtype.itemsize < 4 else None
        # Mixed precision needs half-precision parameters (`low`) and a float32 gradient (`mean`); float32 uses aliases.
        self.low = np.empty_like(self.parameters, dtype=dtype) if self.loss_scale else self.parameters
        self.mean = np.empty_like(self.parameters) if self.loss_scale else self.gradient
        self.reducer = self._reducer(execution)
        self.score_plan = self._score_plan()
        self.optimizer = OPTIMIZERS[config.optimizer].make(
            self.parameters,
            self.layers,
            ranges=self.reducer.owned(comm.rank) if self._sharded else None,
            weight_decay=config.weight_decay,
            total=self._total,
            **config.momentum_of_optimizer(),
        )
        self._so_far = np.empty_like(self.mean) if config.parts > 1 else None
        self.noise = NoiseScale() if config.profile or config.policy == NOISE_SCALE_POLICY else None
        self._squares: Any = 0.0  # squared norm of this rank's local gradient
        self._fresh: set[str] = set()  # layers whose copy in `low` is up to date
        self._taken = 0  # global batch size of the current step
        self._factor = 1.0  # converts the summed, loss-scaled gradient to the batch mean
        how = tuple((plan.algorithm, plan.segment_nbytes) for plan in (each.plan for each in self.reducer.sums))
        names = ", ".join(dict.fromkeys(algorithm for algorithm, _ in how))
        self.execution = replace(
            execution, algorithm=names, plans=how, topology=tuple(self.score_plan.topology), device=device.kind
        )
        tested = np.arange(data.sizes["test"])
        self.test = self._read("test", tested[part(len(tested), *self.place)])

    def _place(self) -> tuple[int, int]:
        """Return which shard of the global batch this rank processes, as (shard index, number of shards).

        The rank that `--shadow` reserves for checkpoints gets an index equal to the number of shards, so no samples.
        """
        return self.comm.rank, self.comm.size - (self.config.shadow and self.comm.size > 1)

    def _allocate_buffers(self, algorithm: str, wanted: Sequence[tuple[int, DTypeLike]]) -> list[Any]:
        """Allocate the all-reduce buffers. Collective."""
        found, reason = allocate_buffers(self.comm, self.device, self.config, algorithm, wanted)
        if reason:
            self.notes.append(f"gradients are not reduced in shared memory: {reason}")
        return found

    def _reducer(self, execution: Execution) -> Reducer:
        """Create the `Reducer` that all-reduces the gradient buckets. Collective.

        If `execution` names a shared-memory algorithm that cannot run on these ranks, `--algorithm` is used instead.
        """
        config = self.config
        # A stored segment size was tuned for the old rank placement, so it is discarded if the placement changed.
        moved = execution.topology not in (None, transport_of(self.comm).topology)
        sent = self.gradient.itemsize * compression_ratio(config.codec, self.comm.size)  # bytes sent per element
        buckets = buckets_of(self.layers, sent, config.bucket_bytes)
        plans = execution.plans if len(execution.plans) in (1, len(buckets)) else execution.plans[:1]
        how = [
            {
                "algorithm": algorithm,
                "segment_nbytes": config.segment_nbytes if moved else segment,
                "topology": execution.topology,
                "selection": config.selection or None,
                "path": config.path,
            }
            for algorithm, segment in plans
        ]
        try:
            reducer = Reducer(
                self.comm,
                self.mean if config.codec else self.gradient,
                buckets,
                how,
                self.parameters if config.split else None,
                self.profile.watch if self.profile else None,
                method=method_of(config.codec, config.warmup, config.clip),
            )
            if self.loss_scale:
                reducer.remember()  # codec state must be rolled back when a step overflows
            return reducer
        except ArgumentError:
            wished = ((config.algorithm, config.segment_nbytes),)
            fresh = replace(execution, algorithm=config.algorithm, plans=wished, topology=None)
            if fresh == execution or not any(is_shared(algorithm) for algorithm, _ in execution.plans):
                raise
            return self._reducer(fresh)

    def _score_plan(self) -> calls.Plan:
        """Create the plan that all-reduces each step's scalars. Collective.

        They are the loss, the number of correct predictions, the stop request and the squared gradient norm.
        """
        first = self.plan
        return calls.plan(
            self.comm, self.scores, algorithm=first.algorithm, topology=first.topology, path=self.config.path
        )

    def _read(self, split: str, indices: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Read samples and labels and move them to the compute device."""
        x, y = self.data.read(split, indices)
        return self.device.put(x), self.device.put(y)

    @property
    def _sharded(self) -> bool:
        """Whether each rank updates only a shard of the parameters."""
        return self.config.split

    def _total(self, numbers: np.ndarray) -> np.ndarray:
        """Sum `numbers` over all ranks if the optimizer is sharded; otherwise return them unchanged."""
        return calls.allreduce(self.comm, numbers) if self._sharded else numbers

    # --- progress ---

    @property
    def plan(self) -> calls.Plan:
        """The all-reduce plan of the first gradient bucket."""
        return self.reducer.sums[0].plan

    @property
    def samples(self) -> int:
        """The number of samples that the whole run processes, over all epochs."""
        return self.config.epochs * self.sampler.count

    @cached_property
    def total(self) -> int:
        """The number of steps in the whole training run.

        With `--lr-schedule noise-scale` the batch size grows unpredictably, so this is an upper bound.
        """
        done, seen = self.done, self.seen
        if self.config.policy not in GROWTHS:
            epoch, place = self.sampler.position(seen)
            whole, batch = self.sampler.count, self.config.batch
            left = math.ceil((whole - place) / batch) + (self.config.epochs - epoch - 1) * math.ceil(whole / batch)
            return done + (left if seen < self.samples else 0)
        while seen < self.samples:
            left = self.sampler.count - self.sampler.position(seen)[1]
            seen += min(left, self.policy.at(done, seen).batch)
            done += 1
        return done

    @property
    def sends_messages(self) -> bool:
        """Whether the gradient all-reduce sends messages, rather than using only shared memory."""
        uses_messages = not (self.plan.executor == "bounce_buffers" or self.plan.in_shared_memory)
        return len(set(self.score_plan.topology)) > 1 or (uses_messages and self.comm.size > 1)

    # --- training step ---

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
        """
        began = time.perf_counter()
        if self.profile:
            self.profile.begin()
        pace = self._step_params(self.done, self.seen)
        batch = self.sampler.indices(self.seen, pace.batch)
        self._taken = len(batch)
        with np.errstate(all="ignore"):  # non-finite results are detected below
            scale = self.loss_scale.scale / len(batch) if self.loss_scale else 1.0  # a mean is less likely to overflow
            self._factor, momentum = 1 / (len(batch) * scale), self._prepare(pace.momentum)
            loss, correct = self._backward(batch[part(len(batch), *self.place)], scale)
            self.scores[LOSS], self.scores[CORRECT], self.scores[STOP] = loss, correct, stop
            self.scores[SQUARES] = self._squares
            self.score_plan.start()
            with self._span("waiting for gradients", WAITS):
                computed = time.perf_counter()
                self.reducer.wait()  # from here on, the buffer holds the sums over all ranks
                self.score_plan.wait()
                waited = time.perf_counter() - computed
                # here the host waits for the device
                loss, correct, stops, squares = self.device.get(self.scores).tolist()
            if not (math.isfinite(loss) or self.loss_scale):
                raise self._diverged(f"the loss became {loss} in step {self.done + 1}")
            self.model.adjust(self.parameters, self.gradient)
            norm = self._average()
            counts = self.loss_scale is None or self._counts(norm)
            if not counts:
                self.reducer.forget()
            if counts and self.noise:
                parts = [part(len(batch), rank, self.comm.size) for rank in range(self.comm.size)]
                self.noise.add(squares / scale**2, (norm * len(batch)) ** 2, [each.stop - each.start for each in parts])
            if counts:
                norms = [each.norms for each in reversed(self.reducer.sums) if each.norms is not None]
                if norms and isinstance(self.optimizer, LARS):
                    self.optimizer.slopes = np.concatenate(norms)
                with self._span("optimizer"):
                    self.optimizer.step(self.mean, pace.rate, momentum)
                if self.config.split:
                    self.reducer.share()
        epoch, _ = self.sampler.position(self.seen)
        self.done, self.seen = self.done + 1, self.seen + len(batch)
        seconds = time.perf_counter() - began
        self.waits.add(waited, seconds)
        row = Row(
            self.done, epoch + 1, loss / len(batch), correct / len(batch), pace.rate * counts, len(batch), seconds
        )
        return row, stops > 0

    def _prepare(self, momentum: float | None) -> float | None:
        """Prepare gradient compression for the next step, and return the momentum that the optimizer should use.

        None means the optimizer's own value. The result is 0 if the compression method applies the momentum itself, as
        Deep Gradient Compression does.
        """
        own = self.optimizer.momentum if isinstance(self.optimizer, Momentum) else None
        taken = own if momentum is None else momentum
        for each in self.reducer.sums:
            each.prepare(self.done, taken if own is not None and taken else 0.0)
        return 0.0 if own is not None and self.reducer.sums[0].corrects else momentum

    def _span(self, name: str, lane: str = COMPUTES) -> AbstractContextManager[None]:
        """Return a context manager that times its block if profiling is enabled."""
        return self.profile.span(name, lane) if self.profile else nullcontext()

    def _backward(self, mine: np.ndarray, scale: float) -> tuple[float, float]:
        """Compute the gradient of the samples with indices `mine`, in micro-batches.

        Return the sum of their losses and the number of correct predictions.
        """
        self._fresh.clear()
        self._squares = 0.0
        loss, correct, parts = 0.0, 0.0, self.config.parts
        for number in range(parts):
            x, y = (self.device.put(each) for each in self.ahead.read(mine[part(len(mine), number, parts)]))
            if self.ahead.listens:
                self._announce(mine, number + 1)
            ready = self._ready if number == parts - 1 else lambda name: None
            with self._span(FORWARD):
                found = self.model.loss_and_gradient(
                    self.low, x, y, self.gradient, need=self._need, ready=ready, scale=scale
                )
            loss, correct = loss + found[0], correct + found[1]
            if self._so_far is not None and number < parts - 1:
                self._so_far[...] = self.gradient + (self._so_far if number else 0)
        return loss, correct

    def _announce(self, mine: np.ndarray, number: int) -> None:
        """Start prefetching the samples of micro-batch `number` of the current step.

        If the step has no more micro-batches, prefetch the first one of the next step.
        """
        parts = self.config.parts
        if number == parts:
            number, seen = 0, self.seen + self._taken
            batch = self.sampler.indices(seen, self._step_params(self.done + 1, seen).batch)
            mine = batch[part(len(batch), *self.place)]
        self.ahead.announce(mine[part(len(mine), number, parts)])

    def _need(self, name: str) -> None:
        """Wait for a layer's updated parameters and, in mixed precision, refresh its half-precision copy."""
        self.reducer.need(name)
        if self.loss_scale and name not in self._fresh:
            self._fresh.add(name)
            layer = self._layer[name]
            self.low[layer.start : layer.stop] = self.parameters[layer.start : layer.stop]

    def _ready(self, name: str) -> None:
        """Finish accumulating a layer's gradient over the micro-batches, and mark it ready for the all-reduce."""
        layer = self._layer[name]
        gradient = self.gradient[layer.start : layer.stop]
        if self._so_far is not None:
            gradient += self._so_far[layer.start : layer.stop]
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
        for start, stop in [] if self.config.codec else self.reducer.owned(self.comm.rank):
            if self.loss_scale:
                self.mean[start:stop] = self.gradient[start:stop]
            self.mean[start:stop] *= self._factor
        if not (self.loss_scale or self.config.clip or self.noise):
            return math.nan
        norm = norm_of(self.optimizer.norms(self.mean))
        if self.config.clip and math.isfinite(norm) and not self.reducer.sums[0].corrects:
            for start, stop in self.reducer.owned(self.comm.rank):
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
        return bool(np.isfinite(self.parameters).all())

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

    def evaluate(self) -> tuple[float, float]:
        """Return the mean loss and the accuracy on the test set, which is sharded across ranks. Collective.

        Raises:
            AgreedError: On all ranks, if the loss is not finite.
        """
        self.reducer.settle()
        with np.errstate(all="ignore"):
            self.scores[LOSS], self.scores[CORRECT] = self._tested()
        self.score_plan()
        loss, correct, *_ = self.device.get(self.scores).tolist()
        if not math.isfinite(loss):
            raise self._diverged(f"the test loss became {loss} after step {self.done}")
        return loss / self.data.sizes["test"], correct / self.data.sizes["test"]

    def _tested(self) -> tuple[Any, Any]:
        """Return the loss sum and the number of correct predictions on this rank's shard of the test set."""
        return self.model.loss(self.parameters, *self.test)

    # --- checkpoint state ---

    def state_dict(self) -> dict[str, np.ndarray]:
        """Return the arrays to checkpoint, under names such as `parameters/weight1`. Collective.

        The values are the same on all ranks. Replicated state is returned as views of the live arrays, and sharded
        state as gathered copies.
        """
        self.reducer.settle()
        state = {"parameters": self._whole_parameters()}
        state |= {f"optimizer/{name}": values for name, values in self.optimizer.state().items()}
        if self._sharded:
            state |= {f"optimizer/{name}": self._gathered(values) for name, values in self.optimizer.kept.items()}
        if self.noise and self.config.policy == NOISE_SCALE_POLICY:
            state["noise scale"] = self.noise.state
        if self.loss_scale:
            state["loss scale"] = self.loss_scale.state
        found: dict[str, np.ndarray] = {}
        for name, values in state.items():
            if values.size == self.model.size:
                found |= {f"{name}/{layer}": part for layer, part in views(values, self.model.shapes).items()}
            else:
                found[name] = values
        return found | {
            f"{CODEC}{name}": values for name, values in codec_state.gather(self.reducer, self.done).items()
        }

    arrays = Renamed("state_dict")

    def _whole_parameters(self) -> np.ndarray:
        """Return the parameters of the full model. Collective."""
        return self.parameters

    def _gathered(self, kept: np.ndarray) -> np.ndarray:
        """All-gather this rank's shard `kept` into an array that covers the full model. Collective."""
        return reshard(self.comm, kept, self._owners, Layout.replicated(self.model.size, range(self.comm.size)))

    @cached_property
    def _owners(self) -> Layout:
        """The layout of the sharded optimizer state: which rank owns which range."""
        ranks = range(self.comm.size)
        pieces = tuple(Piece(rank, *ends) for rank in ranks for ends in self.reducer.owned(rank))
        return Layout(self.model.size, pieces)

    def metadata(self) -> dict[str, Any]:
        """Return the checkpoint metadata: data position and digest, random state, settings and all-reduce set-up."""
        epoch, place = self.sampler.position(self.seen)
        return {
            "position": {"epoch": epoch, "samples_in_epoch": place},
            "random": self.sampler.random_state(self.seen),
            **data_facts(self.data),
            "configuration": self.config.lasting(),
            "execution": asdict(self.execution),
        }

    facts = Renamed("metadata")

    def seen_at(self, facts: Mapping[str, Any]) -> int:
        """Return the number of samples processed before the checkpoint whose metadata is `facts`."""
        position = facts["position"]
        return int(position["epoch"] * self.sampler.count + position["samples_in_epoch"])

    def load_state_dict(self, step: int, facts: Mapping[str, Any], arrays: Mapping[str, np.ndarray]) -> None:
        """Resume from a checkpoint.

        Args:
            step: Number of completed steps.
            facts: The checkpoint's metadata.
            arrays: The arrays returned by this trainer's `state_dict()`, filled in place from the checkpoint.
        """
        self.done, self.seen = step, self.seen_at(facts)
        self.__dict__.pop("total", None)
        if self.loss_scale:
            self.loss_scale.restore()
        if self._sharded:
            for name, values in self.optimizer.kept.items():
                values[...] = self._mine(arrays, f"optimizer/{name}")
        found = {name.removeprefix(CODEC): values for name, values in arrays.items() if name.startswith(CODEC)}
        codec_state.restore(self.reducer, self.done, found)

    go_on = Renamed("load_state_dict")

    def _mine(self, arrays: Mapping[str, np.ndarray], name: str) -> np.ndarray:
        """Return this rank's shard of the per-layer checkpoint arrays under the prefix `name`."""
        whole = np.concatenate([arrays[f"{name}/{layer.name}"].reshape(-1) for layer in self.layers])
        return np.concatenate([whole[start:stop] for start, stop in self.reducer.owned(self.comm.rank)])

    def close(self) -> None:
        """Stop prefetching, and free the all-reduce plans, the model's resources and shared memory. Collective."""
        self.ahead.close()
        shared = self.plan.in_shared_memory
        self.score_plan.close()
        self.reducer.close()
        if shared:
            del self.reducer, self.gradient, self.mean, self.scores
            calls.release(self.comm)
        self.model.close()
