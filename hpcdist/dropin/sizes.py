"""The sizes at which hpcdist serves each method, as bit masks that compiled code can test.

A call's size is the bytes of one block: the whole array for `Allreduce`, `Reduce`, `Reduce_scatter` and `Bcast`, and
one rank's part otherwise. The MPI standard makes it equal on all ranks. Bit 0 of a mask stands for empty calls, and bit
k for sizes up to 2^(k-1) that have no lower bit.
"""

from __future__ import annotations

from array import array
from collections.abc import Mapping
from operator import and_

from hpcdist.dropin.methods import SIZED, UNSIZED, Method

WIDTHS = (1, 2, 4, 8, 16)  # of elements in bytes, by which a selection table can differ; moved data counts as bytes
SIZE_CLASSES = 64
NEVER = (0,) * len(WIDTHS)
ALL = (1 << SIZE_CLASSES) - 1


def size_class(nbytes: int) -> int:
    """Return the bit of a size."""
    return nbytes and (nbytes - 1).bit_length() + 1


def above(nbytes: int) -> int:
    """Return the mask of the sizes above `nbytes`, which is 0 or a power of two."""
    return ALL & -(2 << size_class(nbytes))


class Sizes(dict[str, tuple[int, ...]]):
    """One mask per element width, for each method's name. A method that is missing is never served."""

    @classmethod
    def of(cls, masks: Mapping[str, int]) -> Sizes:
        """Return the sizes that are the same for all widths."""
        return cls({name: (mask,) * len(WIDTHS) for name, mask in masks.items()})

    def serves(self, method: Method, nbytes: int, width: int | None = None) -> bool:
        """Return whether a call of this size is served, for elements of `width` bytes or else for any."""
        masks = self.get(method.name, NEVER)
        chosen = masks if width is None else [masks[WIDTHS.index(width)]]
        return any(mask >> size_class(nbytes) & 1 for mask in chosen)

    def within(self, other: Sizes) -> Sizes:
        """Return those of these sizes that are also in `other`."""
        return Sizes({name: tuple(map(and_, self[name], other[name])) for name in self.keys() & other.keys()})

    def packed(self) -> bytes:
        """Return the masks of all methods in the order of `SIZED`."""
        return array("Q", [mask for each in SIZED for mask in self.get(each.name, NEVER)]).tobytes()


NONE = Sizes()
EVERY = Sizes.of({method.name: ALL for method in (*SIZED, *UNSIZED)})
LARGE = Sizes.of({method.name: above(1 << 20) for method in SIZED})  # enough to pay for a set-up

# The sizes at which hpcdist has been measured to be faster. Rooted calls stay with the library while it may send them
# eagerly, because they then do not synchronize the ranks.
ON_ONE_NODE = Sizes.of(
    {
        "Allreduce": above(0),
        "Reduce_scatter_block": above(0),
        "Reduce_scatter": above(1 << 18),  # its counts are read in Python
        "Allgather": above(0) & ~above(1 << 18),
        "Alltoall": above(0) & ~above(1 << 18),
        "Reduce": above(1 << 16),
        "Scatter": above(1 << 16),
    }
)
BETWEEN_NODES = Sizes.of({"Allreduce": above(1 << 16)})

# The calls that start a communicator's survey: any that synchronizes the ranks anyway, and any that may be served.
BEFORE_SURVEY = Sizes(ON_ONE_NODE | Sizes.of({method.name: above(0) for method in SIZED if not method.is_rooted}))
