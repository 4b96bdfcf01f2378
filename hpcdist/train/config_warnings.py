"""Warnings about settings that have no effect or a surprising one. They are printed before the first step."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from hpcdist.optim.policy import NOISE_SCALE_POLICY
from hpcdist.train.config import AUTO, FREQUENCIES, Config, flag

JUMP = 1.5  # warn if resuming raises or lowers the learning rate by more than this factor


def setting_warnings(config: Config, total: int, samples: int, messages: bool = True, ranks: int = 2) -> Iterator[str]:
    """Yield a warning for each setting that has no effect or a surprising one.

    Args:
        config: The run's settings.
        total: Number of steps in the whole run.
        samples: Size of the training set.
        messages: Whether gradients are sent as messages, rather than reduced only in shared memory.
        ranks: Number of training ranks.
    """
    if config.policy == NOISE_SCALE_POLICY and ranks == 1:
        yield (
            f"--lr-schedule {NOISE_SCALE_POLICY} has no effect on one rank: measuring gradient noise needs at least "
            "two ranks"
        )
    if config.segment != AUTO and not messages:
        yield f"--segment {config.segment} has no effect: gradients are reduced in shared memory, without messages"
    if config.warmup >= total:
        policy = config.policy_for(samples)
        yield (
            f"--warmup {config.warmup} covers the whole run of {total} steps: the learning rate ends at "
            f"{policy.at(total - 1, 0).rate:.4g} (peak {policy.rate:g}), "
            f"and --lr-schedule {config.policy} never applies"
        )
    if config.batch > samples:
        yield f"--batch {config.batch} exceeds the training set of {samples} samples: each step uses all {samples}"
    if config.selection and config.algorithm != AUTO:
        yield f"--selection {config.selection} has no effect, because --algorithm {config.algorithm} is set"
    if config.checkpoint_compression != "none" and not any(getattr(config, name) for name in FREQUENCIES):
        flags = ", ".join(map(flag, FREQUENCIES))
        yield (
            f"--checkpoint-compression {config.checkpoint_compression} is set, but no checkpoint is written unless "
            f"the run is stopped by a signal; set one of {flags}"
        )


def learning_rate_jump_warnings(
    config: Config, stored: dict[str, Any], step: int, seen: int, samples: int
) -> Iterator[str]:
    """Yield a warning if the settings of a resumed run change the learning rate by more than a factor of `JUMP`.

    Args:
        config: The settings of the resumed run.
        stored: The settings stored in the checkpoint.
        step: Number of completed steps.
        seen: Number of samples processed so far.
        samples: Size of the training set.
    """
    before = Config.after(stored, {})
    then, now = (each.policy_for(samples).at(step, seen).rate for each in (before, config))
    if seen < before.epochs * samples and not 1 / JUMP <= now / max(then, 1e-300) <= JUMP:
        yield (
            f"the learning rate of step {step + 1} is {now:.4g}, and would have been {then:.4g} with the settings of "
            f"the checkpoint: it depends on --epochs ({before.epochs} -> {config.epochs}), --learning-rate, "
            "--lr-schedule and --warmup"
        )
