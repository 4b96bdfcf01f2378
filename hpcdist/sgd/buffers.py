"""Allocate the buffers of a step's all-reduces, in shared memory where the algorithm can use it.

`hpcdist train` keeps its gradients in zero-copy arrays, except with `--codec`, `--pp`, `--ep`, `--device cuda` or
`--survive`, with `--shard-optimizer` on several nodes, or if a selection table chooses a message-based algorithm.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import DTypeLike

from hpcdist.collectives.agree.call_info import is_shared
from hpcdist.collectives.agree.signature import signature_of
from hpcdist.collectives.call import calls
from hpcdist.collectives.choose.auto import ENVIRONMENT
from hpcdist.collectives.choose.choice import ChoiceSource
from hpcdist.collectives.choose.decide import decide_together
from hpcdist.collectives.plan.capabilities import gather
from hpcdist.device.host import CPU
from hpcdist.device.kinds import Device
from hpcdist.device.paths import AUTO
from hpcdist.errors import AgreedError
from hpcdist.mpi.failures import survives
from hpcdist.sgd.reduction.buckets import Bucket
from hpcdist.transport.mpi import transport_of
from hpcdist.transport.shared_memory import pool_of


def uses_shared_memory(comm: MPI.Intracomm, device: Device, algorithm: str) -> bool:
    """Return whether shared host memory was asked for, or `auto` may choose it. Collective."""
    is_wanted = is_shared(algorithm) or (algorithm == AUTO and comm.size > 1)
    return bool(comm.bcast(is_wanted and device.kind == CPU and not survives()))


def table_selects_messages(
    comm: MPI.Intracomm, buckets: Sequence[Bucket], dtype: DTypeLike, selection: str = ""
) -> bool:
    """Return whether rank 0's table takes a bucket out of shared memory, so that gradients stay private. Collective."""
    has_table = comm.bcast(bool(selection or os.environ.get(ENVIRONMENT)))
    if not has_table:
        return False
    transport = transport_of(comm)
    private = np.empty(0, dtype)
    signature = signature_of("allreduce", private, "sum", AUTO)
    info, table, _ = gather(transport, signature, None, private, None, selection or None)
    # On one node, only a measurement on these very ranks is worth the copies.
    is_one_node = len(set(transport.topology)) == 1
    trusted_sources = ChoiceSource.EXACT_RULE if is_one_node else ChoiceSource.RULES
    for count in sorted({bucket.stop - bucket.start for bucket in buckets}):
        decision = decide_together(transport, replace(info, signature=replace(signature, count=count)), table)
        if decision.source in trusted_sources and not is_shared(decision.signature.algorithm):
            return True
    return False


def allocate_buffers(
    comm: MPI.Intracomm, device: Device, wanted: Sequence[tuple[int, DTypeLike]], shared: bool, required: bool
) -> tuple[list[Any], str]:
    """Allocate flat all-reduce buffers. Collective over `comm`.

    Args:
        comm: The training ranks.
        device: This rank's compute device.
        wanted: The (element count, dtype) of each buffer.
        shared: Whether to try shared memory.
        required: Whether it is an error if that fails.

    Returns:
        The buffers, and a message for the user if they are in private memory although `shared` is true.

    Raises:
        AgreedError: On all ranks, if shared memory is required and not enough is available.
    """
    note = ""
    if shared:
        try:
            return _in_shared_memory(comm, wanted), ""
        except AgreedError as error:
            if required:
                raise
            note = f"gradients are not reduced in shared memory: {error}"
        calls.release(comm)  # free the partial allocation; inside `except`, the traceback still references it
    buffers: list[Any] = [device.empty(count, dtype) for count, dtype in wanted]
    if device.kind != CPU:
        for buffer in buffers:
            buffer[...] = 0  # the padding between layers is reduced, but never written
    return buffers, note


def _in_shared_memory(comm: MPI.Intracomm, wanted: Sequence[tuple[int, DTypeLike]]) -> list[Any]:
    arrays = [calls.empty(count, dtype, comm) for count, dtype in wanted]
    pool_of(transport_of(comm)).flag(0)  # allocates the page that will hold the plans' flags
    return arrays
