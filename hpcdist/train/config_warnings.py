"""Settings that have no effect, or another than it seems: each is said, with its numbers, before the first step."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from hpcdist.optim.policy import MEASURED
from hpcdist.train.config import AUTO, FREQUENCIES, Config, flag

JUMP = 1.5  # times the learning rate before, or over it, above which a resumed run is told of the change


def doubts(config: Config, total: int, samples: int, messages: bool = True, ranks: int = 2) -> Iterator[str]:
    """What is odd about the settings.

    Args:
        config: The settings.
        total: Steps of the whole run.
        samples: Of the training set.
        messages: Whether gradients travel in messages.
        ranks: How many train together.
    """
    if config.policy == MEASURED and ranks == 1:
        yield f"--policy {MEASURED} has no effect on one rank: noise is what gradients of several ranks differ by"
    if config.segment != AUTO and not messages:
        yield f"--segment {config.segment} has no effect, as no messages are sent: the ranks of a node share memory"
    if config.warmup >= total:
        policy = config.policy_for(samples)
        yield (
            f"--warmup {config.warmup}, but the run has {total} steps: the learning rate ends at "
            f"{policy.at(total - 1, 0).rate:.4g} and never comes to {policy.rate:g}, nor to --policy {config.policy}"
        )
    if config.batch > samples:
        yield f"--batch {config.batch}, but the training set has {samples} samples: each step takes all {samples}"
    if config.selection and config.algorithm != AUTO:
        yield f"--selection {config.selection} has no effect, as --algorithm {config.algorithm} was asked for"
    if config.checkpoint_compression != "none" and not any(getattr(config, name) for name in FREQUENCIES):
        flags = ", ".join(map(flag, FREQUENCIES))
        yield (
            f"--checkpoint-compression {config.checkpoint_compression}, but no checkpoint is written unless the run is "
            f"asked to stop; see {flags}"
        )


def jump(config: Config, stored: dict[str, Any], step: int, seen: int, samples: int) -> Iterator[str]:
    """Whether the learning rate jumps where a run goes on.

    Args:
        config: The settings now.
        stored: Those of the checkpoint.
        step: Steps done.
        seen: Samples seen.
        samples: Of the training set.
    """
    before = Config.after(stored, {})
    then, now = (each.policy_for(samples).at(step, seen).rate for each in (before, config))
    if seen < before.epochs * samples and not 1 / JUMP <= now / max(then, 1e-300) <= JUMP:
        yield (
            f"the learning rate of step {step + 1} is {now:.4g}, and would have been {then:.4g} with the settings of "
            f"the checkpoint: it follows from --epochs ({before.epochs} -> {config.epochs}), --learning-rate, --policy "
            "and --warmup"
        )
