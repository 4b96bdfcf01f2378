"""A three-dimensional mesh of ranks for data, pipeline and expert parallelism.

The expert-parallel index varies fastest, because token dispatch causes the most traffic. The pipeline stage comes next,
and the data-parallel replica varies slowest. If ranks fill one host after another, the heaviest traffic therefore uses
the closest links.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from hpcdist.errors import SettingError

if TYPE_CHECKING:  # the simulator uses this module without MPI
    from mpi4py import MPI


@dataclass(frozen=True)
class Mesh:
    """The shape of the data x pipeline x expert mesh, and the position of one rank in it.

    Attributes:
        copies: Data-parallel degree (number of model replicas).
        stages: Pipeline-parallel degree (number of ranks in one pipeline).
        sharers: Expert-parallel degree. Each rank of an expert-parallel group processes its own samples.
        rank: The rank in the communicator that spans the whole mesh.
    """

    copies: int
    stages: int
    sharers: int
    rank: int

    @classmethod
    def of(cls, size: int, rank: int, stages: int, sharers: int, copies: int = 0) -> Mesh:
        """Build the mesh for one rank of a communicator.

        Args:
            size: Total number of ranks.
            rank: The rank whose position the mesh describes.
            stages: Pipeline-parallel degree.
            sharers: Expert-parallel degree.
            copies: Data-parallel degree; 0 means `size // (stages * sharers)`.

        Raises:
            ValueError: If the product of the three degrees is not `size`.
        """
        copies = copies or max(1, size // (stages * sharers))
        if (wanted := copies * stages * sharers) != size:
            raise SettingError(
                f"--dp {copies} x --pp {stages} x --ep {sharers} requires {wanted} ranks, but the world size is {size}"
            )
        return cls(copies, stages, sharers, rank)

    @property
    def copy(self) -> int:
        """Index of the data-parallel replica that this rank belongs to."""
        return self.rank // (self.stages * self.sharers)

    @property
    def stage(self) -> int:
        """Index of this rank within its pipeline."""
        return self.rank // self.sharers % self.stages

    @property
    def sharer(self) -> int:
        """Index of this rank within its expert-parallel group."""
        return self.rank % self.sharers

    @property
    def samples(self) -> tuple[int, int]:
        """The shard of the global batch that this rank processes, as (shard index, number of shards)."""
        return self.copy * self.sharers + self.sharer, self.copies * self.sharers

    def __str__(self) -> str:
        shared = f", experts sharded over {self.sharers} ranks" if self.sharers > 1 else ""
        return f"{self.copies} data-parallel replicas x {self.stages} pipeline stages{shared}"

    def split(self, comm: MPI.Intracomm, *same: str) -> MPI.Intracomm:
        """Return a sub-communicator of the ranks that share the named mesh coordinates with this rank.

        Collective over `comm`.

        Args:
            comm: The communicator that spans the whole mesh.
            *same: The coordinates that must be equal: any of "copy" (data-parallel replica), "stage" (pipeline stage)
                and "sharer" (index in the expert-parallel group).
        """
        from hpcdist.mpi.failures import revoke_with_parent

        color = 0
        for name, count in (("copy", self.copies), ("stage", self.stages), ("sharer", self.sharers)):
            color = color * count + (getattr(self, name) if name in same else 0)
        found: MPI.Intracomm = comm.Split(color, self.rank)  # type: ignore[assignment]
        return revoke_with_parent(found, comm)
