"""The parameter server: it receives updates for its partitions, merges them, and replies with new versions.

The server never blocks and has no clock or network of its own: `hear` and `act` receive the time, and messages leave
through a `send` callback. Tests can therefore simulate any message order and any failure.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

from hpcdist.train.asynchrony.decisions import Decider, ServerDecision, UpdateId
from hpcdist.train.asynchrony.log import line_of, line_of_rank, line_of_steps
from hpcdist.train.asynchrony.merge import Arrival
from hpcdist.train.asynchrony.messages import Complete, Join, Leave, Line, Notice, PartitionSnapshot, Stop, WorkerUpdate
from hpcdist.train.asynchrony.shard import ServerShard

Send = Callable[[int, Any], None]
Pace = Callable[[int], tuple[float, float | None]]  # samples merged -> learning rate, momentum


class Recorder(Protocol):
    """Sink for a parameter server's output: log lines for replay, parameter snapshots and training statistics.

    The first server rank stores this output for all servers.
    """

    @property
    def complete(self) -> bool:
        """Whether no parameter snapshot is still outstanding, so that the server may exit without losing output."""

    def take(self, message: Line | PartitionSnapshot) -> None:
        """Store a line of the log from which training can be replayed, or a snapshot of a parameter partition."""

    def record_merge(self, part: int, updates: Sequence[WorkerUpdate]) -> None:
        """Record the training statistics of the updates that were just merged into partition `part`."""


class Server:
    """Non-blocking state machine of one parameter-server rank.

    Args:
        shards: The partitions that this server owns, each paired with the policy that decides its merges.
        workers: Rank of each worker expected at the start.
        others: All ranks that are not servers.
        spares: Ranks among `others` that wait to replace failed workers. Empty except on the first server.
        send: Callback `send(rank, message)`.
        recorder: Recorder for log lines, snapshots and statistics.
        pace: Function from the number of merged samples to (learning rate, momentum).
        marks: Ascending counts of merged samples at which a partition is snapshotted. The last one ends training.

    Attributes:
        error: Error message if the run cannot continue, otherwise "".
        vector_nbytes: The size of the vectors in its updates and replies. `uncompressed_nbytes` is that in float32.
    """

    def __init__(
        self,
        shards: Iterable[tuple[ServerShard, Decider]],
        workers: Mapping[int, int],
        others: Iterable[int],
        spares: Iterable[int],
        send: Send,
        recorder: Recorder,
        pace: Pace,
        marks: Sequence[int],
    ) -> None:
        self.shards = {shard.number: (shard, decider) for shard, decider in shards}
        self._ranks, self._others, self._spares = {**workers}, {*others}, [*spares]
        self._send, self._recorder, self._pace, self._marks = send, recorder, pace, marks
        self._waiting: dict[int, dict[UpdateId, WorkerUpdate]] = {number: {} for number in self.shards}
        self._next = max(workers, default=-1) + 1  # number of the next replacement worker
        self._worker_ranks = frozenset(others)  # all non-server ranks at the start
        self._lost: set[int] = set()
        self._stopped: set[int] = set()  # partitions that were stopped early
        self._announced: set[int] = set()  # partitions whose completion has been announced
        self._cut_off = False  # whether another server failed, leaving the model incomplete
        self.error = ""
        self.vector_nbytes = 0
        self.uncompressed_nbytes = 0

    @property
    def complete(self) -> bool:
        """Whether training has finished for all of this server's partitions."""
        return all(self._is_complete(shard) for shard, _ in self.shards.values())

    @property
    def ended(self) -> bool:
        """Whether this parameter server can exit.

        It exits once training has finished, its output is recorded and all workers have left. It also exits if another
        server has failed.
        """
        return self._cut_off or (self.complete and not self._others and self._recorder.complete)

    def _is_complete(self, shard: ServerShard) -> bool:
        return shard.seen >= self._marks[-1] or shard.number in self._stopped

    def hear(self, source: int, message: Any, now: float) -> None:
        """Handle a message from rank `source`, received at time `now` in seconds."""
        if isinstance(message, Leave):
            self._others.discard(source)
        elif isinstance(message, Line | PartitionSnapshot):
            self._recorder.take(message)
        elif isinstance(message, Stop):
            self.stop()
        elif isinstance(message, WorkerUpdate):
            self._take(source, message, now)

    def _take(self, rank: int, update: WorkerUpdate, now: float) -> None:
        shard, decider = self.shards[update.part]
        if rank not in self._lost:
            self._ranks[update.worker] = rank
        elif not update.number:
            return
        if self._is_complete(shard):
            self._send(rank, Complete(shard.number))
            return
        line = line_of_steps(update) if update.number else line_of_rank(update.worker, rank)
        self._recorder.take(Line(line))
        self._waiting[shard.number][update.worker, update.number] = update
        if update.change is not None:
            self._count(shard, update.change.nbytes)
        about = update.samples, update.steps, update.version, update.client_size
        decider.arrive(Arrival(update.worker, update.number, *about), now)

    def _count(self, shard: ServerShard, nbytes: int) -> None:
        self.vector_nbytes += nbytes
        self.uncompressed_nbytes += shard.values.nbytes

    def lose(self, ranks: Iterable[int]) -> None:
        """Handle failed ranks: replace their workers with spares if available, or end the run if a server failed."""
        news = {*ranks} - self._lost
        if not news:
            return
        self._lost |= news
        if (servers := news - self._worker_ranks) and not (self.complete and self._recorder.complete):
            self.error, self._cut_off = server_lost_message(servers), True
        self._others -= news
        self._spares = [rank for rank in self._spares if rank not in news]
        for rank in sorted(news):
            self._replace(rank, [worker for worker, its in self._ranks.items() if its == rank])
        if not (self._others or self.complete):
            self.error = "all workers were lost; restart with --resume auto"

    def _replace(self, lost: int, workers: Sequence[int]) -> None:
        """Remove failed workers and, if a spare rank is available, start the same number of new workers on it."""
        for worker in workers:
            del self._ranks[worker]
            for _, decider in self.shards.values():
                decider.lose(worker)
        if workers and not self.complete:
            effect = f"rank {self._spares[0]} replaces it" if self._spares else "training continues without it"
            self._recorder.take(Notice(f"warning: rank {lost} is lost; {effect}"))
        if workers and self._spares and not self.complete:
            rank = self._spares.pop(0)
            for _ in workers:
                self._ranks[self._next] = rank
                self._send(rank, Join(self._next))
                self._next += 1

    def act(self, now: float) -> bool:
        """Merge the worker updates and send the replies that are due at `now`. Return whether anything was due."""
        done = False
        for shard, decider in self.shards.values():
            while not self._is_complete(shard) and (decision := decider.next(shard.version, now)):
                self._carry_out(shard, decision)
                done = True
            if self._is_complete(shard) and shard.number not in self._announced:
                self._end(shard)
        if not (self._others or self.complete):  # all workers failed, or finished replaying a log
            self.stop()
        return done

    def stop(self) -> None:
        """Stop training this server's parameter partitions early. The next `act` call saves their final snapshots."""
        self._stopped |= {*self.shards}

    def _end(self, shard: ServerShard) -> None:
        """Record a partition's final snapshot and notify all worker and spare ranks that it is complete."""
        self._announced.add(shard.number)
        self._recorder.take(shard.snapshot(last=True))
        for rank in sorted(self._others):
            self._send(rank, Complete(shard.number))

    def _carry_out(self, shard: ServerShard, decision: ServerDecision) -> None:
        waiting, before = self._waiting[shard.number], shard.seen
        if decision.merged:
            updates = {worker: (waiting[worker, number], by) for (worker, number), by in decision.merged.items()}
            shard.merge(updates, *self._pace(before))
            self._recorder.record_merge(shard.number, [update for update, _ in updates.values()])
        self._recorder.take(Line(line_of(shard.number, shard.version, decision)))
        if self._is_complete(shard):
            return
        if decision.merged and bisect(self._marks, before) < bisect(self._marks, shard.seen):
            self._recorder.take(shard.snapshot(last=False))
        for worker, number in decision.answered:
            update = waiting.pop((worker, number))
            if worker in self._ranks:
                answer = shard.answer(worker, update.version if number else -1)
                if answer.contents:
                    self._count(shard, sum(message.nbytes for message in answer.contents))
                self._send(self._ranks[worker], answer)


def server_lost_message(servers: Iterable[int]) -> str:
    """Return the error message for the failure of the given server ranks."""
    names = ", ".join(map(str, sorted(servers)))
    return f"parameter server rank {names} was lost and its parameters have no replica; restart with --resume auto"
