"""Parameters and state (the "job", an int64 array) of the compiled single-node all-reduce through bounce buffers.

The array is processed in pieces. Each rank copies a piece into its bounce buffer. After a barrier, each rank reduces
its part of the piece from all bounce buffers and writes the result to its own. After another barrier, each rank copies
out the other ranks' parts. These stages are pipelined: after one barrier, piece i - 1 is copied out, piece i is reduced
and piece i + 1 is copied in. A bounce buffer therefore has three rotating slots, and n pieces need n + 1 barriers. A
small array is a single piece, which every rank reduces in full after one barrier.

The slot of a piece is derived from the flags, which count barriers across all runs, so runs can follow back to back.

Data for other ranks can be written with streaming (non-temporal) stores. Between distant cores, reading a line that is
modified in the other core's cache is much slower than reading memory; between nearby cores it is faster. The distance
is unknown, and a hypervisor can change it. So in every `EVERY` pieces a few are timed with each kind of store,
excluding waits, and the faster kind is used for the rest. Each rank decides independently.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from hpcdist.device.buffers import address_of
from hpcdist.executor.intranode.bounce_layout import SMALL, length_of, pieces_of
from hpcdist.kernels.in_order import Reduction
from hpcdist.kernels.machine_code import code_of
from hpcdist.transport import barrier_flags
from hpcdist.transport.barrier_flags import OWN, REDUCE, ROW

# Field indices of a job. The addresses of the bounce buffers follow those of the flags.
PASSED, PIECES, LENGTH, NBYTES, ITEMSIZE, SOURCE, TARGET, WHOLE = range(OWN, OWN + 8)
# Pieces in earlier runs; six trial times (see `bounce_loops._record_trial`); a timespec for clock_gettime.
BEFORE, COST, TIME = OWN + 8, OWN + 9, OWN + 15
COPY, STREAM = OWN + 17, OWN + 18  # addresses of functions of `kernels.copy_loops`

# Pieces between trials: AT_FIRST for a plan's first EVERY pieces, then EVERY. Primes spread the trials over a run.
EVERY, AT_FIRST = 1021, 127
BEGIN, ADVANCE, RUN = (("executor.intranode.bounce_loops", name) for name in ("begin", "advance", "run"))  # functions
PENDING, DONE = range(2)  # return codes


def reduction(dtype: np.dtype, size: int, op: str, one_pass: bool = False) -> Reduction:
    """Create the kernel that reduces one array from each of `size` ranks. The array addresses are filled in later."""
    return Reduction(dtype, [0] * size, [0], 0, op, size if op == "avg" else 1, one_pass)


def job(
    me: int,
    flags: Sequence[int],
    slots: Sequence[int],
    work: Reduction,
    source: NDArray,
    target: NDArray,
    crowded: bool,
) -> NDArray[np.int64]:
    """Build the int64 array of parameters and state for the compiled bounce-buffer all-reduce on rank `me`.

    Args:
        me: This rank.
        flags: Address of each rank's barrier flag.
        slots: Address of the data area in each rank's bounce buffer.
        work: Reduction kernel, from `reduction`.
        source: Input array.
        target: Output array.
        crowded: Whether ranks share cores. If so, a waiting rank yields its core after every poll.
    """
    fields = barrier_flags.job(me, flags, crowded, slots)
    fields[[REDUCE, ROW]] = work.code, work.row
    fields[[COPY, STREAM]] = [code_of("kernels.copy_loops", name).address for name in ("copy", "stream")]
    fields[[SOURCE, TARGET]] = address_of(source), address_of(target)
    fields[[NBYTES, ITEMSIZE]] = source.nbytes, source.itemsize
    length = length_of(source.nbytes)
    fields[[LENGTH, PIECES]] = length, pieces_of(source.nbytes)
    fields[WHOLE] = source.nbytes <= SMALL
    return fields


def awaited(job: NDArray[np.int64]) -> str:
    """Describe, for hang reports, the stage that another rank must reach before the all-reduce `job` can continue."""
    passed, pieces = job[PASSED], job[PIECES]
    return f"reached piece {passed + 1} of {pieces}" if passed < pieces else "reduced its part of the last piece"
