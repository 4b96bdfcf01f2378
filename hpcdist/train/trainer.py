"""One step of synchronous data-parallel training, and the state that it changes.

Every rank computes the gradients of its part of the batch, which are added up, bucket by bucket, while the backward
pass goes on; then every rank takes the same step with the same numbers, so that the parameters stay equal on all ranks,
bit for bit, without being sent. Split, a rank steps only the parameters that it owns, and all gather them.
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
from hpcdist.gradients.methods import method_of, share_of
from hpcdist.gradients.reducer import Reducer
from hpcdist.models import Model
from hpcdist.models.model import views
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.layers import layers_of
from hpcdist.optim.noise import NoiseScale
from hpcdist.optim.optimizer import clip, norm_of
from hpcdist.optim.policy import GROWTHS, MEASURED, StepParams
from hpcdist.optim.precision import TYPES, LossScale
from hpcdist.optim.sgd import LARS, Momentum
from hpcdist.schedule.layout import Layout, Piece
from hpcdist.simulate.timeline import COMPUTES, WAITS
from hpcdist.train.config import Config
from hpcdist.train.grad_buffers import room_for
from hpcdist.train.log import Row
from hpcdist.train.profile import FORWARD, Profile
from hpcdist.train.stragglers import Waits
from hpcdist.transport.mpi import transport_of

LOSS, CORRECT, STOP, SQUARES, SCORES = 0, 1, 2, 3, 4  # what the ranks add up beside their gradients
CODEC = "codec/"  # begins the names of what codecs keep, in checkpoints


@dataclass(frozen=True)
class Execution:
    """How gradients come about. Fixing it fixes the order of all additions, and so every bit of a run.

    Attributes:
        ranks: How many.
        algorithm: By which gradients are added up, in words.
        plans: Of each bucket, or of all if there is one: the algorithm, and bytes of a segment, None to have it chosen.
        topology: The node of each rank.
        threads: Of each rank.
        device: On which it computes.
    """

    ranks: int
    algorithm: str
    plans: tuple[tuple[str, int | None], ...]
    topology: tuple[int, ...] | None
    threads: int
    device: str = CPU


class Trainer:
    """A model in training: `step()` by step.

    Args:
        comm: All ranks that train together.
        config: The settings.
        model: What to train.
        data: Open on every rank.
        execution: How to add up gradients; its algorithm may be "auto".
        device: Where this rank computes; by default its processor, in host memory.

    Attributes:
        done: Steps.
        last: What the log has of the last one, or is about to have.
        seen: Samples, over all ranks.
        notes: What to know of where it runs.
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
        self.waits = Waits(comm)
        self.profile = Profile(comm) if config.profile else None

        dtype = TYPES[config.precision]
        self.layers = layers_of(model.shapes)
        self._layer = {layer.name: layer for layer in self.layers}
        self.gradient, self.scores = self._room(execution.algorithm, [(model.size, dtype), (SCORES, np.float64)])
        self.loss_scale = LossScale(config.loss_scale) if dtype.itemsize < 4 else None
        # what the model computes with and the optimizer steps along: the same arrays, unless these differ in type
        self.low = np.empty_like(self.parameters, dtype=dtype) if self.loss_scale else self.parameters
        self.mean = np.empty_like(self.parameters) if self.loss_scale else self.gradient
        self.reducer = self._reducer(execution)
        self.score_plan = self._score_plan()
        self.optimizer = OPTIMIZERS[config.optimizer].make(
            self.parameters,
            self.layers,
            ranges=self.reducer.owned(comm.rank) if self._shared_out else None,
            weight_decay=config.weight_decay,
            total=self._total,
            **config.momentum_of_optimizer(),
        )
        self._so_far = np.empty_like(self.mean) if config.parts > 1 else None
        self.noise = NoiseScale() if config.profile or config.policy == MEASURED else None
        self._squares: Any = 0.0  # of the gradient of this rank's samples
        self._fresh: set[str] = set()  # layers whose parameters are in `low`
        self._taken = 0  # samples of the step in hand, over all ranks
        self._factor = 1.0  # of its gradient, for the mean over them
        how = tuple((plan.algorithm, plan.segment_nbytes) for plan in (each.plan for each in self.reducer.sums))
        names = ", ".join(dict.fromkeys(algorithm for algorithm, _ in how))
        self.execution = replace(
            execution, algorithm=names, plans=how, topology=tuple(self.score_plan.topology), device=device.kind
        )
        tested = np.arange(data.sizes["test"])
        self.test = self._read("test", tested[part(len(tested), *self.place)])

    def _place(self) -> tuple[int, int]:
        """Whose part of the samples this rank takes, and of how many; a shadow has none, as it comes after them all."""
        return self.comm.rank, self.comm.size - (self.config.shadow and self.comm.size > 1)

    def _room(self, algorithm: str, wanted: Sequence[tuple[int, DTypeLike]]) -> list[Any]:
        """Memory for what the ranks add up. Collective."""
        found, apart = room_for(self.comm, self.device, self.config, algorithm, wanted)
        if apart:
            self.notes.append(f"gradients are not added up in shared memory: {apart}")
        return found

    def _reducer(self, execution: Execution) -> Reducer:
        """How to add up gradients; chosen anew if it was in memory that the ranks cannot share any more. Collective."""
        config = self.config
        # A segment was chosen for a network, which another placement of the ranks does not have.
        moved = execution.topology not in (None, transport_of(self.comm).topology)
        sent = self.gradient.itemsize * share_of(config.codec, self.comm.size)  # for each number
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
                reducer.remember()  # as steps may be left out
            return reducer
        except ArgumentError:
            wished = ((config.algorithm, config.segment_nbytes),)
            fresh = replace(execution, algorithm=config.algorithm, plans=wished, topology=None)
            if fresh == execution or not any(is_shared(algorithm) for algorithm, _ in execution.plans):
                raise
            return self._reducer(fresh)

    def _score_plan(self) -> calls.Plan:
        """How to add up what there is beside gradients. Collective."""
        first = self.plan
        return calls.plan(
            self.comm, self.scores, algorithm=first.algorithm, topology=first.topology, path=self.config.path
        )

    def _read(self, split: str, indices: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Samples where the model computes."""
        x, y = self.data.read(split, indices)
        return self.device.put(x), self.device.put(y)

    @property
    def _shared_out(self) -> bool:
        """Whether a rank steps only a part of the model."""
        return self.config.split

    def _total(self, numbers: np.ndarray) -> np.ndarray:
        """Numbers of the ranks that own parts of the model, added up."""
        return calls.allreduce(self.comm, numbers) if self._shared_out else numbers

    # --- how far it is ---

    @property
    def plan(self) -> calls.Plan:
        """That of the first bucket."""
        return self.reducer.sums[0].plan

    @property
    def samples(self) -> int:
        """Of the whole run."""
        return self.config.epochs * self.sampler.count

    @cached_property
    def total(self) -> int:
        """Steps of the whole run; at most so many where the batch grows as is measured."""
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
        """Whether gradients travel in messages, and not only through memory that ranks share."""
        apart = not (self.plan.executor == "bounce_buffers" or self.plan.in_shared_memory)
        return len(set(self.score_plan.topology)) > 1 or (apart and self.comm.size > 1)

    # --- a step ---

    def _pace(self, done: int, seen: int) -> StepParams:
        """Of the step after so many, as far as it is known now."""
        return self.policy.at(done, seen, self.noise.samples if self.noise else math.nan)

    def step(self, stop: bool = False) -> tuple[Row, bool]:
        """Take one step. Collective.

        Args:
            stop: Whether this rank was asked to stop.

        Returns:
            The row for the log, and whether any rank was asked to stop.

        Raises:
            AgreedError: on all ranks, if the loss is no longer a number.
        """
        began = time.perf_counter()
        if self.profile:
            self.profile.begin()
        pace = self._pace(self.done, self.seen)
        batch = self.sampler.indices(self.seen, pace.batch)
        self._taken = len(batch)
        with np.errstate(all="ignore"):  # what comes of it is looked at
            scale = self.loss_scale.scale / len(batch) if self.loss_scale else 1.0  # half types hold means better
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
        """Let codecs make ready for a step; the momentum that is left to the optimizer, None for its own."""
        own = self.optimizer.momentum if isinstance(self.optimizer, Momentum) else None
        taken = own if momentum is None else momentum
        for each in self.reducer.sums:
            each.prepare(self.done, taken if own is not None and taken else 0.0)
        return 0.0 if own is not None and self.reducer.sums[0].corrects else momentum

    def _span(self, name: str, lane: str = COMPUTES) -> AbstractContextManager[None]:
        """Note how long the block takes, if anybody wants to know."""
        return self.profile.span(name, lane) if self.profile else nullcontext()

    def _backward(self, mine: np.ndarray, scale: float) -> tuple[float, float]:
        """Compute the gradient of this rank's samples, in several parts if asked to: (sum of losses, right answers)."""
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
        """Say what will be read next: part `number` of this rank's samples, or the first part of the next step."""
        parts = self.config.parts
        if number == parts:
            number, seen = 0, self.seen + self._taken
            batch = self.sampler.indices(seen, self._pace(self.done + 1, seen).batch)
            mine = batch[part(len(batch), *self.place)]
        self.ahead.announce(mine[part(len(mine), number, parts)])

    def _need(self, name: str) -> None:
        """The parameters of a layer are about to be used."""
        self.reducer.need(name)
        if self.loss_scale and name not in self._fresh:
            self._fresh.add(name)
            layer = self._layer[name]
            self.low[layer.start : layer.stop] = self.parameters[layer.start : layer.stop]

    def _ready(self, name: str) -> None:
        """The gradient of a layer is there."""
        layer = self._layer[name]
        gradient = self.gradient[layer.start : layer.stop]
        if self._so_far is not None:
            gradient += self._so_far[layer.start : layer.stop]
        if self.noise:
            self._squares += np.square(gradient.astype(np.float32, copy=False), dtype=np.float64).sum()
        if self.config.codec:  # what it keeps from step to step is of means, whatever the batch and the scale
            np.multiply(gradient, np.float32(self._factor), out=self.mean[layer.start : layer.stop])
        self.reducer.ready(name)

    def _average(self) -> float:
        """Make the sum over the batch its mean, in float32, no larger than allowed; its norm, if that was looked at."""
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
        """Whether a step of a scaled loss is taken, on all ranks alike, as they have the same norm."""
        assert self.loss_scale
        try:
            return self.loss_scale.take(math.isfinite(norm))
        except OverflowError as error:
            raise self._diverged(str(error)) from error

    def check_parameters(self) -> None:
        """See that all parameters are numbers. Collective.

        Raises:
            AgreedError: on all ranks, if they are not.
        """
        self.reducer.settle()
        if not self._finite():
            raise self._diverged(f"parameters are not finite after step {self.done}")

    def _finite(self) -> bool:
        """Whether all parameters are numbers, on all ranks alike."""
        return bool(np.isfinite(self.parameters).all())

    @property
    def left_out(self) -> int:
        """Steps whose gradients overflowed a half type, so that they changed nothing."""
        return self.done - int(self.optimizer.steps[0])

    def check_progress(self) -> None:
        """See that any step counted. Collective.

        Raises:
            AgreedError: on all ranks, if none did.
        """
        if self.done and self.left_out == self.done:
            raise self._diverged(f"none of {self.done} steps counted, as all their gradients overflowed")

    def _diverged(self, what: str) -> AgreedError:
        """For all ranks at once, as what is checked is the same on all."""
        return AgreedError(
            f"{what}: training diverged; lower --learning-rate ({self.policy.rate:g}), raise "
            f"--warmup ({self.config.warmup} steps), or scale the data to about 1"
        )

    def evaluate(self) -> tuple[float, float]:
        """Mean loss and accuracy on the test set, of which every rank takes its part. Collective.

        Raises:
            AgreedError: on all ranks, if the loss is no longer a number.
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
        """Sum of the losses, and right answers, of this rank's part of the test set."""
        return self.model.loss(self.parameters, *self.test)

    # --- its state ---

    def state_dict(self) -> dict[str, np.ndarray]:
        """The arrays that a checkpoint holds, the same on all ranks: each layer by its name. Collective.

        They are where they are, but for what a rank keeps of its own part only: of that they are copies.
        """
        self.reducer.settle()
        state = {"parameters": self._whole_parameters()}
        state |= {f"optimizer/{name}": values for name, values in self.optimizer.state().items()}
        if self._shared_out:
            state |= {f"optimizer/{name}": self._gathered(values) for name, values in self.optimizer.kept.items()}
        if self.noise and self.config.policy == MEASURED:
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
        """Those of all layers. Collective."""
        return self.parameters

    def _gathered(self, kept: np.ndarray) -> np.ndarray:
        """What each rank keeps of its part of the model, as a whole on all ranks. Collective."""
        return reshard(self.comm, kept, self._owners, Layout.replicated(self.model.size, range(self.comm.size)))

    @cached_property
    def _owners(self) -> Layout:
        """Who keeps what of the optimizer's state, where that is shared out."""
        ranks = range(self.comm.size)
        pieces = tuple(Piece(rank, *ends) for rank in ranks for ends in self.reducer.owned(rank))
        return Layout(self.model.size, pieces)

    def metadata(self) -> dict[str, Any]:
        """The rest that a checkpoint holds."""
        epoch, place = self.sampler.position(self.seen)
        return {
            "position": {"epoch": epoch, "samples_in_epoch": place},
            "random": self.sampler.random_state(self.seen),
            "data": {"path": str(self.data.path), "digest": self.data.digest},
            "configuration": self.config.lasting(),
            "execution": asdict(self.execution),
        }

    facts = Renamed("metadata")

    def seen_at(self, facts: Mapping[str, Any]) -> int:
        """Samples seen before a checkpoint with these facts."""
        position = facts["position"]
        return int(position["epoch"] * self.sampler.count + position["samples_in_epoch"])

    def load_state_dict(self, step: int, facts: Mapping[str, Any], arrays: Mapping[str, np.ndarray]) -> None:
        """Go on after so many steps, with arrays that were made by `arrays` and filled from a checkpoint."""
        self.done, self.seen = step, self.seen_at(facts)
        self.__dict__.pop("total", None)
        if self.loss_scale:
            self.loss_scale.go_on()
        if self._shared_out:
            for name, values in self.optimizer.kept.items():
                values[...] = self._mine(arrays, f"optimizer/{name}")
        found = {name.removeprefix(CODEC): values for name, values in arrays.items() if name.startswith(CODEC)}
        codec_state.restore(self.reducer, self.done, found)

    go_on = Renamed("load_state_dict")

    def _mine(self, arrays: Mapping[str, np.ndarray], name: str) -> np.ndarray:
        """This rank's part of what a checkpoint has of all layers."""
        whole = np.concatenate([arrays[f"{name}/{layer.name}"].reshape(-1) for layer in self.layers])
        return np.concatenate([whole[start:stop] for start, stop in self.reducer.owned(self.comm.rank)])

    def close(self) -> None:
        """Close the plans, and give shared memory back. Collective."""
        self.ahead.close()
        shared = self.plan.in_shared_memory
        self.score_plan.close()
        self.reducer.close()
        if shared:
            del self.reducer, self.gradient, self.mean, self.scores
            calls.release(self.comm)
        self.model.close()
