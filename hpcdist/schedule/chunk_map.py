"""Mapping from the chunk indices of a schedule to element offsets in a rank's buffer."""

from __future__ import annotations

from dataclasses import dataclass

from hpcdist.schedule.ir import Schedule


@dataclass(frozen=True)
class ChunkMap:
    """The element offset of each chunk in a buffer of `count` elements, followed by an input of `input_count`.

    Chunks have near-equal sizes, unless `starts` gives the offset of each chunk of the buffer.
    """

    chunks: int
    count: int
    input_chunks: int = 0
    input_count: int = 0
    starts: tuple[int, ...] | None = None

    @classmethod
    def near_equal(cls, schedule: Schedule, count: int, input_count: int = 0) -> ChunkMap:
        """Split a buffer of `count` elements and an input of `input_count` evenly into the chunks of `schedule`."""
        return cls(schedule.chunks, count, schedule.input_chunks, input_count)

    def stretched(self, each: int) -> ChunkMap:
        """Return the map for an array with `each` elements per buffer element, and no separate input."""
        starts = tuple(each * self.start(chunk) for chunk in range(self.chunks))
        return ChunkMap(self.chunks, each * self.count, starts=starts)

    @property
    def length(self) -> int:
        """The number of elements in the buffer and the input together."""
        return self.count + self.input_count

    def start(self, chunk: int) -> int:
        """Return the element offset of `chunk`. The input is addressed as if it directly followed the buffer."""
        if self.starts and chunk < self.chunks:
            return self.starts[chunk]
        if chunk <= self.chunks:
            return self.count * chunk // self.chunks
        return self.count + self.input_count * (chunk - self.chunks) // self.input_chunks

    def elements(self, first: int, count: int) -> int:
        """Return the number of elements in `count` consecutive chunks, starting at chunk `first`."""
        return self.start(first + count) - self.start(first)


@dataclass(frozen=True)
class HeldChunks(ChunkMap):
    """A chunk map for a rank whose buffer and input store only some chunks of the whole array.

    Attributes:
        places: Local element offset of each chunk, input chunks last. Undefined for chunks that the rank does not hold.
        cuts: Offset of each chunk in the whole array, followed by the array's length.
    """

    places: tuple[int, ...] = ()
    cuts: tuple[int, ...] = ()

    def start(self, chunk: int) -> int:
        """Return the local element offset of a chunk that this rank holds."""
        return self.places[chunk]

    def elements(self, first: int, count: int) -> int:
        """Return the number of elements in `count` consecutive chunks from `first`, whichever rank holds them."""
        return self.cuts[first + count] - self.cuts[first]
