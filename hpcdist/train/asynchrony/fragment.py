"""A worker's state for one partition of the model: the last values from the server, and unsent local progress."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.train.asynchrony.messages import Answer, AppliedVersion, WorkerUpdate
from hpcdist.train.asynchrony.presets import GRADIENTS, Rules
from hpcdist.train.asynchrony.wire import Floats, Wire


class StepStats(NamedTuple):
    """Training statistics of one or more steps: sample count, summed loss, and number of correct predictions."""

    samples: int = 0
    loss: float = 0.0
    correct: float = 0.0


class Fragment:
    """A worker's view of one parameter partition. It builds updates for the server and applies the server's replies.

    Args:
        number: Index of the partition.
        server: Rank of the server that owns the partition.
        own: View of the worker's local parameters for this partition, which local steps modify in place.
        gradient: View of the worker's latest gradient for this partition.
        wire: Encoder and decoder for messages.

    Attributes:
        version: Last server version applied, or -1 before the first.
        sent: Number of updates sent.
        at: Worker step after which the last update was sent.
        taken: Worker step after which the last version was applied.
        awaited: Whether the reply to the last update has yet to arrive or to be applied.
        answer: A reply that has arrived and has not been applied yet.
        complete: Whether the server has finished training this partition.
    """

    def __init__(self, number: int, server: int, own: Floats, gradient: Floats, wire: Wire) -> None:
        self.number, self.server, self.wire = number, server, wire
        self.version, self.sent, self.at, self.taken = -1, 0, 0, 0
        self.awaited, self.complete = True, False
        self.answer: Answer | None = None
        self._own, self._gradient = own, gradient
        self._base = own.copy()  # last server version applied
        self._before = own.copy()  # local parameters when the last update was sent
        self._residual = np.zeros_like(own)  # error-feedback residual
        self._steps, self._stats = 0, StepStats()  # since the last update

    def learn(self, stats: StepStats) -> None:
        """Accumulate one local step's sample count, loss and correct predictions for the next update to the server."""
        self._steps += 1
        samples, loss, correct = self._stats
        self._stats = StepStats(samples + stats.samples, loss + stats.loss, correct + stats.correct)

    def take_up(self, step: int, rules: Rules) -> Answer:
        """Apply the new parameter values in the server's reply to the worker's local parameters, and return the reply.

        If the worker kept training for more than `rules.overlap` steps after sending its update, that local progress is
        added to the new values. Otherwise local and new values are blended, with weight `rules.mix` on the local ones.
        The first reply overwrites the local parameters, and so does every reply to a worker that sends gradients.
        """
        answer, self.answer = self.answer, None
        assert answer
        if answer.since < 0:
            self._base[...] = answer.contents[0]
        for message in answer.contents if answer.since >= 0 else ():
            self._base += self.wire.unpack(message)
        if rules.sends == GRADIENTS or not self.sent:
            self._own[...] = self._base
        elif step > self.at + rules.overlap:  # the worker did not wait: keep its progress on top of the new version
            self._own += self._base - self._before
        else:
            self._own += (self._base - self._own) * np.float32(1 - rules.mix)
        self.version, self.taken, self.awaited = answer.version, step, False
        return answer

    def update(self, worker: int, step: int, rules: Rules, took: tuple[AppliedVersion, ...]) -> WorkerUpdate:
        """Build the message that reports this partition's training progress to the server after `step` local steps.

        It carries either the latest gradient or a parameter delta: the server's last values minus the local values.
        """
        message = self._packed(self._gradient if rules.sends == GRADIENTS else self._base - self._own)
        if rules.sends != GRADIENTS:
            self._before[...] = self._own
        self.sent, self.at, self.awaited = self.sent + 1, step, True
        about = step, self._steps, *self._stats
        self._steps, self._stats = 0, StepStats()
        return WorkerUpdate(worker, self.sent, self.number, self.version, *about, took, message)

    def _packed(self, change: Floats) -> NDArray[Any]:
        """Encode a gradient or parameter delta, with error feedback if the codec is lossy."""
        if self.wire.exact:
            return self.wire.pack(change)
        self._residual += change
        message = self.wire.pack(self._residual)
        self._residual -= self.wire.unpack(message)
        return message
