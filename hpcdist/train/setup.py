"""Start-up of a training run: open the data, build the trainer, restore a checkpoint and open the output files."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from mpi4py import MPI
from rich.console import Console

from hpcdist.checkpoint import DamagedCheckpoint, Fence, Store
from hpcdist.checkpoint.history import history_of, is_stale, note_start
from hpcdist.checkpoint.host import in_host
from hpcdist.checkpoint.layout import digest, shapes_of
from hpcdist.checkpoint.partner import PartnerCopies, Recovery, key_of
from hpcdist.checkpoint.shards import Shard
from hpcdist.checkpoint.store import check_arguments
from hpcdist.data.dataset import Dataset, as_note
from hpcdist.data.from_code import CodeDataset
from hpcdist.device.host import CPU
from hpcdist.device.kinds import by_name
from hpcdist.errors import AgreedError, ArgumentError
from hpcdist.models import Model
from hpcdist.mpi import machine
from hpcdist.mpi.collective_errors import agree, agree_on, on_all, on_root
from hpcdist.mpi.world import topology_of
from hpcdist.optim.policy import NOISE_SCALE_POLICY
from hpcdist.parallel.mesh import Mesh
from hpcdist.parallel.pipeline.order import Order
from hpcdist.parallel.pipeline.schedules import make
from hpcdist.train import migration, residuals, resume, state, tensorboard
from hpcdist.train.config import AUTO, BACKGROUND, Config, ConfigError, blaming, flag
from hpcdist.train.config_warnings import learning_rate_jump_warnings, setting_warnings
from hpcdist.train.inputs import open_data
from hpcdist.train.log import LAST, Row
from hpcdist.train.mesh_trainer import MeshTrainer
from hpcdist.train.models import check_on_samples, model_of
from hpcdist.train.progress import print_line
from hpcdist.train.recovery import RecoveryState, SurvivorState, newest
from hpcdist.train.results import Results
from hpcdist.train.threads import threads_per_rank
from hpcdist.train.trainer import Trainer
from hpcdist.util.cgroups import available_memory
from hpcdist.util.sizes import format_bytes
from hpcdist.util.user_code import names_code


@dataclass(frozen=True)
class Run:
    """The components of a training run: the trainer, the on-disk checkpoint store and any in-memory checkpoints."""

    trainer: Trainer
    store: Store
    copies: PartnerCopies | None
    unlogged: Row | None = None  # the last step's row, which a failed rank 0 may not have logged

    def close(self) -> None:
        """Release the MPI resources of the trainer and of the on-disk and in-memory checkpoint stores. Collective."""
        self.trainer.close()
        self.store.close()
        if self.copies:
            self.copies.close()


@contextmanager
def started(
    comm: MPI.Intracomm,
    settings: dict[str, Any],
    fence: Fence,
    console: Console,
    explain: bool,
    examined: Dataset | None = None,
    memory: RecoveryState | None = None,
) -> Iterator[Run]:
    """Set up a training run, restore its newest saved state if it is resuming, and yield it. Collective over `comm`.

    Some corruption is detected only while a checkpoint is read. Such a checkpoint is renamed as damaged, and start-up
    is repeated with the previous one.
    """
    memory = memory or RecoveryState()
    notes = memory.notes
    if memory.lost:
        settings = {**settings, "resume": AUTO}
    while True:
        living = newest(comm, memory)
        start = (
            resume.Start(living.config, living, []) if living else on_root(comm, lambda: resume.begin(settings, fence))
        )
        copies = open_copies(comm, start.config, fence)
        if not living:
            start = newest_start(comm, settings, start, fence, copies)
        with open_data(comm, start.config, examined, start.stored) as data:
            unlogged = living.last if living else unlogged_in(start.checkpoint)
            run = Run(prepare(comm, start, data), open_store(comm, start.config, fence), copies, unlogged)
            damage = restore(run, start, memory)
            if damage is None:
                memory.trainer = run.trainer
                # Record this launch, so that partner copies of an abandoned history are not used later.
                on_root(comm, partial(note_start, fence, run.trainer.done))
                notes += copy_again(run, start)
                describe(run.trainer, start, console, notes, explain)
                yield run
            run.close()  # not in a finally: closing is collective, and only this rank may have raised
        if damage is None:
            return
        notes.append(damage)


def unlogged_in(checkpoint: resume.Saved | None) -> Row | None:
    """Return the training log row of the checkpoint's last step, if the checkpoint stores it.

    With `--shadow`, a dedicated rank writes checkpoints without waiting for rank 0. It stores this row because rank 0
    may die before logging it.
    """
    return Row(**checkpoint.metadata[LAST]) if checkpoint and LAST in checkpoint.metadata else None


def open_copies(comm: MPI.Intracomm, config: Config, fence: Fence) -> PartnerCopies | None:
    """Open the store of partner copies: in-memory checkpoints that are replicated on a second node. Collective.

    Return None if `--partner-every` is 0.
    """
    if not config.partner_every:
        return None
    folder, directory = Path(config.partner_dir), config.checkpoints
    before, history = on_root(comm, lambda: history_of(fence, anew=config.resume != AUTO))
    if before not in ("", history):  # copies of an abandoned history will never be read again
        abandoned = PartnerCopies(comm, key_of(directory, before), folder)
        abandoned.forget()
        abandoned.close()
    return PartnerCopies(comm, key_of(directory, history), folder, token=fence.token)


def newest_start(
    comm: MPI.Intracomm, settings: dict[str, Any], start: resume.Start, fence: Fence, copies: PartnerCopies | None
) -> resume.Start:
    """Choose the newer of the on-disk checkpoint in `start` and the in-memory checkpoint in `copies`. Collective.

    Return the starting point that resumes from the chosen one.
    """
    if copies is None:
        return start
    if copies.note:
        start.notes.append(f"partner copies: {copies.note}")
    found = copies.newest() if start.config.resume == AUTO else None
    start.notes.extend(f"partner copies: {note}" for note in copies.notes)
    if found is None or (start.checkpoint and found.step <= start.checkpoint.step):
        return start
    if on_root(comm, lambda: is_stale(fence, found.manifest.token, found.step)):
        start.notes.append(f"partner copies of step {found.step} ignored: a later launch resumed from an earlier step")
        return start
    return on_root(comm, lambda: resume.continue_from(settings, found, start.notes))


def restore(run: Run, start: resume.Start, memory: RecoveryState) -> str | None:
    """Load the checkpoint or surviving rank's state that `start` names, if any, into the trainer. Collective.

    Return None on success, or an error message if the saved state is damaged.
    """
    if isinstance(start.checkpoint, Recovery):
        return restore_from_copies(run, start.checkpoint)
    if start.checkpoint:
        is_whole = isinstance(start.checkpoint, SurvivorState) or migration.is_flat(start.checkpoint)
        arrays = run.trainer.state_dict() if is_whole else run.trainer.shards()
        if isinstance(start.checkpoint, SurvivorState):
            start.checkpoint.give(run.trainer.comm, memory, arrays)
            run.trainer.load_state_dict(start.checkpoint.step, start.checkpoint.metadata, arrays)
            return None
        try:
            migration.read_state(start.checkpoint, run.trainer, arrays, run.store.restore)
            run.trainer.load_state_dict(start.checkpoint.step, start.checkpoint.metadata, arrays)
            residuals.restore(run.trainer, run.store, start.checkpoint)
        except DamagedCheckpoint as error:
            # A checkpoint that was requested by path has no fallback.
            agree(run.trainer.comm, start.config.resume == AUTO, str(error))
            run.store.put_aside(error)
            return f"{error}; set aside"
    return None


def restore_from_copies(run: Run, recovery: Recovery) -> str | None:
    """Load an in-memory checkpoint into the trainer. Return None on success, or an error message. Collective."""
    assert run.copies
    arrays = run.trainer.state_dict()
    try:
        migration.read_state(recovery, run.trainer, arrays, run.copies.restore)
    except ArgumentError:
        raise
    except AgreedError as error:
        return f"partner copies: {error}"
    run.trainer.load_state_dict(recovery.step, recovery.metadata, arrays)
    return None


def copy_again(run: Run, start: resume.Start) -> list[str]:
    """Replicate the in-memory checkpoint again if training has just resumed from it. Collective.

    After a node failure, some of its shards have only one copy left. The result is a list with a message for the user
    if replication failed, and empty otherwise.
    """
    if not (run.copies and isinstance(start.checkpoint, Recovery)):
        return []
    try:
        run.copies.save(run.trainer.done, run.trainer.state_dict(), run.trainer.metadata())
    except AgreedError as error:  # the restored state is still valid
        return [f"partner copies: {error}"]
    return []


def open_store(comm: MPI.Intracomm, config: Config, fence: Fence) -> Store:
    """Open the run's checkpoint store. Collective over `comm`."""
    return Store(
        comm,
        config.checkpoints,
        config.keep,
        layout=config.checkpoint_layout,
        writers=min(config.checkpoint_writers, comm.size),
        background=config.checkpoint_mode == BACKGROUND,
        compression=config.checkpoint_compression,
        rate=config.checkpoint_rate,
        fence=fence,
        compare=False,  # the replicas are equal by construction
    )


