"""`Run`, the public face of this package. Importing it does not start MPI, because spawned workers import it too."""

from __future__ import annotations

import multiprocessing
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

from hpcdist.errors import LaunchError

if TYPE_CHECKING:
    from mpi4py import MPI

T = TypeVar("T")


class Values(dict[str, Any]):
    """A dict whose entries are also attributes."""

    def __getattr__(self, name: str) -> Any:
        if name not in self:
            raise AttributeError(f"run.values has no entry {name!r}; assign its initial value before the loop")
        return self[name]

    def __setattr__(self, name: str, value: Any) -> None:
        if hasattr(dict, name):
            raise AttributeError(f"{name} is a method of run.values; use run.values[{name!r}]")
        self[name] = value


class Run:
    """Saves, stops and resumes a program's own training loop. The constructor and all methods are collective.

    The constructor restores the parts from the newest checkpoint in `directory`, if there is one. The loop then
    continues with the batch at which that was saved, and gives the bits of a run that was never stopped. On SIGUSR1,
    SIGTERM or SIGINT, the ranks save before their next batch and exit with code 85.

    Example:
        run = hpcdist.Run("out", model=ddp, optimizer=optimizer, scheduler=scheduler)
        for epoch in run.epochs(90):
            for i, (x, y) in run.enumerate(loader):
                ...

    Args:
        directory: The folder of the checkpoints, on a file system that all ranks share.
        save_every: The number of batches between checkpoints. By default, the run saves after 10 batches, and then by
            time: at most once a minute, and for at most 1 % of the run time.
        keep: The number of checkpoints to keep.
        values: The initial entries of `values`.
        comm: The ranks of the run. Default: MPI.COMM_WORLD.
        harmless: Names of variables that a resume may reset, and of other findings that are to be accepted. Each
            refusal gives the name for its case.
        may_differ: Names of the parts whose weights differ between the ranks on purpose, as in local SGD.
        **parts: What the loop changes: objects with `state_dict` and `load_state_dict`, nested arrays, and the
            program's own random number generators. None is ignored, so a part may exist on only some ranks.
            `verify=True` is no part, but makes the run record digests of the parts at the update after each save. A
            resume then fails unless it reproduces them. After SIGUSR1, the run goes that far before it exits.
            `local=True` is no part either, but accepts a directory that only some nodes see; see `Store`.

    Raises:
        ArgumentError: On all ranks, if an argument is invalid, or a part cannot be saved or restored.
        LaunchError: If the processes are not the ranks of one MPI job, as under torchrun.
    """

    def __init__(
        self,
        directory: Path | str,
        *,
        save_every: int | None = None,
        keep: int = 3,
        values: Mapping[str, Any] | None = None,
        comm: MPI.Comm | None = None,
        harmless: Iterable[str] = (),
        may_differ: Iterable[str] = (),
        **parts: Any,
    ) -> None:
        comm = _world() if comm is None else cast("MPI.Intracomm", comm)
        from hpcdist.sgd.loop.driver import Driver

        self._values = Values(values or {})
        # It is no named parameter, so that a part of this name keeps its place among the others.
        verify = isinstance(parts.get("verify"), bool) and parts.pop("verify")
        local = isinstance(parts.get("local"), bool) and parts.pop("local")
        self._driver = Driver(
            comm, directory, save_every, keep, self._values, parts, verify, local, _names(harmless), _names(may_differ)
        )

    @property
    def values(self) -> Values:
        """This rank's sums, scores and counters, which are saved with the run: a dict that also takes attributes."""
        return self._values

    @property
    def step(self) -> int:
        """The number of batches that the loop has received in all its launches, including the current one."""
        return self._driver.position.step

    def epochs(self, count: int, end: int | None = None) -> Iterator[int]:
        """Yield the numbers of the remaining epochs, as `range(count)` or `range(first, end)` does, and then save.

        Args:
            count: The number of epochs in all launches. A larger one extends a completed run. With `end`, the number of
                the first epoch, which a run that was stopped or killed replaces with its own position.
            end: The number after that of the last epoch.
        """
        return self._driver.epochs(0, count) if end is None else self._driver.epochs(count, end)

    def enumerate(self, loader: Iterable[T], start: int = 0) -> Iterator[tuple[int, T]]:
        """Yield the number and the content of each remaining batch of the epoch, as `enumerate(loader)` does.

        Call this once in each epoch, for the training data. Without `epochs`, it is the run's only loop.

        Args:
            loader: A PyTorch `DataLoader`, an `hpcdist.DistributedSampler`, a sequence or any other iterable.
            start: The number of an epoch's first batch.

        Raises:
            ArgumentError: On all ranks, if a part is missing, the weights differ, or a resume would not be exact.
            DivergedError: On all ranks, if a part is no longer finite when a checkpoint is due.
            StorageError: On all ranks, if a checkpoint cannot be written.
            SystemExit: With code 85, after a signal and a checkpoint.
        """
        return self._driver.enumerate(loader, start)

    def restored(self, name: str, initial: T) -> T:
        """Return the value that the variable `name` had in the stopped run, or else `initial`. This is not collective.

        Later checkpoints keep the variable too. The warning of unsaved variables gives this line and its place.

        Example:
            best = run.restored("best", best)
            for epoch in run.epochs(90):
                ...
        """
        return cast("T", self._driver.restored(name, initial))

    def finish(self) -> None:
        """End the run with a last checkpoint after a `break`. A loop that reaches its end has done this already.

        A process that exits with unsaved steps and without this call fails.

        If no loop has begun, as in a script that only evaluates, this saves nothing and restores the signal handlers.
        """
        self._driver.finish()


def _names(given: Iterable[str]) -> list[str]:
    return sorted([given] if isinstance(given, str) else map(str, given))


def _world() -> MPI.Intracomm:
    """Return MPI.COMM_WORLD, after checking that it has all processes of the job."""
    dist = sys.modules.get("torch.distributed")
    is_torchrun = "TORCHELASTIC_RUN_ID" in os.environ
    size = int(os.environ.get("WORLD_SIZE", "1")) if is_torchrun else 1
    if dist and dist.is_available() and dist.is_initialized():
        size = dist.get_world_size()
    if size == 1 or not (is_torchrun or multiprocessing.parent_process()):
        from hpcdist.mpi.world import world

        comm = world()
        if size in (1, comm.size):
            return getattr(comm, "unwrapped", comm)  # without the drop-in's wrapper
    raise LaunchError(
        f"hpcdist.Run needs one MPI rank for each of PyTorch's {size} processes, which torchrun and "
        f"torch.multiprocessing do not start. Start the script with `hpcdist run -n {size} -- python script.py` or "
        "`sbatch jobscripts/job.sbatch python script.py`; both set torchrun's variables"
    )
