"""One frozen model for several clients: examples that they bring at about the same time go through it in one run."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from concurrent.futures import Future
from threading import Condition
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.controller.client import Client, ShardedArray
from hpcdist.controller.trace import Placed, sharded
from hpcdist.errors import ArgumentError


class Batched:
    """A function that clients call from their threads; who comes first waits for others, and starts the run for all.

    Args:
        client: Whose runs they are, and whose share of the island they take.
        function: On its devices: (weights, x [rows, ...]) -> y [rows, ...], where rows do not depend on each other.
        weights: Of which hosts have one copy for all clients.
        most: Calls in a batch.
        window: Seconds for which the first call of a batch waits for it to fill.
    """

    def __init__(self, client: Client, function: Placed, weights: Any, most: int = 8, window: float = 0.002) -> None:
        if most < 1 or not window >= 0:
            raise ArgumentError(f"a batch has 1 call or more and waits for 0 s or more, not {most} and {window} s.")
        self._client, self._function, self._weights, self._most, self._window = client, function, weights, most, window
        self._full = Condition()
        self._open: dict[Hashable, list[tuple[ShardedArray, Future[ShardedArray]]]] = {}  # by the kind of rows

    def __call__(self, x: ShardedArray) -> ShardedArray:
        """What the function makes of these rows; it belongs to their client. Blocks until the run has been started.

        Raises:
            HostError: a function failed that `x` depends on; the others of the batch do not suffer from it.
        """
        x.wait()
        kind, result = (x.shape[1:], x.dtype, x.spec.replicated), Future[ShardedArray]()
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

    def _start(self, batch: list[tuple[ShardedArray, Future[ShardedArray]]]) -> None:
        batch.sort(key=lambda call: id(call[0].spec))  # one program, in whichever order the calls came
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
        """The program: each device puts its rows of all parts together."""
        devices = self._function.devices
        return _split.on(devices)(self._function(weights, _concatenate.on(devices)(parts)), parts)


@sharded
def _concatenate(parts: Sequence[NDArray]) -> NDArray:
    return np.concatenate(parts)


@sharded
def _split(y: NDArray, parts: Sequence[NDArray]) -> list[NDArray]:
    *cuts, rows = np.cumsum([len(each) for each in parts])
    if len(y) != rows:
        raise ValueError(f"a batched function must return a row for each of its {rows}, and not {len(y)}")
    return np.split(y, cuts)
