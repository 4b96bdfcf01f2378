"""The alpha-beta-gamma cost model: count a schedule's steps, messages and bytes, and predict its time."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import groupby
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.schedule.ir import Ints, Rows, Schedule, Step, each_chunk
from hpcdist.schedule.segments import EAGER_MESSAGE

MAX_TRANSFERS = 3 * 10**8  # limit on the transfers to analyse; more would take minutes
FEW_TRANSFERS = 1 << 15  # ranks times steps, up to which `traffic` reads every step
SIEVE = 1 << 20  # size of the hash filter in `_mutual`

# The time of a further message in a step, over that of the first. On InfiniBand, barriers of radix 2, 4 and 8 give 0.16
# to 0.22 (github.com/openucx/ucc/pull/915). Over TCP at 10 Gbit/s, osu_bw sends a small message every 2 to 3.2 us, or
# 0.08 to 0.13 of the model's latency (github.com/open-mpi/ompi/pull/3421, github.com/pmodels/mpich/issues/2635).
FURTHER_MESSAGE = 0.2
# The part of a long message's time in which its receiver already forwards it. The engine waits for segments in a
# fixed order; on links with a latency, binary blocks gains about half of what any order would.
FORWARDED = 0.5


@dataclass(frozen=True)
class Model:
    """Parameters of the cost model: a message takes alpha + beta * bytes, plus gamma per byte reduced.

    The ranks of a node share the node's network link. The defaults describe a 100 Gbit/s network; `hpcdist sweep` fits
    all parameters to measurements.

    Attributes:
        alpha: Latency of a message between nodes, while every node sends one [s].
        beta: Transfer time between nodes [s/byte].
        gamma: Reduction time [s/byte].
        node_alpha: Latency within a node [s]. Default: `alpha`.
        node_beta: Transfer time within a node [s/byte]. Default: `beta`.
        pair_beta: Transfer time between two nodes that send to each other in the same step, as in halving-doubling
            [s/byte]. It exceeds `beta` if a connection is not full duplex, as with large messages in Open MPI over TCP.
            Default: `beta`.
        lone_alpha: Latency of a message while no other is in flight [s]. It is below `alpha` if nodes share cores, as
            virtual hosts do. The difference is processor time that the messages of all ranks compete for, including
            further messages in a step. Default: `alpha`.
        burst: Token-bucket size of a link [bytes]: the amount that an idle link can send faster than its rate, as on
            virtual machines.
        burst_beta: Transfer time during a burst [s/byte].
        gap: Time for each further message that a rank sends or receives in a step, the g of LogP [s]. For the rest
            of `alpha`, a message is in flight and occupies neither rank. Default: a fifth of `alpha`.
    """

    alpha: float = 5e-6
    beta: float = 8e-11
    gamma: float = 5e-12
    node_alpha: float | None = None
    node_beta: float | None = None
    pair_beta: float | None = None
    lone_alpha: float | None = None
    burst: float = 0.0
    burst_beta: float = 0.0
    gap: float | None = None

    def start(self, messages: Ints, alpha: float, begun: Ints | None = None) -> NDArray:
        """Return the latency (alpha) term of each rank's time in seconds: the cost of its messages at zero size.

        Args:
            messages: Number of inter-node messages per rank.
            alpha: Latency of the first message in a step [s].
            begun: Number of steps in which each rank has a message. None if `messages` covers a single step.
        """
        if begun is None and messages.max() <= 1:
            return alpha * messages
        first = np.minimum(messages, 1) if begun is None else begun
        further = messages - first
        if self.lone_part < 1:  # the latency that comes from shared cores depends on the messages of all ranks
            further = further + (1 - self.lone_part) * (further.mean() - further) * (messages > 0)
        return alpha * first + (alpha - self.in_flight(alpha)) * further

    def in_flight(self, alpha: float) -> float:
        """Return the seconds of a message's latency `alpha` in which its sender and its receiver can do other work."""
        return max(0.0, alpha - (FURTHER_MESSAGE * self.alpha if self.gap is None else self.gap))

    def hidden_gaps(self, messages: NDArray, nbytes: NDArray) -> NDArray:
        """Return the seconds of a step's gaps that pass while the link carries a rank's `messages`, of `nbytes`."""
        in_flight = 0.0 if self.burst else self.in_flight(self.alpha)
        per_message = np.minimum(self.alpha - in_flight, self.beta * nbytes / np.maximum(messages, 1))
        return np.maximum(messages - 1, 0) * per_message * in_flight / (self.alpha or 1)

    def alpha_beside(self, others: float) -> float:
        """Return the latency of one message in seconds under load.

        `others` is the fraction (0 to 1) of the other nodes that send a message at the same time.
        """
        return self.alpha * (self.lone_part + (1 - self.lone_part) * min(1.0, others))

    @property
    def lone_part(self) -> float:
        """The latency of a message on an idle network, as a fraction of its latency under full load (`alpha`)."""
        return 1.0 if self.lone_alpha is None or not self.alpha else min(1.0, self.lone_alpha / self.alpha)

    def as_dict(self) -> dict[str, float | None]:
        """Return the parameters as a dictionary."""
        return asdict(self)

    def inside(self) -> Model:
        """Return the cost model for ranks that are all on one node."""
        alpha = self.alpha if self.node_alpha is None else self.node_alpha
        return Model(alpha, self.beta if self.node_beta is None else self.node_beta, self.gamma, gap=alpha)

    @property
    def pair_surcharge(self) -> float:
        """The extra seconds per byte when two nodes send to each other at once, compared with one-way traffic."""
        return 0.0 if self.pair_beta is None else max(0.0, self.pair_beta - self.beta)

    @classmethod
    def from_dict(cls, fields: dict[str, Any]) -> Model:
        """Build a model from a dictionary as returned by `as_dict`.

        Raises:
            ValueError: If a key is unknown, or a value is negative or not a finite number.
        """
        unknown = set(fields) - set(cls.__dataclass_fields__)
        if unknown:
            raise ValueError(
                f"the cost model has no {', '.join(sorted(unknown))}; its parameters are {', '.join(asdict(cls()))}."
            )
        for name, value in fields.items():
            if value is not None and not (isinstance(value, int | float) and 0 <= value < float("inf")):
                unit = "bytes" if name == "burst" else "seconds"
                raise ValueError(f"the model's {name} must be a number of {unit} >= 0, not {value!r}.")
        return cls(**fields)