def prepare(comm: MPI.Intracomm, start: resume.Start, data: Dataset) -> Trainer:
    """Build the trainer and check that the checkpoint matches it, without reading its arrays. Collective."""
    config = start.config
    on_all(comm, lambda: check_replica_count(config, comm.size))
    how = resume.execution(config, comm.size, threads_per_rank(comm), start.checkpoint)
    device = on_all(comm, lambda: by_name(config.device))
    notes = machine.check_gpu_sharing(comm, device)
    if start.checkpoint:
        resume.keep_sample_order(data, start.checkpoint)
    if config.meshed:
        mesh = on_all(comm, lambda: Mesh.of(comm.size, comm.rank, config.pp, config.ep, config.dp))
        trainer: Trainer = MeshTrainer(comm, config, data, how, mesh, on_all(comm, lambda: order_of(config)), device)
    else:
        model = on_all(comm, lambda: model_of(config, data))
        on_all(comm, lambda: check_model_fits(model, data))
        trainer = Trainer(comm, config, model, data, how, device)
    on_all(comm, trainer.evaluator.check)
    if names_code(config.model):
        check_own_model(trainer)
    trainer.notes += [*data.notes, *trainer.model.notes, *notes]
    checkpoint = start.checkpoint
    if checkpoint and not isinstance(checkpoint, SurvivorState):  # a survivor's state needs no check
        shapes = dict(chain.from_iterable(comm.allgather([*shapes_of(trainer.shards()).items()])))
        on_all(comm, lambda: resume.check(trainer, checkpoint, shapes))
    return trainer


