"""Exchange all ranks' arguments and capabilities when a plan is set up, before its algorithm is chosen."""

from __future__ import annotations

import os
import pickle
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from hpcdist.collectives.agree.call_info import (
    FAULT_TOLERANT_JOB,
    OTHER_NODES,
    CallInfo,
    Places,
    is_shared,
    places_of,
    warn_once,
    why_not_bounced,
    without_order,
)
from hpcdist.collectives.agree.signature import Signature, compare, signature_of
from hpcdist.collectives.choose.auto import Table, load_selection
from hpcdist.collectives.choose.choice import LIBRARY, NCCL
from hpcdist.collectives.run.host.executor import agreed_on_engine, engine_here
from hpcdist.device import Accelerator, accelerator_of, current_gpu, paths
from hpcdist.device.accelerator import gpu_of_program
from hpcdist.device.ipc_handles import SEEN_BY_MPI, AlreadyMappedError
from hpcdist.device.paths import AUTO, PEER
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.mpi.collective_errors import Failure, format_rank_messages, on_all, plain_message, raise_together
from hpcdist.transport.shared_memory import why_not_shared
from hpcdist.util.host.placement import numbered

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.collectives.choose.table import Selection
    from hpcdist.device import cuda_aware
    from hpcdist.device.local import GpuAssignment
    from hpcdist.transport.mpi import MpiTransport


@dataclass(frozen=True)
class _RankInfo:
    """One rank's arguments, errors and capabilities, which are all-gathered when a collective is set up."""

    signature: Signature
    problem: str | None = None
    compiled: tuple[bool, str | None] = (False, None)
    places: Places | None = None
    unshareable: str | None = None  # why other processes cannot map this rank's device arrays
    aware: cuda_aware.Awareness | None = None
    table: Selection | None = None
    table_error: str | None = None
    dropped: frozenset[int] = frozenset()  # the tags that this rank no longer uses
    gpu: GpuAssignment | None = None
    copies_before_sums: bool = False
    stale_cache: str = ""

    @property
    def has_shared_result(self) -> bool:
        """Whether this rank's result buffer comes from `hpcdist.empty`."""
        if self.places is None:
            return False
        result, _ = self.places
        return result is not None


def gather(
    transport: MpiTransport,
    signature: Signature,
    problem: str | None,
    buffer: NDArray,
    out: NDArray | None,
    table: Table,
) -> tuple[CallInfo, Selection | None, bool]:
    """Exchange and validate the arguments and capabilities of all ranks.

    Collective. Takes one all-gather, and two more to test peer access to device memory.

    Args:
        transport: Transport of the participating ranks.
        signature: This rank's signature of the call.
        problem: Error message for this rank's arguments, or None if they are valid.
        buffer: Input array.
        out: Output array, or None for an in-place call.
        table: Selection table for algorithm="auto". Only rank 0's value is used.

    Returns:
        The inputs to algorithm selection, the loaded selection table, and whether the arrays have the same
        shared-memory locations on all ranks.

    Raises:
        ArgumentError: On all ranks, if any rank reports a problem or the signatures differ.
    """
    device = None if problem else accelerator_of(buffer)
    own_info = _local_info(transport, signature, problem, device, buffer, out, table)
    rank_infos = _exchange(transport, own_info)
    info = _combined(transport, signature, device, buffer, out, rank_infos)

    selection = rank_infos[0].table
    gpus = [rank_info.gpu for rank_info in rank_infos if rank_info.gpu]
    if gpus and _may_choose(NCCL, signature, selection):  # loading NCCL takes time
        from hpcdist.collectives.run.library.nccl import why_no_nccl

        info = replace(info, not_nccl=why_no_nccl(transport, gpus))
    if device and _may_choose(LIBRARY, signature, selection):
        from hpcdist.collectives.run.library.gpu import why_no_device_plan

        info = replace(info, not_library=why_no_device_plan(transport, signature.call))
    has_same_places = len({(rank_info.places, rank_info.unshareable) for rank_info in rank_infos}) == 1
    return info, selection, has_same_places


def _local_info(
    transport: MpiTransport,
    signature: Signature,
    problem: str | None,
    device: Accelerator | None,
    buffer: NDArray,
    out: NDArray | None,
    table: Table,
) -> _RankInfo:
    """Collect this rank's arguments, errors and capabilities, to be all-gathered when a collective is set up."""
    dropped = frozenset(transport.dropped)
    if problem:
        return _RankInfo(signature, problem, dropped=dropped)
    places = places_of(signature.call, without_order(signature.algorithm, transport.size), buffer, out)
    compiled = (False, None) if device else engine_here(transport)
    unshareable = aware = selection = table_error = None
    gpu = None
    stale = ""
    if device is not None:
        from hpcdist.device.driver import SYSTEM_MEMORY
        from hpcdist.device.local import gpu_assignment
        from hpcdist.device.ucx_cache import stale_cache

        gpu = gpu_assignment(device)
        unshareable = _why_unshareable(device, buffer, out)
        if unshareable and SYSTEM_MEMORY in unshareable:  # CUDA's copies would read it before the additions
            problem = f"a plan cannot use this array: {unshareable}, or use a blocking call"
        stale = stale_cache(device.number) if transport.size > 1 else ""
        try:
            aware = _awareness(transport)
        except ValueError as error:
            problem = str(error)
    if transport.rank == 0 and signature.algorithm == AUTO:
        try:
            selection = load_selection(table)
        except (OSError, TypeError, ValueError) as error:
            table_error = Failure.of(error, f"the selection table cannot be used: {error}")
    copies = os.environ.get(paths.PEER_SUM) == "copy"
    return _RankInfo(
        signature, problem, compiled, places, unshareable, aware, selection, table_error, dropped, gpu, copies, stale
    )