DEFAULT = Model()


class Counts(NamedTuple):
    """A schedule's number of steps, and its traffic per rank. `sent`, `received` and `reduced` count chunks."""

    steps: int
    messages: Ints  # messages sent
    begun: Ints  # steps in which the rank sends a message
    sent: Ints
    received: Ints
    reduced: Ints

    def sent_bytes(self, nbytes: int, chunks: int) -> NDArray:
        """Return the bytes that each rank sends for a buffer of `nbytes` split into `chunks` equal parts."""
        return self.sent * (nbytes / chunks)


def count(schedule: Schedule) -> Counts:
    """Count the steps of a schedule and the messages and chunks of each rank. Local copies are not messages.

    Raises:
        ValueError: If the schedule has more than about `MAX_TRANSFERS` transfers to analyse.
    """
    size = schedule.size
    if schedule.alike:
        totals = sum(times * _of_rank_0(step.rows_of(0)) for step, times in _by_pattern(schedule))
        return Counts(len(schedule.steps), *(np.full(size, total) for total in np.broadcast_to(totals, 5)))
    steps = _by_pattern(schedule)
    _check_size(schedule, len(steps))
    columns = np.zeros((5, size), np.int64)
    for step, times in steps:
        rows = _messages(step.rows())
        messages = np.bincount(rows.src, minlength=size)
        columns[0] += times * messages
        columns[1] += times * (messages > 0)
        chunks = times * rows.count
        np.add.at(columns[2], rows.src, chunks)
        np.add.at(columns[3], rows.dst, chunks)
        np.add.at(columns[4], rows.dst[rows.reduce], chunks[rows.reduce])
    return Counts(len(schedule.steps), *columns)


