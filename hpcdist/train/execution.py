"""How a run reduces its gradients. Checkpoints record that, so that a resumed run adds in the same order."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from hpcdist.collectives.call_info import is_shared
from hpcdist.collectives.plan import Plan
from hpcdist.device.host import CPU
from hpcdist.schedule.hierarchy import Domains, hierarchy_of
from hpcdist.sgd.partition import Partition
from hpcdist.train.config import AUTO, Config
from hpcdist.transport.mpi import transport_of


@dataclass(frozen=True)
class Execution:
    """The execution parameters that fix the order of floating-point operations, and so make a run reproducible.

    Attributes:
        ranks: Number of ranks.
        algorithm: Name of the gradient all-reduce algorithm, or a comma-separated list if the buckets differ.
        plans: The (algorithm, segment size in bytes) of each bucket, or one entry for all buckets. A segment size of
            None is chosen automatically.
        topology: The node of each rank, or None to detect it.
        threads: Number of BLAS threads per rank.
        device: The device type, such as "cpu" or "cuda".
        domains: The socket, NUMA node and L3 cache of each rank, if they affect the order.
        nics: The number of NICs of a node.
    """

    ranks: int
    algorithm: str
    plans: tuple[tuple[str, int | None], ...]
    topology: tuple[int, ...] | None
    threads: int
    device: str = CPU
    domains: tuple[Domains, ...] | None = None
    nics: int = 1

    @property
    def uses_shared_memory(self) -> bool:
        """Whether any bucket has a shared-memory algorithm."""
        return any(is_shared(algorithm) for algorithm, _ in self.plans)

    def undecided(self, config: Config) -> Execution:
        """Return a copy that has only what the user's settings say about the all-reduce."""
        plans = ((config.algorithm, config.segment_nbytes),)
        return replace(self, algorithm=config.algorithm, plans=plans, topology=None, domains=None, nics=1)

    def decided(self, buckets: Sequence[Plan], over_all_ranks: Plan, device: str) -> Execution:
        """Return a copy that has the choices of the buckets' plans, and the topology of a plan over all ranks."""
        plans = tuple((plan.algorithm, plan.segment_nbytes) for plan in buckets)
        names = ", ".join(dict.fromkeys(algorithm for algorithm, _ in plans))
        decided = replace(self, algorithm=names, plans=plans, topology=tuple(over_all_ranks.topology), device=device)
        if not decided.uses_shared_memory:
            return decided
        levels = over_all_ranks.collective.decision.hierarchy
        return replace(decided, domains=levels.domains, nics=levels.nics)

    def plan_options(self, config: Config, partition: Partition) -> list[dict[str, Any]]:
        """Return the arguments of `hpcdist.plan` for each bucket, or one set for all."""
        levels = None
        if partition.holds_all:
            plans = self.plans if len(self.plans) == len(partition.groups) else self.plans[:1]
            if self.topology:
                levels = hierarchy_of(self.topology, self.domains, self.nics)
                if self.topology != transport_of(partition.comm).topology:  # a stored segment size was tuned for it
                    plans = tuple((algorithm, config.segment_nbytes) for algorithm, _ in plans)
        else:
            plans = tuple(
                (_algorithm_in_mesh(config, group.repeats), config.segment_nbytes) for group in partition.groups
            )
        common = {"topology": levels, "selection": config.selection or None, "path": config.path}
        return [{"algorithm": algorithm, "segment_nbytes": segment, **common} for algorithm, segment in plans]


def _algorithm_in_mesh(config: Config, repeats: int) -> str:
    # The stages that share a tied weight must add in the same order, whatever nodes they are on.
    return "ring" if config.algorithm == AUTO and (config.split or repeats > 1) else config.algorithm
