"""All-reduce with a shadow rank, which contributes nothing but receives the result.

A rank that receives all gradients and applies all optimizer steps holds the training state, so it can write checkpoints
while the other ranks continue. Each of the p workers sends it one reduced chunk, nbytes / p extra bytes.

Source: A. Bhardwaj et al., "Checkmate: Zero-Overhead Model Checkpointing via Network Gradient Replication", NSDI 2026.

Compared with the authors' code (model-labelled): the ranks send the extra copy, and not the switch.
"""

from __future__ import annotations

import numpy as np

from hpcdist.schedule.algebra import merge_steps, relabel
from hpcdist.schedule.ir import Contract, Rows, Schedule, Step


def shadowed(scatter_reduce: Schedule, all_gather: Schedule) -> Schedule:
    """Build an all-reduce over p ranks that also sends the result to an extra rank p, which contributes nothing.

    `scatter_reduce` and `all_gather` are the schedules of the two phases on p ranks.

    The transfers to rank p are spread evenly over the all-gather steps.

    Steps: as many as the two phases, and at least 1. Bytes sent per rank: nbytes / p more than in the two phases.
    """
    workers, chunks = scatter_reduce.size, scatter_reduce.chunks
    size, owner = workers + 1, scatter_reduce.contract.owner
    first, second = (relabel(phase, range(workers), size).steps for phase in (scatter_reduce, all_gather))
    turns = max(1, len(second))
    chunks_by_step = [np.flatnonzero(np.arange(chunks) % turns == turn) for turn in range(turns)]
    to_shadow = [Step.of(Rows.of(owner[chunk_ids], workers, chunk_ids, reduce=False)) for chunk_ids in chunks_by_step]
    have = np.ones((size, chunks), bool)
    give = have & (np.arange(size) < workers)[:, np.newaxis]
    steps = (*first, *merge_steps([second, to_shadow]))
    return Schedule("shadowed", size, chunks, steps, Contract("switched", holders=(give, have)))


def refusal_of_shadowed(algorithm: object) -> str | None:
    """Return the error message for a sum over all ranks if `algorithm`, a name or a schedule, is this one."""
    if str(getattr(algorithm, "name", algorithm)).partition(":")[0] != "shadowed":
        return None
    return (
        "the algorithm shadowed leaves the last rank out of each sum. Use another, such as ring, or "
        "`hpcdist train --shadow`, which gives the last rank no samples"
    )
