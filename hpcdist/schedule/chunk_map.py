"""Mapping from the chunk indices of a schedule to element offsets in a rank's buffer."""

from __future__ import annotations

from dataclasses import dataclass, field

from hpcdist.schedule.ir import Schedule


@dataclass(frozen=True)
class ChunkMap:
    """The element offset at which each chunk of a schedule starts in a rank's buffer of `count` elements.

    Collectives such as all-to-all also have a separate input array, of `input_count` elements. Its chunks are addressed
    as if it followed the buffer.

    Chunks have near-equal sizes, unless `starts` gives the offset of each chunk of the buffer, and `input_starts` of
    each chunk of the input.
    """

    chunks: int
    count: int
    input_chunks: int = 0
    input_count: int = 0
    starts: tuple[int, ...] | None = None
    input_starts: tuple[int, ...] | None = field(default=None, kw_only=True)

    @classmethod
    def near_equal(cls, schedule: Schedule, count: int, input_count: int = 0) -> ChunkMap:
        """Split a buffer of `count` elements evenly into the chunks of `schedule`.

        `input_count` is the length of the separate input array, if the collective has one (as all-to-all does).
        """
        return cls(schedule.chunks, count, schedule.input_chunks, input_count)

    def stretched(self, each: int) -> ChunkMap:
        """Return a chunk map with all offsets multiplied by `each`, for an array that is `each` times as long.

        The result covers only the result buffer, not a separate input array.
        """
        starts = tuple(each * self.start(chunk) for chunk in range(self.chunks))
        return ChunkMap(self.chunks, each * self.count, starts=starts)

    @property
    def length(self) -> int:
        """The number of elements in the result buffer plus those in the separate input array, if there is one."""
        return self.count + self.input_count

    def start(self, chunk: int) -> int:
        """Return the element offset of `chunk`. A separate input array is addressed as if it followed the buffer."""
        if self.starts and chunk < self.chunks:
            return self.starts[chunk]
        if self.input_starts and chunk >= self.chunks:
            return self.count + self.input_starts[chunk - self.chunks]
        if chunk <= self.chunks:
            return self.count * chunk // self.chunks
        return self.count + self.input_count * (chunk - self.chunks) // self.input_chunks

    def elements(self, first: int, count: int) -> int:
        """Return the number of elements in `count` consecutive chunks, starting at chunk `first`."""
        return self.start(first + count) - self.start(first)


@dataclass(frozen=True)
class HeldChunks(ChunkMap):
    """The chunk offsets of a rank that stores only some chunks of a distributed array.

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
