"""Training steps that give the same bits on any number of ranks: `hpcdist train --reproducible`.

A batch is cut into a fixed number of micro-batches. Each starts from the same model state and has its own seed, so its
gradient does not depend on the rank that computes it. The gradients are added in the canonical order of
`algorithm="reproducible"`. A rank takes a block of micro-batches whose length is a power of two, so that its sum is a
subtree of that order, and the all-reduce adds the subtrees. An idle rank contributes -0, which changes no sum.

A rank with n micro-batches keeps log2(n) further copies of the gradient. BatchNorm's running statistics follow the last
micro-batch. Clipping, LARS and LAMB use exact norms, and `--shard-optimizer` does not change the bits.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.checkpoint.extra_state import decode, encode_supported
from hpcdist.data.prefetch import Prefetcher
from hpcdist.models.layers import Arrays
from hpcdist.models.model import Model, Tally, ignore_name
from hpcdist.optim.layers import views
from hpcdist.train.settings.config import Config
from hpcdist.train.step.batches import MicroBatches, share
from hpcdist.train.step.strategy import DataParallel, StepBuffers

TEST_BATCH = 1024  # samples, for a model that would otherwise evaluate a rank's whole shard at once
ALIGNMENT = 64  # bytes; MKL's order of operations can depend on the addresses of its operands


def block_length(micro_batches: int, ranks: int) -> int:
    """Return the number of micro-batches of the busiest rank: the smallest power of two that is enough."""
    per_rank = -(-micro_batches // ranks)  # rounded up
    return 1 << (per_rank - 1).bit_length()


def aligned(array: Any) -> Any:
    """Return a copy of a NumPy array that starts at a cache line. Other objects are returned unchanged."""
    if type(array) is not np.ndarray or array.dtype.hasobject:
        return array
    memory = np.empty(array.nbytes + ALIGNMENT, np.uint8)
    start = -memory.ctypes.data % ALIGNMENT
    result = memory[start : start + array.nbytes].view(array.dtype).reshape(array.shape)
    result[...] = array
    return result


class FixedMicroBatches(MicroBatches):
    """Reads the micro-batches `numbers`, of the `total` into which each global batch is cut."""

    def __init__(self, loader: Prefetcher, numbers: range, total: int, least: int) -> None:
        super().__init__(loader, (0, 1), len(numbers), least)
        self._numbers = numbers
        self._total = total

    def indices(self, batch: np.ndarray, number: int) -> np.ndarray:
        """See `MicroBatches.indices`."""
        return share(batch, self._numbers[number], self._total, self._least)

    def key(self, number: int) -> tuple[int, int]:
        """See `MicroBatches.key`."""
        return self._numbers[number], 0


class ReproducibleDataParallel(DataParallel):
    """Data parallelism whose result does not depend on the number of ranks."""

    def __init__(self, comm: MPI.Intracomm, config: Config, model: Model) -> None:
        super().__init__(comm, config, model)
        total = config.micro_batches
        length = block_length(total, comm.size)
        first = comm.rank * length
        self._numbers = range(total)[first : first + length]  # this rank's micro-batches
        busy_ranks = -(-total // length)
        self.place = comm.rank, busy_ranks
        self.test_place = comm.rank, comm.size
        if idle := comm.size - busy_ranks:
            self.notes = (
                f"{idle} of the {comm.size} ranks will be idle: a rank takes {length} of the {total} micro-batches, "
                "because that number must be a power of two; see --micro-batches",
            )
        model.test_batch = model.test_batch or TEST_BATCH
        self._sums: list[np.ndarray] = []  # the buffers for partial sums
        self._is_first = True

    def initial_parameters(self) -> np.ndarray:
        """See `DataParallel.initial_parameters`."""
        return np.asarray(aligned(super().initial_parameters()))

    def batches(self, loader: Prefetcher) -> MicroBatches:
        """See `DataParallel.batches`."""
        return FixedMicroBatches(loader, self._numbers, self.config.micro_batches, self.model.least_batch)

    def train(
        self, buffers: StepBuffers, micro_batches: Iterable[tuple[np.ndarray, np.ndarray]], scale: float
    ) -> Tally:
        """See `DataParallel.train`."""
        if not self._numbers:
            buffers.gradient[...] = -0.0
            for name in reversed(self.model.shapes):
                buffers.ready(name)
            return Tally()
        checks_for_writes = self._is_first and self.model.runs_user_code
        before = self._copy_parameters(buffers) if checks_for_writes else {}
        self._is_first = False
        tally = self._passes(buffers, micro_batches, scale)
        now = self._parameters(buffers) if before else {}
        written = {name for name, old_bytes in before.items() if old_bytes != now[name].tobytes()}
        written.update(self.model.rewritten)
        if written:
            self.error = (
                f"--reproducible cannot train {self.config.model}, because its forward pass writes to the parameter "
                f"{min(written)}; keep such values in a buffer"
            )
        return tally

    def _parameters(self, buffers: StepBuffers) -> dict[str, np.ndarray]:
        return {**views(buffers.parameters, self.model.shapes), **self.model.frozen}

    def _copy_parameters(self, buffers: StepBuffers) -> dict[str, bytes]:
        for name in self.model.shapes:
            buffers.need(name)
        return {name: values.tobytes() for name, values in self._parameters(buffers).items()}

    def _passes(
        self, buffers: StepBuffers, micro_batches: Iterable[tuple[np.ndarray, np.ndarray]], scale: float
    ) -> Tally:
        """Add the micro-batches like a binary counter: `_sums[i]` and `tallies[i]` belong to its i-th set bit."""
        parameters, gradient, need, ready = buffers
        model = self.model
        last = len(self._numbers) - 1
        sums = self._sums
        sums += [np.empty_like(gradient) for _ in range(last.bit_length() - len(sums))]
        initial_buffers: Arrays = {}
        initial_extra_state: dict[str, Any] = {}
        if last:
            initial_buffers = {name: values.copy() for name, values in model.buffers.items()}
            initial_extra_state = encode_supported(model.extra_state())
        gradient_views = views(gradient, model.shapes)
        earlier_sums = [views(flat, model.shapes) for flat in sums[: last.bit_count()]]  # as the last pass finds them

        def add_earlier_sums(name: str) -> None:
            for earlier in reversed(earlier_sums):
                np.add(earlier[name], gradient_views[name], out=gradient_views[name])
            ready(name)

        tallies: list[Tally] = []
        self.tallies = []
        for number, (x, y) in enumerate(micro_batches):
            if number:
                for name, values in model.buffers.items():
                    values[...] = initial_buffers[name]
                model.load_extra_state({key: decode(value) for key, value in initial_extra_state.items()})
            out = gradient if number == last else sums[len(tallies)]
            on_ready = add_earlier_sums if number == last else ignore_name
            result = model.loss_and_gradient(
                parameters, aligned(x), aligned(y), out, need=need, ready=on_ready, scale=scale
            )
            tally = Tally(*map(float, Tally.of(result, len(x))))
            tallies.append(tally)
            self.tallies.append(tally)
            while number < last and len(tallies) > (number + 1).bit_count():  # the counter carries
                sums[len(tallies) - 2] += sums[len(tallies) - 1]
                tallies[-2:] = [Tally.total(tallies[-2:])]

        total = tallies.pop()
        for earlier_tally in reversed(tallies):  # in the order of `add_earlier_sums`
            total = Tally.total([earlier_tally, total])
        return total
