"""Pipelines over islands: a schedule of `parallel.pipeline` as a client's program, with a slice for each of its ranks.

Devices run functions in the order in which the client called them. So to call the actions in the order in which they
start in virtual time is all there is to it; what moves between stages follows from the trace.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from hpcdist.controller.collectives import add, allreduce
from hpcdist.controller.resources import Slice
from hpcdist.controller.trace import Sharded, leaves
from hpcdist.errors import ArgumentError
from hpcdist.parallel.pipeline import schedules
from hpcdist.parallel.pipeline.order import BACKWARD, FORWARD, INPUT, WEIGHT, Order
from hpcdist.parallel.pipeline.simulation import simulate


class Stage(NamedTuple):
    """A part of a model, as sharded functions that are not `summed`. Each device has some rows of a micro-batch.

    Attributes:
        forward: (weights, x) -> (y, what the other two need of this pass).
        by_input: (weights, that, gradient by y) -> gradient by x. The first stage's is not called.
        by_weights: (weights, that, gradient by y) -> gradients by the weights, for the rows of this device.
    """

    forward: Sharded
    by_input: Sharded
    by_weights: Sharded


class Pipeline:
    """Forward and backward passes of micro-batches through stages; to be called within a program.

    Args:
        stages: As many as there are slices; a multiple of that for schedules that put several on each.
        loss: (y of the last stage, target) -> (loss, gradient by y).
        slices: Of any sizes, on any islands.
        schedule: Its name, one of those that `hpcdist pipeline` shows.
    """

    def __init__(self, stages: Sequence[Stage], loss: Sharded, slices: Sequence[Slice], schedule: str = "1f1b") -> None:
        self._stages, self._loss, self._slices, self._schedule = stages, loss, slices, schedule

    def __str__(self) -> str:
        return f"pipeline {self._schedule}"

    def __call__(self, weights: Sequence[Any], inputs: Sequence[Any], targets: Sequence[Any]) -> tuple[list, list]:
        """(the losses of each micro-batch; each stage's gradients, summed over all rows and replicated on its slice).

        Args:
            weights: Of each stage, replicated; best on its slice, or they move there in each run.
            inputs: Of each micro-batch, scattered.
            targets: Likewise.

        Raises:
            ArgumentError: the schedule is not for so many stages and micro-batches, or inputs are replicated.
        """
        order = self._order(weights, inputs, targets)
        depth, losses = order.depth, [None] * len(inputs)
        x = {(0, batch): each for batch, each in enumerate(inputs)}  # this and the next two by stage and micro-batch
        kept, dy, sums = dict[tuple[int, int], Any](), dict[tuple[int, int], Any](), dict[int, Any]()
        for copy, kind, batch in (action for span in simulate(order).spans for action in span.cell):
            at, devices = copy % depth, self._slices[order.rank_of[copy]]
            forward, by_input, by_weights = (function.on(devices) for function in self._stages[at])
            if kind == FORWARD:
                x[at + 1, batch], kept[at, batch] = forward(weights[at], x[at, batch])
            if kind == FORWARD and at + 1 == depth:
                losses[batch], dy[at, batch] = self._loss.on(devices)(x[depth, batch], targets[batch])
            if kind in (BACKWARD, INPUT) and at:
                dy[at - 1, batch] = by_input(weights[at], kept[at, batch], dy[at, batch])
            if kind in (BACKWARD, WEIGHT):
                more = by_weights(weights[at], kept[at, batch], dy[at, batch])
                sums[copy] = add.on(devices)(sums[copy], more) if copy in sums else more
        return losses, [allreduce([sums[copy] for copy in range(at, len(sums), depth)])[0] for at in range(depth)]

    def _order(self, weights: Sequence[Any], inputs: Sequence[Any], targets: Sequence[Any]) -> Order:
        try:
            order = schedules.make(self._schedule, len(self._slices), len(inputs))
        except ValueError as error:
            raise ArgumentError(str(error)) from None
        if not order.depth == len(self._stages) == len(weights) or len(inputs) != len(targets):
            raise ArgumentError(
                f"{order.name} on {len(self._slices)} slices needs {order.depth} stages with their weights, and "
                f"{len(inputs)} targets; there are {len(self._stages)}, {len(weights)} and {len(targets)}."
            )
        if any(each.spec.replicated for each in leaves([inputs, targets])):
            raise ArgumentError("a pipeline needs scattered micro-batches: replicated rows would count on each device.")
        return order
