"""Dynamic batching for inference: concurrent calls from several clients to one model execute as a single batch."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from concurrent.futures import Future
from threading import Condition
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.controller.api import ArrayFuture, BaseClient
from hpcdist.controller.trace import Placed, sharded
from hpcdist.errors import ArgumentError


class Batched:
    """A frozen model that several client threads can call, with concurrent calls combined into one batch.

    The first caller waits up to `window` seconds for more calls and then starts one run for the whole batch. Only
    inputs with the same row shape, dtype and placement type (scattered or replicated) share a batch.

    Args:
        client: Client that submits the batched runs. They count against this client's scheduling share.
        function: Sharded function bound to a slice, `(weights, x[rows, ...]) -> y[rows, ...]`. Each output row must
            depend only on the corresponding input row.
        weights: Model weights, already on devices. The hosts keep one copy for all callers.
        most: Maximum number of calls in a batch.
        window: Maximum time in seconds that the first call waits for the batch to fill.

    Raises:
        ArgumentError: `most` is less than 1 or `window` is negative.
    """

    def __init__(
        self, client: BaseClient, function: Placed, weights: Any, most: int = 8, window: float = 0.002
    ) -> None:
        if most < 1 or not window >= 0:
            raise ArgumentError(f"Batched needs most >= 1 and window >= 0 s, got most={most} and window={window} s.")
        self._client, self._function, self._weights, self._most, self._window = client, function, weights, most, window
        self._full = Condition()
        self._open: dict[Hashable, list[tuple[ArrayFuture, Future[ArrayFuture]]]] = {}  # keyed by input type

    def __call__(self, x: ArrayFuture) -> ArrayFuture:
        """Apply the model to `x`, in one batch with any concurrent calls from other threads.

        Blocks until the input `x` has been computed and the batch has been submitted, but does not wait for the output.

        Args:
            x: Input rows.

        Returns:
            The output rows for `x`, owned by the same client as `x`.

        Raises:
            HostError: A function that `x` depends on failed. Other calls in the batch are not affected.
        """
        x.wait()
        kind, result = (x.shape[1:], x.dtype, x.spec.replicated), Future[ArrayFuture]()
        with self._full:
            batch = self._open.setdefault(kind, [])
            batch.append((x, result))
            leads = len(batch) == 1
            if len(batch) == self._most:
                del self._open[kind]
                self._full.notify_all()
            elif leads and not self._full.wait_for(lambda: len(batch) == self._most, self._window):
                del self._open[kind]
        if leads:
            self._start(batch)
        return result.result()

    def _start(self, batch: list[tuple[ArrayFuture, Future[ArrayFuture]]]) -> None:
        batch.sort(key=lambda call: id(call[0].spec))  # reuse one traced program for any arrival order
        try:
            results = self._client.call(self.batch, (self._weights, [x for x, _ in batch]))
        except BaseException as error:
            for _, result in batch:
                result.set_exception(error)
            raise
        for (x, result), y in zip(batch, results, strict=True):
            y.client = x.client
            result.set_result(y)

    def batch(self, weights: Any, parts: list[Any]) -> list[Any]:
        """Apply the model to several callers' inputs (`parts`) at once, and return one output per input.

        Each device concatenates its shards of the inputs, calls the model once and splits the result.
        """
        devices = self._function.devices
        return _split.on(devices)(self._function(weights, _concatenate.on(devices)(parts)), parts)


@sharded
def _concatenate(parts: Sequence[NDArray]) -> NDArray:
    return np.concatenate(parts)


@sharded
def _split(y: NDArray, parts: Sequence[NDArray]) -> list[NDArray]:
    *cuts, rows = np.cumsum([len(each) for each in parts])
    if len(y) != rows:
        raise ValueError(f"a batched function must return one row per input row ({rows}), got {len(y)}")
    return np.split(y, cuts)
