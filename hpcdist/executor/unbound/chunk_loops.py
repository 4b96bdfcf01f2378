"""Numba-compiled computation of the chunk offsets of the running call."""

from __future__ import annotations

from hpcdist.executor.unbound.state import ELEMENTS
from hpcdist.kernels.native import inner, words_at


@inner
def chunk_start(address: int, starts: int, chunk: int, chunks: int) -> int:
    """Return the element offset of `chunk`. `starts` is SOURCE_STARTS or TARGET_STARTS, for the state at `address`."""
    state = words_at(address)
    if state[starts]:
        return words_at(state[starts])[chunk]
    return state[ELEMENTS] * chunk // chunks
