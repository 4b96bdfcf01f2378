"""Recovery from rank failures during synchronous training, using ULFM (`hpcdist run --survive`).

All ranks hold the same parameters after each step, so no progress is lost: the survivor with the most completed steps
broadcasts its state, and each rank then processes a larger share of the global batch. Spare ranks replace failed ones.
Sharded state, such as a sharded optimizer, is lost with its rank. Such runs resume from the last checkpoint or from
partner copies (in-memory checkpoints replicated on a second node).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Protocol, TypeVar

import numpy as np
from mpi4py import MPI

from hpcdist.checkpoint.host import raw
from hpcdist.checkpoint.spreading import spread_bytes
from hpcdist.errors import AgreedError, AgreedSettingError
from hpcdist.mpi.collective_errors import agree_on, format_ranks
from hpcdist.mpi.failures import revoke_with_parent, survives
from hpcdist.mpi.world import sleeping_barrier
from hpcdist.train.saving.state import TrainerState
from hpcdist.train.settings.config import AUTO, Config

T = TypeVar("T")


class Retry(Protocol):
    """Returns the result of a collective function, which it calls again on the survivors if a rank fails."""

    def __call__(self, work: Callable[[MPI.Intracomm], T]) -> T: ...  # noqa: D102


def retrying(comm: MPI.Intracomm) -> Retry:
    """Return the `Retry` of `comm`. Without `hpcdist run --survive`, it calls a function once. Collective."""
    if not survives():
        return lambda work: work(comm)
    from hpcdist.faults.resilient import Resilient

    world = Resilient(comm)

    def retry(work: Callable[[MPI.Intracomm], T]) -> T:
        results: list[T] = []
        world.run_with_retry(lambda: results.append(work(world.comm)))
        return results[-1]

    return retry


@dataclass
class RecoveryState:
    """The state that a surviving rank keeps when training restarts after another rank's failure.

    Attributes:
        rank: This rank's number in the original communicator.
        lost: The failed ranks, numbered as in the original communicator.
        state: That of this rank's most recent trainer, or None if it has not trained yet.
    """

    rank: int = 0
    lost: tuple[int, ...] = ()
    state: TrainerState | None = None

    @property
    def notes(self) -> list[str]:
        """The message that reports the failed ranks to the user, or an empty list if none failed."""
        return [f"{format_ranks(self.lost)} failed; continuing with the surviving ranks"] if self.lost else []

    def settings(self, given: dict[str, Any]) -> dict[str, Any]:
        """Return the settings of this attempt, given the user's. After a failure it resumes, with fewer replicas."""
        if not self.lost:
            return given
        source = given.get("resume", "never")
        return given | {"dp": 0, "resume": AUTO if source == "never" else source}


@dataclass(frozen=True)
class SurvivorState:
    """A training state in a surviving rank's memory, which is resumed from in place of a checkpoint.

    Attributes:
        holder: The rank that holds the state, in the communicator of survivors.
        name: The holder's rank in the original communicator.
        step: Number of completed steps.
        metadata: The metadata that a checkpoint of this state would contain.
        config: The run's settings.
    """

    holder: int
    name: int
    step: int
    metadata: dict[str, Any]
    config: Config

    @property
    def path(self) -> str:
        """A text such as "the memory of rank 3", which messages show in place of a checkpoint path."""
        return f"the memory of rank {self.name}"

    def give(self, comm: MPI.Intracomm, memory: RecoveryState, arrays: Mapping[str, np.ndarray]) -> None:
        """Broadcast the training state from the surviving rank that holds it into `arrays` on all ranks. Collective."""
        if comm.rank == self.holder:
            assert memory.state
            own = memory.state.state_dict()
            for name, values in arrays.items():
                values[...] = own[name]
        spread_bytes(comm, [(self.holder, raw(values)) for values in arrays.values()])


def newest(comm: MPI.Intracomm, memory: RecoveryState) -> SurvivorState | None:
    """Find the surviving rank whose in-memory training state has the most completed steps. Collective over `comm`.

    Return a description of that state, or None if no rank holds a complete state to resume from.
    """
    trainer = memory.state.trainer if memory.state else None
    whole = trainer and not (trainer.config.split or trainer.config.codec or trainer.config.meshed)
    done = comm.allgather(trainer.completed_steps if trainer and whole else -1)
    holder = int(np.argmax(done))
    if done[holder] < 1:
        return None
    living = None
    if memory.state and trainer and comm.rank == holder:
        config = replace(trainer.config, resume=AUTO)
        living = SurvivorState(holder, memory.rank, trainer.completed_steps, memory.state.metadata(), config)
    return comm.bcast(living, holder)


def train_with_recovery(
    comm: MPI.Intracomm, spares: int, train: Callable[[MPI.Intracomm, RecoveryState], T], multiple: int = 1
) -> T:
    """Call `train`, and call it again on the surviving ranks after each rank failure. Collective over `comm`.

    Without `hpcdist run --survive`, `train` is called once.

    Args:
        comm: All ranks, including spares.
        spares: Number of ranks that stay idle until they replace a failed rank.
        train: Runs one attempt, given the communicator of the active ranks and this rank's `RecoveryState`.
        multiple: Ranks per model replica. After a failure, the ranks that cannot form a whole replica stay idle.

    Returns:
        The result of `train`, on all surviving ranks.

    Raises:
        AgreedError: On all ranks, if `train` raises it or `spares` is invalid.
    """
    agree_on(comm, {"--spares": spares})
    if spares >= comm.size:
        raise AgreedSettingError(f"--spares must be less than the number of ranks ({comm.size}), got {spares}")
    if not survives():
        if spares:
            raise AgreedSettingError("--spares requires a fault-tolerant job; launch it with hpcdist run --survive")
        return train(comm, RecoveryState())
    from hpcdist.faults.resilient import Resilient

    world, memory = Resilient(comm), RecoveryState(comm.rank)
    found: list[T | AgreedError] = []

    def attempt() -> None:
        found.clear()
        memory.lost = tuple(sorted({*range(comm.size)} - {*world.ranks}))
        busy = max(1, min(comm.size - spares, world.comm.size))
        if memory.lost:
            config = memory.state.trainer.config if memory.state else None
            own = config.pp * config.ep if config else multiple
            busy = busy - busy % max(world.comm.allgather(own)) or busy
        trains = world.comm.rank < busy
        team = revoke_with_parent(MPI.Intracomm(world.comm.Split(trains, world.comm.rank)), world.comm)
        if trains:
            try:
                found.append(train(team, memory))
            except AgreedError as error:  # broadcast below, so that idle spares raise it too
                found.append(error)
        sleeping_barrier(world.comm)

    world.run_with_retry(attempt)
    (result,) = world.comm.bcast(found)
    if isinstance(result, AgreedError):
        raise result
    return result
