"""Exchange all ranks' arguments and capabilities when a collective is set up, before its algorithm is chosen."""

from __future__ import annotations

import logging
import os
import pickle
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from hpcdist import algorithms
from hpcdist.algorithms.table import family_of
from hpcdist.collectives.signature import Signature, compare, signature_of
from hpcdist.device import Accelerator, accelerator_of, current_gpu, paths
from hpcdist.device.paths import AUTO, PEER
from hpcdist.errors import ArgumentError
from hpcdist.executor.host.executor import load_engine
from hpcdist.mpi.collective_errors import format_rank_messages, on_all, raise_together
from hpcdist.schedule.hierarchy import Domains, Hierarchy, hierarchy_of
from hpcdist.transport.members import Members
from hpcdist.transport.shared_memory import Place, place_of, why_not_shared
from hpcdist.tuning.auto import load_selection
from hpcdist.tuning.choice import LIBRARY, NCCL
from hpcdist.util.placement import numbered

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdist.device import cuda_aware
    from hpcdist.device.local import GpuAssignment
    from hpcdist.transport.mpi import MpiTransport
    from hpcdist.tuning.table import Selection

Table: TypeAlias = "Selection | str | os.PathLike[str] | None"
Places = tuple[Place | None, Place | None]  # locations in `empty` arrays of the output and of a separate input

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

    @property
    def hierarchy(self) -> Hierarchy:
        """The levels of `topology`."""
        return hierarchy_of(tuple(self.topology), self.domains, self.nics, self.racks)

    @property
    def nbytes(self) -> int:
        """Size in bytes of the data that is reduced; see `Signature.nbytes`."""
        return self.signature.nbytes


@dataclass(frozen=True)
class _RankInfo:
    """One rank's arguments, errors and capabilities, which are all-gathered when a collective is set up."""

    signature: Signature
    problem: str | None = None
    compiled: tuple[bool, str | None] = (False, None)
    places: Places | None = None
    unshareable: str | None = None
    aware: cuda_aware.Awareness | None = None
    table: Selection | None = None
    no_table: str | None = None
    dropped: frozenset[int] = frozenset()
    gpu: GpuAssignment | None = None


def is_shared(algorithm: object) -> bool:
    """Return whether `algorithm` is "shared" or "shared:OUTER", which access other ranks' memory directly."""
    return family_of(algorithm).name == algorithms.SHARED


def without_order(algorithm: Any, size: int) -> Any:
    """Return "auto" for "reproducible" on one or two ranks, which can add in only one order, and else `algorithm`."""
    return AUTO if size <= 2 and algorithm == algorithms.REPRODUCIBLE else algorithm


def engine_here(transport: Members) -> tuple[bool, str | None]:
    """Return whether this rank can use the C engine, and an error message about HPCDIST_COMPILED or None."""
    module, error = load_engine(transport)
    return module is not None, error


def agreed_on_engine(answers: Sequence[tuple[bool, str | None]]) -> bool:
    """Return whether all ranks can use the C engine, given each one's `engine_here`.

    Raises:
        AgreedError: If HPCDIST_COMPILED is invalid or cannot be satisfied on some rank.
    """
    raise_together([error for _, error in answers])
    return all(has_engine for has_engine, _ in answers)


