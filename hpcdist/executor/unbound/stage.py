"""The base class of the stages of a blocking call, and the description of the data that they process."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpcdist.device.buffers import address_of
from hpcdist.executor.unbound.state import CHUNKS, ITEMSIZE, OPERAND, RUN, STAGE_WORDS
from hpcdist.schedule.ir import Schedule

CHECK_NAME = "the check that all ranks make the same call"  # shown in watchdog reports


class Elements(NamedTuple):
    """The size of an array's elements, and how they are reduced.

    Attributes:
        itemsize: Bytes per element. Chunk boundaries never split an element.
        dtype: Type of the numbers that are reduced. An element can consist of several.
        op: The reduction operator.
    """

    itemsize: int
    dtype: np.dtype
    op: str

    @classmethod
    def moved(cls, itemsize: int) -> Elements:
        """Describe elements that are only moved. While they ride with a check, a bitwise OR merges their bytes."""
        return cls(itemsize, np.dtype(np.uint8), "bor")


class Stage(ABC):
    """A part of a blocking call, encoded as a table for a compiled function.

    Attributes:
        schedule: The schedule that the stage executes.
        table: The encoding. See `state` for its first words.
        address: Address of `table`.
        scratch_nbytes: Bytes of the communicator's scratch buffer that the stage uses.
    """

    scratch_nbytes = 0

    def __init__(self, schedule: Schedule, elements: Elements, chunks: int, run: int, words: Sequence[int]) -> None:
        """Build the table from the address `run` of the compiled function and the stage's own `words`."""
        self.schedule, self.elements = schedule, elements
        self.table = np.array([0] * STAGE_WORDS + [*words], np.int64)
        self.table[[RUN, ITEMSIZE, OPERAND, CHUNKS]] = run, elements.itemsize, elements.dtype.itemsize, chunks
        self.address = address_of(self.table)

    @abstractmethod
    def waits_for(self, state: NDArray[np.int64]) -> str:
        """Describe, for hang reports, what this rank waits for while the stage runs with the given state."""
