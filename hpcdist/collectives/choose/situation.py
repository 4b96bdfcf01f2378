"""The facts of a call that `decide` needs: shared memory, obstacles to algorithms, and a selection table's rules."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING

from hpcdist import algorithms
from hpcdist.algorithms.table import FAMILIES, ON_RAILS, Trait, family_of
from hpcdist.algorithms.uses import Reduction
from hpcdist.collectives.agree.call_info import (
    NO_NEIGHBORS,
    OTHER_NODES,
    CallInfo,
    is_shared,
    without_order,
)
from hpcdist.collectives.agree.signature import REDUCING, Signature
from hpcdist.collectives.choose import racks
from hpcdist.collectives.choose.auto import require_runnable
from hpcdist.collectives.choose.choice import LIBRARY, NCCL, Choice, ChoiceSource
from hpcdist.device import paths
from hpcdist.device.paths import AUTO, AWARE, HOST, PEER
from hpcdist.errors import ArgumentError
from hpcdist.schedule.cost import Model
from hpcdist.util.host.placement import numbered
from hpcdist.util.sizes import format_bytes

if TYPE_CHECKING:
    from hpcdist.collectives.choose.table import Selection

SMALL = 4096  # bytes; up to here, bounce buffers beat shared arrays
LEAST_WITHOUT_FLAGS = 1 << 13  # bytes; below this, messages beat shared arrays unless barriers are compiled
MPI_MAX_COUNT = 2**31 - 1
MPI_ON_DEVICE = ("allreduce", "reduce_scatter", "allgather")


@dataclass(frozen=True)
class Sharing:
    """Whether and how the ranks of a node can use shared memory for a call.

    Attributes:
        hindrance: Reason why shared memory cannot be used, or None if it can.
        bounced: Whether the data would pass through bounce buffers instead of being reduced in shared arrays.
        remark: Note to append to the explanation of an "auto" choice.
    """

    hindrance: str | None
    bounced: bool = False
    remark: str = ""


@dataclass(frozen=True)
class Situation:
    """A call whose algorithm is yet to be chosen. Identical on all ranks.

    Attributes:
        info: Information gathered from all ranks.
        table: The selection table, if there is one and the algorithm is "auto".
        path: The data path.
        why_path: The reason for that path.
        sharing: How the ranks of a node can use shared memory.
    """

    info: CallInfo
    table: Selection | None
    path: str
    why_path: str
    sharing: Sharing

    @classmethod
    def of(cls, info: CallInfo, table: Selection | None) -> Situation:
        """Find the data path and the shared memory of a call. Raise `ArgumentError` if its path cannot be used."""
        if info.signature.algorithm != AUTO:
            table = None
            algorithm = without_order(info.signature.algorithm, len(info.topology))
            info = replace(info, signature=replace(info.signature, algorithm=algorithm))
        if info.device:
            path, why_path = paths.decide(info.signature.path, info.device)
        else:
            path = HOST
            why_path = paths.IN_HOST_MEMORY
        sharing = _sharing(info, path, why_path)
        if not sharing.hindrance and (reason := _too_small(info)):
            sharing = Sharing(reason, remark=f"shared memory is not used: {reason}")
        return cls(info, table, path, why_path, sharing)

    # --- the ranks and their memory ---

    @property
    def size(self) -> int:
        """The number of ranks."""
        return len(self.info.topology)

    @cached_property
    def nodes(self) -> int:
        """The number of nodes."""
        return len(set(self.info.topology))

    @property
    def is_one_node(self) -> bool:
        """Whether there are several ranks, all on one node."""
        return self.nodes == 1 and self.size > 1

    @property
    def is_allreduce(self) -> bool:
        """Whether the collective is an all-reduce."""
        return self.info.signature.call == "allreduce"

    @property
    def can_bounce(self) -> bool:
        """Whether bounce buffers are available."""
        return self.path == HOST and self.info.not_bounced is None

    @property
    def is_zero_copy(self) -> bool:
        """Whether "shared" would all-reduce directly in the arrays of a node's ranks."""
        return self.is_allreduce and not self.sharing.hindrance and not self.sharing.bounced

    @property
    def shares_within_nodes(self) -> bool:
        """Whether there are several nodes, and ranks that share memory within them."""
        return 1 < self.nodes < self.size and self.path != PEER and not self.sharing.hindrance

    # --- the selection table ---

    @cached_property
    def rule(self) -> Choice | None:
        """The choice of the table's exact or nearest rule for all ranks."""
        return self._look_up(self.size, self.info.nbytes)

    @cached_property
    def rule_between_nodes(self) -> Choice | None:
        """The choice of the table's rule for one rank per node, for the bytes that pass through one NIC."""
        if self.table is None or not self.table.has_levels or self._has_exact_rule:
            return None
        if not self.shares_within_nodes or self.info.signature.call not in racks.COLLECTIVES:
            return None
        nics = busy_nics(self.size, self.nodes, self.info.nics)
        nbytes_per_nic = -(-self.info.nbytes // nics)
        rule = self._look_up(self.nodes, nbytes_per_nic)
        if rule and rule.source is ChoiceSource.EXACT_RULE:
            return replace(rule, source=ChoiceSource.RULE_FOR_NODES, model=None)
        return rule

    @property
    def fitted_model(self) -> Model | None:
        """The table's cost model, if it was fitted at the call's level."""
        return self.table.model_for(self.nodes) if self.table else None

    def missing_rule(self) -> str | None:
        """Return a note if there is a table, and none of its rules applies."""
        if self.table is None or self.rule or self.rule_between_nodes:
            return None
        signature = self.info.signature
        return self.table.why_none(self.size, self.nodes, signature.dtype, signature.memory, self.path, signature.call)

    @property
    def _has_exact_rule(self) -> bool:
        return self.rule is not None and self.rule.source is ChoiceSource.EXACT_RULE

    def _look_up(self, size: int, nbytes: int) -> Choice | None:
        if self.table is None:
            return None
        signature = self.info.signature
        return self.table.choose(
            size, self.nodes, signature.dtype, nbytes, signature.memory, self.path, collective=signature.call
        )

    # --- what can run ---

    def require(self, name: str) -> None:
        """Raise `ArgumentError` if the ranks lack the memory that the requested algorithm `name` needs."""
        advice = "Choose another algorithm."
        if name == algorithms.ONE_KERNEL and (reason := _against_one_kernel(self.info, self.path)):
            raise ArgumentError(f"algorithm={name!r} cannot be used, because {reason}. {advice}")
        if is_shared(name) and (reason := self.sharing.hindrance):
            if self.path == HOST and self.is_allreduce:
                advice = (
                    "Allocate buffers with hpcdist.empty(shape, dtype, comm) on all ranks or choose another algorithm."
                )
            raise ArgumentError(f"algorithm={name!r} requires shared memory within a node, but {reason}. {advice}")

    def obstacle(self, choice: Choice) -> str | None:
        """Return why `choice` must give way to the next candidate, or None.

        Raises:
            ArgumentError: If a table selects a custom algorithm that is not allowed, or that fails its verification.
        """
        name = choice.algorithm
        if self.table and choice.source in ChoiceSource.RULES:
            if is_shared(name) or choice.source is ChoiceSource.RULE_FOR_NODES:
                return self._against_shared(name)
            if self.is_zero_copy and self.is_one_node and self.path == HOST:
                return "a table is measured on private arrays, and these are reduced without copies"
            if self.is_allreduce:
                require_runnable(self.table, name, self.info.topology)
        if name == LIBRARY:
            return _against_library(self.info)
        if name == NCCL:
            return why_unsupported_by_nccl(self.info.signature) or self.info.not_nccl
        if name == algorithms.ONE_KERNEL:
            return _against_one_kernel(self.info, self.path)
        return None

    def _against_shared(self, name: str) -> str | None:
        if self.sharing.hindrance:
            return f"it needs shared memory, but {self.sharing.hindrance}"
        _, _, outer = name.partition(":")
        if outer and not family_of(outer).traits & (Trait.FLAT | Trait.USES_RACKS):
            return f"{outer} cannot run between the nodes alone"
        if self.sharing.bounced:
            return None
        if not self.is_allreduce:
            return None if self.info.signature.call in ON_RAILS else "the arrays are in device memory"
        has_no_neighbors = self.nodes == self.size and self.path != PEER
        if has_no_neighbors and self.rule and is_shared(self.rule.algorithm):
            return NO_NEIGHBORS
        return None


def busy_nics(size: int, nodes: int, nics: int) -> int:
    """Return the number of NICs over which a node's ranks spread an array."""
    return max(1, min(nics, size // nodes))


def why_unsupported_by_mpi(signature: Signature) -> str | None:
    """Return why the MPI library cannot run a call, or None if it can. All ranks get the same answer."""
    if signature.memory != HOST and signature.call not in MPI_ON_DEVICE:
        return f"on device arrays, hpcdist uses it only for {', '.join(MPI_ON_DEVICE)}"
    if signature.codec:
        return "it cannot apply a codec"
    reduction = Reduction(signature.op, signature.dtype)
    if signature.call in REDUCING and (objection := FAMILIES[LIBRARY].objection(reduction)):
        return objection
    if signature.count > MPI_MAX_COUNT:
        return f"it takes at most {MPI_MAX_COUNT} elements"
    return None


def why_unsupported_by_nccl(signature: Signature) -> str | None:
    """Return why NCCL cannot run an all-reduce, or None if it can. All ranks get the same answer."""
    if signature.memory != "cuda":
        return "the arrays are not on NVIDIA GPUs"
    if signature.codec:
        return "it cannot apply a codec"
    return FAMILIES[NCCL].objection(Reduction(signature.op, signature.dtype))


def _against_library(info: CallInfo) -> str | None:
    """Return why the MPI library cannot run the call, or None if it can."""
    if info.tolerates_failures:
        return "a fault-tolerant job must be able to abandon a collective"
    if reason := why_unsupported_by_mpi(info.signature):
        return reason
    if reason := _against_device_pointers(info):
        return reason
    return info.not_library


def _against_device_pointers(info: CallInfo) -> str | None:
    """Return why the MPI library must not get the call's device arrays, or None if it may, or if there are none."""
    if not info.device:
        return None
    if info.signature.path not in (AUTO, AWARE):
        return f"it needs the path {AWARE}, and {info.signature.path} was requested"
    return paths.against_aware(info.device)


def _against_one_kernel(info: CallInfo, path: str) -> str | None:
    """Return why the all-reduce cannot run as one kernel per rank, or None if it can."""
    from hpcdist.kernels.allreduce import why_unsupported

    signature = info.signature
    if not info.device:
        return "the buffers are not on NVIDIA GPUs"
    if path != PEER:
        return paths.against_peer(info.device) or f"the data path is {path}"
    if signature.codec:
        return "a codec can only compress messages"
    if info.device.shared_gpu:
        return info.device.shared_gpu
    return why_unsupported(signature.op, signature.dtype, len(info.topology))


def _sharing(info: CallInfo, path: str, why_path: str) -> Sharing:
    """Decide how the ranks of a node can share memory: by accessing each other's arrays, by bounce buffers, or not.

    If both ways are possible, small arrays use bounce buffers, which are faster for them.
    """
    if info.signature.codec:
        return Sharing("a codec can only compress messages")
    is_real_topology = numbered(info.topology) == tuple(info.hosts)
    if info.device and algorithms.layered(info.hosts):
        hindrance = paths.against_peer_in_nodes(info.device) if is_real_topology else OTHER_NODES
        return Sharing(hindrance)
    if path == PEER:
        return Sharing(None)
    if path != HOST:
        return Sharing(f"the data path is {path}: {why_path}")
    no_banks = f"bounce buffers are unavailable: {info.not_bounced}"
    if info.signature.call != "allreduce":
        return Sharing(no_banks) if info.not_bounced else Sharing(None, bounced=True)
    if info.not_in_place is None and (info.not_bounced or info.nbytes > SMALL):
        return Sharing(None)
    remarks = []
    if info.not_in_place and info.has_shared_arrays:
        remarks.append(f"zero-copy is unavailable: {info.not_in_place}")
    if info.not_bounced is None:
        return Sharing(None, bounced=True, remark="; ".join(remarks))
    has_neighbors = len(set(info.hosts)) < len(info.hosts)
    if is_real_topology and has_neighbors:
        remarks.append(no_banks)
    return Sharing(f"{info.not_in_place}; and {no_banks}", remark="; ".join(remarks))


def _too_small(info: CallInfo) -> str | None:
    """Return why messages beat shared memory if the buffer is small and there is no C engine; otherwise None."""
    if info.signature.call != "allreduce" or is_shared(info.signature.algorithm):
        return None
    if info.device or info.nbytes >= LEAST_WITHOUT_FLAGS or info.compiled:
        return None
    return f"messages are faster for {format_bytes(info.nbytes)} without the compiled engine's barriers"