def places_of(call: str, algorithm: object, buffer: Any, out: Any) -> Places | None:
    """Return where this rank's (result, separate input) arrays lie in shared memory.

    An entry is None for an array that is absent or not shared. Return None instead of a pair if this collective,
    algorithm or memory kind cannot use shared host memory.
    """
    if call != "allreduce" or not (algorithm == AUTO or is_shared(algorithm)) or accelerator_of(buffer):
        return None
    return (place_of(buffer), None) if out is None else (place_of(out), place_of(buffer))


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
    places = (
        None if problem else places_of(signature.call, without_order(signature.algorithm, transport.size), buffer, out)
    )
    own = _local_info(transport, signature, problem, places, device, (buffer, out), table)
    unpickle = cache(pickle.loads)  # most ranks send the same bytes
    answers: list[_RankInfo] = [*map(unpickle, transport.exchange(pickle.dumps(own), f"agree on {signature.call}"))]
    raise_together([answer.problem for answer in answers], ArgumentError)
    compare([answer.signature for answer in answers])
    transport.take_back([answer.dropped for answer in answers])
    if answers[0].no_table:
        raise ArgumentError(answers[0].no_table)
    compiled = agreed_on_engine([answer.compiled for answer in answers])
    topology = transport.topology if signature.topology is None else signature.topology
    alike = len({(answer.places, answer.unshareable) for answer in answers}) == 1
    is_real, not_in_place, not_bounced = numbered(topology) == transport.topology, None, None
    if device is None:
        not_in_place = _not_in_place(transport, buffer if out is None else out, answers, topology)
        not_bounced = why_not_bounced(transport, compiled) if is_real else OTHER_NODES
    if transport.tolerates_failures:
        not_in_place = not_in_place or FAULT_TOLERANT_JOB
        not_bounced = FAULT_TOLERANT_JOB
    from hpcdist.collectives.library import why_no_plan  # starts MPI, which blocking calls do not need

    info = CallInfo(
        signature,
        topology,
        transport.topology,
        transport.eager_limit,
        compiled,
        not_in_place,
        not_bounced,
        _path_support(transport, device, buffer, out, answers) if device else None,
        why_no_plan(transport),
        transport.domains if is_real else None,
        transport.nics,
        racks=transport.racks if is_real else None,
        link_rate=transport.link_rate,
        tolerates_failures=transport.tolerates_failures,
        has_shared_arrays=any(answer.places and answer.places[0] for answer in answers),
    )
    selection, gpus = answers[0].table, [answer.gpu for answer in answers if answer.gpu]
    if gpus and (signature.algorithm == NCCL or (selection and selection.names(NCCL))):  # loading NCCL takes time
        from hpcdist.collectives.nccl import why_no_nccl

        info = replace(info, not_nccl=why_no_nccl(transport, gpus))
    if device and (signature.algorithm == LIBRARY or (selection and selection.names(LIBRARY))):
        from hpcdist.collectives.device_library import why_no_device_plan

        info = replace(info, not_library=why_no_device_plan(transport))
    return info, selection, alike


def _local_info(
    transport: MpiTransport,
    signature: Signature,
    problem: str | None,
    places: Places | None,
    device: Accelerator | None,
    arrays: tuple[Any, Any],
    table: Table,
) -> _RankInfo:
    """Collect this rank's arguments, errors and capabilities, to be all-gathered when a collective is set up."""
    dropped = frozenset(transport.dropped)
    if problem:
        return _RankInfo(signature, problem, dropped=dropped)
    compiled = (False, None) if device else engine_here(transport)
    unshareable = aware = selection = no_table = None
    if device is not None:
        unshareable = next(filter(None, (device.unshareable(array) for array in arrays if accelerator_of(array))), None)
        try:
            aware = _awareness(transport)
        except ValueError as error:
            problem = str(error)
    if transport.rank == 0 and signature.algorithm == AUTO:
        try:
            selection = load_selection(table)
        except (OSError, TypeError, ValueError) as error:
            no_table = f"the selection table cannot be used: {error}"
    gpu = _gpu_of(device) if device else None
    return _RankInfo(signature, problem, compiled, places, unshareable, aware, selection, no_table, dropped, gpu)


def _not_in_place(
    transport: MpiTransport, result: Any, answers: Sequence[_RankInfo], topology: Sequence[int]
) -> str | None:
    """Return why the ranks cannot access each other's arrays directly, or None if they can."""
    known = [answer.places for answer in answers if answer.places is not None]
    if not known:
        return "this call does not support shared memory"
    results, inputs = zip(*known, strict=True)
    if any(results) and len(set(inputs)) > 1:
        return "the ranks' inputs are neither the same slice of one hpcdist.empty array nor all ordinary arrays"
    return why_not_shared(transport, result, results, topology)


