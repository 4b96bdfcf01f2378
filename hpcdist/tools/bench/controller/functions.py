"""Workloads for the controller benchmarks, additions and fixed-duration kernels, and the measurement of their rate."""

from __future__ import annotations

import time
from collections.abc import Callable

from numpy.typing import NDArray

from hpcdist import controller
from hpcdist.tools.bench.harness.timed_kernels import Device
from hpcdist.tools.bench.standalone import clients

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


def rate(call: Callable[[int], object], computations: int, seconds: float) -> float:
    """Return the computations per second, measured over about `seconds`.

    `call(n)` must run `n` calls and wait for them; each call performs `computations` computations.
    """
    call(1)  # warm-up: sends the programs to the hosts
    count, took = 1, 0.0
    while took < seconds / 2:
        began = time.perf_counter()
        call(count)
        took = time.perf_counter() - began
        done, count = count, max(2 * count, min(100 * count, int(count * seconds / took)))
    return done * computations / took
