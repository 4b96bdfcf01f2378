"""Sharded functions that the controller benchmarks run on hosts: additions and fixed-duration kernels."""

from __future__ import annotations

from numpy.typing import NDArray

from hpcdist import controller
from hpcdist.bench.harness.timed_kernels import Device
from hpcdist.bench.standalone import clients

DEVICE = Device()


@controller.sharded
def add(x: float, count: int = 1) -> float:
    """Increment `x` by one, `count` times."""
    return clients.add(x, count)


@controller.sharded(summed=True)
def add_all(x: NDArray, hosts: int) -> NDArray:
    """Increment `x` by one through an all-reduce: each host contributes `(x + 1) / hosts`."""
    return (x + 1) / hosts


@controller.sharded(like=lambda x, *_: x)
def sleep(x: NDArray, seconds: float, *after: NDArray) -> NDArray:
    """Simulate a kernel that takes `seconds` and return `x`. The arrays in `after` only add dependencies."""
    DEVICE.compute(seconds)
    return x
