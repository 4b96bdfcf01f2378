"""Find results that are slower than the cost model predicts, and suggest a likely cause."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from hpcdist.sweep.record import Record, grouped, labels, segment_name
from hpcdist.util.sizes import format_bytes

SLOW = 1.5  # results above this ratio of measured to predicted time are reported
SLOWER = 0.75  # a link is slow below this fraction of the healthy rate


def ratio(record: Record) -> float | None:
    """Return the median time divided by the predicted time, or None if the prediction is missing or zero."""
    return record.time_us_p50 / record.predicted_us if record.predicted_us else None


def slow(record: Record) -> bool:
    """Return whether a result is much slower than the cost model predicts: by more than the factor `SLOW`."""
    return (ratio(record) or 0.0) > SLOW


def cause(record: Record, machine: dict[str, Any], model: dict[str, float | None]) -> str:
    """Return a short text with the likely reason why `record` is slower than the cost model predicts."""
    predicted, excess = record.predicted_us or 0.0, record.time_us_p50 - (record.predicted_us or 0.0)
    if machine["oversubscribed"]:
        most, cores = max(machine["ranks_per_node"]), machine["cores_per_host"]
        return f"{most} ranks share {cores} cores, so messages wait for the OS scheduler"
    if record.time_us_min <= SLOW * predicted:
        return "interference from other work; the fastest sample matches the prediction"
    alpha, beta = (model[name] or 0.0 for name in ("alpha", "beta"))
    pieces = (record.sent_bytes or 0.0) / record.segment_nbytes if record.segment_nbytes else 0.0
    if pieces * alpha * 1e6 > excess / 2:
        segment = segment_name(record.segment_nbytes)
        return f"per-message overhead of {segment} segments; try a larger --segment-bytes"
    if beta * (record.sent_bytes or 0.0) * 1e6 < predicted / 2:
        return "per-step overhead of posting messages and waiting for the slowest rank"
    return "lower bandwidth than fitted (cache misses, or contention for a link or memory)"


def flags(records: Iterable[Record], machine: dict[str, Any], model: dict[str, float | None]) -> Iterator[str]:
    """Yield "#" lines for a sweep's output that list the results that are slower than predicted, with likely causes."""
    records = list(records)
    names = labels(records)
    for why, affected in grouped(filter(slow, records), lambda r: cause(r, machine, model)).items():
        groups = grouped(affected, lambda r: (names[r.algorithm, r.segment_nbytes], r.dtype, r.op))
        for (name, dtype, op), group in groups.items():
            yield f"# slower than predicted: {name}, {_sizes(group)} {dtype} {op}: {_ratios(group)}"
        yield f"#   likely cause: {why}"


def _sizes(group: Sequence[Record]) -> str:
    sizes = sorted({record.nbytes for record in group})
    return " to ".join(format_bytes(size) for size in dict.fromkeys((sizes[0], sizes[-1])))


def _ratios(group: Sequence[Record]) -> str:
    ratios = [f"{found:.1f}" for found in sorted(ratio(record) or 0.0 for record in group)]
    return "x" + " to x".join(dict.fromkeys((ratios[0], ratios[-1])))
