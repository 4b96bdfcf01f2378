"""Memory that holds no numbers, but the origin of each element: whose input it is, and how it was sent and added.

Its addresses lie outside of every process. So an array of any length costs nothing, and code that reads or writes the
values behind the tracer's back ends the simulation with a segmentation fault, instead of escaping notice.
"""

from __future__ import annotations

import itertools
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, NoReturn

import numpy as np
from numpy.typing import NDArray

from hpcdist.functions.places import place_in
from hpcdist.functions.simulated.buffers import Region, Scattered
from hpcdist.functions.simulated.world import give_no_verdict

NOWHERE = 3 << 55  # an address above the user space of x86-64 and POWER, and in the kernel's half on Arm
MOST_SLICES = 1 << 14  # of one array
ZERO = "is zero"

_NUMBERS = itertools.count()


@dataclass(eq=False, slots=True)
class Message:
    """A send with `length` elements of data. Their first slice begins at the position `start` of the buffer."""

    src: int
    place: str
    start: int
    length: int
    dst: int = -1
    step: int = 0


@dataclass(eq=False, slots=True)
class Value:
    """What `rank` holds of one element: its input, the sum of two `operands`, or one operand that `message` brought.

    Attributes:
        order: A hash that is equal for values with the same terms in the same order of additions.
        call: The earliest call of the function whose input it holds.
        number: Rises with the time of its creation.
    """

    rank: int
    order: int
    call: int
    place: str = ""
    operands: tuple[Value, ...] = ()
    message: Message | None = None
    number: int = field(default_factory=_NUMBERS.__next__)


class Run(NamedTuple):
    """Consecutive elements with one `value`, which belong at `position` of the buffer and after it.

    A text in place of a value is a predicate that says what they hold instead. `zeroed` means that 0.0 was added.
    """

    length: int
    position: int
    value: Value | str
    zeroed: bool = False

    def part(self, skipped: int, length: int) -> Run:
        """Return `length` elements after the first `skipped`."""
        return Run(length, self.position + skipped, self.value, self.zeroed)


def joined(runs: Iterable[Run]) -> list[Run]:
    """Return the same elements in as few runs as possible."""
    result: list[Run] = []
    for run in runs:
        last = result[-1] if result else None
        is_alike = last is not None and last[2:] == run[2:]
        if last and is_alike and (isinstance(run.value, str) or last.position + last.length == run.position):
            result[-1] = last.part(0, last.length + run.length)
        elif run.length:
            result.append(run)
    return result


def aligned(first: Sequence[Run], second: Sequence[Run]) -> Iterator[tuple[Run, Run]]:
    """Yield the elements of two equally long arrays in pairs of equally long runs."""
    others = iter(second)
    other = Run(0, 0, ZERO)
    for run in first:
        while run.length:
            other = other if other.length else next(others)
            length = min(run.length, other.length)
            yield run.part(0, length), other.part(0, length)
            run = run.part(length, run.length - length)
            other = other.part(length, other.length - length)


class Memory:
    """An allocation of `dtype` that begins with the elements `runs`. `np.asarray` views it."""

    _next_address = NOWHERE

    def __init__(self, dtype: np.dtype, runs: Iterable[Run]) -> None:
        self.dtype = dtype
        self._runs = joined(runs)
        *self._starts, self._length = itertools.accumulate((run.length for run in self._runs), initial=0)
        self.address = Memory._next_address
        Memory._next_address += (self._length * dtype.itemsize | 63) + 1
        self.__array_interface__ = {"shape": (self._length,), "typestr": dtype.str, "data": (self.address, False)}

    def read(self, start: int, stop: int) -> list[Run]:
        """Return the elements from `start` to `stop`."""
        runs = []
        for index in range(bisect_right(self._starts, start) - 1, bisect_left(self._starts, stop)):
            run = self._runs[index]
            skipped = max(0, start - self._starts[index])
            runs.append(run.part(skipped, min(run.length, stop - self._starts[index]) - skipped))
        return runs

    def write(self, start: int, runs: Sequence[Run]) -> None:
        """Replace the elements from `start` on."""
        stop = start + sum(run.length for run in runs)
        first = max(0, bisect_left(self._starts, start) - 1)
        end = bisect_right(self._starts, stop)
        begin = self._starts[first]
        after = self.read(stop, self._starts[end] if end < len(self._starts) else self._length)
        self._runs[first:end] = runs = joined([*self.read(begin, start), *runs, *after])
        self._starts[first:end] = itertools.accumulate((run.length for run in runs[:-1]), initial=begin)
        require_few(len(self._runs))


