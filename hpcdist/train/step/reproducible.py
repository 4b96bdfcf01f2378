"""Training steps that give the same bits on any number of ranks: `hpcdist train --reproducible`.

A batch is cut into a fixed number of micro-batches. Each starts from the same model state and has its own seed, so its
gradient does not depend on the rank that computes it. The gradients are added in the canonical order of
`algorithm="reproducible"`. A rank takes a block of micro-batches whose length is a power of two, so that its sum is a
subtree of that order, and the all-reduce adds the subtrees. An idle rank contributes -0, which changes no sum.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdist.checkpoint.extra_state import decode, encode_supported
from hpcdist.data.prefetch import Prefetcher
from hpcdist.models.model import Model, Tally, ignore_name, views
from hpcdist.train.settings.config import Config
from hpcdist.train.step.batches import MicroBatches, share
from hpcdist.train.step.strategy import DataParallel, StepBuffers

TEST_BATCH = 1024  # samples, for a model that would otherwise evaluate a rank's whole shard at once
ALIGNMENT = 64  # bytes; MKL's order of operations can depend on the addresses of its operands


def block_length(micro_batches: int, ranks: int) -> int:
    """Return the number of micro-batches of the busiest rank: the smallest power of two that is enough."""
    return 1 << (-(-micro_batches // ranks) - 1).bit_length()


def aligned(array: Any) -> Any:
    """Return a copy of a NumPy array that starts at a cache line. Other objects are returned unchanged."""
    if type(array) is not np.ndarray or array.dtype.hasobject:
        return array
    memory = np.empty(array.nbytes + ALIGNMENT, np.uint8)
    result = memory[-memory.ctypes.data % ALIGNMENT :][: array.nbytes].view(array.dtype).reshape(array.shape)
    result[...] = array
    return result


class FixedMicroBatches(MicroBatches):
    """Reads the micro-batches `numbers`, of the `total` into which each global batch is cut."""

    def __init__(self, loader: Prefetcher, numbers: range, total: int, least: int) -> None:
        super().__init__(loader, (0, 1), len(numbers), least)
        self._numbers, self._total = numbers, total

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
        total, length = config.micro_batches, block_length(config.micro_batches, comm.size)
        self._numbers = range(total)[comm.rank * length :][:length]
        self.place, self.test_place = (comm.rank, -(-total // length)), (comm.rank, comm.size)
        if idle := comm.size - self.place[1]:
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
        before = self._copy_parameters(buffers) if self._is_first and self.model.runs_user_code else {}
        self._is_first = False
        tally = self._passes(buffers, micro_batches, scale)
        now = self._parameters(buffers) if before else {}
        written = {name for name, each in before.items() if each != now[name].tobytes()}.union(self.model.rewritten)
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
        return {name: each.tobytes() for name, each in self._parameters(buffers).items()}

    def _passes(
        self, buffers: StepBuffers, micro_batches: Iterable[tuple[np.ndarray, np.ndarray]], scale: float
    ) -> Tally:
        """Add the micro-batches like a binary counter: `_sums[i]` and `tallies[i]` belong to its i-th set bit."""
        parameters, gradient, need, ready = buffers
        model, last, sums, tallies = self.model, len(self._numbers) - 1, self._sums, list[Tally]()
        sums += [np.empty_like(gradient) for _ in range(last.bit_length() - len(sums))]
        arrays = {name: each.copy() for name, each in model.buffers.items()} if last else {}
        extra = encode_supported(model.extra_state())[0] if last else {}
        own, *earlier = (views(each, model.shapes) for each in (gradient, *sums[: last.bit_count()]))

        def finish(name: str) -> None:
            for each in reversed(earlier):
                np.add(each[name], own[name], out=own[name])
            ready(name)

        self.tallies = []
        for number, (x, y) in enumerate(micro_batches):
            if number:
                for name, each in model.buffers.items():
                    each[...] = arrays[name]
                model.load_extra_state({key: decode(value) for key, value in extra.items()})
            out, done = (gradient, finish) if number == last else (sums[len(tallies)], ignore_name)
            found = model.loss_and_gradient(parameters, aligned(x), aligned(y), out, need=need, ready=done, scale=scale)
            tallies.append(Tally(*map(float, Tally.of(found, len(x)))))
            self.tallies.append(tallies[-1])
            while number < last and len(tallies) > (number + 1).bit_count():
                sums[len(tallies) - 2] += sums[len(tallies) - 1]
                tallies[-2:] = [Tally.total(tallies[-2:])]
        return reduce(lambda later, each: Tally.total([each, later]), reversed(tallies))
