"""Report what "auto" would choose for ranks that are only described, as `predict` and `sweep` do with --explain."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from hpcdist.collectives.agree.call_info import CallInfo
from hpcdist.collectives.agree.signature import Signature
from hpcdist.collectives.choose.choice import Choice, ChoiceSource
from hpcdist.collectives.choose.decide import decide_in
from hpcdist.collectives.choose.situation import Sharing, Situation
from hpcdist.device.paths import AUTO, HOST, PEER, STAGED, PathSupport
from hpcdist.kernels.reduce import HOST_DTYPES

if TYPE_CHECKING:
    from hpcdist.collectives.choose.table import Selection


def resolve(
    selection: Selection | None,
    size: int,
    topology: Sequence[int],
    dtype: str,
    nbytes: int,
    memory: str = HOST,
    path: str = HOST,
    bounced: bool = False,
    nics: int = 1,
    link_rate: float | None = None,
    collective: str = "allreduce",
    one_partner: bool = False,
    is_call: bool = False,
) -> Choice:
    """Choose a plan's algorithm for "auto". Ranks with the same table and arguments get the same result.

    Args:
        selection: The selection table, or None to use the default cost model.
        size: Number of ranks.
        topology: Node number of each rank.
        dtype: Name of the element type.
        nbytes: Buffer size in bytes.
        memory: "host", or the kind of device that holds the buffer.
        path: Data path: "host", or for GPU buffers "staged", "aware" or "peer".
        bounced: Whether the algorithm "shared" is available for the buffer.
        nics: The number of NICs of a node.
        link_rate: The rate of the links between nodes in bytes/s, if it is known.
        collective: The name of the collective.
        one_partner: Whether to leave out the algorithms with several partners per step.
        is_call: Whether to choose for a blocking call on host arrays instead, whose same-call check can carry data.

    Returns:
        The algorithm, the segment size and the reason for the choice.

    Raises:
        ArgumentError: If the table selects a FILE.py:FUNCTION algorithm that the user has not allowed, or a custom
            algorithm that fails its verification.
    """
    count = -(-nbytes // HOST_DTYPES[dtype].itemsize)
    signature = Signature(collective, count, dtype, "sum", AUTO, memory=memory)
    device = None
    if path != HOST:
        device = PathSupport(
            len(set(topology)), unshareable=None, unopened=None, aware=path != STAGED, source="assumed", is_tested=True
        )
    sharing = Sharing("none is available")
    if bounced or path == PEER:
        sharing = Sharing(None, bounced=path == HOST)
    nodes = topology or range(size)
    info = CallInfo(
        signature, nodes, nodes, compiled=True, device=device, nics=nics, not_nccl=None, link_rate=link_rate
    )
    situation = Situation(replace(info, one_partner=one_partner, serves_smaller=is_call), selection, path, "", sharing)
    decision = decide_in(situation)
    segment = None
    if situation.rule and decision.source in ChoiceSource.RULES:
        segment = situation.rule.segment_nbytes
    return Choice(decision.signature.algorithm, segment, decision.why, decision.source)
