"""The MPI transport: persistent point-to-point requests on a private duplicate of the user's communicator."""

from __future__ import annotations

import ctypes
import os
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.device.accelerator import Accelerator, trim
from hpcdist.device.buffers import address_of, flat_bytes, is_read_only
from hpcdist.mpi.collective_errors import raise_together, waiting_for_all
from hpcdist.mpi.comm_cache import CommCache, ranks_in, world_ranks_of
from hpcdist.mpi.failures import revoke_with_parent, survives
from hpcdist.mpi.large_messages import as_bytes
from hpcdist.mpi.network import port_rates, uses_tcp
from hpcdist.mpi.out_of_band import OUT_OF_BAND, Peer
from hpcdist.mpi.quirks import create_pickle_locks, eager_limit, own_limit, own_link_rate, yields_when_idle
from hpcdist.mpi.world import guard, leader_of, node_of
from hpcdist.transport import EngineLibrary, PersistentRequest
from hpcdist.transport.members import Members, is_oversubscribed
from hpcdist.transport.mpi_requests import OpenSends, Receive, Send
from hpcdist.util import watchdog
from hpcdist.util.host.placement import Placement, numbered, placement, racks_of
from hpcdist.util.host.symbols import address_for
from hpcdist.util.launcher_variables import SUPERVISOR_PIPE
from hpcdist.util.recorder import RECORDER, SETTING_UP
from hpcdist.util.shutdown import restore_imports

progress_mpi: Callable[[], object] = MPI.COMM_SELF.Iprobe  # drives MPI progress for pending messages


class _RankInfo(NamedTuple):
    """The description of a rank that all ranks exchange when a transport is created.

    Attributes:
        leader: The first rank of its host.
        eager_limit: Its eager limit over TCP in bytes, or 0 if that does not apply.
        contact: The address of its out-of-band listener, if it has one.
        placement: The fields of its `Placement`.
        link_rate: The rate of its link for TCP in bytes/s, if that is known.
        ports: The rate of each RDMA port that its host uses.
        oversubscribed: Whether the ranks of its host share cores.
        problem: The error message if one of its settings is invalid, or None.
    """

    leader: int
    eager_limit: int
    contact: Peer | None
    placement: tuple
    link_rate: float | None
    ports: list[float | None]
    oversubscribed: bool
    problem: str | None


