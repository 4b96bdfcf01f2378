"""Check that the data set and the model that a launch has built fit the state that it resumes from."""

from __future__ import annotations

from typing import Any

from hpcdist.checkpoint import Checkpoint
from hpcdist.checkpoint.layout import Shapes
from hpcdist.data.dataset import Dataset
from hpcdist.data.sampler import Sampler
from hpcdist.train.resuming.identity import Saved, stored_settings
from hpcdist.train.resuming.situation import ResumeError, Start, new_run_advice
from hpcdist.train.saving import migration
from hpcdist.train.saving.state import samples_before
from hpcdist.train.settings.config import flag
from hpcdist.train.step import residuals
from hpcdist.train.step.trainer import Trainer

LISTED = 3  # the most differing arrays that an error names


def keep_sample_order(data: Dataset, checkpoint: Saved) -> None:
    """Make a resumed training run shuffle the whole data set if it did so before the checkpoint.

    Large compressed files are normally shuffled a few HDF5 chunks at a time, which hpcdist's first release (ccea8a9)
    did not do. Switching to that method on resume would change the sample order.
    """
    stored, count = checkpoint.metadata["random"], data.sizes["train"]
    if data.block > 1 and stored == Sampler(count, stored["seed"]).random_state(stored["epoch"] * count):
        data.block = data.window = 1
        data.notes[:] = [f"{data.path}: samples are shuffled over the whole file, as before the checkpoint"]


def check_same_data(start: Start, data: Dataset, epoch_samples: int) -> tuple[str, ...]:
    """Raise `ResumeError` if the resumed or replayed run had other data, or return a warning if that is allowed."""
    checkpoint, config = start.checkpoint, start.config
    if start.decisions:
        head = next((head for head in start.decisions.heads if head["data"] != data.digest), None)
        if head is None:
            return ()
        run, source, digest = config.replay, head["settings"]["data"], head["data"]
    elif isinstance(checkpoint, Checkpoint) and not migration.was_trained_on(checkpoint, data):
        metadata = checkpoint.metadata
        run, source, digest = str(checkpoint.path), metadata["configuration"]["data"], metadata["data"]["digest"]
    else:
        return ()
    problem = f"{run} was trained on other data: {source} had the digest {digest}, {config.data} has {data.digest}"
    if not config.allow_changed_data:
        raise ResumeError(
            f"{problem}. If the change is intended, or is only the rounding of another processor, add "
            "--allow-changed-data"
        )
    if checkpoint and samples_before(checkpoint.metadata, epoch_samples) == config.total_samples(epoch_samples):
        raise ResumeError(
            f"{problem}, and no step is left to train on the new data; raise --epochs, or test the model on it with "
            "hpcdist evaluate --data"
        )
    return (
        f"warning: {problem}; the new test set, and any evaluation on the earlier data, may include samples that the "
        "model has trained on",
    )


def check(trainer: Trainer, checkpoint: Checkpoint, needed: Shapes) -> None:
    """Verify that `checkpoint` matches the arrays `needed` by all ranks, and the run's length and sample order.

    Raises:
        ResumeError: The checkpoint does not match. The message names the mismatch.
    """
    from hpcdist.train.resuming.freezing import FreezingChange

    metadata = checkpoint.metadata
    shapes = {name: tuple(kind) for name, kind in needed.items()}
    stored = {name: tuple(kind) for name, kind in migration.current_shapes(checkpoint, trainer.model.shapes).items()}
    stored.pop(residuals.BY_RANK, None)
    change = FreezingChange(trainer.model, checkpoint)
    shapes = change.carried_over(shapes)
    stored = change.carried_over(stored)
    if shapes != stored:
        before, now = stored_settings(checkpoint), trainer.config.lasting()
        for name in ("optimizer", "precision", "policy", "codec"):
            if before[name] != now[name]:
                raise ResumeError(
                    f"{checkpoint.path} was trained with {flag(name)} {before[name]}, not {now[name]}: keep the "
                    f"original value, or {new_run_advice(trainer.config)}"
                )
        raise ResumeError(
            f"{checkpoint.path} does not fit this model: {_differing_arrays(stored, shapes)}; restore the model and "
            f"its settings, or {new_run_advice(trainer.config)}"
        )
    seen = samples_before(metadata, trainer.epoch_samples)
    if seen > trainer.total_samples:
        length = "steps" if trainer.config.steps else "epochs"
        raise ResumeError(
            f"{checkpoint.path} has already processed {seen} samples, but --{length} {getattr(trainer.config, length)} "
            f"ends after {trainer.total_samples}; increase --{length}"
        )
    drawn = trainer.sampler.random_state(seen)
    if drawn != metadata["random"] and migration.was_trained_on(checkpoint, trainer.data):
        raise ResumeError(
            f"{checkpoint.path}: the sample order cannot be reproduced (random state {drawn}, expected "
            f"{metadata['random']}); check that the NumPy version is the same"
        )


def _differing_arrays(stored: dict[str, tuple[Any, ...]], needed: dict[str, tuple[Any, ...]]) -> str:
    """Describe the first few arrays whose shape or dtype differs, or that only one side has."""

    def describe(kind: tuple[Any, ...] | None) -> str:
        return f"{kind[1]} {list(kind[0])}" if kind else "absent"

    names = [name for name in needed | stored if stored.get(name) != needed.get(name)]
    texts = [
        f"{name} is {describe(stored.get(name))} there and {describe(needed.get(name))} here" for name in names[:LISTED]
    ]
    return ", ".join(texts) + (f", and {len(names) - LISTED} more" if len(names) > LISTED else "")