class Traffic(NamedTuple):
    """The traffic between groups of ranks: the busiest rank's messages, and the busiest link's array sizes."""

    messages: int
    sent: float

    def seconds(self, nbytes: int, model: Model) -> float:
        """Return the time of this traffic for an array of `nbytes`, if nothing overlaps or waits."""
        return self.messages * model.alpha + self.sent * nbytes * model.beta


def traffic(schedule: Schedule, group_of: Sequence[int]) -> Traffic:
    """Count what crosses between groups, such as nodes, given the group of each rank. The busier direction counts.

    Raises:
        ValueError: If the schedule has more than about `MAX_TRANSFERS` transfers to analyse.
    """
    size = schedule.size
    group = np.unique(group_of, return_inverse=True)[1]
    steps = _by_pattern(schedule)
    if size * len(schedule.steps) <= FEW_TRANSFERS:  # between unequal nodes, the steps of a pattern differ in size
        steps = [(step, 1) for step in schedule.steps]
    _check_size(schedule, len(steps))
    messages = np.zeros((2, size), np.int64)
    chunks = np.zeros((2, size), np.int64)
    for step, times in steps:
        rows = step.rows()
        rows = rows.select(group[rows.src] != group[rows.dst])
        for direction, ranks in enumerate((rows.src, rows.dst)):
            messages[direction] += times * np.bincount(ranks, minlength=size)
            chunks[direction] += times * _total(group[ranks], rows.count, size)
    return Traffic(int(messages.max()), int(chunks.max()) / schedule.chunks)


def _by_pattern(schedule: Schedule) -> list[tuple[Step, int]]:
    """Group a schedule's steps that have the same communication pattern; return (one step, group size) for each."""
    alike: dict[Hashable, list[Step]] = {}
    for step in schedule.steps:
        alike.setdefault(step if step.pattern is None else step.pattern, []).append(step)
    return [(steps[0], len(steps)) for steps in alike.values()]


def _of_rank_0(rows: Rows) -> NDArray:
    """Count rank 0's traffic in one step.

    Return [messages sent, 1 if it sends any, chunks sent, chunks received, chunks reduced].
    """
    rows = _messages(rows)
    into = rows.dst == 0
    sent, received = rows.count[~into], rows.count[into]
    return np.array([len(sent), min(len(sent), 1), sent.sum(), received.sum(), received[rows.reduce[into]].sum()])


def _exchanged(rows: Rows) -> int:
    """Return the number of chunks that rank 0 sends, in one step, to ranks that also send to rank 0 in that step."""
    rows = _messages(rows)
    return int(rows.count[(rows.src == 0) & _mutual(rows)].sum())


def _mutual(rows: Rows) -> NDArray[np.bool_]:
    """Return a mask of those transfers of one step whose receiver also sends to their sender in that step."""
    size = 1 + max(rows.src.max(), rows.dst.max()) if len(rows) else 1
    there, back = rows.src * size + rows.dst, rows.dst * size + rows.src
    seen = np.zeros(SIEVE, bool)  # hash filter: no false negatives, few false positives
    seen[back % SIEVE] = True
    mutual = seen[there % SIEVE]
    mutual[mutual] = np.isin(there[mutual], back)
    return mutual


