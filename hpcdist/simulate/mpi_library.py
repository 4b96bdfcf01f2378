"""Predict an MPI library's time for a collective on host memory: simulate its usual algorithms and take the fastest.

Source of the algorithms: Thakur, Rabenseifner and Gropp, Optimization of collective communication operations in MPICH,
IJHPCA 19(1), 2005.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcdist import algorithms
from hpcdist.simulate.network import Network
from hpcdist.simulate.step_costs import Prediction, StepCosts, step_costs

CANDIDATES = {
    "allreduce": ("recursive_doubling", "halving_doubling", "ring", "hierarchical"),
    "reduce_scatter": ("circulant", "ring"),
    "allgather": ("circulant", "ring"),
    "alltoall": ("pairwise",),
    "bcast": ("tree", "ring"),
    "reduce": ("tree", "ring"),
}
# One message one way; one of many back-to-back messages; the same with a stream in each direction.
POINT_TO_POINT = PINGPONG, STREAM, TWO_STREAMS = "pingpong", "stream", "bidirectional stream"
MESSAGE_GAP = 0.15  # time between streamed messages as a fraction of the latency, if `overhead` is less


class MpiLibrary:
    """An MPI library on the first `size` ranks of a network. An instance keeps the routed schedules for further sizes.

    Point-to-point patterns run between the first and the last rank. `names` restricts the choice of algorithms.
    """

    name, collectives = "mpi", (*CANDIDATES, *POINT_TO_POINT)

    def __init__(self, network: Network, size: int, names: Sequence[str] = ()) -> None:
        self.network, self.topology, self.size, self.names = network, network.topology, size, names
        self.hosts = (np.arange(size) // self.topology.ranks).tolist()
        self._costs: dict[tuple[str, str], StepCosts] = {}

    def predictions(self, collective: str, nbytes: float) -> list[Prediction]:
        """Return the prediction for each algorithm that an MPI library would consider, fastest first.

        Args:
            collective: One of `collectives`.
            nbytes: Size of the whole buffer on one rank.

        Raises:
            ValueError: If the collective has no algorithm of a requested name.
            ScheduleError: If a link has failed.
        """
        if collective in POINT_TO_POINT:
            return [self._message(collective, nbytes)]
        layered = algorithms.layered(self.hosts)
        names = self.names or [name for name in CANDIDATES[collective] if name != "hierarchical" or layered]
        return sorted(
            (self._predict(collective, name, nbytes) for name in names), key=lambda prediction: prediction.seconds
        )

    def _predict(self, collective: str, name: str, nbytes: float) -> Prediction:
        if (collective, name) not in self._costs:
            if collective == "allreduce":
                schedule = algorithms.allreduce(name, self.size, self.hosts)
            else:
                schedule = algorithms.for_collective(collective, name, self.size)
            self._costs[collective, name] = step_costs(schedule, self.network, self.network.rates)
        costs, topology = self._costs[collective, name], self.topology
        further = topology.overhead * (costs.messages - 1)
        latency = costs.latency + topology.inside_latency * (1 - costs.crossing) + further
        transfer = nbytes * (costs.per_byte + topology.copying * costs.sent + topology.reducing * costs.reduced)
        # A reduction starts by copying the send buffer, which reads and writes it on all ranks of the host.
        reduces = collective in ("allreduce", "reduce_scatter") and topology.memory
        copy = 2 * nbytes * min(self.size, topology.ranks) / topology.memory if reduces else 0.0
        seconds = float(costs.count @ latency), float(costs.count @ transfer) + copy
        return Prediction(name, topology.call, *seconds, costs.limit, costs.most)

    def _message(self, pattern: str, nbytes: float) -> Prediction:
        network, topology = self.network, self.topology
        (uses,), (latency,) = network.route(0, self.size - 1)
        latency += topology.overhead
        if not len(links := uses[uses >= 0]):
            return Prediction(pattern, 0.0, float(latency), 0.0, "none", "")
        slowest = int(links[network.rates[links].argmin()])
        transfer = nbytes / float(network.rates[slowest])
        if pattern == TWO_STREAMS and not (network.memory and slowest in network.memory):
            transfer /= 2  # each direction has its own link
        if pattern != PINGPONG:
            latency = max(0.0, topology.overhead - transfer, MESSAGE_GAP * latency - transfer)
        limit = network.kind_of(slowest).name, network.name_of(slowest)
        return Prediction(pattern, 0.0, float(latency), transfer, *limit)
