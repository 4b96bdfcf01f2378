"""Test whether the ranks of a node can use each other's device memory.

Behind an IOMMU or PCIe ACS, CUDA can map a peer's memory without an error and then drop the data. Real values must
therefore have crossed between each pair of ranks before the peer path is used.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.device.accelerator import Accelerator, DeviceArray, trim
from hpcdist.device.ipc_handles import AlreadyMappedError, NoPeerAccessError, Share
from hpcdist.device.local import first_shared_gpu
from hpcdist.device.shared_streams import shared_streams
from hpcdist.mpi.collective_errors import Failure, format_rank_messages, on_all

if TYPE_CHECKING:
    from hpcdist.transport.mpi import MpiTransport

PROBE_VALUES = 64  # random values for each pair of ranks
LARGEST = 1 << 23  # the sum of two smaller integers is exact in float32


class Obstacles(NamedTuple):
    """The reasons against the peer path; see `PathSupport`."""

    unopened: str | None = None
    no_peer_access: str | None = None
    shared_gpu: str | None = None
    loses_data: bool = False


def find_obstacles(transport: MpiTransport, device: Accelerator, arrays: Sequence[DeviceArray]) -> Obstacles:
    """Map the `arrays` of the node's ranks, and test with data if the GPUs are new to the communicator. Collective."""
    shares = None
    share_problem = None
    try:
        shares = [device.share(array) for array in arrays]
    except Exception as error:
        share_problem = f"its memory cannot be shared: {error}"
    answers = transport.exchange((device.identity, shares), "share their buffers")
    devices, shares_by_rank = zip(*answers, strict=True)

    open_problem, access_problem = _open_peer_arrays(transport, device, arrays, shares_by_rank)
    answers = transport.exchange((share_problem or open_problem, access_problem), "open each other's buffers")
    open_problems, access_problems = zip(*answers, strict=True)
    obstacles = Obstacles(unopened=_summary(open_problems), no_peer_access=_summary(access_problems))
    if any(obstacles) or transport.size == 1:
        return obstacles

    if devices not in transport.lost_peer_data:
        try:
            transport.lost_peer_data[devices] = _probe_with_data(transport, device)
        except AlreadyMappedError as error:
            return Obstacles(no_peer_access=str(error))
        trim(device, is_requested=False)
    data_loss = transport.lost_peer_data[devices]
    shared_gpu = first_shared_gpu(transport.topology, devices)
    return Obstacles(unopened=data_loss, shared_gpu=shared_gpu, loses_data=data_loss is not None)


def neighbors(transport: MpiTransport) -> list[int]:
    """Return the ranks of this rank's node, including itself."""
    return [rank for rank, node in enumerate(transport.topology) if node == transport.topology[transport.rank]]


def map_on_node(transport: MpiTransport, device: Accelerator, arrays: Sequence[DeviceArray]) -> list[DeviceArray]:
    """Map the allocations of the `arrays` of the node's ranks, for as long as the result lives. Collective."""
    own = {share.allocation: share for share in map(device.share, arrays)}
    by_rank = transport.exchange([*own.values()], "share their memory")
    shares = [share for rank in neighbors(transport) for share in by_rank[rank]]
    return on_all(transport.comm, lambda: [device.opened(share, np.uint8) for share in shares])


def _summary(problems: Sequence[str | None]) -> str | None:
    """Join the problems of all ranks into one message, or return None if no rank has one."""
    return format_rank_messages(problems) or None


def _open_peer_arrays(
    transport: MpiTransport,
    device: Accelerator,
    arrays: Sequence[DeviceArray],
    shares_by_rank: Sequence[Sequence[Share] | None],
) -> tuple[str | None, str | None]:
    """Map the node's other ranks' `arrays`. Return the first failure to open one, and the first lack of peer access."""
    open_problem = None
    access_problem = None
    for peer in neighbors(transport):
        shares = shares_by_rank[peer]
        if peer == transport.rank or shares is None:
            continue
        try:
            for share in shares:
                device.opened(share, arrays[0].dtype)
        except NoPeerAccessError as error:
            access_problem = access_problem or str(error)
        except Exception as error:
            open_problem = open_problem or f"cannot open the memory of rank {peer}: {error}"
    return open_problem, access_problem


def _probe_with_data(transport: MpiTransport, device: Accelerator) -> str | None:
    """Return which ranks' data does not arrive, or None. Collective.

    Each rank has a table: its random values, a row for each peer to write into, and a row for its copy of each peer's.
    """
    node_ranks = neighbors(transport)
    local_rank = node_ranks.index(transport.rank)
    table = np.zeros((1 + 2 * len(node_ranks), PROBE_VALUES), np.float32)
    table[0] = np.random.default_rng().integers(1, LARGEST, PROBE_VALUES)

    share = None
    problem = None
    try:
        device_table = device.put(table.ravel())
        share = device.share(device_table)
    except Exception as error:
        problem = f"cannot test peer access: {error}"
    answers = transport.exchange((table[0], share), "test peer access")
    node_answers = [answers[rank] for rank in node_ranks]
    values, shares = zip(*node_answers, strict=True)

    try:
        if all(shares):
            _access_peer_tables(device, device_table, shares, local_rank)
    except Exception as error:
        problem = Failure.of(error, f"cannot test peer access: {error}")
    # This exchange is also the barrier after which all peers have written to this rank's table.
    problems = transport.exchange(problem, "write to each other's memory")
    failure = _summary(problems)
    if Failure.joined("", problems).stems_from(AlreadyMappedError):  # it says nothing about the GPUs
        raise AlreadyMappedError(failure)
    if failure:
        return failure

    result = device.get(device_table).reshape(-1, PROBE_VALUES)
    wrong_peers = _wrong_peers(result, values, local_rank)
    data_loss = None
    if wrong_peers:
        rank = node_ranks[wrong_peers[0]]
        data_loss = f"data to or from the GPU of rank {rank} is lost; check the IOMMU and PCIe ACS"
    return _summary(transport.exchange(data_loss, "check each other's data"))


def _access_peer_tables(device: Accelerator, own_table: DeviceArray, shares: Sequence[Share], local_rank: int) -> None:
    """Use each peer's memory as the executors do: a kernel reads and writes it, and a copy reads it."""

    def row(table: DeviceArray, number: int) -> DeviceArray:
        return table[number * PROBE_VALUES : (number + 1) * PROBE_VALUES]

    first_sum_row = 1
    first_copy_row = 1 + len(shares)
    stream = shared_streams(device).peer
    tables = {peer: device.opened(share, np.float32) for peer, share in enumerate(shares) if peer != local_rank}
    for peer, peer_table in tables.items():
        stream.combine("sum", [row(peer_table, first_sum_row + local_rank)], [row(peer_table, 0), row(own_table, 0)])
        stream.copy(row(own_table, first_copy_row + peer), row(peer_table, 0))
    stream.record().wait()


def _wrong_peers(table: NDArray, values: Sequence[NDArray], local_rank: int) -> list[int]:
    """Return the local ranks whose sum or copy in this rank's `table` does not match the `values` that MPI carried."""
    sums, copies = table[1:].reshape(2, len(values), PROBE_VALUES)
    expected_sums = values[local_rank] + np.array(values)
    is_right = ((sums == expected_sums) & (copies == values)).all(axis=1)
    return [peer for peer in range(len(values)) if peer != local_rank and not is_right[peer]]
