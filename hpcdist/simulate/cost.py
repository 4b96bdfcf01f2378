"""The alpha-beta-gamma cost model: count a schedule's steps, messages and bytes, and predict its time.

It is defined in `hpcdist.schedule.cost`, because "auto" chooses by it.
"""

from hpcdist.schedule.cost import (
    DEFAULT,
    FEW_TRANSFERS,
    MAX_TRANSFERS,
    SIEVE,
    Counts,
    Model,
    Traffic,
    count,
    predict,
    traffic,
)

__all__ = [
    "DEFAULT",
    "FEW_TRANSFERS",
    "MAX_TRANSFERS",
    "SIEVE",
    "Counts",
    "Model",
    "Traffic",
    "count",
    "predict",
    "traffic",
]
