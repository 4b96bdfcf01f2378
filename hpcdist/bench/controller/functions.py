"""Workloads for the controller benchmarks: additions and fixed-duration kernels that each allocated host runs."""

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
    """Return this host's share of `x + 1`. The controller sums the shares of all `hosts`, which increments `x`."""
    return (x + 1) / hosts


@controller.sharded(like=lambda x, *_: x)
def sleep(x: NDArray, seconds: float, *after: NDArray) -> NDArray:
    """Simulate a kernel that takes `seconds`, and return `x` unchanged.

    The arrays in `after` are not read. Passing them makes the call wait until they have been computed.
    """
    DEVICE.compute(seconds)
    return x
