"""Refuse a new run that would not train or score what its user has asked for."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from hpcdist.data.sample_source import VALIDATION
from hpcdist.errors import SettingError
from hpcdist.optim.layers import layers_of
from hpcdist.sgd.setting_warnings import problem_with_codec, problem_with_vectors
from hpcdist.train.method import RunState
from hpcdist.train.settings.config import AUTO, Config
from hpcdist.util.user_code import names_code


def objections(state: RunState) -> Iterator[str]:
    """Yield each reason why a run would not train or score what its user has asked for, with the remedy.

    They refuse a new run, and the resume of one that had none. Any other stored run has its meaning already, so it
    resumes with them as warnings, unless they concern its model and the code of the model or the loss has changed.
    """
    config, data = state.config, state.data
    yield from data.objections
    yield from state.model.objections
    only_selects = config.minimize or not (config.metric == AUTO or names_code(config.metric))
    if only_selects and VALIDATION not in data.sizes:
        yield (
            f"--metric {config.metric} needs a validation set to select a checkpoint, because the test score of one "
            "that the test set has selected is too good; add --validation 0.1"
        )
    if config.metric == "accuracy" and data.is_regression and config.loss in (AUTO, "mse"):
        yield f"--metric accuracy needs classes, but the targets of {config.data} are real numbers; use --metric loss"
    given_decay = 0.0 if config.weight_decay == Config.weight_decay else config.weight_decay
    # `shapes` describes the whole model, even on a rank that holds only a pipeline stage or some experts.
    if problem := problem_with_vectors(config.optimizer, given_decay, layers_of(state.model.shapes)):
        yield problem
    compresses_late = config.codec and not config.preset
    if compresses_late and (problem := problem_with_codec(config.codec, config.warmup, state.total_steps)):
        yield problem
    if config.rules:
        from hpcdist.train.asynchrony.presets import rule_objections

        worker_ranks = state.execution.ranks - config.servers - config.spares
        yield from rule_objections(config.preset, config.rules, config.codec, worker_ranks)


def refuse_objections(reasons: Iterable[str]) -> None:
    """Raise `SettingError` if there are any."""
    if found := [*reasons]:
        raise SettingError(". Also, ".join(found))
