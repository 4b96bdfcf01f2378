"""Which layers a rank holds, where they are in its flat buffers, and over which ranks they are reduced."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from mpi4py import MPI

from hpcdist.algorithms.table import family_of
from hpcdist.optim.layers import LayerRange, layers_of, owned
from hpcdist.sgd.reduction.buckets import Bucket

Range = tuple[int, int]


class Group(NamedTuple):
    """A bucket of gradients that this rank holds.

    Attributes:
        comm: The ranks over which it is all-reduced.
        bucket: Its layers.
        repeats: Number of such communicators. A tied weight is all-reduced by each pipeline stage that uses it.
    """

    comm: MPI.Intracomm
    bucket: Bucket
    repeats: int = 1


@dataclass(frozen=True)
class Partition:
    """This rank's share of a model.

    Attributes:
        comm: All training ranks.
        layers: The layout of this rank's flat buffers.
        groups: This rank's buckets, in the order of the backward pass.
        whole: The layout of the whole model, without padding, if the ranks hold different layers, and otherwise None.
    """

    comm: MPI.Intracomm
    layers: Sequence[LayerRange]
    groups: Sequence[Group]
    whole: Sequence[LayerRange] | None = None

    @property
    def holds_all(self) -> bool:
        """Whether every rank holds all layers."""
        return self.whole is None

    @property
    def buckets(self) -> list[Bucket]:
        """The bucket of each group."""
        return [group.bucket for group in self.groups]

    @property
    def model_size(self) -> int:
        """The number of parameters of the whole model."""
        return sum(layer.size for layer in self.whole or self.layers)

    @property
    def held_ranges(self) -> list[Range]:
        """The range of each bucket in this rank's flat buffers."""
        return [(bucket.start, bucket.stop) for bucket in self.buckets]

    @property
    def shifts(self) -> list[int]:
        """For each bucket, its offset in the whole model minus its offset in this rank's buffers."""
        whole = self.whole or self.without_padding().layers
        return [whole[bucket.layers[0].number].start - bucket.start for bucket in self.buckets]

    def in_whole_model(self, ranges: Sequence[Range]) -> tuple[Range, ...]:
        """Return the position in the whole model, which has no padding, of one range of each bucket."""

        def whole_offset(offset: int, bucket: Bucket, shift: int) -> int:
            before = owned(bucket.layers, [(bucket.start, offset)])
            return bucket.start + shift + sum(layer.size for layer in before)

        return tuple(
            (whole_offset(start, bucket, shift), whole_offset(stop, bucket, shift))
            for (start, stop), bucket, shift in zip(ranges, self.buckets, self.shifts, strict=True)
        )

    def without_padding(self) -> Partition:
        """Return the same layers and buckets for a buffer that has no padding."""
        layers = layers_of({layer.name: layer.shape for layer in self.layers})
        groups = []
        for group in self.groups:
            bucket = Bucket(tuple(layers[layer.number] for layer in group.bucket.layers))
            groups.append(group._replace(bucket=bucket))
        return replace(self, layers=layers, groups=groups)


def bucket_bytes_for(algorithm: str, wanted: int, model_bytes: float) -> int:
    """Return the bucket size `wanted`, or a larger one if `algorithm` could not have a plan for each bucket."""
    most_plans = family_of(algorithm).most_plans
    if not (wanted and most_plans):
        return wanted
    most_buckets = most_plans // 2 - 2  # a sharded bucket has two plans, and a step has some others
    return max(wanted, int(model_bytes / most_buckets) + 1)
