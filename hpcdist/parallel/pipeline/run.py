"""Runs a pipeline schedule over MPI: what it says, in its order or as a hint."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import replace
from functools import cached_property, partial
from time import perf_counter

import xxhash
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.executor.progress_thread import let_messages_travel
from hpcdist.mpi.collective_errors import agree_on, on_all
from hpcdist.mpi.world import abort_on_error
from hpcdist.parallel.pipeline.order import BACKWARD, FORWARD, INPUT, WEIGHT, Action, Cell, Order, row_of, text_of
from hpcdist.parallel.pipeline.simulation import Agenda, simulate
from hpcdist.parallel.pipeline.stage import Stage
from hpcdist.transport.mailbox import Mailbox
from hpcdist.util import watchdog
from hpcdist.util.backoff import wait_until

Feed = Callable[[int], NDArray]  # from the number of a micro-batch to its samples
Loss = Callable[[int, NDArray], tuple[float, NDArray]]  # from that and the last output to the loss and its gradient


class Pipeline:
    """Stages on ranks, through which micro-batches pass. Collective, as is each call.

    Shapes are known only where an array arrives, so micro-batches may differ in length, or be empty. Gradients by
    weights are added in the order that the schedule has, also where it is a hint. In all schedules of `make` that is
    the order of the micro-batches, so that the sums have the same bits.

    A forward and a backward pass that the order pairs, as DualPipe does, run at the same time in two threads: one
    computes while the other waits for messages of its stage. So stages must not share what only one thread may use.

    Args:
        comm: As many ranks as the order has rows.
        order: The same on all.
        stages: Those of this rank, by number.
        room: For how many more micro-batches than the order wants there is memory, so that it can be a hint; None to
            follow it strictly.

    Attributes:
        order: The same.
        stages: The same.
        watch: Hears of each cell that is done, and of the `time.perf_counter()` at which it began.

    Raises:
        AgreedError: on all ranks alike, if the order does not fit them, leads to a deadlock, or differs.
    """

    def __init__(
        self, comm: MPI.Intracomm, order: Order, stages: Mapping[int, Stage], *, room: int | None = None
    ) -> None:
        abort_on_error()  # whose stage fails sends nothing any more
        on_all(comm, lambda: _see(comm, order, stages, room))
        agree_on(comm, {"the order": f"{order.name}, {xxhash.xxh64_hexdigest(str(order).encode())}", "room": room})
        self.order, self.stages, self._room = order, stages, room
        self.watch: Callable[[Cell, float], object] = lambda cell, began: None
        self.comm = comm.Dup()
        self._mailbox = Mailbox(self.comm)
        self._beside = ThreadPoolExecutor(1, "hpcdist pipeline")
        self._unusable = ""  # why it cannot run
        row = [action for cell in order.rows[comm.rank] for action in cell]
        self._needs = {action: [*order.needs(action)] for action in row}
        self._number = {action: place for place, action in enumerate(sorted(order.actions))}

    def __call__(self, feed: Feed, loss: Loss) -> dict[int, float]:
        """Take all micro-batches forward and backward.

        Args:
            feed: Called where the first stage is. What it returns must stay as it is until this call is over.
            loss: Called where the last stage is.

        Returns:
            The losses that this rank has seen, by micro-batch.

        Raises:
            RuntimeError: it was closed, or an earlier call failed, whose messages may still come.
        """
        return self._run(self.order, feed, loss)

    def evaluate(self, feed: Feed, loss: Loss) -> dict[int, float]:
        """Take all micro-batches forward only; else as a call."""
        return self._run(self._forward, feed, loss)

    @cached_property
    def _forward(self) -> Order:
        """The order without its backward passes; what is left still comes in one that all can follow."""
        rows = ([action for cell in row for action in cell if action.kind == FORWARD] for row in self.order.rows)
        return replace(self.order, rows=tuple(map(row_of, rows)))

    def _run(self, order: Order, feed: Feed, loss: Loss) -> dict[int, float]:
        if self._unusable:
            raise RuntimeError(f"this pipeline cannot run: {self._unusable}.")
        self._unusable = "an earlier call did not come to its end; make a new one, with new stages"
        losses: dict[int, float] = {}
        agenda, done = Agenda(order, self.comm.rank, self._room), set[Action]()
        while agenda.left:
            cell = self._next(agenda, done)
            began = perf_counter()
            with let_messages_travel():
                # in a copy of the context, as NumPy keeps there what it does about overflows
                beside = [
                    self._beside.submit(copy_context().run, self._do, action, feed, loss, losses)
                    for action in cell[:-1]
                ]
                self._do(cell[-1], feed, loss, losses)
                for other in beside:
                    other.result()
            self.watch(cell, began)
            if order is self._forward:
                self._forget(cell[0])
            done.update(cell)
        with watchdog.waiting(f"{self._where} waits for others to take what it has sent"):
            self._mailbox.settle()
        self._unusable = ""
        return losses

    @property
    def _where(self) -> str:
        return f"rank {self.comm.rank} of {self.comm.size} in {self.order.name}"

    def _next(self, agenda: Agenda, done: set[Action]) -> tuple[Action, ...]:
        """Block until there is something to do."""

        def there(need: Action) -> bool:
            return need in done or self._mailbox.has(self._number[need])

        def look() -> bool:
            self._mailbox.look()
            if cell := agenda.take(lambda action: all(map(there, self._needs[action]))):
                cells.append(cell)
            return bool(cells)

        cells: list[tuple[Action, ...]] = []
        if not look():
            with watchdog.waiting(partial(self._waits, agenda.left[0].cell, there)):
                wait_until(look)
        return cells[0]

    def _waits(self, cell: tuple[Action, ...], there: Callable[[Action], bool]) -> str:
        """For the watchdog: for what a rank waits before it can go on in its order."""
        missing = [str(need) for action in cell for need in self._needs[action] if not there(need)]
        return f"{self._where} waits with {text_of(cell)} for {', '.join(missing)}"

    def _do(self, action: Action, feed: Feed, loss: Loss, losses: dict[int, float]) -> None:
        """Carry out an action, and send on what comes of it."""
        stage, kind, number = action
        if kind == FORWARD:
            first, last = stage % self.order.depth == 0, (stage + 1) % self.order.depth == 0
            y = self.stages[stage].forward(
                number, feed(number) if first else self._take(Action(stage - 1, kind, number))
            )
            if last:
                losses[number], y = loss(number, y)
            self._send(action, y, stage if last else stage + 1)
        if kind in (BACKWARD, INPUT):
            last = (stage + 1) % self.order.depth == 0
            source = next(need for need in self._needs[action] if last or need.stage == stage + 1)
            delta = self.stages[stage].by_input(number, self._take(source))
            if stage % self.order.depth:
                self._send(action, delta, stage - 1)
        if kind in (BACKWARD, WEIGHT):
            self.stages[stage].by_weights(number)

    def _forget(self, action: Action) -> None:
        """What is kept for a backward pass that will not come."""
        self.stages[action.stage].forget(action.micro_batch)
        if (action.stage + 1) % self.order.depth == 0:
            self._take(action)

    def _send(self, action: Action, array: NDArray, stage: int) -> None:
        self._mailbox.send(array, self.order.rank_of[stage], self._number[action])

    def _take(self, action: Action) -> NDArray:
        return self._mailbox.take(self._number[action])

    def close(self) -> None:
        """Collective: give back what is MPI's. It cannot run again; to close it again does nothing."""
        if self.comm != MPI.COMM_NULL:
            self._beside.shutdown()
            self.comm.Free()
        self._unusable = "it was closed"


def _see(comm: MPI.Intracomm, order: Order, stages: Mapping[int, Stage], room: int | None) -> None:
    """See that an order can be run here.

    Raises:
        ValueError: it wants another number of ranks, or other stages on this one, or has less memory than it wants.
        ScheduleError: the ranks would wait for each other.
    """
    if len(order.rows) != comm.size:
        raise ValueError(f"{order.name} is for {len(order.rows)} ranks, and there are {comm.size}")
    mine = sorted(stage for stage, rank in order.rank_of.items() if rank == comm.rank)
    if sorted(stages) != mine:
        raise ValueError(f"rank {comm.rank} has stages {mine} in {order.name}, and was given {sorted(stages)}")
    if room is not None and room < 0:
        raise ValueError(f"room is memory for more micro-batches than {order.name} wants, 0 at least, not {room}")
    simulate(order)