def check_replica_count(config: Config, ranks: int) -> None:
    """Raise `ConfigError` if the all-reduce cannot shard the optimizer over the replicas that `ranks` ranks form."""
    replicas = max(1, ranks // config.pp)
    if config.split and config.algorithm == "halving_doubling" and replicas.bit_count() > 1:
        raise ConfigError(
            f"--shard-optimizer with --algorithm halving_doubling needs a power of two of replicas, got {replicas}; "
            "use --algorithm ring"
        )


def check_own_model(trainer: Trainer) -> None:
    """Check that the user's model starts equal on all ranks, can be saved, and accepts the samples. Collective."""
    config, model, replicas = trainer.config, trainer.model, trainer.strategy.replicas
    arrays = [each.values if isinstance(each, Shard) else each for each in state.of_model(trainer).values()]
    is_equal = len({*replicas.allgather(tuple(digest(in_host(each)) for each in arrays))}) == 1
    agree(trainer.comm, is_equal, f"{config.model} gives the ranks different initial values; seed its own generators")

    on_all(trainer.comm, lambda: state.model_metadata(model))
    on_all(trainer.comm, lambda: check_on_samples(config, model, trainer.data, trainer.parameters, trainer.device))


def check_model_fits(model: Model, data: Dataset) -> None:
    """Raise `ValueError` if the model's parameters and gradients alone exceed the available host memory."""
    if (needed := 8 * model.size) > (free := available_memory()):
        classes = "" if isinstance(data, CodeDataset) else f" in {data.classes:,} classes"
        raise ValueError(
            f"a model for samples of shape {list(data.sample_shape)}{classes} has {model.size:,} "
            f"parameters and needs at least {format_bytes(needed)}, but {format_bytes(free)} of memory is available"
        )


def order_of(config: Config) -> Order:
    """Return the pipeline schedule for the configured numbers of stages and micro-batches.

    Raises:
        ValueError: The schedule does not support these numbers, or needs each pipeline stage to be stored on two ranks.
    """
    with blaming(f"--schedule {config.schedule}"):
        order = make(config.schedule, config.pp, config.parts)
    if len(order.rank_of) > order.depth:
        raise ValueError(
            f"--schedule {order.name} needs two replicas of each stage, which hpcdist train does not support; "
            "use another schedule, such as dualpipev"
        )
    return order


def preflight(
    comm: MPI.Intracomm, settings: dict[str, Any], show: Callable[[Trainer, resume.Start], object] | None = None
) -> Dataset:
    """Check that training can start, by setting it up without writing to the output or checkpoint directory.

    Collective. Taking ownership of the checkpoint directory ends any other job that uses it. This check comes first, so
    that a mistyped command cannot end a healthy job. The trainer built here is discarded, because the other job may
    still write a newer checkpoint. If `show` is given, it is called with the trainer on all ranks.

    Returns:
        The closed data set, whose validation results can be reused.
    """
    agree_on(comm, settings_of_all(comm, settings))
    start = on_root(comm, lambda: resume.begin(settings))
    on_root(comm, lambda: check_folders(start.config))
    on_all(comm, lambda: check_places(start.config, comm.size))
    with open_data(comm, start.config, stored=start.stored) as data:
        trainer = prepare(comm, start, data)
        if show:
            show(trainer, start)
        trainer.close()
    return data


def settings_of_all(comm: MPI.Intracomm, settings: dict[str, Any]) -> dict[str, Any]:
    """Return this rank's settings in a form that can be compared across ranks. Collective.

    The result is keyed by command-line flag. A setting that only other ranks have gets the value "not given".
    """
    names = sorted(set().union(*comm.allgather(set(settings))))
    return {flag(name): settings.get(name, "not given") for name in names}


def check_folders(config: Config) -> None:
    """Check that the output and checkpoint directories are writable or can be created.

    Raises:
        ValueError: One of them is not writable, or a library that writes to them is missing.
    """
    if config.tensorboard:
        tensorboard.check_installed()
    for name, folder in (("out", Path(config.out)), ("checkpoint_dir", config.checkpoints)):
        there = next(each for each in (folder.absolute(), *folder.absolute().parents) if each.exists())
        if not (there.is_dir() and os.access(there, os.W_OK | os.X_OK)):
            raise ValueError(f"{flag(name)}: {there} is not a writable directory")


def check_places(config: Config, size: int) -> None:
    """Check the settings of on-disk and in-memory checkpoints for training on `size` ranks.

    Raises:
        ValueError: The checkpoint options are invalid, or `--partner-dir` does not exist.
    """
    writers = min(config.checkpoint_writers, size)
    with blaming(f"--checkpoint-layout {config.checkpoint_layout}"):
        check_arguments(config.keep, config.checkpoint_layout, writers, size, config.checkpoint_compression)
    if config.partner_every and not Path(config.partner_dir).is_dir():
        raise ValueError(f"--partner-dir must be an existing directory on every node, got {config.partner_dir}")


def describe(trainer: Trainer, start: resume.Start, console: Console, notes: list[str], explain: bool) -> None:
    """Print a summary of the run that is about to start, followed by notes and warnings. Collective."""
    config, how = trainer.config, trainer.execution
    where = "" if how.device == CPU else f" on {trainer.device.name}, gradients {trainer.plan.path}"
    notes = notes + start.notes + trainer.notes
    notes += setting_warnings(config, trainer.total, trainer.sampler.count, trainer.sends_messages, trainer.comm.size)
    if start.checkpoint:
        stored = start.checkpoint.metadata["configuration"]
        notes += learning_rate_jump_warnings(config, stored, trainer.done, trainer.seen, trainer.sampler.count)
        notes += [f"resumed from {start.checkpoint.path} after {start.checkpoint.step} of {trainer.total} steps"]
        if not (config.reproducible and stored.get("reproducible")):
            topology = topology_of(trainer.comm)
            notes += resume.placement_notes(start.checkpoint, how, topology, trainer.model.depends_on_split)
    spread = "" if trainer.strategy.holds_all else f", {trainer.strategy}"
    most = "up to " if config.policy == NOISE_SCALE_POLICY else ""
    print_line(
        console,
        f"{config.model} of {trainer.model.size} parameters on {config.data}: {most}{trainer.total} steps of "
        f"{config.batch} samples by {config.optimizer}, {how.ranks} ranks of {how.threads} threads{where}{spread}, "
        f"all-reduce by {how.algorithm}",
    )
    reasons = [f"{how.algorithm}: {trainer.plan.why}"]
    if how.device != CPU:
        reasons.append(f"{trainer.plan.path}: {trainer.plan.why_path}")
    for line in (reasons if explain else []) + [as_note(each) for each in notes]:
        print_line(console, line)


def open_results(run: Run, console: Console) -> Results | None:
    """Open the output directory on rank 0. Return None on other ranks."""
    trainer, to_log = run.trainer, run.unlogged
    if trainer.comm.rank:
        return None
    done, left = trainer.done, trainer.samples - trainer.seen
    if to_log:
        done, left = done - 1, left + to_log.batch
    return Results(trainer.config, run.store.fence, console, done, trainer.total, left, trainer.sampler.count)
