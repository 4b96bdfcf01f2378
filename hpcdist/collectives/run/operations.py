"""The executable form of a rank's operations as a list of `Call` objects."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from numpy.typing import NDArray

from hpcdist.schedule.order import ExecutorAction
from hpcdist.schedule.program import Operation
from hpcdist.transport import PersistentRequest


@dataclass(frozen=True, slots=True)
class Call:
    """One action of a rank during a collective: start a request, wait for a request, or reduce or copy local arrays.

    Attributes:
        act: START or WAIT for a request, or DO for local work.
        operation: Program operation that the call implements, or None for setup and teardown calls.
        request: For START and WAIT, the message or barrier.
        op: For DO, the operator that reduces `sources` in order. "" copies the single source.
        sources: For DO, the input arrays.
        targets: For DO, the arrays that receive the result.
        divisor: For DO, the number to divide the result by; see `kernels.reduce.combine_in_order`.
        function: A function to call instead of the action that the other fields describe.
        factors: For a sum on a GPU, those of `Operation`.
        most_blocks: For a reduction on a GPU, the bound of its grid, or 0.
    """

    act: ExecutorAction
    operation: Operation | None = None
    request: PersistentRequest | None = None
    op: str = ""
    sources: tuple[NDArray, ...] = ()
    targets: tuple[NDArray, ...] = ()
    divisor: float = 1
    function: Callable[[], object] | None = None
    factors: tuple[float, ...] = ()
    most_blocks: int = 0

    @property
    def is_plain(self) -> bool:
        """Whether the call is a simple copy or two-operand reduction, with one target and no divisor."""
        return len(self.targets) == 1 and self.divisor == 1 and len(self.sources) == (2 if self.op else 1)
