"""Read a selection table as releases up to 0.5.0 did, for the model-parallel runs that they started.

A checkpoint has the algorithms of rank 0 only. Other stages choose again when they resume, and must choose alike.
"""

from __future__ import annotations

from dataclasses import replace

from hpcdist.algorithms import ONE_KERNEL
from hpcdist.collectives.tuning.choice import NCCL, Choice, Source
from hpcdist.collectives.tuning.table import ALLREDUCE, Rule, Selection
from hpcdist.device.paths import HOST, PEER


class ReleasedSelection(Selection):
    """A table whose nearby rules and cost model hold at every level, whatever traffic they cause."""

    @property
    def has_levels(self) -> bool:
        """See `Selection`."""
        return False

    def choose(
        self,
        size: int,
        nodes: int,
        dtype: str,
        nbytes: int,
        memory: str = HOST,
        path: str = HOST,
        *,
        collective: str = ALLREDUCE,
    ) -> Choice | None:
        """Return any rule's choice as an exact one. The GPUs of one node follow only "nccl" and "one_kernel"."""
        choice = super().choose(size, nodes, dtype, nbytes, memory, path, collective=collective)
        if choice is None or (path == PEER and choice.algorithm not in (NCCL, ONE_KERNEL)):
            return None
        return replace(choice, source=Source.EXACT_RULE, model=self.model)

    def _carries_over(self, rule: Rule, algorithm: str, size: int, nodes: int) -> bool:
        return rule.exists_for_any_ranks(algorithm)
