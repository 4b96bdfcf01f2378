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

    Parts are restored in place, so a captured CUDA graph stays valid. State that differs between ranks is saved for
    each rank. Functions in a state dict are not saved, so the script must assign the same ones before the loop. A
    stored part that a launch leaves out is carried into the later checkpoints. An optimizer keeps the script's rate
    until the loop begins, so a schedule that is created after the run may read its base rate.
    A resume also restores the modules' training modes, and the loop's changes to `requires_grad`.

    The run seeds the generators for each epoch, step and batch, also in data workers. After each seeding, cuDNN
    rebuilds the dropout state of an LSTM or a GRU, which waits for the GPU.

    While gradients accumulate, a save waits for an optimizer's step, for at most 32 batches or the longest accumulation
    so far. A stop waits at most 10 s. Give each stage of a script a run with its own folder; a signal in the last step
    of one stage stops the next. A run takes its folder over from an earlier job when its loop begins.

    To detect ranks that drift apart, the run compares the parameters of modules, and other floating-point arrays that
    have one shape on all ranks. A plain array that could be a rank's own sum draws only a warning: that is the case if
    a module or a `DistributedOptimizer` holds the model, or if the array began equal, another one stays equal, and its
    path has none of the names `model`, `params`, `parameters` and `weights`. An array that the loop changes only as in
    `b -= rate * gradient` always counts as a weight. These are not compared:

    - `values`, `PerRank`, shards, random states, modules' buffers and the state of PyTorch's optimizers;
    - BatchNorm's statistics and codecs' residuals, by the names `running_mean`, `running_var`, `moving_mean`,
      `moving_variance`, `batch_stats`, `residual` and `residuals`;
    - pipeline stages: a module whose parameters have other names or shapes on another rank, and all parts of a program
      that has a `Pipeline` or a stage of `torch.distributed.pipelining`.

    Example:
        run = hpcdist.Run("out", model=ddp, optimizer=optimizer, scheduler=scheduler)
        for epoch in run.epochs(90):
            for i, (x, y) in run.enumerate(loader):
                ...

        # With JAX, assign to the entries of a dict, and derive keys from the position.
        state = {"params": params, "optimizer": optimizer.init(params)}
        run = hpcdist.Run("out", state=state)
        for epoch in run.epochs(10):
            for i, indices in run.enumerate(sampler):
                state.update(train_step(state, x[indices], jax.random.fold_in(key, run.step)))

    Args:
        directory: The folder of the checkpoints, on a file system that all ranks share.
        save_every: The number of batches between checkpoints. By default, the run saves after 10 batches, and then by
            time: at most once a minute, and for at most 1 % of the run time.
        keep: The number of checkpoints to keep.
        values: The initial entries of `values`.
        comm: The ranks of the run. Default: MPI.COMM_WORLD.
        harmless: Names of variables that a resume may reset, and of other findings that are to be accepted. Each
            refusal gives the name for its case. With "data", another sample order repeats the epoch. With "schedule",
            the stored schedule holds.
        may_differ: Names of the parts whose weights differ between the ranks on purpose, as in local SGD.
        **parts: What the loop changes: objects with `state_dict` and `load_state_dict`, nested arrays, and the
            program's own random number generators. None is ignored, so a part may exist on only some ranks.
            `verify=True` is no part, but makes the run record digests of the parts at the update after each save. A
            resume then fails unless it reproduces them. After SIGUSR1, the run goes that far before it exits.
            Periodic saves get digests too, at the cost of hashing the parts. A stop by SIGTERM or Ctrl-C cannot be
            verified, nor can another number of ranks, or an update that comes more than 10 s after the signal.
            Kernels that are not deterministic always show as a difference.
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
        """This rank's sums, scores and counters, which are saved with the run: a dict that also takes attributes.

        For an object that each epoch creates, set `run.values.meter = vars(meter)`. Pickle what a `Store` cannot save.
        """
        return self._values

    @property
    def step(self) -> int:
        """The number of batches that the loop has received in all its launches, including the current one."""
        return self._driver.position.step

    def epochs(self, count: int, end: int | None = None) -> Iterator[int]:
        """Yield the numbers of the remaining epochs, as `range(count)` or `range(first, end)` does, and then save.

        A run that has finished yields nothing, so the variables that its loop assigns stay unset.

        Args:
            count: The number of epochs in all launches. A larger one extends a completed run. With `end`, the number of
                the first epoch, which a run that was stopped or killed replaces with its own position.
            end: The number after that of the last epoch.
        """
        return self._driver.epochs(0, count) if end is None else self._driver.epochs(count, end)

    def enumerate(self, loader: Iterable[T], start: int = 0) -> Iterator[tuple[int, T]]:
        """Yield the number and the content of each remaining batch of the epoch, as `enumerate(loader)` does.

        Call this once in each epoch, for the training data. Without `epochs`, it is the run's only loop. All ranks
        must have equally many batches, and a `DataLoader` must keep `in_order=True`. PyTorch's `DistributedSampler`
        follows the epochs even without `set_epoch`. For two batches in a step, pass `zip(batches, batches)` with
        `batches = iter(loader)`.

        A resume reads an `IterableDataset`, or a wrapper such as Accelerate's loader, again up to the stop. To avoid
        that, make a stream with its own `state_dict` a part, and draw from it in a loop over `range(steps)`; the run
        cannot seed its workers then. The job ends with an error if a rank waits for another's loader for longer than
        the `timeout` of `init_process_group`.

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

        Later checkpoints keep the variable too. The warning of unsaved variables gives this line and its place. The
        initial value is None for a variable that the loop creates. A variable that the code above the inner loop uses
        may need a second line, directly above that loop. If the checkpoint lacks a variable that the loop had changed,
        as an older one may, this warns and returns `initial`.

        The run reads the script's source to find the variables that need this line. A variable needs it if its value
        can reach a part, a written model or a branch that does more than log. So does one that chooses among models, or
        chooses a file to load, copy or delete, and a best score that is read below the loop. Lists and sums
        that are only logged start anew. The check follows your own functions, lambdas and methods, also a module's
        `forward`, but not libraries or a second name for a list or a dict. It recognises a library's logging calls by
        their names. It sees only a sample of a large array, and only those iterators that the script passes to `next`
        or zips with the loop, and that draw from a container, a count or your own generator. Of a library's objects, it
        sees those with `state_dict` or `partial_fit`. Without source, as under `python -c`, it refuses nothing.

        Example:
            best = run.restored("best", best)
            for epoch in run.epochs(90):
                ...
        """
        return cast("T", self._driver.restored(name, initial))

    def finish(self) -> None:
        """End the run with a last checkpoint after a `break`. A loop that reaches its end has done this already.

        A process that exits with unsaved steps and without this call fails. While an error passes, as in `finally`,
        this does nothing, so that the same command resumes from the latest checkpoint.

        If no loop has begun, as in a script that only evaluates, this saves nothing and restores the signal handlers.
        It then raises `ArgumentError` if the folder has no checkpoint, unless `harmless` has "checkpoint".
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
