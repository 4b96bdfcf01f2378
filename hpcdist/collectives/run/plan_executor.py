"""The interface of the ways to run a plan. `collectives.plan.plan.executors` lists them in the order of preference."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from hpcdist.collectives.agree.arguments import Arguments, ValidCall, validated_for_plan
from hpcdist.collectives.run.lifecycle import Bound
from hpcdist.device.paths import AUTO
from hpcdist.schedule.ir import Schedule

if TYPE_CHECKING:
    from hpcdist.collectives.choose.decision import Decision
    from hpcdist.transport.mpi import MpiTransport

Scratch = Callable[[str, int, DTypeLike, bool], NDArray]  # (purpose, count, dtype, whether pinned) -> array


class SetUp(NamedTuple):
    """The settings shared by plans that differ only in their arrays.

    Attributes:
        transport: The ranks.
        decision: The algorithm, the data path and the segment sizes.
        schedule: The algorithm's schedule, which has no steps for a library.
        tag: The tag of all messages.
        starts: For unequal counts, the chunk offsets of the input and of the output, each followed by the total.
        scratch: Allocates the scratch memory, if that is shared with other collectives.
    """

    transport: MpiTransport
    decision: Decision
    schedule: Schedule
    tag: int
    starts: tuple[NDArray, NDArray] | None
    scratch: Scratch | None


class PlanExecutor(ABC):
    """Binds the arrays of the plans of one `SetUp`, and owns what those share. They run one at a time."""

    def __init__(self, set_up: SetUp) -> None:
        self.transport = set_up.transport
        self.decision = set_up.decision
        self.schedule = set_up.schedule
        self.tag = set_up.tag
        self.starts = set_up.starts
        self._scratch = set_up.scratch

    @staticmethod
    @abstractmethod
    def takes(decision: Decision) -> bool:
        """Return whether this executor runs `decision`, given that no earlier one in the list does."""

    def connect(self, buffer: NDArray) -> None:  # noqa: B027
        """Set up what needs all ranks and their device, before the first plan is bound. Collective."""

    @abstractmethod
    def bind(self, buffer: NDArray, out: NDArray | None) -> Bound:
        """Return the collective on `buffer` and `out`, ready to run."""

    def forget_memory(self) -> None:  # noqa: B027
        """Drop the references to scratch memory, so that it can be released."""

    def _host_call(self, buffer: NDArray, out: NDArray | None) -> ValidCall:
        """Return the call on these host arrays."""
        signature = self.decision.signature
        arguments = Arguments(signature.call, buffer, out, signature.op, AUTO, signature.root)
        if self.starts and signature.call == "allreduce":  # the chunks of compiled code
            return replace(validated_for_plan(arguments, self.transport), starts=self.starts)
        if self.starts:
            input_starts, output_starts = self.starts
            arguments = arguments._replace(counts=np.diff(input_starts), out_counts=np.diff(output_starts))
        return validated_for_plan(arguments, self.transport)
