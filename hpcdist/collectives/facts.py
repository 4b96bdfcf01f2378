"""The former name of `call_info`, for the modules that still import it."""

from hpcdist.collectives.call_info import (
    FAULT_TOLERANT_JOB,
    NO_FLAGS,
    Places,
    Table,
    agreed_on_engine,
    engine_here,
    gather,
    gpu_for_messages,
    is_shared,
    places_of,
)
from hpcdist.collectives.call_info import CallInfo as Facts

__all__ = [
    "FAULT_TOLERANT_JOB",
    "NO_FLAGS",
    "Facts",
    "Places",
    "Table",
    "agreed_on_engine",
    "engine_here",
    "gather",
    "gpu_for_messages",
    "is_shared",
    "places_of",
]
