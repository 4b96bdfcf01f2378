"""How the ranks divide the work of a training step. `Trainer` takes one strategy and does everything else alike."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from mpi4py import MPI
from numpy.typing import DTypeLike

from hpcdist.collectives.agree.call_info import is_shared
from hpcdist.data.prefetch import Prefetcher
from hpcdist.device.kinds import Device
from hpcdist.models.layers import Arrays, NameCallback
from hpcdist.models.model import Model, Tally, ignore_name
from hpcdist.optim.layers import LayerRange, layers_of, views
from hpcdist.sgd.buffers import allocate_buffers, table_selects_messages, uses_shared_memory
from hpcdist.sgd.partition import Group, Partition, bucket_bytes_for
from hpcdist.sgd.reduction.buckets import buckets_of
from hpcdist.sgd.reduction.methods import compression_ratio
from hpcdist.train.execution import Execution
from hpcdist.train.settings.config import Config
from hpcdist.train.step.accuracy import Pass, whole_model_pass
from hpcdist.train.step.batches import MicroBatches

if TYPE_CHECKING:
    from hpcdist.train.step.profile import Profile


class StepBuffers(NamedTuple):
    """The buffers and callbacks for the passes of one step.

    Attributes:
        parameters: The flat parameters, in the dtype of the computation.
        gradient: Receives the flat gradient, summed over this rank's samples.
        need: Call with a parameter's name before using it.
        ready: Call with a parameter's name when its gradient is complete.
    """

    parameters: np.ndarray
    gradient: np.ndarray
    need: NameCallback
    ready: NameCallback


@contextmanager
def requiring_ready(buffers: StepBuffers, layers: Mapping[str, LayerRange]) -> Iterator[StepBuffers]:
    """Yield the buffers for a pass, and raise if it writes a gradient without calling `ready`. That would be lost."""
    unreported = dict(layers)

    def ready(name: str) -> None:
        unreported.pop(name, None)
        buffers.ready(name)

    buffers.gradient.fill(0)
    yield buffers._replace(ready=ready)
    for name, layer in unreported.items():
        if buffers.gradient[layer.start : layer.stop].any():
            raise ValueError(f"backward has written the gradient of {name}, but has not called ready({name!r})")


class DataParallel:
    """Every rank has the whole model and its own samples. This is also the base class of the other strategies.

    Attributes:
        model: The model, or this rank's view of it.
        holds_all: Whether every rank holds all parameters.
        place: This rank's shard of each global batch, as (index, number of shards). The rank that `--shadow` reserves
            for checkpoints has an index equal to the number of shards, so no samples.
        test_place: Its shard of the samples to evaluate, if that differs.
        replicas: The ranks that hold the same layers as this one. The last one with a shard always has samples.
        pass_width: Number of batches that an evaluation pass takes.
        earlier_sum: The buffer for the sum of the earlier micro-batches' gradients, if they need one.
        notes: Messages for the user.
        error: Why the last step's gradient must not be applied, or "".
        tallies: Those of the last step's micro-batches, if this rank computes their losses.
        failed_part: The micro-batch for which `train` has raised an exception, unless it is the last one that was read.
    """

    holds_all = True
    test_place: tuple[int, int] | None = None
    notes: Sequence[str] = ()
    error = ""
    failed_part: int | None = None

    def __init__(self, comm: MPI.Intracomm, config: Config, model: Model) -> None:
        self.comm = comm
        self.replicas = comm
        self.config = config
        self.model = model
        has_shadow = config.shadow and comm.size > 1
        shards = comm.size - 1 if has_shadow else comm.size
        self.place = comm.rank, shards
        self.pass_width = 1
        self.tallies: list[Tally] = []
        self.earlier_sum: Any = None
        self._earlier_views: Arrays = {}  # the layers of `earlier_sum`

    @property
    def untrained(self) -> Collection[str]:
        """The names of the model's buffers, frozen parameters and extra state that this rank holds."""
        return {*self.model.buffers, *self.model.frozen, *self.model.extra_state()}

    def initial_parameters(self) -> np.ndarray:
        """Return the flat parameters of a new run, in host memory."""
        return self.model.initialize(self.config.seed, self.model.elsewhere)

    def note_placement(self) -> None:
        """Update the model's `elsewhere` after its experts have been placed."""

    def batches(self, loader: Prefetcher) -> MicroBatches:
        """Return the reader of this rank's micro-batches."""
        return MicroBatches(loader, self.place, self.config.parts, self.model.least_batch, self.comm.rank)

    def allocate(
        self,
        device: Device,
        execution: Execution,
        layers: Sequence[LayerRange],
        wanted: Sequence[tuple[int, DTypeLike]],
    ) -> tuple[list[Any], str]:
        """Return the all-reduce buffers, the gradient's first, and any note about shared memory. Collective."""
        config = self.config
        is_plain_allreduce = not (config.codec or config.split)  # the two phases pass through bounce buffers
        shared = is_plain_allreduce and uses_shared_memory(self.comm, device, execution.algorithm)
        if shared and not all(is_shared(algorithm) for algorithm, _ in execution.plans):
            _, gradient_dtype = wanted[0]
            dtype = np.dtype(gradient_dtype)
            nbytes = bucket_bytes_for(config.algorithm, config.bucket_bytes, self.model.size * dtype.itemsize)
            buckets = buckets_of(layers, dtype.itemsize, nbytes)
            shared = not table_selects_messages(self.comm, buckets, dtype, config.selection)
        return allocate_buffers(self.comm, device, wanted, shared, required=is_shared(config.algorithm))

    def partition(self, layers: Sequence[LayerRange], itemsize: int) -> Partition:
        """Return this rank's share of the model, given the layout of its buffers and their item size. Collective."""
        config = self.config
        nbytes = bucket_bytes_for(config.algorithm, config.bucket_bytes, self.model.size * itemsize)
        groups = self.groups(layers, itemsize * compression_ratio(config.codec, self.replicas.size), nbytes)
        whole_model = None if self.holds_all else layers_of(self.model.shapes)
        return Partition(self.comm, layers, groups, whole_model)

    def groups(self, layers: Sequence[LayerRange], itemsize: float, nbytes: int) -> list[Group]:
        """Return this rank's buckets of `nbytes`, last layers first, given the bytes sent per element. Collective."""
        return [Group(self.comm, bucket) for bucket in buckets_of(layers, itemsize, nbytes)]

    def connect(self, parameters: np.ndarray, profile: Profile | None) -> None:
        """Prepare the passes, given the buffer that every `StepBuffers.parameters` will be. Collective."""

    def train(
        self, buffers: StepBuffers, micro_batches: Iterable[tuple[np.ndarray, np.ndarray]], scale: float
    ) -> Tally:
        """Run the forward and backward passes of a step, and return the tally of this rank's samples."""
        parameters, gradient, need, ready = buffers
        last = self.config.parts - 1
        adds_in_place = self.model.can_accumulate and gradient.itemsize > 2
        needs_sum = last > 0 and not adds_in_place
        if needs_sum and self.earlier_sum is None:
            sum_dtype = np.float64 if gradient.itemsize == 8 else np.float32
            self.earlier_sum = np.empty_like(gradient, dtype=sum_dtype)
            self._earlier_views = views(self.earlier_sum, self.model.shapes)
        gradient_views = self.model.views_of(gradient) if needs_sum else {}

        def add_earlier_sum(name: str) -> None:
            gradient_views[name] += self._earlier_views[name]
            ready(name)

        when_complete = add_earlier_sum if needs_sum else ready
        tallies = self.tallies = []
        for number, (x, y) in enumerate(micro_batches):
            on_ready = when_complete if number == last else ignore_name  # only the last pass starts the reduction
            options: dict[str, Any] = {"need": need, "ready": on_ready, "scale": scale}
            if adds_in_place and number:
                options["accumulate"] = True
            tallies.append(Tally.of(self.model.loss_and_gradient(parameters, x, y, gradient, **options), len(x)))
            if needs_sum and number == 0:
                self.earlier_sum[...] = gradient
            elif needs_sum and number < last:
                self.earlier_sum += gradient
        return Tally.total(tallies) if last else tallies[0]

    def evaluation_pass(self, parameters: np.ndarray, need: NameCallback) -> Pass:
        """Return the function that evaluates batches, given the parameters in full precision."""
        return whole_model_pass(self.model, parameters)

    def close(self) -> None:
        """Free the strategy's MPI resources. Collective."""
