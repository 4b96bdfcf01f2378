"""Fit the parameters of `cost.Model` (latency, transfer time and reduction time) by measuring the current ranks."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
from mpi4py import MPI

from hpcdist.collectives.run.host.arguments import Elements, RunArguments, TypedProgram
from hpcdist.collectives.run.host.bound import HostRun
from hpcdist.collectives.run.host.executor import Executor, engine_here
from hpcdist.device.buffers import address_of
from hpcdist.schedule.cost import Model
from hpcdist.schedule.ir import Ints, Rows, Schedule, Step
from hpcdist.schedule.stages import Sizes, lower_unbound
from hpcdist.sweep.timing import sample
from hpcdist.transport.mpi import transport_of
from hpcdist.util.sampling import order

SMALL, LARGE = 8, 1 << 20  # message sizes in bytes: latency-bound and bandwidth-bound
# Maximum messages per rank in one step, and number of peers. Algorithms also send several messages on one connection,
# which is cheaper: 180 us each instead of 295 us on 16 virtual hosts.
SEVERAL, PEERS = 8, 6
STEPS = 8  # consecutive steps of small messages, to amortize the cost of starting a program
BATCHES = 9
SECONDS = 0.02  # target duration of a batch
WARM_UP = 1.0  # seconds
AFTER_LULL = 16, 8, 4, 2, 1  # divisors of the large size that give the message sizes of the burst test
LONGEST_LULL = 0.2  # maximum seconds to wait for a link's burst allowance to refill
RESOLUTION = 0.05  # a difference between two times is noise if it is below this fraction of them

Steps = Sequence[Sequence[Ints]]  # destination ranks, indexed by step, message and sending rank


def fit(comm: MPI.Intracomm, topology: Sequence[int], large: int = LARGE) -> Model:
    """Fit the cost model by timing message exchanges and a local reduction. Collective over `comm`.

    The fit takes a few seconds. Within a node, all ranks exchange messages at once, as in an all-reduce step, so that
    the result includes contention for cores. Between nodes, only one rank per node takes part, because the model itself
    divides a node's link among its ranks. The inter-node patterns are a ring, pairwise exchange, several messages at
    once, a single message, and large messages after an idle period. The messages are sent by the same kind of program
    that a plan uses, and each time is that of the slowest rank.

    Args:
        comm: The communicator.
        topology: Node number of each rank.
        large: Size in bytes of a large inter-node message and of the local reduction.

    Returns:
        The fitted model, which is identical on all ranks.
    """
    nodes = len(set(topology))
    node = MPI.Intracomm(comm.Split(topology[comm.rank], comm.rank))
    heads = MPI.Intracomm(comm.Split(min(node.rank, 1), comm.rank))
    node_alpha, node_beta = _exchange(node, _neighbours(node.size))
    found = _between(heads, large) if node.rank == 0 and nodes > 1 else Model(0.0, 0.0, 0.0, burst=math.inf)
    ours, theirs = (np.zeros(large // 4, np.float32) for _ in range(2))
    gamma = _seconds(comm, [lambda: np.add(ours, theirs, out=ours)])[0] / large
    node.Free()
    heads.Free()
    between = replace(comm.bcast(found), gamma=gamma)  # all ranks of `heads`, including rank 0, have the same fit
    node_alpha, node_beta = np.max(comm.allgather([node_alpha, node_beta]), axis=0).tolist()
    if nodes == 1:
        return Model(node_alpha, node_beta, between.gamma)
    return between if nodes == comm.size else replace(between, node_alpha=node_alpha, node_beta=node_beta)


def _between(heads: MPI.Intracomm, large: int) -> Model:
    """Fit the cost model's inter-node parameters. Collective over `heads`, a communicator with one rank per node."""
    size, around = heads.size, _neighbours(heads.size)
    _warm_up(heads, STEPS * [[around]])
    small = fit_latencies(heads)
    seconds = _seconds_of(heads, [[[around]], [[_partners(size)]]], large)
    # Load only adds time. Interleaving the two sizes instead would refill the link's burst allowance.
    latency = min(small.alpha, _latency(heads, around))
    beta, pair_beta = (_seconds_per_byte(each, latency, large) for each in seconds)
    burst, burst_beta = fit_burst(heads, latency, beta, large)
    in_pairs = max(beta, pair_beta) if size > 2 else None
    return replace(small, beta=beta, pair_beta=in_pairs, burst=burst, burst_beta=burst_beta)


