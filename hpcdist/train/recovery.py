"""Training that goes on without ranks that die, where MPI lets it.

After each step all ranks have the same parameters. So those that are left lose nothing: one that has taken the most
steps gives its state to the others, and each takes a larger part of the batches to come. Ranks that were spared till
then take the places of lost ones. What each rank has only a part of, such as a sharded optimizer, is lost with a rank,
and the run goes back to the last checkpoint, or to the copies in the memory of the nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import numpy as np
from mpi4py import MPI

from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.faults.resilient import Resilient
from hpcdist.mpi.collective_errors import agree_on, naming
from hpcdist.mpi.failures import follow, survives
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.train.config import AUTO, Config
from hpcdist.train.log import Row
from hpcdist.train.trainer import Trainer

T = TypeVar("T")


@dataclass
class Memory:
    """What a rank remembers of a run while others are lost.

    Attributes:
        rank: This one, at the beginning.
        lost: Others, likewise.
        trainer: With the newest state that this rank had; None if it had none.
    """

    rank: int = 0
    lost: tuple[int, ...] = ()
    trainer: Trainer | None = None

    @property
    def notes(self) -> list[str]:
        """What to say of those that were lost."""
        return [f"{naming(self.lost)} lost, the others go on"] if self.lost else []


@dataclass(frozen=True)
class Living:
    """A state in the memory of a rank, from which all go on.

    Attributes:
        holder: The rank, among those that are left.
        name: Its rank at the beginning.
        step: Steps done.
        facts: As in a checkpoint.
        config: The settings.
        last: What the log should have of the last step.
    """

    holder: int
    name: int
    step: int
    facts: dict[str, Any]
    config: Config
    last: Row | None

    @property
    def path(self) -> str:
        """Where it is, in words."""
        return f"the memory of rank {self.name}"

    def give(self, comm: MPI.Intracomm, memory: Memory, arrays: Mapping[str, np.ndarray]) -> None:
        """Fill the arrays of all ranks with the holder's. Collective."""
        if comm.rank == self.holder:
            assert memory.trainer
            own = memory.trainer.state_dict()
            for name, values in arrays.items():
                values[...] = own[name]
        for values in arrays.values():
            comm.Bcast(values.view(np.uint8) if values.ndim else values, self.holder)


def newest(comm: MPI.Intracomm, memory: Memory) -> Living | None:
    """The state that is furthest, if any rank has all of one. Collective."""
    trainer = memory.trainer
    whole = trainer and not (trainer.config.split or trainer.config.codec or trainer.config.meshed)
    done = comm.allgather(trainer.done if trainer and whole else -1)
    holder = int(np.argmax(done))
    if done[holder] < 1:
        return None
    living = None
    if trainer and comm.rank == holder:
        config = replace(trainer.config, resume=AUTO)
        living = Living(holder, memory.rank, trainer.done, trainer.metadata(), config, trainer.last)
    return comm.bcast(living, holder)


def train_with_recovery(comm: MPI.Intracomm, spares: int, train: Callable[[MPI.Intracomm, Memory], T]) -> T:
    """Train together until that is done, whoever is lost meanwhile. Collective.

    Args:
        comm: All ranks.
        spares: How many of them wait until they are needed.
        train: Called with those that train, again after each loss.

    Returns:
        What `train` does, on all ranks that are left.

    Raises:
        AgreedError: on all ranks, as `train` does, or if it cannot be done.
    """
    agree_on(comm, {"--spares": spares})
    if spares >= comm.size:
        raise ArgumentError(f"of {comm.size} ranks {spares} cannot be spared: one at least must train")
    if not survives():
        if spares:
            raise ArgumentError("spare ranks are of use only where a job outlives others: hpcdist run --survive")
        return train(comm, Memory())
    world, memory = Resilient(comm), Memory(comm.rank)
    found: list[T | AgreedError] = []

    def attempt() -> None:
        found.clear()
        memory.lost = tuple(sorted({*range(comm.size)} - {*world.ranks}))
        busy = max(1, min(comm.size - spares, world.comm.size))
        trains = world.comm.rank < busy
        team = follow(MPI.Intracomm(world.comm.Split(trains, world.comm.rank)), world.comm)
        if trains:
            try:
                found.append(train(team, memory))
            except AgreedError as error:  # for those that wait, too
                found.append(error)
        sleeping_barrier(world.comm)

    world.run_with_retry(attempt)
    (result,) = world.comm.bcast(found)
    if isinstance(result, AgreedError):
        raise result
    return result
