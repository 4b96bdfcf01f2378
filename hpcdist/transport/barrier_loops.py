"""Numba-compiled loops of the shared-memory flag barrier; see `barrier_flags` for the state layout.

Flags are stored with release ordering and loaded with acquire ordering. A rank that sees a flag therefore also sees all
earlier writes of its owner, even on weakly ordered CPUs such as Arm and POWER.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from llvmlite import ir
from numba import carray, types
from numpy.typing import NDArray

from hpcdist.kernels.native import inner, intrinsic, words_at
from hpcdist.transport.barrier_flags import AT, BEFORE_YIELD, FLAGS, GOAL, ME, SIZE


@inner
def job_at(address: int) -> NDArray[np.int64]:
    """Return a view of the barrier state array at `address`, up to and including the flag addresses."""
    size = carray(words_at(address), FLAGS)[SIZE]
    return carray(words_at(address), FLAGS + size)


@intrinsic
def _load(typing: Any, address: Any) -> Any:
    """Load the int64 at `address` with acquire ordering."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        pointer = builder.inttoptr(arguments[0], ir.IntType(64).as_pointer())
        return builder.load_atomic(pointer, "acquire", 8)

    return types.int64(types.int64), generate


@intrinsic
def _store(typing: Any, address: Any, value: Any) -> Any:
    """Store an int64 at `address` with release ordering."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        pointer = builder.inttoptr(arguments[0], ir.IntType(64).as_pointer())
        builder.store_atomic(arguments[1], pointer, "release", 8)
        return context.get_dummy_value()

    return types.void(types.int64, types.int64), generate


_yield = types.ExternalFunction("sched_yield", types.int32())


@inner
def set_goal(job: NDArray) -> None:
    """Store in the barrier state `job` the counter value that all ranks must reach next: this rank's value plus 1."""
    job[GOAL] = _load(job[FLAGS + job[ME]]) + 1


@inner
def raise_flag(job: NDArray) -> None:
    """Enter the barrier by incrementing this rank's counter. All other ranks' counters must reach the new value."""
    set_goal(job)
    job[AT] = 0
    _store(job[FLAGS + job[ME]], job[GOAL])


@inner
def all_there(job: NDArray, looks: int) -> bool:
    """Return whether all ranks have reached the barrier with state `job`, giving up after `looks` failed polls."""
    at, polls = job[AT], 0
    while at < job[SIZE]:
        if _load(job[FLAGS + at]) >= job[GOAL]:
            at += 1
            continue
        polls += 1
        if polls >= looks:
            job[AT] = at
            return False
        if polls > job[BEFORE_YIELD]:
            _yield()
    job[AT] = at
    return True


def begin(address: int) -> None:
    """Enter the barrier whose state array is at `address`."""
    raise_flag(job_at(address))


def is_over(address: int, looks: int) -> int:
    """Poll the barrier whose state array is at `address` up to `looks` times, and return whether it is complete."""
    return all_there(job_at(address), looks)