def _exchange(transport: MpiTransport, own_info: _RankInfo) -> list[_RankInfo]:
    """All-gather `own_info`, and raise `ArgumentError` on all ranks unless their calls are valid and equal."""
    pickles = transport.exchange(pickle.dumps(own_info), f"agree on {own_info.signature.call}")
    unpickle = cache(pickle.loads)  # most ranks send the same bytes
    rank_infos: list[_RankInfo] = list(map(unpickle, pickles))
    raise_together([rank_info.problem for rank_info in rank_infos], ArgumentError)
    compare([rank_info.signature for rank_info in rank_infos])
    transport.take_back([rank_info.dropped for rank_info in rank_infos])
    if table_error := rank_infos[0].table_error:
        raise ArgumentError(table_error)
    return rank_infos


def _combined(
    transport: MpiTransport,
    signature: Signature,
    device: Accelerator | None,
    buffer: NDArray,
    out: NDArray | None,
    rank_infos: Sequence[_RankInfo],
) -> CallInfo:
    """Return what all ranks together can use for the call. Collective for device arrays."""
    from hpcdist.collectives.run.library.host import why_no_plan  # starts MPI, which blocking calls do not need

    compiled = agreed_on_engine([rank_info.compiled for rank_info in rank_infos])
    topology = transport.topology if signature.topology is None else signature.topology
    is_real_topology = numbered(topology) == transport.topology
    not_in_place = not_bounced = path_support = None
    if device is None:
        result = buffer if out is None else out
        not_in_place = _not_in_place(transport, result, rank_infos, topology)
        not_bounced = why_not_bounced(transport, compiled) if is_real_topology else OTHER_NODES
    else:
        path_support = _path_support(transport, device, buffer, out, rank_infos)
    if transport.tolerates_failures:
        not_in_place = not_in_place or FAULT_TOLERANT_JOB
        not_bounced = FAULT_TOLERANT_JOB
    domains = racks = None
    if is_real_topology:
        domains = transport.domains
        racks = transport.racks
    return CallInfo(
        signature,
        topology,
        hosts=transport.topology,
        eager_limit=transport.eager_limit,
        compiled=compiled,
        not_in_place=not_in_place,
        not_bounced=not_bounced,
        device=path_support,
        not_library=why_no_plan(transport),
        domains=domains,
        nics=transport.nics,
        racks=racks,
        link_rate=transport.link_rate,
        tolerates_failures=transport.tolerates_failures,
        has_shared_arrays=any(rank_info.has_shared_result for rank_info in rank_infos),
    )


def _may_choose(algorithm: str, signature: Signature, selection: Selection | None) -> bool:
    """Return whether the caller or any rule of the table names `algorithm`."""
    return signature.algorithm == algorithm or (selection is not None and selection.names(algorithm))


def _not_in_place(
    transport: MpiTransport, result: Any, rank_infos: Sequence[_RankInfo], topology: Sequence[int]
) -> str | None:
    """Return why the ranks cannot access each other's arrays directly, or None if they can."""
    places = [rank_info.places for rank_info in rank_infos if rank_info.places is not None]
    if not places:
        return "this call does not support shared memory"
    results, inputs = zip(*places, strict=True)
    if any(results) and len(set(inputs)) > 1:
        return "the ranks' inputs are neither the same slice of one hpcdist.empty array nor all ordinary arrays"
    return why_not_shared(transport, result, results, topology)


# --- device memory ---


def _why_unshareable(device: Accelerator, *arrays: Any) -> str | None:
    """Return why other processes cannot map one of the device arrays among `arrays`, or None if they can."""
    for array in arrays:
        if accelerator_of(array) and (reason := device.unshareable(array)):
            return reason
    return None


def _awareness(transport: MpiTransport) -> cuda_aware.Awareness | None:
    """Return whether MPI is known to be CUDA-aware, on the first rank of each node; None on other ranks.

    Only one rank per node checks, because the check may read a file. Invalid settings raise `ValueError`.
    """
    if transport.node.rank:
        return None
    from hpcdist.device import cuda_aware
    from hpcdist.mpi.library import libraries

    return cuda_aware.known(next(iter(libraries()), ""), os.environ)


