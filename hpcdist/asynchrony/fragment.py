"""What a worker knows of a part of the parameters, and what it has learnt of it and not said yet."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.asynchrony.messages import Answer, Took, Update
from hpcdist.asynchrony.presets import GRADIENTS, Rules
from hpcdist.asynchrony.wire import Floats, Wire


class Learnt(NamedTuple):
    """What steps were about: samples, the sum of their losses, and how many were classified right."""

    samples: int = 0
    loss: float = 0.0
    correct: float = 0.0


class Fragment:
    """One part.

    Args:
        number: Of the part.
        server: The rank that owns it.
        own: The worker's own values, which it goes on changing.
        gradient: Of these, by its last step.
        wire: Packs what it sends.

    Attributes:
        version: The last one that was taken up; -1 for none.
        sent: Updates so far.
        at: The worker's step after which the last of them was sent.
        taken: The worker's step after which the last version was taken up.
        awaited: Whether the last update was not answered, or the answer not taken up.
        answer: That waits to be taken up.
        complete: Whether no more is learnt of it.
    """

    def __init__(self, number: int, server: int, own: Floats, gradient: Floats, wire: Wire) -> None:
        self.number, self.server, self.wire = number, server, wire
        self.version, self.sent, self.at, self.taken = -1, 0, 0, 0
        self.awaited, self.complete = True, False
        self.answer: Answer | None = None
        self._own, self._gradient = own, gradient
        self._base = own.copy()  # the last version that was taken up
        self._before = own.copy()  # own values when the last update was sent
        self._owed = np.zeros_like(own)  # what messages have lost so far
        self._steps, self._learnt = 0, Learnt()  # since the last update

    def learn(self, learnt: Learnt) -> None:
        """Count a step."""
        self._steps += 1
        samples, loss, correct = self._learnt
        self._learnt = Learnt(samples + learnt.samples, loss + learnt.loss, correct + learnt.correct)

    def take_up(self, step: int, rules: Rules) -> Answer:
        """Go on from the version that has come, with some of what was learnt since the last update."""
        answer, self.answer = self.answer, None
        assert answer
        if answer.since < 0:
            self._base[...] = answer.contents[0]
        for message in answer.contents if answer.since >= 0 else ():
            self._base += self.wire.unpack(message)
        if rules.sends == GRADIENTS or not self.sent:
            self._own[...] = self._base
        elif step > self.at + rules.overlap:  # it has not waited, and keeps all of it on top of the new version
            self._own += self._base - self._before
        else:
            self._own += (self._base - self._own) * np.float32(1 - rules.mix)
        self.version, self.taken, self.awaited = answer.version, step, False
        return answer

    def update(self, worker: int, step: int, rules: Rules, took: tuple[Took, ...]) -> Update:
        """What to send after so many steps of the worker."""
        message = self._packed(self._gradient if rules.sends == GRADIENTS else self._base - self._own)
        if rules.sends != GRADIENTS:
            self._before[...] = self._own
        self.sent, self.at, self.awaited = self.sent + 1, step, True
        about = step, self._steps, *self._learnt
        self._steps, self._learnt = 0, Learnt()
        return Update(worker, self.sent, self.number, self.version, *about, took, message)

    def _packed(self, change: Floats) -> NDArray[Any]:
        """The message for a change, with error feedback where messages lose some of it."""
        if self.wire.exact:
            return self.wire.pack(change)
        self._owed += change
        message = self.wire.pack(self._owed)
        self._owed -= self.wire.unpack(message)
        return message
