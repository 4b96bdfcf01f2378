"""Who learns: it takes steps of its own, sends what has changed, and takes up what others have made of it.

Like a server it never blocks: `act` takes a step if it may, and says whether it did.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from hpcdist.asynchrony.fragment import Fragment, Learnt
from hpcdist.asynchrony.log import Record
from hpcdist.asynchrony.messages import Answer, Complete, Took, Update
from hpcdist.asynchrony.presets import GRADIENTS, Rules
from hpcdist.asynchrony.server import Send
from hpcdist.asynchrony.wire import Floats, Wire


class Learner(Protocol):
    """A model with data.

    Attributes:
        parameters: float32 [n].
        gradient: float32 [n], the mean over the samples of the last step.
    """

    parameters: Floats
    gradient: Floats

    def learn(self, worker: int, step: int, seen: int, moves: bool) -> Learnt:
        """Compute the gradient of a step, whose samples depend on nothing but its arguments.

        Args:
            worker: Who learns.
            step: Its steps before.
            seen: Samples that all workers have seen, as far as this one knows.
            moves: Whether to change the parameters along it, too.
        """


class Worker:
    """One of them.

    Args:
        number: Of the worker.
        learner: What it learns with.
        rules: Who waits for whom.
        parts: Where each part of the parameters is, and the rank of its server.
        send: Sends a message to a rank.
        batch: Samples that all workers together take in a step.
        codec: By which numbers travel, if any.
        record: A log whose run is to be repeated, if any.

    Attributes:
        step: Its steps so far.
        newcomer: Whether it has joined others that were at work already.
    """

    def __init__(
        self,
        number: int,
        learner: Learner,
        rules: Rules,
        parts: Sequence[tuple[slice, int]],
        send: Send,
        batch: int,
        codec: str = "",
        record: Record | None = None,
    ) -> None:
        self.number, self.learner, self.rules = number, learner, rules
        self._send, self._batch, self._record = send, batch, record
        self.step = self._seen = 0
        self.newcomer = False
        own, gradient = learner.parameters, learner.gradient
        self._parts = [
            Fragment(part, server, own[ends], gradient[ends], Wire(codec, ends.stop - ends.start, number, part))
            for part, (ends, server) in enumerate(parts)
        ]
        self._took: dict[int, list[Took]] = {server: [] for _, server in parts}  # that each has not been told of
        for each in self._parts:
            send(each.server, Update(number, 0, each.number))

    @property
    def done(self) -> bool:
        """Whether no more of what it does will count."""
        done = self._record and self.step >= self._record.last.get(self.number, 0)
        return bool(done) or all(each.complete for each in self._parts)

    def hear(self, message: Answer | Complete) -> None:
        """Take a message."""
        if isinstance(message, Answer):
            self._parts[message.part].answer = message
        else:
            self._parts[message.part].complete = True

    def act(self) -> bool:
        """Take up what is due, and then a step; whether it could."""
        if self.done or (due := self._due()) is None:
            return False
        for each in due:
            self._take_up(each)
        learnt = self.learner.learn(self.number, self.step, self._seen, self.rules.sends != GRADIENTS)
        self.step += 1
        self._seen += self._batch
        for each in self._parts:
            each.learn(learnt)
            if self._sends(each) and not (each.awaited or each.complete):
                took, self._took[each.server] = tuple(self._took[each.server]), []
                self._send(each.server, each.update(self.number, self.step, self.rules, took))
        return True

    def _due(self) -> list[Fragment] | None:
        """The parts to take up before the next step; None if it must wait for one."""
        if self._record:  # as it was in that run
            wanted = [self._parts[part] for part in self._record.versions[self.number].get(self.step, {})]
            return wanted if all(each.answer for each in wanted) else None
        due, overlap = [], self.rules.overlap
        for each in self._parts:
            if each.complete or not each.awaited or (each.sent and self.step < each.at + overlap):
                continue
            if each.answer:
                due.append(each)
            elif not each.sent or (overlap >= 0 and not self._owes_others(each)):
                return None
        return due

    def _owes_others(self, part: Fragment) -> bool:
        """Whether it must send the other fragments before it may wait for the answer to this one.

        A newcomer begins with the first fragment while the others may be at any, where they wait for it.
        """
        return self.newcomer and self.rules.fragments > 1 and self.step + 1 < part.at + self.rules.steps

    def _take_up(self, part: Fragment) -> None:
        answer = part.take_up(self.step, self.rules)
        # Its own count takes all others to be as fast: beside slow or dead ones the learning rate would fall too soon.
        self._seen = answer.seen + (self.step - part.at) * self._batch
        for told in self._took.values():
            told.append((self.step, part.number, answer.version))

    def _sends(self, part: Fragment) -> bool:
        """Whether an update of a part is due after this step; fragments take turns.

        Workers that never wait count from the last merge, which keeps them in phase. By their own counts they drift,
        until the updates of some are a whole round old when they are merged.
        """
        steps, fragments = self.rules.steps, self.rules.fragments
        if self.rules.overlap < 0 and part.sent:
            return self.step >= part.taken + steps
        turn = part.number * fragments // len(self._parts)
        return (self.step - steps * (turn + 1) // fragments) % steps == 0