def _common_awareness(
    transport: MpiTransport, by_rank: Sequence[cuda_aware.Awareness | None], is_needed: bool
) -> cuda_aware.Awareness:
    """Combine the results of `_awareness`. If the answer `is_needed` and unknown, one rank probes. Collective."""
    from hpcdist.device import cuda_aware
    from hpcdist.mpi.library import probed_awareness

    awareness = cuda_aware.least(filter(None, by_rank))
    if awareness.aware is None and is_needed and transport.size > 1:
        return probed_awareness(transport.comm, root=by_rank.index(awareness))
    return awareness


def _path_support(
    transport: MpiTransport, device: Accelerator, buffer: NDArray, out: NDArray | None, rank_infos: Sequence[_RankInfo]
) -> paths.PathSupport:
    """Determine which GPU transfer methods all ranks can use, such as peer access or CUDA-aware MPI. Collective."""
    from hpcdist.collectives.run.gpu.peer_access import Obstacles, find_obstacles
    from hpcdist.device.local import needlessly_shared

    nodes = len(set(transport.topology))
    unshareable = format_rank_messages([rank_info.unshareable for rank_info in rank_infos]) or None
    signature = rank_infos[0].signature
    if nodes == 1:
        may_use_peers = signature.path in (AUTO, PEER)
    else:
        may_use_peers = nodes < transport.size and (signature.path == AUTO or is_shared(signature.algorithm))
    obstacles = Obstacles()
    if may_use_peers and not unshareable:
        arrays = [buffer] if out is None else [out, buffer]
        obstacles = find_obstacles(transport, device, arrays)
    gpus = [rank_info.gpu for rank_info in rank_infos if rank_info.gpu]
    if transport.rank == 0 and gpus and (warning := needlessly_shared(transport.topology, gpus)):
        warn_once(warning)
    needs_mpi = nodes > 1 or obstacles.no_peer_access or _may_choose(LIBRARY, signature, rank_infos[0].table)
    wants_aware = signature.path == paths.AWARE or (signature.path == AUTO and needs_mpi)
    is_needed = bool(gpus and wants_aware and not unshareable)
    awareness = _common_awareness(transport, [rank_info.aware for rank_info in rank_infos], is_needed)
    return paths.PathSupport(
        nodes,
        unshareable,
        unopened=obstacles.unopened,
        aware=awareness.aware,
        source=awareness.source,
        no_peer_access=obstacles.no_peer_access,
        is_tested=may_use_peers,
        shared_gpu=obstacles.shared_gpu,
        loses_data=obstacles.loses_data,
        copies_before_sums=any(rank_info.copies_before_sums for rank_info in rank_infos),
        stale_cache=max(rank_info.stale_cache for rank_info in rank_infos) or None,
    )


def without_peer_path(info: CallInfo, error: AgreedError) -> CallInfo:
    """Rule out the path "peer" if a plan has failed with `error` at an old mapping, or else raise it."""
    if not (info.device and Failure.of(error).stems_from(AlreadyMappedError)):
        raise error
    return replace(info, device=replace(info.device, no_peer_access=plain_message(error)))


def gpu_for_messages(comm: MPI.Intracomm, path: str = AUTO) -> Accelerator | None:
    """Return the current GPU if all ranks may pass its memory to MPI and `path` allows that, or else None. Collective.

    This is for point-to-point messages, which have no peer path.
    """
    from hpcdist.transport.mpi import transport_of

    path = paths.asked_for(path)
    is_possible_here = path in (AUTO, paths.AWARE) and "cupy" in sys.modules
    if not all(comm.allgather(is_possible_here)):
        return None
    transport = transport_of(comm)
    own_awareness = on_all(transport.comm, partial(_awareness, transport))
    answers = transport.exchange((own_awareness, gpu_of_program() is not None), "ask whether MPI is CUDA-aware")
    awarenesses, have_gpus = zip(*answers, strict=True)
    if not _common_awareness(transport, awarenesses, is_needed=any(have_gpus)).aware:
        return None
    trial = on_all(transport.comm, lambda: current_gpu().empty(1, np.float32))
    signature = signature_of("bcast", trial, "sum", "tree", path=path)
    info, _, _ = gather(transport, signature, problem=None, buffer=trial, out=None, table=None)
    if not info.device or paths.against_aware(info.device):
        return None
    SEEN_BY_MPI.add(current_gpu().identity)
    return accelerator_of(trial)


def warn_of_staged_messages(comm: MPI.Intracomm, path: str, what: str) -> None:
    """Log that `gpu_for_messages` has found no direct path for the device arrays `what`, unless none was wanted."""
    if comm.rank == 0 and comm.size > 1 and paths.asked_for(path) != paths.STAGED:
        from hpcdist.device.ucx_cache import stale_cache

        stale = stale_cache(current_gpu().number)
        reason = f"because {stale}" if stale else "for lack of a CUDA-aware MPI; run `hpcdist doctor`"
        warn_once(f"hpcdist: {what} are staged through host memory, {reason}")
