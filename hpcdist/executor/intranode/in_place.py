"""Zero-copy access to the shared-memory arrays of the other ranks on a node.

Barriers use compiled flag polling if all ranks have Numba, and MPI messages otherwise.
HPCDIST_COMPILED=0 disables compiled code, and HPCDIST_COMPILED=1 requires it.
"""

from __future__ import annotations

from collections.abc import Sequence

from numpy.typing import NDArray

from hpcdist.device.buffers import address_of
from hpcdist.executor.bind import Peers
from hpcdist.executor.compiled import ADVANCE
from hpcdist.executor.intranode.bounce_job import RUN
from hpcdist.kernels.jit import compiled_or_none
from hpcdist.kernels.machine_code import code_of
from hpcdist.mpi.collective_errors import raise_together
from hpcdist.schedule.program import Memory
from hpcdist.transport import barrier_flags
from hpcdist.transport.barrier import Barrier, FlagBarrier, MessageBarrier
from hpcdist.transport.mpi import MpiTransport, give_mpi_a_turn
from hpcdist.transport.shared_memory import pool_of, views


def compiled_on_all(transport: MpiTransport) -> bool:
    """Return whether Numba-compiled code is available and enabled on all ranks. The first call is collective.

    Raises:
        AgreedError: On all ranks, if HPCDIST_COMPILED is invalid or cannot be satisfied on some rank.
    """
    if transport.compiled is None:
        agree_on_compiled(transport, transport.exchange(compiled_here(transport), "agree on using Numba"))
    return bool(transport.compiled)


def compiled_here(transport: MpiTransport) -> tuple[bool, str | None]:
    """Return (whether this rank can use Numba-compiled code, an error message about HPCDIST_COMPILED or None).

    If the ranks have already exchanged their answers, return whether all of them can use it.
    """
    if transport.compiled is not None:
        return transport.compiled, None
    here, problem = compiled_or_none(_load)
    return here is not None, problem


def agree_on_compiled(transport: MpiTransport, answers: Sequence[tuple[bool, str | None]]) -> None:
    """Record in `transport` whether all ranks can use Numba-compiled code, given each rank's (usable, error) answer.

    Raises:
        AgreedError: If any rank reported an error.
    """
    raise_together([problem for _, problem in answers])
    transport.compiled = all(here for here, _ in answers)


def _load() -> bool:
    """Load the Numba-compiled executor loops now, so that a failure is known before the ranks agree to use them."""
    for function in (ADVANCE, RUN):
        code_of(*function)
    return True


def peers_in_place(
    transport: MpiTransport, ranks: Sequence[int], tag: int, result: NDArray, source: NDArray | None
) -> Peers:
    """Return views of the shared arrays of the ranks on this node, with a factory for their barriers.

    The first call on a communicator is collective.

    Args:
        transport: Transport of all ranks.
        ranks: Ranks on this node, including this rank.
        tag: Message tag of the plan.
        result: This rank's output: an array from `hpcdist.empty`, or a slice of one. All ranks must pass the same
            slice of the same allocation.
        source: This rank's input, if the program also reads the other ranks' inputs.
    """
    compiled, home = compiled_on_all(transport), pool_of(transport)
    results = views(transport, result, ranks)
    inputs: list[NDArray] | list[None] = [None] * len(ranks)
    if source is not None:
        inputs = views(transport, source, ranks)
    flag = home.flag(tag)

    def barrier(what: str) -> Barrier:
        if compiled:
            flags = [*map(address_of, views(transport, flag, ranks))]
            return FlagBarrier(
                barrier_flags.job(ranks.index(transport.rank), flags, transport.crowded), ranks, what, give_mpi_a_turn
            )
        return MessageBarrier(transport, ranks, tag, what)

    memories = {rank: Memory(*both) for rank, both in zip(ranks, zip(results, inputs, strict=True), strict=True)}
    return Peers(memories, barrier, keep=(result, source, flag))