class MpiTransport(Members):
    """The transport of one communicator, with its topology and tag allocator.

    Set-up metadata is exchanged with pickle-based collectives. Payloads are sent as raw bytes.

    Attributes:
        peers: If the transport covers only some ranks of `comm`, the number in `comm` of each of its ranks.
        check_aborted: If set, waits call it often and back off. It raises an exception to abandon the wait.
    """

    has_messages = True
    peers: Sequence[int] | None = None
    check_aborted: Callable[[], object] | None = None

    def __init__(self, comm: MPI.Intracomm) -> None:
        comm = getattr(comm, "unwrapped", comm)  # set-up must not run through `hpcdist.wrap`
        self.comm = revoke_with_parent(comm.Dup(), comm)
        self._world_ranks = world_ranks_of(comm)
        self.rank = comm.rank
        self.size = comm.size
        self.node = node_of(self.comm)
        create_pickle_locks(self.comm)
        create_pickle_locks(self.node)
        self._discover_topology()
        self.on_free = []
        self.free_tags: list[int] = []
        # Device arrays that other ranks may have mapped. They must not be freed before all ranks are done with the tag.
        self.exported: dict[int, list[object]] = {}
        self.devices: dict[str, Accelerator] = {}  # of its plans, by identity
        self.lost_peer_data: dict[tuple[str, ...], str | None] = {}  # the result of `peer_access`, by the ranks' GPUs
        self.compiles_graphs: dict[tuple[str, str], bool] = {}  # by the data paths; see `run.gpu.check`
        self.dropped: set[int] = set()  # tags of plans that were garbage-collected on this rank
        self._open_sends: defaultdict[int, OpenSends] = defaultdict(OpenSends)  # by tag
        self._next_tag = 0
        tag_limit = int(MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) or 32767)  # Open MPI sets this on COMM_WORLD only
        self._last_tag = tag_limit // 2  # higher tags are reserved for acknowledgements

    def _discover_topology(self) -> None:
        """Learn all ranks' nodes, racks and link properties. Collective."""
        spans_nodes = self.node.size < self.size
        own = self._own_info(spans_nodes)
        self.oversubscribed = own.oversubscribed
        infos = [_RankInfo(*fields) for fields in self.exchange(tuple(own), "exchange their topology")]
        raise_together([info.problem for info in infos])

        OUT_OF_BAND.meet([info.contact for info in infos])
        # This avoids `supervisor.is_supervised`, whose module is slow to import and registers MPI_Finalize at exit.
        OUT_OF_BAND.tolerates_failures = survives() or SUPERVISOR_PIPE in os.environ
        self.eager_limit = eager_limit([info.eager_limit for info in infos]) if spans_nodes else None
        self.any_oversubscribed = any(info.oversubscribed for info in infos)

        leaders = [info.leader for info in infos]
        places = [Placement(*info.placement) for info in infos]
        host_parts = [place.part for place in places]
        self.domains = tuple(place.domains for place in places)
        self.topology = numbered(zip(leaders, host_parts, strict=True))
        self.racks = racks_of(self.topology, [place.rack for place in places])
        detected_nics = min(len(info.ports) for info in infos)
        if spans_nodes and detected_nics and uses_tcp(self.comm, leaders):
            detected_nics = 0
        rates = (info.ports[0] if detected_nics else info.link_rate for info in infos)
        self.link_rate = min(filter(None, rates), default=None)
        self.nics = min(detected_nics if place.nics is None else place.nics for place in places)
        if any(host_parts):  # the user has divided a host into several nodes
            self.node.Free()
            node: Any = self.comm.Split(self.topology[self.rank], self.rank)
            self.node = revoke_with_parent(node, self.comm)

    def _own_info(self, spans_nodes: bool) -> _RankInfo:
        """Inspect this rank's host, links and settings. Collective."""
        limit = own_limit() if spans_nodes else 0
        rate = own_link_rate() if spans_nodes else None
        ports: list[float | None] = port_rates(self.node) if spans_nodes else [None]
        affinities = self.node.allgather(os.sched_getaffinity(0))
        oversubscribed = is_oversubscribed(affinities, self.node.size) or yields_when_idle()
        contact = None
        place = Placement()
        problem = None
        try:
            contact = OUT_OF_BAND.peer(MPI.COMM_WORLD.rank)
            place = placement(self.node.rank, MPI.COMM_WORLD.rank)
        except ValueError as error:  # raising on this rank alone would leave the others waiting in the exchange
            problem = str(error)
        leader = leader_of(self.comm, self.node)
        return _RankInfo(leader, limit, contact, tuple(place), rate, ports, oversubscribed, problem)

    def send(self, memory: NDArray, peer: int, tag: int) -> PersistentRequest:
        """Create a persistent send. `memory` may be a device array if MPI is CUDA-aware."""
        memory, fill = _sendable(memory)
        with as_bytes(flat_bytes(memory)) as content:
            request = self.comm.Send_init(content, peer, tag)
            return Send(request, self._open_sends[tag], fill)

    def receive(self, memory: NDArray, peer: int, tag: int) -> PersistentRequest:
        """Create a persistent receive that checks the size of the message."""
        with as_bytes(flat_bytes(memory)) as content:
            request = self.comm.Recv_init(content, peer, tag)
            return Receive(request, self._open_sends[tag], memory.nbytes, peer)

    def send_keyed(self, key: NDArray, memory: NDArray, peer: int, tag: int) -> Send:
        """Create a persistent send of the identifying header `key` and the host array `memory`, as one message."""
        memory, fill = _sendable(memory)
        request = _keyed_request(self.comm.Send_init, key, memory, peer, tag)
        return Send(request, self._open_sends[tag], fill, keep=(key, memory))

    def receive_keyed(self, key: NDArray, memory: NDArray, peer: int, tag: int) -> Receive:
        """Create a persistent receive of an identifying header into `key` and of the payload into `memory`."""
        request = _keyed_request(self.comm.Recv_init, key, memory, peer, tag)
        return Receive(request, self._open_sends[tag], key.nbytes + memory.nbytes, peer, keep=(key, memory))

    def allgather(self, item: Any) -> list[Any]:
        """See `Members.allgather`."""
        return self.comm.allgather(item)

    def from_rank_0(self, item: Any, what: str) -> Any:
        """Broadcast the Python object `item` from rank 0. Collective.

        `what` describes the purpose for hang reports, which read "waits to <what>".
        """
        with watchdog.waiting(f"rank {self.rank} of {self.size} waits to {what}"):
            return self.comm.bcast(item)

    def any_on_node(self, flags: NDArray[np.int8]) -> NDArray[np.int8]:
        """See `Members.any_on_node`."""
        self.node.Allreduce(MPI.IN_PLACE, flags, MPI.MAX)
        return flags

    def ranks_of(self, other: Members) -> Sequence[int] | None:
        """See `Members.ranks_of`."""
        if other is self or not isinstance(other, MpiTransport):
            return super().ranks_of(other)
        ranks = ranks_in(self.comm, other.comm)
        return None if MPI.UNDEFINED in ranks else ranks

    def _recorded_ranks(self) -> Sequence[int]:
        return self._world_ranks or ranks_in(MPI.COMM_WORLD, self.comm)

    @property
    def watched_ranks(self) -> Sequence[int]:
        """See `Members.watched_ranks`."""
        return () if self.check_aborted else self._world_ranks

    @property
    def tolerates_failures(self) -> bool:
        """Whether ULFM is enabled."""
        return survives()

    def engine_arguments(self, tag: int) -> EngineLibrary | None:
        """See `Members.engine_arguments`."""
        library = native_library()
        comm = handle_word(self.comm)
        rank = self.comm.Get_rank()
        if library is None:
            return None
        return library._replace(comm=comm, rank=rank, tag=tag, unused_tag=self.answering(tag))

    def reference_arguments(self, tag: int) -> tuple:
        """See `Members.reference_arguments`."""
        return self.comm, tag, MPI.Status()

    def free_request(self, handle: int) -> None:
        """See `Members.free_request`."""
        request = MPI.Request.fromhandle(handle)
        if request and not MPI.Is_finalized():
            request.Free()

    def error_of(self, code: int) -> Exception:
        """See `Members.error_of`."""
        return MPI.Exception(code)

    @property
    def freed(self) -> bool:
        """Whether the user has freed the communicator."""
        return self.comm == MPI.COMM_NULL

    def free(self) -> None:
        """Release the transport and everything built on it, without waiting for other ranks."""
        super().free()
        for device in self.devices.values():
            trim(device)
        self.node.Free()
        self.comm.Free()

    def take_tag(self) -> int:
        """Allocate a tag that no open plan uses. All ranks must call this in the same order.

        Raises:
            RuntimeError: The MPI library's tags are exhausted.
        """
        if self.free_tags:
            return self.free_tags.pop()
        self._next_tag += 1
        if self._next_tag > self._last_tag:
            raise RuntimeError(
                f"{self._last_tag} plans are open on one communicator, which exhausts this MPI library's tags. "
                "Close unused plans with plan.close()."
            )
        return self._next_tag

    def return_tag(self, tag: int) -> None:
        """Release a tag for reuse, after all ranks have closed its plan."""
        self.free_tags.append(tag)
        self.exported.pop(tag, []).clear()

    def take_back(self, dropped: Sequence[Collection[int]]) -> None:
        """Reclaim the tags of plans that every rank has garbage-collected.

        `dropped` holds each rank's dropped tags. All ranks must call this with the same argument.
        """
        reclaimed = set(self.dropped).intersection(*dropped)
        self.dropped -= reclaimed
        self.exported = {tag: arrays for tag, arrays in self.exported.items() if tag not in reclaimed}
        self.free_tags[:0] = sorted(reclaimed)
        if self.shared_pool is not None:
            self.shared_pool.forget_bounce_buffers(reclaimed)

    def answering(self, tag: int) -> int:
        """Return the tag for acknowledgements of the messages with `tag`."""
        return self._last_tag + tag


