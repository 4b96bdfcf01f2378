"""Sum the gradients of weights that several pipeline stages share, such as an embedding and an output head."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import reduce
from itertools import pairwise
from operator import iadd
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpcdist.collectives.call import calls
from hpcdist.errors import ArgumentError
from hpcdist.mpi.collective_errors import waiting_for_all
from hpcdist.mpi.failures import revoke_with_parent
from hpcdist.parallel.pipeline.order import Order
from hpcdist.parallel.pipeline.stage import Stage, TiedWeight

ROUNDING = 1e-2  # a stage may have its copy in half precision


class _Use(NamedTuple):
    """One stage's use of a tied weight.

    Attributes:
        stage: The stage.
        leader: The lowest stage, not counting replicas, that uses the same memory on the same rank.
        shape: The weight's shape.
    """

    stage: int
    leader: int
    shape: tuple[int, ...]


class _Tie(NamedTuple):
    """This rank's uses of one weight in one replica of the model, and those among them that receive the sum."""

    comm: MPI.Intracomm
    weights: list[TiedWeight]
    leaders: list[TiedWeight]


class TiedGradients:
    """Completes the gradients of the tied weights of a pipeline. All methods are collective over `comm`.

    Each copy of a weight receives the sum once: of the stages that share its memory, only the first gets it.

    Raises:
        ArgumentError: On all ranks, if the shapes of a weight differ, or if stages seem to share an undeclared one.
    """

    def __init__(self, comm: MPI.Intracomm, order: Order, stages: Mapping[int, Stage]) -> None:
        mine: dict[str, dict[int, TiedWeight]] = defaultdict(dict)
        for number, stage in sorted(stages.items()):
            for name, weight in getattr(stage, "tied", {}).items():
                mine[name][number] = weight
        uses = {name: _uses_of(weights, order.depth) for name, weights in mine.items()}
        suspects: dict[int, dict[str, str]]
        suspects = {number: getattr(stage, "undeclared_ties", dict)() for number, stage in stages.items()}
        everywhere = comm.allgather((uses, suspects))
        _refuse_undeclared([each for _, each in everywhere], order.depth)
        self._ties: list[_Tie] = []
        self._comm = comm
        self._uncompared = mine if any(each for each, _ in everywhere) else None
        for name in sorted({name for each, _ in everywhere for name in each}):
            all_uses = [use for each, _ in everywhere for use in each.get(name, ())]
            if len({use.shape for use in all_uses}) > 1:
                shapes = ", ".join(f"{use.shape} in stage {use.stage}" for use in all_uses)
                raise ArgumentError(f"the tied weight {name} must have one shape, but has {shapes}")
            if len({use.leader for use in all_uses}) == 1:
                continue
            for replica in sorted({use.stage // order.depth for use in all_uses}):
                own = [use for use in uses.get(name, ()) if use.stage // order.depth == replica]
                holders: Any = comm.Split(0 if own else MPI.UNDEFINED, comm.rank)
                if own:
                    leaders = [mine[name][use.stage] for use in own if use.stage % order.depth == use.leader]
                    self._ties.append(
                        _Tie(revoke_with_parent(holders, comm), [mine[name][use.stage] for use in own], leaders)
                    )

    def around(self, passes: Callable[[], dict[int, float]]) -> dict[int, float]:
        """Call `passes`, sum what it adds to the tied gradients over their stages, and return its result."""
        if self._uncompared is not None:
            self._require_equal(self._uncompared)
            self._uncompared = None
        earlier = [(weight, weight.take()) for tie in self._ties for weight in tie.weights]  # these are summed already
        result = passes()
        for tie in self._ties:
            total: NDArray = reduce(iadd, (weight.take() for weight in tie.weights))
            calls.allreduce(tie.comm, total)
            for weight in tie.leaders:
                weight.add(total)
        for weight, gradient in earlier:
            weight.add(gradient)
        return result

    def _require_equal(self, mine: Mapping[str, Mapping[int, TiedWeight]]) -> None:
        """Refuse copies that differ before the first update, because equal gradients would keep them apart."""
        own = [(name, stage, weight.sample()) for name, weights in mine.items() for stage, weight in weights.items()]
        with waiting_for_all(self._comm, "compare their tied weights"):
            samples = sorted(sample for each in self._comm.allgather(own) for sample in each if sample[2])
        for (name, first, expected), (other, stage, found) in pairwise(samples):
            if name == other and not np.allclose(found, expected, ROUNDING, equal_nan=True):
                raise ArgumentError(
                    f"the tied weight {name} differs between stages {first} and {stage}, so it would be trained as "
                    "two; create the model with the same seed on all ranks, or broadcast that weight"
                )

    def close(self) -> None:
        """Free the communicators."""
        while self._ties:
            self._ties.pop(0).comm.Free()


def _uses_of(weights: Mapping[int, TiedWeight], depth: int) -> list[_Use]:
    return [
        _Use(stage, min(s % depth for s, other in weights.items() if other.address == weight.address), weight.shape)
        for stage, weight in weights.items()
    ]


def _refuse_undeclared(by_rank: list[dict[int, dict[str, str]]], depth: int) -> None:
    """Raise ArgumentError if stages on different ranks report a shared weight with the same fingerprint."""
    seen: dict[str, tuple[int, int, str]] = {}
    for rank, stages in enumerate(by_rank):
        for stage, suspects in stages.items():
            for fingerprint, name in suspects.items():
                other_rank, other_stage, other_name = seen.setdefault(fingerprint, (rank, stage, name))
                if other_rank != rank and (other_stage - stage) % depth:
                    raise ArgumentError(
                        f"{other_name} of stage {other_stage} and {name} of stage {stage} seem to be one tied weight. "
                        'Give both stages tied={"NAME": parameter} to sum its gradients, or tied={} to leave them.'
                    )
