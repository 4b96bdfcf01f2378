"""The longest time of each size that `hpcdist analyze` calls normal."""

from __future__ import annotations

from collections.abc import Sequence

from hpcdist.simulate.step_costs import Prediction
from hpcdist.tools.analyze.logs.curve import BUCKETS, Curve

LEAST_SHARE = 0.75  # of the expected bandwidth, at the largest size and from `LARGE` bytes up
LARGE = 256 << 20
STEADY = 2 << 20  # bytes, below which a single time in place or of one cycle is often disturbed
# {least bytes: factor}: the errors of the model on published logs of healthy machines, rounded up.
NCCL_NETWORK = {64 << 20: 1.25, BUCKETS: 1.7, STEADY: 2.5, 0: 3.4}
NCCL_HOST = {BUCKETS: 1.25, 0: 1.5}
MPI = {1 << 20: 1 / LEAST_SHARE, 16 << 10: 2.0, 0: 2.5}


def limits(curve: Curve, expected: Sequence[Prediction], uses_network: bool, latency: float) -> list[float]:
    """Return the limit of each point in seconds. `latency` is the table's own latency over the expected one."""
    errors = MPI if not curve.nccl else NCCL_NETWORK if uses_network else NCCL_HOST
    seconds = []
    for point, each in zip(curve.points, expected, strict=True):
        nbytes = curve.nbytes(point)
        error = next(factor for least, factor in errors.items() if nbytes >= least)
        limit = error * (each.transfer + max(1.0, latency) * (each.seconds - each.transfer))
        is_large = nbytes >= LARGE or point == curve.points[-1]
        seconds.append(min(limit, each.seconds / LEAST_SHARE) if is_large else limit)
    return seconds
