"""Synthetic records for the tests of sweep output."""

import numpy as np

from hpcdist.sweep.record import Record, bandwidths, statistics


def record(algorithm="ring", nbytes=1048576, placement="in_place", us=100.0, **fields):
    """Return a record for 8 ranks with a median time of `us` microseconds."""
    algbw, busbw = bandwidths(nbytes, us * 1e-6, fields.get("ranks", 8))
    made = {
        "algorithm": algorithm,
        "nbytes": nbytes,
        "count": nbytes // 4,
        "dtype": "float32",
        "op": "sum",
        "placement": placement,
        "ranks": 8,
        "nodes": 2,
        "segment_nbytes": 65536,
        "timing": "pipelined",
        "samples": 5,
        "rounds": "2026-01-01T00:00:00.1+00:00",
        "iterations": 20,
        **statistics(np.array([us * 1e-6])),
        "algbw": algbw,
        "busbw": busbw,
        "sent_bytes": 1.75 * nbytes,
        "sent_bytes_max": 1.75 * nbytes,
        "predicted_us": 90.0,
        "wrong": 0,
        "library": "Open MPI v5.0.0",
        "host": "n1",
        "command": "hpcdist sweep --max-bytes 4MiB",
    }
    return Record(**{**made, **fields})


def pair(algorithm="ring", nbytes=1048576, us=(100.0, 100.0), **fields):
    """Return an out-of-place record and an in-place record."""
    return [
        record(algorithm, nbytes, placement, time, **fields)
        for placement, time in zip(("out_of_place", "in_place"), us, strict=True)
    ]
