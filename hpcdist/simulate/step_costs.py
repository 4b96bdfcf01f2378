"""Route every message of a schedule once, and keep what its time depends on for any buffer size.

The flow simulator handles each message as an event, which takes seconds for a thousand ranks. Predicting a library's
time means trying several schedules at many sizes, so here the messages of a step are taken to end together.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.errors import ScheduleError
from hpcdist.schedule.ir import ALLTOALL, Ints, Schedule, Step
from hpcdist.simulate.network import Network

Floats = NDArray[np.float64]
SAMPLED_ROUNDS = 128  # a large all-to-all is routed for this many rounds at its start, in its middle and at its end


class Prediction(NamedTuple):
    """The predicted time of one way to run a collective, in seconds, and what limits it.

    Attributes:
        name: The algorithm, with its protocol and number of channels if it has them.
        call: Fixed cost of the call.
        latency: Time in which the busiest resource is idle: the latency of the steps, and filling a pipeline.
        transfer: Time for which the busiest resource works.
        limit: The kind of that resource, such as "NIC out".
        most: The name of that resource.
    """

    name: str
    call: float
    latency: float
    transfer: float
    limit: str
    most: str

    @property
    def seconds(self) -> float:
        """The total time."""
        return self.call + self.latency + self.transfer

    def figures(self) -> dict[str, Any]:
        """Return the prediction as a JSON-serialisable dictionary with the keys of a simulation's result."""
        parts = [
            {"what": what, "limit": limit, "seconds": seconds, "most": most, "share": seconds / self.seconds}
            for seconds, what, limit, most in sorted(
                [
                    (self.transfer, "transfer", self.limit, self.most),
                    (self.latency, "steps", "latency", ""),
                    (self.call, "call", "fixed cost", ""),
                ],
                reverse=True,
            )
            if seconds
        ]
        busiest = {self.limit: self.transfer / self.seconds}
        return {"name": self.name, "time_s": self.seconds, "parts": parts, "busiest": busiest}


@dataclass(frozen=True)
class StepCosts:
    """The costs of a schedule's steps. Each array has one entry per sequence of identical steps.

    Amounts of data are fractions of the buffer.

    Attributes:
        count: Number of steps in the sequence.
        per_byte: Time of the busiest link in one step, per byte of the buffer [s/B].
        sent: Most data that one rank sends in one step.
        reduced: Most data that one rank reduces in one step.
        messages: Most messages that one rank sends in one step.
        remote: Most messages that one rank sends through a NIC in one step.
        crossing: The fraction of hops that cross the network on a chunk's path; 0 or 1 for a single step.
        latency: Network latency per hop of that path [s].
        total_per_byte: Time of the busiest link over all steps, per byte of the buffer [s/B].
        total_sent: Most data that one rank sends over all steps.
        total_remote: Most messages that one rank sends through a NIC over all steps.
        limit: The kind of the busiest link.
        most: The name of the busiest link.
    """

    count: Floats
    per_byte: Floats
    sent: Floats
    reduced: Floats
    messages: Floats
    remote: Floats
    crossing: Floats
    latency: Floats
    total_per_byte: float
    total_sent: float
    total_remote: float
    limit: str
    most: str


def step_costs(schedule: Schedule, network: Network, rates: Floats, ranks: Ints | None = None) -> StepCosts:
    """Route the messages of a schedule through a network, and return the costs of its steps.

    Args:
        schedule: The schedule.
        network: The network.
        rates: The usable rate of each of the network's resources.
        ranks: The network rank that acts as each rank of the schedule. Default: the same number.

    Raises:
        ScheduleError: If the schedule needs a link that has failed.
    """
    size = network.topology.size
    load, sent, remote = np.zeros(len(rates)), np.zeros(size), np.zeros(size)
    table = []
    for step, count in _sequences(schedule):
        rows = step.rows()
        rows = rows.select(rows.src != rows.dst)
        if not len(rows):
            continue
        src, dst = (rows.src, rows.dst) if ranks is None else (ranks[rows.src], ranks[rows.dst])
        uses, latency = network.route(src, dst)
        share = rows.count / schedule.chunks
        links, on_links = _sums(uses, share[:, np.newaxis] * network.weights(uses, rows.reduce), uses >= 0)
        if not rates[links].all():
            raise ScheduleError(f"{schedule.name} never ends: {network.name_of(links[rates[links].argmin()])} is down.")
        crosses = (uses[:, 0] >= network.nics[0].first) & (uses[:, 0] < network.nics[1].first)
        latency = np.where(crosses, latency + network.topology.overhead, 0.0)
        senders, by_sender = _sums(src, share, src < size)
        through_nics, messages = _sums(src, 1.0, crosses)
        load[links] += count * on_links
        sent[senders] += count * by_sender
        remote[through_nics] += count * messages
        # In a ring, a chunk crosses every link in turn.
        along = [values.mean() if count > 1 else values.max() for values in (crosses, latency)]
        largest = on_links / rates[links], by_sender, _sums(dst, share, rows.reduce)[1], _sums(src, 1.0, src < size)[1]
        table.append((count, *(values.max(initial=0.0) for values in (*largest, messages)), *along))
    busy = np.divide(load, rates, out=np.zeros_like(load), where=load > 0)
    worst = int(busy.argmax())
    names = (network.kind_of(worst).name, network.name_of(worst)) if busy[worst] else ("none", "")
    count, *columns = np.array(table, float).reshape(-1, 8).T
    totals = float(busy[worst]), float(sent.max()), float(remote.max())
    return StepCosts(count, *columns, *totals, *names)  # type: ignore[call-arg]


def _sums(keys: Ints, values: Floats | float, where: NDArray[np.bool_]) -> tuple[Ints, NDArray]:
    """Return the distinct `keys` that `where` selects, and the sum of `values` for each."""
    distinct, group = np.unique(keys[where], return_inverse=True)
    return distinct, np.bincount(group, np.broadcast_to(values, keys.shape)[where], len(distinct))


def _sequences(schedule: Schedule) -> Iterator[tuple[Step, float]]:
    """Yield (step, number of steps that it stands for)."""
    steps = schedule.steps
    if schedule.contract != ALLTOALL or len(steps) <= 3 * SAMPLED_ROUNDS:
        for _, equal in groupby(steps, lambda step: id(step) if step.pattern is None else step.pattern):
            sequence = list(equal)
            yield sequence[0], len(sequence)
        return
    # Only the rounds at short distances, the first and the last ones, have messages that stay within a host.
    middle = steps[SAMPLED_ROUNDS:-SAMPLED_ROUNDS]
    yield from ((step, 1) for step in (*steps[:SAMPLED_ROUNDS], *steps[-SAMPLED_ROUNDS:]))
    for number in np.linspace(0, len(middle) - 1, SAMPLED_ROUNDS - 1).round().astype(int):
        yield middle[number], len(middle) / (SAMPLED_ROUNDS - 1)
