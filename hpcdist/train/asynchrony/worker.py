"""The training worker: it takes local steps, sends updates to the parameter servers, and applies their replies.

A worker never blocks. Each call to `Worker.act` takes one training step, or returns False if the worker must wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from hpcdist.train.asynchrony.fragment import Fragment, StepStats
from hpcdist.train.asynchrony.log import DecisionLog
from hpcdist.train.asynchrony.messages import Answer, AppliedVersion, Buffers, Complete, WorkerUpdate
from hpcdist.train.asynchrony.presets import GRADIENTS, Rules
from hpcdist.train.asynchrony.server import Send
from hpcdist.train.asynchrony.wire import Floats, Wire, WireCodec


class Learner(Protocol):
    """A model and its training data, as used by a `Worker`.

    Attributes:
        parameters: The worker's local parameters, float32 [n].
        gradient: Mean gradient over the samples of the last step, float32 [n].
    """

    parameters: Floats
    gradient: Floats

    def learn(self, worker: int, step: int, seen: int, moves: bool) -> StepStats:
        """Compute one step's gradient and return its statistics. The batch must depend only on the arguments.

        Args:
            worker: Number of the worker.
            step: Number of local steps that the worker has already taken.
            seen: The worker's estimate of the samples processed by all workers, for the learning-rate schedule.
            moves: Whether to also apply the gradient to the local parameters.
        """


class Staging:
    """Moves a learner's state to and from messages. The defaults suit one in host memory that has no buffers."""

    unused: frozenset[str] = frozenset()  # the parameters that got no gradient in the last step

    def to_host(self) -> None:
        """Bring the vector that the worker sends, the learner's `parameters` or `gradient`, up to date."""

    def to_device(self) -> None:
        """Compute with the learner's `parameters`, which replies have changed."""

    def changed_buffers(self) -> Buffers:
        """Return `WorkerUpdate.buffers`."""
        return {}

    def take_buffers(self, buffers: Buffers) -> None:
        """Continue from `Answer.buffers`."""

    def client_size(self, step: int) -> int:
        """Return `WorkerUpdate.client_size` for a local step."""
        return 0


class Worker:
    """Non-blocking state machine of one training worker. Construction requests every partition from its server.

    Args:
        number: Number of the worker.
        learner: Computes gradients and holds the local parameters. It may also be a `Staging`.
        rules: Synchronization rules.
        parts: For each partition, its range in the parameter vector and the rank of its server.
        send: Callback `send(rank, message)`.
        batch: Global batch size, summed over all workers.
        codec: The compression of the messages, or "" for none.
        record: Decision log to replay, or None for a normal run.

    Attributes:
        step: Number of local steps taken.
        newcomer: Whether the worker joined a run that was already in progress.
    """

    def __init__(
        self,
        number: int,
        learner: Learner,
        rules: Rules,
        parts: Sequence[tuple[slice, int]],
        send: Send,
        batch: int,
        codec: WireCodec = "",
        record: DecisionLog | None = None,
    ) -> None:
        self.number, self.learner, self.rules = number, learner, rules
        self._send, self._batch, self._record = send, batch, record
        self._staging = learner if isinstance(learner, Staging) else Staging()
        self.step = self._seen = 0
        self.newcomer = False
        own, gradient = learner.parameters, learner.gradient
        self._parts = [
            Fragment(part, server, own[ends], gradient[ends], Wire(codec, ends, number, part))
            for part, (ends, server) in enumerate(parts)
        ]
        self._took: dict[int, list[AppliedVersion]] = {server: [] for _, server in parts}  # not yet reported, by server
        for each in self._parts:
            send(each.server, WorkerUpdate(number, 0, each.number))

    @property
    def done(self) -> bool:
        """Whether the worker has finished: the servers have ended training, or a replay has reached its last step."""
        done = self._record and self.step >= self._record.last.get(self.number, 0)
        return bool(done) or all(each.complete for each in self._parts)

    def hear(self, message: Answer | Complete) -> None:
        """Handle a server's message: keep new parameters until they are due, or note that a partition is trained."""
        if isinstance(message, Answer):
            self._parts[message.part].answer = message
        else:
            self._parts[message.part].complete = True

    def act(self) -> bool:
        """Take one training step and return True, or return False if finished or waiting for a parameter server.

        Server replies that are due are applied before the step, and updates that are due are sent after it.
        """
        if self.done or (due := self._due()) is None:
            return False
        if due:
            self._staging.to_host()
            for each in due:
                self._take_up(each)
            self._staging.to_device()
        stats = self.learner.learn(self.number, self.step, self._seen, self.rules.sends != GRADIENTS)
        self.step += 1
        self._seen += self._batch
        for each in self._parts:
            each.learn(stats)
            if self._sends(each) and not (each.awaited or each.complete):
                self._send_update(each)
        return True

    def _send_update(self, part: Fragment) -> None:
        took, self._took[part.server] = tuple(self._took[part.server]), []
        self._staging.to_host()
        update = part.update(self.number, self.step, self.rules, took)
        update = update._replace(client_size=self._staging.client_size(self.step - 1))
        if self.rules.sends == GRADIENTS:
            update = update._replace(unused=self._staging.unused)
        if part.number == 0:
            update = update._replace(buffers=self._staging.changed_buffers())
        self._send(part.server, update)

    def _due(self) -> list[Fragment] | None:
        """Return the parameter partitions whose server replies must be applied before the next training step.

        Return None if the worker must wait because a required reply has not arrived.
        """
        if self._record:  # apply replies at the same steps as in the recorded run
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
        """Return whether a replacement worker must keep training instead of waiting for the server's reply for `part`.

        Fragments of the model are synchronized at staggered steps, and a replacement worker starts that cycle anew. The
        other workers may be waiting for its update of any fragment, so blocking before it has sent them all could
        deadlock.
        """
        return self.newcomer and self.rules.fragments > 1 and self.step + 1 < part.at + self.rules.steps

    def _take_up(self, part: Fragment) -> None:
        answer = part.take_up(self.step, self.rules)
        if part.number == 0:
            self._staging.take_buffers(answer.buffers or {})
        # Use the server's sample count. The local estimate assumes equally fast workers, so with slow or failed ones
        # the learning rate would decay too early.
        self._seen = answer.seen + (self.step - part.at) * self._batch
        for applied in self._took.values():
            applied.append((self.step, part.number, answer.version))

    def _sends(self, part: Fragment) -> bool:
        """Return whether the worker should send its update of the parameter partition `part` after the current step.

        Partitions can be sent at staggered steps. A worker that never waits for replies counts the interval from the
        last reply that it applied. This keeps the workers in phase; otherwise some updates would be a whole interval
        stale.
        """
        steps, fragments = self.rules.steps, self.rules.fragments
        if self.rules.overlap < 0 and part.sent:
            return self.step >= part.taken + steps
        turn = part.number * fragments // len(self._parts)
        return (self.step - steps * (turn + 1) // fragments) % steps == 0