def fit_latencies(heads: MPI.Intracomm) -> Model:
    """Measure inter-node latencies with small messages, and return a cost model with only these parameters set.

    They are `alpha` (all nodes send at once), `lone_alpha` (a single message) and `gap` (each further message of a rank
    in one step). Collective over `heads`, a communicator with one rank per node.
    """
    size, several = heads.size, min(SEVERAL, heads.size - 1)
    together = [_neighbours(size, 1 + number % PEERS) for number in range(several)]
    steps = [STEPS * [[_neighbours(size)]], [[to] for to in STEPS // 2 * _ping_pong(size)], STEPS * [together]]
    alpha, lone_alpha, of_several = (each / STEPS for each in _seconds_of(heads, steps, SMALL))
    gap = min(alpha, max(0.0, of_several - alpha) / (several - 1)) if several > 1 else None
    return Model(alpha, 0.0, 0.0, lone_alpha=min(alpha, lone_alpha), gap=gap)


def _warm_up(comm: MPI.Intracomm, steps: Steps) -> None:
    """Exchange small messages for `WARM_UP` seconds; ranks that share cores are slower for about that long."""
    program = _forwarding_program(comm, steps, SMALL)
    sample(comm, program, _calls(comm, program, WARM_UP))
    program.free()


def fit_burst(heads: MPI.Intracomm, alpha: float, beta: float, large: int) -> tuple[float, float]:
    """Measure how far a link exceeds its sustained rate after being idle, as links with a token bucket do.

    Returns (burst size in bytes, seconds per byte during a burst). Both are 0 unless some message of up to `large`
    bytes is at least twice as fast after an idle period. `alpha` and `beta` are the link's latency and sustained
    seconds per byte. Collective over `heads`, a communicator with one rank per node.
    """
    around = [[_neighbours(heads.size)]]
    small, seconds = _forwarding_program(heads, around, SMALL), {}
    for nbytes in (large // times for times in AFTER_LULL):
        program, batches = _forwarding_program(heads, around, nbytes), []
        lulls = []
        for _ in range(BATCHES):
            lulls.append(sample(heads, small, math.ceil(min(LONGEST_LULL, 2 * nbytes * beta) / alpha)))
            batches.append(sample(heads, program, 1))
        program.free()
        # An `alpha` that was measured under more load would make every message look like a burst.
        latency = min(alpha, heads.allreduce(float(np.median(lulls)), MPI.MAX))
        seconds[nbytes] = max(0.0, heads.allreduce(float(np.median(batches)), MPI.MAX) - latency)
    small.free()
    burst_beta = min(seconds[nbytes] / nbytes for nbytes in seconds)
    if burst_beta > beta / 2:
        return 0.0, 0.0
    return max(nbytes - seconds[nbytes] / beta for nbytes in seconds), burst_beta


def _neighbours(size: int, distance: int = 1) -> Ints:
    """Return each rank's destination in a ring: the rank `distance` places ahead."""
    return (np.arange(size) + distance) % size


def _partners(size: int) -> Ints:
    """Return each rank's partner in a pairwise exchange, or -1 for an unpaired last rank."""
    partner = np.arange(size) ^ 1
    return np.where(partner < size, partner, -1)


def _ping_pong(size: int) -> list[Ints]:
    """Return the destinations for a two-step ping-pong between ranks 0 and 1, with -1 for idle ranks."""
    no_peer = np.full(size - 1, -1)
    return [np.insert(no_peer, 0, 1), np.insert(no_peer, 1, 0)]


def _exchange(comm: MPI.Intracomm, receivers: Ints) -> tuple[float, float]:
    """Measure (latency in seconds, seconds per byte) while every rank sends to its entry in `receivers`."""
    before = _latency(comm, receivers)
    large = _seconds_of(comm, [[[receivers]]], LARGE)[0]
    latency = min(before, _latency(comm, receivers))  # load only adds time
    return latency, _seconds_per_byte(large, latency, LARGE)


def _latency(comm: MPI.Intracomm, receivers: Ints) -> float:
    """Measure the seconds per small message while every rank sends to its entry in `receivers`."""
    return _seconds_of(comm, [STEPS * [[receivers]]], SMALL)[0] / STEPS


def _seconds_per_byte(seconds: float, latency: float, nbytes: int) -> float:
    """Return the positive transfer time per byte of a message of `nbytes` that took `seconds`.

    The latency was measured at another moment, possibly under more load. If it leaves no measurable time for the
    bytes, all of `seconds` counts as transfer time, which gives the bandwidth that the message did reach.
    """
    transfer = seconds - latency
    if transfer < RESOLUTION * seconds:
        return seconds / nbytes
    return transfer / (nbytes - SMALL)


def _seconds_of(comm: MPI.Intracomm, variants: Sequence[Steps], nbytes: int) -> list[float]:
    """Return the seconds that each communication pattern in `variants` takes with messages of `nbytes`."""
    programs = [_forwarding_program(comm, steps, nbytes) for steps in variants]
    seconds = _seconds(comm, programs)
    for program in programs:
        program.free()
    return seconds


def _forwarding_program(comm: MPI.Intracomm, steps: Steps, nbytes: int) -> HostRun:
    """Build a callable that sends messages of `nbytes` in the pattern `steps`, for timing the network.

    Each step forwards the data received in the previous step, and nothing is reduced.
    """
    transport = transport_of(comm)
    chunks = 2 * max(map(len, steps))
    schedule = Schedule("passing on", comm.size, chunks, [_step(to, number % 2) for number, to in enumerate(steps)])
    buffer = np.zeros(chunks * nbytes // 4, np.float32)
    segment = (transport.eager_limit or LARGE) // 4
    code = lower_unbound(schedule, comm.rank, Sizes(buffer.size, buffer.itemsize, [segment] * comm.size))
    program = TypedProgram(code, Elements.moved(buffer.itemsize), "a measurement")
    arguments = RunArguments(address_of(buffer), address_of(buffer), length=buffer.size)
    return HostRun(Executor(transport, transport.take_tag(), engine_here(transport)[0]), program, arguments, buffer)


def _step(receivers: Sequence[Ints], old: int) -> Step:
    """Build one schedule step of a timing pattern. In message m, rank r sends to rank `receivers[m][r]`.

    Each message has two chunks of the buffer. It is sent from chunk `old` (0 or 1) and received into the other.
    """
    rows = []
    for first, to in zip(range(0, 2 * len(receivers), 2), receivers, strict=True):
        senders = np.flatnonzero(to >= 0)
        rows.append(Rows.of(senders, to[senders], first + old, dst_chunk=first + 1 - old, reduce=False))
    return Step.of(Rows.concatenate(rows))


def _seconds(comm: MPI.Intracomm, calls: Sequence[Callable[[], object]]) -> list[float]:
    """Return the seconds per call for each of `calls`: the median of interleaved batches, on the slowest rank."""
    numbers = [_calls(comm, call, SECONDS) for call in calls]
    batches: list[list[float]] = [[] for _ in calls]
    for turn in range(BATCHES):
        for at in order(range(len(calls)), turn):
            batches[at].append(sample(comm, calls[at], numbers[at], warm=True))
    return [comm.allreduce(float(np.median(each)), MPI.MAX) for each in batches]


def _calls(comm: MPI.Intracomm, call: Callable[[], object], seconds: float) -> int:
    """Return the number of calls (at least 3) that take about `seconds`. The result is identical on all ranks."""
    return max(3, int(seconds / comm.allreduce(sample(comm, call, 3), MPI.MAX)))
