"""Decide when the ranks average the gradients of a PyTorch model.

As in DistributedDataParallel, a backward pass starts an all-reduce (a `Round`). Unlike there, the pass does not wait
for it: the first access to any `.grad` does. A rank may therefore make other MPI calls after `backward()` while a rank
without a batch has not joined the round yet.

Every round begins with the exchange of a small status. A rank in `meet` repeats that exchange, and joins each round
that another rank announces, until all ranks are in `meet`. So the ranks may run different numbers of backward passes.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hpcdist.adapters.backend.engine import Engine
from hpcdist.adapters.gradient_guard import get_gradient, guard, set_gradient, unguard
from hpcdist.adapters.gradient_round import GradientBuffers, Round
from hpcdist.errors import AgreedError

NO_RANK = -math.inf

UNEVEN_CHANGES = (
    "some ranks changed or cleared the averaged gradients between two backward passes of one step, and others did not, "
    "so the ranks ran different numbers of backward passes. Run the same passes on all ranks, or put all but a rank's "
    "last pass inside Distributed.accumulating()."
)


class Status(NamedTuple):
    """The status that ranks exchange. They get the maximum of each field, so the lowest rank is sent negated.

    Attributes:
        starts_round: The rank has gradients to average.
        is_waiting: The rank is in `wait()` and will meet the others again at the optimizer step.
        has_changed: The program has changed the gradients since the last round or step.
        restructured: The model or the optimizer has other parameters than before.
        lowest_reader: Minus the rank, if the program has seen the averaged gradients.
        lowest_busy: Minus the rank, if it ran a backward pass in this step.
        is_blind: The rank has neither run a backward pass nor seen the averaged gradients.
        has_loss: The step's closure returned a loss.
    """

    starts_round: float = 0
    is_waiting: float = 0
    has_changed: float = 0
    restructured: float = 0
    lowest_reader: float = NO_RANK
    lowest_busy: float = NO_RANK
    is_blind: float = 0
    has_loss: float = 0


class GradientAverager:
    """The autograd hooks and the all-reduce rounds of a set of parameters.

    Attributes:
        accumulating: Whether backward passes skip the communication.
        rounds: Number of rounds since the last optimizer step.
        is_averaged: Whether `meet` has returned, and no backward pass or optimizer step has followed.
        buffers: The parameters and their buckets.
    """

    def __init__(self, engine: Engine, bucket_bytes: int, blocking: bool) -> None:
        self._engine, self._bucket_bytes, self._blocking = engine, bucket_bytes, blocking
        self.accumulating = self.is_averaged = False
        self.rounds = 0
        self.buffers = GradientBuffers([], (), 0)
        self._names: Sequence[str] = ()
        self._hooks: list[tuple[Any, Any]] = []  # autograd nodes, which die unless they are referenced, and handles
        self._round: Round | None = None
        self._task = -1  # the backward pass whose end has a callback
        self._has_local = False  # `.grad` holds contributions that no round has taken
        self._is_due = False  # they come from a pass outside `accumulating`, so an access must average them
        self._is_busy = self._was_read = self._has_changed = False
        self._known: dict[int, tuple[Tensor | None, int]] = {}  # each gradient and its version, as this class left it

    def attach(self, parameters: dict[str, Tensor], bucketed: Collection[int]) -> None:
        """Replace the set of parameters. All ranks must do so between the same two rounds."""
        self.settle()
        for _, handle in self._hooks:
            handle.remove()
        self._names, self._hooks = list(parameters), []
        self.buffers = GradientBuffers(list(parameters.values()), bucketed, self._bucket_bytes)
        on_gradient = weakref.WeakMethod(self._on_gradient)  # the garbage collector cannot see a node's hooks
        for index, parameter in enumerate(parameters.values()):
            if parameter.is_floating_point() or parameter.is_complex():
                node = _accumulator_of(parameter)
                self._hooks.append((node, node.register_hook(partial(_call_weakly, on_gradient, index))))
        self._remember()

    # --- the backward pass ---

    def _on_gradient(self, index: int, inputs: object, outputs: Sequence[Tensor | None]) -> None:
        gradient, (known, version) = get_gradient(self.buffers.parameters[index]), self._known.pop(index, (None, 0))
        if gradient is None and outputs[0] is not None:
            raise RuntimeError(
                f"a hook removed the gradient of {self._names[index]} before it was averaged over the ranks; "
                "Distributed does not support optimizer steps inside the backward pass"
            )
        self._has_changed |= known is not None and (gradient is not known or gradient._version > version + 1)
        self._is_busy, self.is_averaged = True, False
        if self.accumulating:
            self._has_local = True
            return
        if self._task != (task := torch._C._current_graph_task_id()):
            self._task = task
            self._call_after_backward()
        if self._round is None:
            self._announce_round()
            self._open()
        assert self._round
        if index in self._round.taken:
            self._has_local = self._is_due = True
        else:
            self._round.take(index)

    def _call_after_backward(self, *_: object) -> None:
        torch.autograd.Variable._execution_engine.queue_callback(self._after_backward)

    def _after_backward(self) -> None:
        if (node := torch._C._current_autograd_node()) is not None:  # a nested pass, as in reentrant checkpointing
            node.register_hook(self._call_after_backward)
            return
        self._end_pass()

    def take_added_gradients(self) -> None:
        """Treat what a pipeline has added to each `.grad` as the result of a backward pass."""
        if self._round or not self.buffers.parameters:  # an addition would have ended the round
            return
        self._known.clear()  # these are no changes by the program
        self._is_busy = self._has_local = True
        self.is_averaged = False
        if not self.accumulating:
            self._announce_round()
            self._open()
            self._end_pass()

    def _end_pass(self) -> None:
        self._close()
        if self._blocking or (self._round and self._round.has_kept_gradients()):
            self._read()

    def _before_access(self, index: int) -> None:
        if not in_backward():
            self._read()
        elif self._round and self._round.is_closed:
            self._apply()
        elif self._round and index in self._round.taken:
            raise RuntimeError(
                f"the gradient of {self._names[index]} is being averaged over the ranks, so it cannot be used inside "
                "the backward pass; use it after backward(), or in a hook of that parameter"
            )

    def _read(self) -> None:
        self.settle()
        self._was_read = True

    # --- rounds ---

    def _exchange(self, status: Status, agreed: Sequence[float]) -> tuple[Status, list[bool]]:
        """Return the maximum of all ranks' statuses, and whether each number of `agreed` is the same on all."""
        numbers = torch.tensor([*status, *agreed, *(-each for each in agreed)], dtype=torch.float64, device="cpu")
        self._engine.collectives.allreduce(numbers, "max")
        fields, (highest, lowest) = numbers[: len(status)].tolist(), numbers[len(status) :].view(2, -1)
        return Status(*fields), (highest == -lowest).tolist()

    def _announce_round(self) -> None:
        self._engine.submit(partial(self._exchange, Status(starts_round=True), (0, 0)), [])

    def _open(self) -> None:
        self._has_changed |= self._differs()
        self._known.clear()
        self._round = Round(self._engine, self.buffers)
        self._has_local = self._is_due = self._was_read = False
        for index, parameter in enumerate(self.buffers.parameters):
            guard(parameter, partial(self._before_access, index))

    def _close(self) -> None:
        if self._round and not self._round.is_closed:
            self._round.close([self._has_changed, not self._has_changed] if self.rounds else [False, False])
            self.rounds, self._has_changed = self.rounds + 1, False

    def _apply(self) -> None:
        if self._round is None:
            return
        self._close()  # a backward pass that raised an exception leaves its round open
        finished, self._round = self._round, None
        for parameter in self.buffers.parameters:
            unguard(parameter)
        is_uneven = all(finished.apply())
        self._remember()
        if is_uneven:
            raise AgreedError(UNEVEN_CHANGES)

    def _run_round(self) -> None:
        self._open()
        self._apply()

    def settle(self) -> None:
        """Wait until the gradients of all backward passes outside `accumulating` are averaged."""
        self._apply()
        if self._is_due:
            self._announce_round()
            self._run_round()

    # --- changes by the program ---

    def _remember(self) -> None:
        gradients = enumerate(map(get_gradient, self.buffers.parameters))
        self._known = {index: (each, 0 if each is None else each._version) for index, each in gradients}

    def _differs(self) -> bool:
        """Return whether the program has replaced, cleared or modified a gradient."""
        parameters = self.buffers.parameters
        return any(
            known is not None and (get_gradient(parameters[index]) is not known or known._version != version)
            for index, (known, version) in self._known.items()
        )

    def _has_assigned(self) -> bool:
        """Return whether the program has assigned a gradient that is not derived from an averaged one."""
        pairs = ((get_gradient(self.buffers.parameters[index]), known) for index, (known, _) in self._known.items())
        return any(now is not None and now is not known and (known is None or not self.rounds) for now, known in pairs)

    # --- meeting the other ranks ---

    def meet(self, own: Status, agreed: tuple[float, float], *, repeats: bool) -> tuple[Status, list[bool]]:
        """Join the other ranks' rounds until every rank is in this method and all gradients are averaged. Collective.

        Args:
            own: The fields of the status that the caller knows.
            agreed: Two numbers to compare between the ranks.
            repeats: Whether the same optimizer has already used these gradients. Writes through `.data` leave no
                trace, so the gradients are then averaged in any case.

        Returns:
            The ranks' combined status, and whether each number of `agreed` is the same on all.
        """
        self._apply()
        while True:
            mine = self._status(own)
            status, equal = self._engine.run(partial(self._exchange, mine, agreed))
            if status.starts_round and not (self.rounds or mine.starts_round or mine.has_changed):
                self._drop_gradients()  # they are those of the previous step
            if status.starts_round or (not self.rounds and (repeats or status.has_changed)):
                self._run_round()
                continue
            if status.is_blind and status.lowest_reader != NO_RANK and not status.is_waiting:
                self._copy_from(int(-status.lowest_reader))
            self.is_averaged = True
            return status, equal

    def _status(self, own: Status) -> Status:
        rank = self._engine.collectives.rank
        return own._replace(
            starts_round=self._has_local or self._has_assigned(),
            has_changed=self._has_changed or self._differs(),
            lowest_reader=-rank if self._was_read else NO_RANK,
            lowest_busy=-rank if self._is_busy else NO_RANK,
            is_blind=not (self._is_busy or self._was_read),
        )

    def _drop_gradients(self) -> None:
        self._known.clear()
        for parameter in self.buffers.parameters:
            set_gradient(parameter, None)

    def _copy_from(self, root: int) -> None:
        """Give all ranks the gradients of `root`, which may have clipped them while an idle rank was in its step."""
        if self._engine.collectives.rank != root:
            self._drop_gradients()
        copy = Round(self._engine, self.buffers, "sum")
        copy.close()
        copy.apply()
        self._remember()

    def mark_read(self) -> None:
        """Note that the program now uses the averaged gradients."""
        self._was_read = True

    def mark_local(self) -> None:
        """Note that some gradients have not been averaged, so that the next `meet` runs a round."""
        self._has_local = True

    def begin_step(self) -> None:
        """Forget the previous step."""
        self._apply()
        self.rounds = 0
        self.is_averaged = self._is_busy = self._was_read = self._has_changed = False
        self._remember()


def in_backward() -> bool:
    """Return whether this thread is inside a backward pass."""
    return bool(torch._C._current_graph_task_id() != -1)


def _call_weakly(method: weakref.WeakMethod[Any], *arguments: object) -> None:
    if alive := method():
        alive(*arguments)


def _accumulator_of(parameter: Tensor) -> Any:
    """Return the autograd node that adds to `parameter.grad`, even if the parameter is frozen now.

    Its hooks run after the program's own hooks on the parameter, so those see the local gradient, as under DDP.
    """
    was_trained = parameter.requires_grad
    node = torch.autograd.graph.get_gradient_edge(parameter.requires_grad_()).node
    parameter.requires_grad_(was_trained)
    return node