def predict(
    schedule: Schedule,
    nbytes: int,
    model: Model = DEFAULT,
    topology: tuple[int, ...] | None = None,
    counts: Counts | None = None,
    nics: int = 1,
) -> float:
    """Predict the time of a schedule with the cost model.

    A rank's messages of one step take alpha for the first, the gap for each further one, and beta per byte. Their
    receivers then spend gamma per byte reduced. Steps overlap as in the engine: a rank sends once it has received its
    earlier messages and its link is free, and waits neither for the receiver nor for the arrival. Long messages are
    forwarded segment by segment: by a rank that has only received, and in steps that repeat, as in a ring. Where
    ranks share a link, nothing overlaps on it. Token buckets start empty, as in back-to-back calls.

    Args:
        schedule: The schedule to evaluate.
        nbytes: Buffer size in bytes.
        model: The cost model parameters.
        topology: The node of each rank. Default: one rank per node.
        counts: The result of `count(schedule)`, if already computed.
        nics: The number of network links of a node. Consecutive ranks of a node share one.

    Returns:
        The time in seconds until the last rank finishes.

    Raises:
        ValueError: If the schedule has too many transfers to analyse.
    """
    per_chunk = nbytes / schedule.chunks
    node = np.arange(schedule.size) if topology is None else np.asarray(topology, np.int64)
    nodes = len(set(node.tolist()))  # a plain np.unique imports numpy.ma, which is slow to load
    if schedule.alike and nodes in (1, schedule.size):
        # all ranks send and receive the same in each step, so none ever waits
        model = model if nodes == schedule.size else model.inside()
        if model.burst:
            return _alike_with_bursts(schedule, per_chunk, model)
        counts, surcharge = counts or count(schedule), model.pair_surcharge
        exchanged = (
            sum(times * _exchanged(step.rows_of(0)) for step, times in _by_pattern(schedule)) if surcharge else 0
        )
        loads = ((times, _of_rank_0(step.rows_of(0))) for step, times in _by_pattern(schedule))
        return float(
            model.start(counts.messages[:1], model.alpha, counts.begun[:1])[0]
            + per_chunk * (model.beta * counts.sent[0] + model.gamma * counts.reduced[0])
            + per_chunk * surcharge * exchanged
            - sum(times * model.hidden_gaps(load[0], per_chunk * load[2]) for times, load in loads)
            - sum(hidden for _, hidden in _pipeline(schedule, per_chunk, model))
        )
    per_rank = sum(times * len(step.rows_of(0)) for step, times in _by_pattern(schedule)) if schedule.alike else 0
    _check_size(schedule, per_rank or len(schedule.steps))
    node = np.unique(node, return_inverse=True)[1]
    link = _link_of_each_rank(node, max(1, nics)) if nodes < schedule.size else np.arange(nodes)
    clocks = np.zeros((2, schedule.size))  # when each rank can send the first and the last segment of a message
    outgoing, incoming = (_Links(model, int(link.max()) + 1) for _ in range(2))
    known: dict[Hashable, _StepCost] = {}
    for step, hidden in _pipeline(schedule, per_chunk, model):
        step_cost = known.get(step.pattern)
        if step_cost is None:
            step_cost = _StepCost(_messages(step.rows()), per_chunk, model, node, link)
            if step.pattern is not None:
                known[step.pattern] = step_cost
        clocks = step_cost.advance(clocks, outgoing, incoming, hidden)
    return float(clocks.max())


def _pipeline(schedule: Schedule, per_chunk: float, model: Model) -> Iterator[tuple[Step, float]]:
    """Yield each step with the seconds of its latency that segments hide.

    If a step repeats the messages of the one before, its first segment leaves while the others still arrive. The
    messages of rank 0 stand for all.
    """
    previous: list[tuple[int, int, int]] = []
    for _, run in groupby(schedule.steps, lambda step: id(step) if step.pattern is None else step.pattern):
        first, *others = run
        rows = _messages(first.rows_of(0))
        messages = sorted(zip(rows.src.tolist(), rows.dst.tolist(), rows.count.tolist(), strict=True))
        shortest = per_chunk * min(rows.count, default=0)
        hidden = min(float(_head_start(shortest, model)), model.in_flight(model.alpha))
        yield first, hidden if messages == previous else 0.0
        yield from ((step, hidden) for step in others)
        previous = messages


