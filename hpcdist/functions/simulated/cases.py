"""The calls on which `hpcdist verify` tries a function: their lengths, their values and the places of their ranks."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

LONG_TOTAL = 1 << 21  # elements of all ranks' long buffers; on any rank count, a chunk exceeds usual eager limits
MOST_TOTAL = 52_000_000  # the same for a length that the code names: 64 MiB on each of 3 ranks
MEDIUM = 1 << 9, 1 << 12, 1 << 15  # elements, for functions that choose by size
EVERY_LENGTH = range(1, 101)  # for bounds of chunks that are rounded wrongly only now and then
BEYOND_16_BITS = 70_001  # elements, for functions that send the indices of sparse values
LEAST_NAMED = 16  # a smaller number in the code is no length


class Kind(Enum):
    """The kinds of case that a report tells apart."""

    DIVIDED = "lengths that the ranks divide"
    UNDIVIDED = "lengths that the ranks do not divide"
    SHORT = "fewer elements than ranks"
    LONG = "long buffers"
    OTHER = "some other lengths"
    REPEATED = "repeated calls"
    VALUES = "some values"
    NODES = "several nodes"
    ARRAYS = "another type of array"


class Values(Enum):
    """The kinds of values in the buffers."""

    USUAL = ""
    TINY = "tiny values"
    HUGE = "huge values"
    MIXED = "both tiny and huge values"
    SPARSE = "mostly zeros"
    ONE_SPARSE = "mostly zeros on one rank"
    RARE = "hardly any values but zeros"
    ZEROS = "only zeros"
    CANCELLING = "values that add up to zero"
    EQUAL = "the same positive whole numbers on all ranks"
    DRIFTING = "almost the values of the previous call"

    @property
    def exponents(self) -> tuple[int, ...]:
        """Those of the powers of two by which the elements are multiplied in turn, if any."""
        return {Values.TINY: (-40,), Values.HUGE: (40,), Values.MIXED: (-20, 0, 20)}.get(self, ())


class Setting(NamedTuple):
    """The constants of a job: the node of each rank, and the type of the buffers."""

    nodes: tuple[int, ...]
    on_gpu: bool = False
    dtype: str = "float32"


class Case(NamedTuple):
    """Some `calls` with one length, which no barrier separates. A `seed` makes MPI's choices random."""

    setting: Setting
    length: int
    kind: Kind
    calls: int = 1
    values: Values = Values.USUAL
    seed: int | None = None

    @property
    def size(self) -> int:
        """The number of ranks."""
        return len(self.setting.nodes)

    def terms(self) -> Iterator[NDArray[np.float32]]:
        """Yield the ranks' buffers for each call, before `values.exponents` are applied."""
        for call in range(self.calls):
            terms = random_terms(self.size, self.length, 0 if self.values is Values.DRIFTING else call + self.calls - 1)
            if self.values is Values.DRIFTING:
                terms[:, self.length // 2 : -1] *= 1 + call**2 * 2.0**-17
            elif self.values is Values.SPARSE:
                terms[(abs(terms) < 1.8) | (np.arange(self.size) % 3 == call % 3)[:, None]] = 0
            elif self.values is Values.RARE:
                terms[:, :-1][abs(terms[:, :-1]) < (1.999 if call else 2)] = 0
            elif self.values is Values.ONE_SPARSE:
                terms[-call % self.size, 1:-1] = 0
            elif self.values is Values.ZEROS:
                terms[:] = 0
            elif self.values is Values.CANCELLING:
                terms = terms.round() - terms[:, ::-1].round()
            elif self.values is Values.EQUAL:
                terms[:] = abs(terms[0]).round()
            yield terms


def random_terms(ranks: int, length: int, seed: int = 0) -> NDArray[np.float32]:
    """Return each rank's buffer. The magnitudes are from 1 to 2, so that no term can vanish in the rounding."""
    bits = np.random.default_rng([ranks, length, seed]).integers(1 << 32, size=(ranks, length), dtype=np.uint32)
    bits &= 0x807F_FFFF  # a random sign and mantissa
    bits |= 0x3F80_0000
    return bits.view(np.float32)


def even_length(size: int, least: int) -> int:
    """Return a length from `least` on that the ranks divide, and if it is not too long, their power of two as well."""
    unit = math.lcm(size, 1 << (size.bit_length() - 1))
    unit = unit if unit * size <= 2 * LONG_TOTAL else 4 * size
    return unit * math.ceil(least / unit)


def short_cases(setting: Setting) -> Iterator[Case]:
    """Yield the cases that every rank count gets. The first has the length that the most functions can take."""
    size = len(setting.nodes)
    even = even_length(size, 64)
    yield from (Case(setting, length, Kind.DIVIDED) for length in (even, 3 * size))
    if size > 1:
        yield from (Case(setting, length, Kind.UNDIVIDED) for length in (even + size - 1, size + 1))
        yield from (Case(setting, length, Kind.SHORT) for length in sorted({size - 1, 1}))


def named_lengths(numbers: Iterable[int], size: int) -> list[int]:
    """Return the lengths at and above the code's `numbers`, as elements or bytes of a buffer or of a rank's chunk."""
    limits = {
        number * ranks // unit for number in numbers if number >= LEAST_NAMED for ranks in (1, size) for unit in (1, 4)
    }
    uneven = {limit + more for limit in limits if not limit % size for more in (-1, 1)}  # the chunks lie on both sides
    exact = {limit for limit in limits | uneven if limit * size <= LONG_TOTAL}
    return sorted(exact | {limit + size + 1 for limit in limits if limit * size <= MOST_TOTAL})


def placements(size: int) -> list[tuple[int, ...]]:
    """Return ways to put the ranks on several nodes: in halves, in pairs, in turns, unevenly and one each."""
    rules = (lambda r: 2 * r // size), (lambda r: r // 2), (lambda r: r % 2), (lambda r: min(r, 1)), int
    return [*filter(any, dict.fromkeys(tuple(map(rule, range(size))) for rule in rules))]


def thorough_sizes(sizes: Sequence[int]) -> list[int]:
    """Return the few rank counts that get the costly cases: the smallest ones, of which the first is no power of 2."""
    several = [size for size in sizes if size > 1] or [1]
    return sorted(several[:5], key=lambda size: size.bit_count() == 1)
