"""Pipeline parallelism under the single controller, with one slice (group of virtual devices) per pipeline rank.

Devices execute functions in the order in which the client called them. The client therefore only has to call the
forward and backward passes in the order of the pipeline schedule; tracing inserts the transfers between stages.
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
    """One pipeline stage: its forward pass and the two halves of its backward pass, as `@sharded` functions.

    Each device of the stage processes some rows of a micro-batch. The functions must not all-reduce their outputs
    (`summed=True`), because the pipeline sums the gradients itself.

    Attributes:
        forward: Forward pass, `(weights, x) -> (y, saved)`, where `saved` is passed to both backward functions.
        by_input: Input gradient, `(weights, saved, dy) -> dx`. Not called for the first stage.
        by_weights: Weight gradients for this device's rows, `(weights, saved, dy) -> dweights`.
    """

    forward: Sharded
    by_input: Sharded
    by_weights: Sharded


class Pipeline:
    """Pipelined forward and backward passes over micro-batches. Wrap it in `client.program`, or call it inside one.

    Args:
        stages: The model's stages in order: one per slice, or a multiple of that for schedules that place several
            stages on each slice.
        loss: Sharded function `(y, target) -> (loss, dy)`, applied to the output of the last stage.
        slices: One slice per pipeline rank. They may differ in size and be on different islands.
        schedule: Name of a pipeline schedule, as listed by `hpcdist pipeline`.
    """

    def __init__(self, stages: Sequence[Stage], loss: Sharded, slices: Sequence[Slice], schedule: str = "1f1b") -> None:
        self._stages, self._loss, self._slices, self._schedule = stages, loss, slices, schedule

    def __str__(self) -> str:
        return f"pipeline {self._schedule}"

    def __call__(self, weights: Sequence[Any], inputs: Sequence[Any], targets: Sequence[Any]) -> tuple[list, list]:
        """Run the forward and backward passes of all micro-batches.

        Args:
            weights: Replicated weights of each stage. Place them on the stage's slice, or every run transfers them.
            inputs: Scattered input of each micro-batch.
            targets: Scattered target of each micro-batch.

        Returns:
            A pair of lists: the losses of each micro-batch, and the weight gradients of each stage. Gradients are
                summed over all rows and micro-batches, and replicated on the stage's slice.

        Raises:
            ArgumentError: The schedule is unknown or does not fit the number of stages and micro-batches, or an input
                or target is replicated.
        """
        order = self._order(weights, inputs, targets)
        depth, losses = order.depth, [None] * len(inputs)
        x = {(0, batch): each for batch, each in enumerate(inputs)}  # x, kept, dy: by (stage, micro-batch)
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
                f"{order.name} on {len(self._slices)} slices needs {order.depth} stages, {order.depth} sets of weights "
                f"and {len(inputs)} targets, got {len(self._stages)} stages, {len(weights)} sets of weights "
                f"and {len(targets)} targets."
            )
        if any(each.spec.replicated for each in leaves([inputs, targets])):
            raise ArgumentError(
                "a pipeline needs scattered inputs and targets, because replicated rows would be counted once per "
                "device; use client.scatter."
            )
        return order