def _head_start(nbytes: NDArray | float, model: Model) -> NDArray:
    """Return the seconds by which a receiver can forward a message before all its segments have arrived."""
    overlaps = model.in_flight(model.alpha) > 0 and not model.burst
    return np.maximum(0, nbytes - EAGER_MESSAGE) * (FORWARDED * model.beta if overlaps else 0.0)


def _link_of_each_rank(node: Ints, nics: int) -> Ints:
    sizes, index = np.bincount(node), np.empty_like(node)
    index[np.argsort(node, kind="stable")] = each_chunk(sizes)[1]
    return node * nics + index * nics // sizes[node]


class _Links:
    """The outgoing (or the incoming) network link of every node, each modelled as a token-bucket rate limiter."""

    def __init__(self, model: Model, nodes: int) -> None:
        self.beta, self.burst, self.burst_beta = model.beta, model.burst, model.burst_beta
        self.bursts = bool(self.burst and self.beta > self.burst_beta)
        self.saved = np.zeros(nodes)  # bytes
        self.since = np.zeros(nodes)  # time at which `saved` was last updated [s]
        self.free: NDArray | float = 0.0  # time from which each rank can use its link again [s]

    def carry(self, start: NDArray, nbytes: NDArray) -> NDArray:
        """Return the seconds that each link needs to send `nbytes` from time `start`, and deduct the tokens used."""
        if not self.bursts:
            return nbytes * self.beta
        saved = np.minimum(self.burst, self.saved + np.maximum(0.0, start - self.since) / self.beta)
        beyond = 1 - self.burst_beta / self.beta  # fraction of a burst's bytes that is paid for with saved tokens
        fast = np.minimum(nbytes, saved / beyond)
        seconds = fast * self.burst_beta + (nbytes - fast) * self.beta
        used = nbytes > 0
        self.saved = np.where(used, saved - fast * beyond, self.saved)
        self.since = np.where(used, start + seconds, self.since)
        return seconds


def _alike_with_bursts(schedule: Schedule, per_chunk: float, model: Model) -> float:
    """Predict a schedule's time in seconds on links that allow bursts (token buckets), by following rank 0 only.

    Every rank must have its own node and the same amount of traffic.
    """
    clock, link = np.zeros(1), _Links(model, 1)
    for step in schedule.steps:
        rows = step.rows_of(0)
        messages, _, sent, _, reduced = _of_rank_0(rows).tolist()
        exchanged = _exchanged(rows) if model.pair_surcharge else 0
        clock = clock + model.start(np.array([messages]), model.alpha)
        clock = clock + link.carry(clock, np.array([per_chunk * sent]))
        clock = clock + per_chunk * (model.pair_surcharge * exchanged + model.gamma * reduced)
    return float(clock[0])


def _check_size(schedule: Schedule, per_rank: int) -> None:
    """Raise ValueError if analysing `per_rank` transfers for every rank would take minutes."""
    if (rows := schedule.size * per_rank) > MAX_TRANSFERS:
        raise ValueError(
            f"{schedule.name} on {schedule.size} ranks has about {rows:.0e} transfers: too many to analyse; use "
            "fewer ranks."
        )


def _messages(rows: Rows) -> Rows:
    """Return the transfers between different ranks, without local copies."""
    self_copies = rows.src == rows.dst
    return rows.select(~self_copies) if self_copies.any() else rows


def _total(rank: Ints, amount: NDArray, size: int) -> NDArray:
    """Return the sum of `amount` per rank."""
    return np.bincount(rank, weights=amount, minlength=size).astype(np.int64)