def why_not_bounced(transport: Members, compiled: bool) -> str | None:
    """Return why bounce buffers cannot be used, or None if they can. `compiled` is true if all ranks have C code."""
    if transport.tolerates_failures:
        return FAULT_TOLERANT_JOB
    if len(set(transport.topology)) == transport.size:
        return NO_NEIGHBORS
    return None if compiled else NO_FLAGS


# --- device memory ---


def _gpu_of(device: Accelerator) -> GpuAssignment | None:
    from hpcdist.device.cuda import CudaAccelerator
    from hpcdist.device.local import gpu_assignment

    return gpu_assignment(device) if isinstance(device, CudaAccelerator) else None


def _awareness(transport: MpiTransport) -> cuda_aware.Awareness | None:
    """Return whether MPI is known to be CUDA-aware, on the first rank of each node; None on other ranks.

    Only one rank per node checks, because the check may read a file. Invalid settings raise `ValueError`.
    """
    if transport.node.rank:
        return None
    from hpcdist.device import cuda_aware
    from hpcdist.mpi.library import libraries

    return cuda_aware.known(next(iter(libraries()), ""), os.environ)


def _path_support(
    transport: MpiTransport, device: Accelerator, buffer: NDArray, out: NDArray | None, answers: Sequence[_RankInfo]
) -> paths.PathSupport:
    """Determine which GPU transfer methods all ranks can use, such as peer access or CUDA-aware MPI. Collective."""
    from hpcdist.collectives.peer_access import Obstacles, find_obstacles
    from hpcdist.device import cuda_aware
    from hpcdist.device.local import needlessly_shared

    nodes = len(set(transport.topology))
    unshareable, obstacles = format_rank_messages([answer.unshareable for answer in answers]) or None, Obstacles()
    path, algorithm = answers[0].signature.path, answers[0].signature.algorithm
    if nodes == 1:
        is_tested = path in (AUTO, PEER)
    else:
        is_tested = nodes < transport.size and (path == AUTO or is_shared(algorithm))
    if is_tested and not unshareable:
        obstacles = find_obstacles(transport, device, [buffer] if out is None else [out, buffer])
    gpus = [answer.gpu for answer in answers if answer.gpu]
    if transport.rank == 0 and gpus and (warning := needlessly_shared(transport.topology, gpus)):
        _warn_once(warning)
    aware = cuda_aware.least(answer.aware for answer in answers if answer.aware)
    tested = obstacles.no_peer_access, is_tested, obstacles.shared_gpu, obstacles.loses_data
    return paths.PathSupport(nodes, unshareable, obstacles.unopened, aware.aware, aware.source, *tested)


def gpu_for_messages(comm: MPI.Intracomm, path: str = AUTO) -> Accelerator | None:
    """Return the current GPU if all ranks may pass its memory to MPI and `path` allows that, or else None. Collective.

    This is for point-to-point messages, which have no peer path.
    """
    from hpcdist.transport.mpi import transport_of

    path = paths.asked_for(path)
    if not all(comm.allgather(path in (AUTO, paths.AWARE) and "cupy" in sys.modules)):
        return None
    transport = transport_of(comm)
    from hpcdist.device import cuda_aware

    known = transport.exchange(on_all(transport.comm, partial(_awareness, transport)), "ask whether MPI is CUDA-aware")
    if not cuda_aware.least(filter(None, known)).aware:
        return None
    trial = on_all(transport.comm, lambda: current_gpu().empty(1, np.float32))
    info = gather(transport, signature_of("bcast", trial, "sum", "tree", path=path), None, trial, None, None)[0]
    return None if not info.device or paths.against_aware(info.device) else accelerator_of(trial)


@cache
def _warn_once(message: str) -> None:
    logging.getLogger(__name__).warning(message)