def _keyed_request(
    create_request: Callable[..., MPI.Prequest], key: NDArray, memory: NDArray, peer: int, tag: int
) -> MPI.Prequest:
    """Create a persistent request that transfers two arrays as one message, without copying them."""
    addresses = [address_of(key), address_of(memory)]
    with as_bytes(memory) as (_, count, datatype):
        struct_type = MPI.Datatype.Create_struct([key.nbytes, count], addresses, [MPI.BYTE, datatype]).Commit()
    request = create_request([MPI.BOTTOM, 1, struct_type], peer, tag)
    struct_type.Free()
    return request


def _sendable(memory: NDArray) -> tuple[NDArray, Callable[[], object] | None]:
    """Return the array to send from, and the function that fills it before each send, if it needs one.

    Read-only memory is sent from a writable copy, because UCX registers send buffers with write access.
    """
    if not is_read_only(memory):
        return memory, None
    writable = np.empty(memory.nbytes, np.uint8)
    return writable, partial(np.copyto, writable, flat_bytes(memory))


@cache
def native_library() -> EngineLibrary | None:
    """Locate the C functions that mpi4py calls, or return None if one is missing."""
    names = "Isend", "Irecv", "Test", "Get_count", "Iprobe"
    addresses: dict[str, Any] = {name.lower(): address_for(MPI.__file__, f"MPI_{name}") for name in names}
    if not all(addresses.values()):
        return None
    return EngineLibrary(**addresses, has_int_handles=MPI._sizeof(MPI.Comm) == 4, byte=handle_word(MPI.BYTE))


def handle_word(mpi_object: Any) -> int:
    """Return an MPI object's handle as a signed word. MPICH's handles are C ints and can be negative."""
    return ctypes.c_ssize_t(MPI._handleof(mpi_object)).value


def _free_transport(transport: MpiTransport) -> None:
    if not MPI.Is_finalized():
        transport.free()


_TRANSPORTS = CommCache(_free_transport)


def transport_of(comm: MPI.Comm) -> MpiTransport:
    """Return the cached transport of a communicator. The first call is collective over `comm`."""
    restore_imports()
    if isinstance(comm, MPI.Comm) and (transport := _TRANSPORTS.lookup(comm)):
        return transport
    return _TRANSPORTS.store(comm, _create_transport(comm))


@RECORDER.spanning(SETTING_UP)
def _create_transport(comm: Any) -> MpiTransport:
    """Create the transport of a communicator. Collective over `comm`."""
    if isinstance(comm, MPI.Comm) and comm == MPI.COMM_NULL:
        raise ValueError("comm is MPI.COMM_NULL: this rank is not in the group and must not make the call.")
    if not isinstance(comm, MPI.Intracomm):
        raise TypeError(f"comm must be an mpi4py intracommunicator, not {type(comm).__name__}.")
    guard(comm)
    with waiting_for_all(comm, "use a communicator for the first time"):
        return MpiTransport(comm)