class _Direction:
    """The cost of the outgoing (or the incoming) messages of one schedule step.

    It has two parts: the time that each rank spends by itself, and the bytes on each node's shared network link.
    """

    def __init__(
        self, rank: Ints, nbytes: NDArray, inside: NDArray[np.bool_], mutual: NDArray, step: _StepCost
    ) -> None:
        model, size = step.model, len(step.node)
        within_node: NDArray | float = 0.0
        if inside.any():
            in_node = model.inside()
            within_node = np.bincount(rank[inside], in_node.alpha + in_node.beta * nbytes[inside], size)
            rank, nbytes, mutual = rank[~inside], nbytes[~inside], mutual[~inside]
        alpha_in_parallel = model.alpha_beside((len(rank) - 1) / max(1, step.nodes - 1))
        messages = np.bincount(rank, minlength=size)
        self.alone = within_node + model.start(messages, alpha_in_parallel)
        self.crosses, self.link, links = messages > 0, step.link, int(step.link.max()) + 1
        self.shares_links = step.nodes < size  # otherwise rank i has link i
        self.in_flight = 0.0 if self.shares_links else model.in_flight(alpha_in_parallel) * self.crosses
        self.seconds: NDArray | None = None
        used = self.link[rank] if self.shares_links else rank
        self.nbytes = np.bincount(used, nbytes, links)
        if not self.shares_links:
            self.alone -= model.hidden_gaps(messages, self.nbytes)
        self.surcharge = np.bincount(used, model.pair_surcharge * nbytes * mutual, links) if mutual.any() else 0.0

    def finish(self, ready: NDArray, links: _Links, hidden: float) -> NDArray:
        """Return when each rank's messages have arrived if they start at `ready`, and occupy `links` with them."""
        if self.seconds is None or links.bursts:  # only token buckets make it depend on the clock
            start = np.zeros(len(self.nbytes))
            if links.bursts:
                np.maximum.at(start, self.link[self.crosses], (ready + self.alone)[self.crosses])
            shared = links.carry(start, self.nbytes) + self.surcharge
            self.seconds = self.alone + (np.where(self.crosses, shared[self.link], 0) if self.shares_links else shared)
        links.free = ready + self.seconds - self.in_flight
        return links.free + np.maximum(0.0, self.in_flight - hidden)


class _StepCost:
    """The precomputed cost of one schedule step, reused for all steps with the same communication pattern."""

    def __init__(self, rows: Rows, per_chunk: float, model: Model, node: Ints, link: Ints) -> None:
        self.rows, self.model, self.node, self.nodes, self.link = rows, model, node, int(node.max()) + 1, link
        if not len(rows):
            return
        nbytes = rows.count * per_chunk
        inside = node[rows.src] == node[rows.dst] if self.nodes < len(node) else np.zeros(len(rows), bool)
        mutual = _mutual(rows) if model.pair_surcharge else np.zeros(len(rows), bool)
        self.out, self.into = (_Direction(rank, nbytes, inside, mutual, self) for rank in (rows.src, rows.dst))
        self.reducing = np.bincount(rows.dst, model.gamma * nbytes * rows.reduce, len(node))
        self.lead = np.bincount(rows.dst, _head_start(nbytes, model) * (self.nodes == len(node)), len(node))
        self.lead[rows.src] = 0

    def advance(self, clocks: NDArray, outgoing: _Links, incoming: _Links, hidden: float) -> NDArray:
        """Return the clocks after this step, and update the links. `hidden` seconds of its latency have passed."""
        if not len(self.rows):
            return clocks
        src, dst = self.rows.src, self.rows.dst
        first, last = clocks
        start = np.maximum(first, outgoing.free)
        ready = np.zeros_like(start) + incoming.free
        np.maximum.at(ready, dst, start[src])
        sent = np.maximum(self.out.finish(start, outgoing, hidden), last + self.out.in_flight)
        arrived = self.into.finish(ready, incoming, hidden)
        np.maximum.at(arrived, dst, sent[src])
        reduced = np.maximum(last, arrived) + self.reducing
        return np.array([np.where(reduced > last, np.maximum(last, reduced - self.lead), first), reduced])
