"""What hosts are given to do: additions, and kernels of a given length."""

from __future__ import annotations

from numpy.typing import NDArray

from hpcdist import controller
from hpcdist.bench.harness.timed_kernels import Device
from hpcdist.bench.standalone import clients

DEVICE = Device()


@controller.sharded
def add(x: float, count: int = 1) -> float:
    """So many more."""
    return clients.add(x, count)


@controller.sharded(summed=True)
def add_all(x: NDArray, hosts: int) -> NDArray:
    """One more, by a sum over all hosts."""
    return (x + 1) / hosts


@controller.sharded(like=lambda x, *_: x)
def sleep(x: NDArray, seconds: float, *after: NDArray) -> NDArray:
    """Be busy for so long, once some other arrays are there."""
    DEVICE.compute(seconds)
    return x