def refuse(what: str) -> NoReturn:
    """End the call, because the user's present line does `what`."""
    give_no_verdict(f"it {what} at {place_in(sys._getframe())}")


def refuse_collective(call: str) -> NoReturn:
    """End the call, because the user's present line passes the values to a collective."""
    give_no_verdict(f"the messages of its {call} at {place_in(sys._getframe())} are MPI's own; use sends and receives")


def require_few(slices: int) -> None:
    """End the call if an array or a message consists of too many slices."""
    if slices > MOST_SLICES:
        refuse(f"cuts an array into more than {MOST_SLICES:,} separate slices")


def memory_of(region: object) -> Memory | None:
    """Return the traced memory that an array or a `Scattered` views, or None."""
    owner = region.memory if isinstance(region, Scattered) else region
    while isinstance(owner, np.ndarray):
        owner = owner.base
    return owner if isinstance(owner, Memory) else None


def addresses_of(array: NDArray) -> NDArray[np.int64]:
    """Return the address of each element, in an array of the same shape."""
    addresses = np.array(array.ctypes.data, np.int64)
    for length, stride in zip(array.shape, array.strides, strict=True):
        addresses = np.add.outer(addresses, np.arange(length) * stride)
    return addresses


class Slices:
    """Some elements of `memory`, as pairs of start and stop."""

    def __init__(self, memory: Memory, starts: Iterable[int], nbytes: Iterable[int]) -> None:
        self.memory = memory
        self._ranges = []
        for address, size in zip(starts, nbytes, strict=True):
            start, offset = divmod(address - memory.address, memory.dtype.itemsize)
            if offset or size % memory.dtype.itemsize:
                refuse("cuts an element into bytes")
            if size:
                self._ranges.append((start, start + size // memory.dtype.itemsize))

    @classmethod
    def at(cls, memory: Memory, addresses: NDArray[np.int64], itemsize: int) -> Slices:
        """Return the items of `itemsize` bytes at `addresses`."""
        addresses = np.ravel(addresses)
        firsts = np.flatnonzero(np.diff(addresses, prepend=0) != itemsize)
        require_few(len(firsts))
        return cls(memory, addresses[firsts].tolist(), (np.diff(firsts, append=addresses.size) * itemsize).tolist())

    @classmethod
    def of(cls, region: Region) -> Slices:
        """Return the elements of a region of traced memory, in C order."""
        memory = memory_of(region)
        assert memory
        if isinstance(region, Scattered):
            return cls.at(memory, region.offsets + region.memory.ctypes.data, region.dtype.itemsize)
        if region.flags.c_contiguous:
            return cls(memory, [region.ctypes.data], [region.nbytes])
        return cls.at(memory, addresses_of(region), region.itemsize)

    def read(self) -> list[Run]:
        """Return their contents."""
        return [run for start, stop in self._ranges for run in self.memory.read(start, stop)]

    def write(self, runs: Sequence[Run]) -> None:
        """Replace their contents, or as many of the first ones as `runs` has."""
        targets = [Run(stop - start, start, ZERO) for start, stop in self._ranges]
        for run, target in aligned(runs, targets):
            self.memory.write(target.position, [run])


def snapshot(region: Region) -> NDArray:
    """Return a contiguous copy of a region of traced memory."""
    slices = Slices.of(region)
    return np.asarray(Memory(slices.memory.dtype, slices.read())).view(region.dtype)
