"""The arguments and capabilities on which all ranks have agreed, and from which the algorithm is chosen."""

from __future__ import annotations

import logging
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Any

from hpcdist import algorithms
from hpcdist.algorithms.table import family_of
from hpcdist.collectives.agree.signature import Signature
from hpcdist.device import accelerator_of, paths
from hpcdist.device.paths import AUTO
from hpcdist.schedule.hierarchy import Domains, Hierarchy, hierarchy_of
from hpcdist.transport.members import Members
from hpcdist.transport.shared_memory import SharedPlace, place_of
from hpcdist.util.notes import log_once

Places = tuple[
    SharedPlace | None, SharedPlace | None
]  # locations in `empty` arrays of the output and of a separate input

NO_NEIGHBORS = "no two ranks share a node"
OTHER_NODES = "the given topology differs from the nodes that the ranks are on"
FAULT_TOLERANT_JOB = "a fault-tolerant job cannot use shared-memory barriers, which would hang on a failed rank"
NO_FLAGS = "they need compiled code on all ranks: run hpcdist precompile to see why it is missing"


@dataclass(frozen=True)
class CallInfo:
    """The arguments and rank capabilities from which a collective's algorithm is chosen. Identical on all ranks.

    Attributes:
        signature: The collective's arguments, on which all ranks agree.
        topology: Node number of each rank, as passed to the algorithm. The caller may override it.
        hosts: Actual node number of each rank.
        eager_limit: Eager limit in bytes for messages to other hosts, or None.
        compiled: Whether all ranks have the C engine.
        not_in_place: Reason why the ranks cannot access each other's arrays directly, or None if they can.
        not_bounced: Reason why bounce buffers cannot be used, or None if they can.
        device: Inputs to the choice of data path for device memory, or None for host memory.
        not_library: Reason why this plan cannot use the MPI library's collective, whatever its arguments, or None.
        domains: The socket, NUMA node and L3 cache of each rank, unless `topology` differs from `hosts`.
        nics: The number of NICs of a node.
        not_nccl: Reason why this plan cannot use NCCL, whatever its arguments, or None.
        racks: The rack of each rank, if racks are a level and `topology` does not differ from `hosts`.
        link_rate: The rate of the links between hosts in bytes/s, or None.
        tolerates_failures: Whether the job continues after a rank has failed.
        has_shared_arrays: Whether any rank's result buffer comes from `hpcdist.empty`.
        serves_smaller: Whether the decision is for blocking calls on host arrays, of down to half the size.
        one_partner: Whether "auto" leaves out the algorithms with several partners per step.
    """

    signature: Signature
    topology: Sequence[int]
    hosts: Sequence[int]
    eager_limit: int | None = None
    compiled: bool | None = None
    not_in_place: str | None = None
    not_bounced: str | None = None
    device: paths.PathSupport | None = None
    not_library: str | None = None
    domains: tuple[Domains, ...] | None = None
    nics: int = 1
    not_nccl: str | None = "it was not looked for"
    racks: tuple[int, ...] | None = None
    link_rate: float | None = None
    tolerates_failures: bool = False
    has_shared_arrays: bool = False
    serves_smaller: bool = False
    one_partner: bool = False

    @property
    def hierarchy(self) -> Hierarchy:
        """The levels of `topology`."""
        return hierarchy_of(tuple(self.topology), self.domains, self.nics, self.racks)

    @property
    def nbytes(self) -> int:
        """Size in bytes of the data that is reduced; see `Signature.nbytes`."""
        return self.signature.nbytes


def is_shared(algorithm: object) -> bool:
    """Return whether `algorithm` is "shared" or "shared:OUTER", which access other ranks' memory directly."""
    return family_of(algorithm).name == algorithms.SHARED


def without_order(algorithm: Any, size: int) -> Any:
    """Return "auto" for "reproducible" on one or two ranks, which can add in only one order, and else `algorithm`."""
    return AUTO if size <= 2 and algorithm == algorithms.REPRODUCIBLE else algorithm


def places_of(call: str, algorithm: object, buffer: Any, out: Any) -> Places | None:
    """Return where this rank's (result, separate input) arrays lie in shared memory.

    An entry is None for an array that is absent or not shared. Return None instead of a pair if this collective,
    algorithm or memory kind cannot use shared host memory.
    """
    may_be_zero_copy = call == "allreduce" and (algorithm == AUTO or is_shared(algorithm))
    if not may_be_zero_copy or accelerator_of(buffer):
        return None
    if out is None:
        return place_of(buffer), None
    return place_of(out), place_of(buffer)


def why_not_bounced(transport: Members, compiled: bool) -> str | None:
    """Return why bounce buffers cannot be used, or None if they can. `compiled` is true if all ranks have C code."""
    if transport.tolerates_failures:
        return FAULT_TOLERANT_JOB
    if len(set(transport.topology)) == transport.size:
        return NO_NEIGHBORS
    return None if compiled else NO_FLAGS


def warn_once(message: str, key: Hashable = None) -> None:
    """Log a warning about the collectives; see `log_once`."""
    log_once(logging.getLogger(__name__), message, key)
