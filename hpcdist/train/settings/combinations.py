"""The one table of training features that exclude each other. The table in the manual is generated from it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from hpcdist.algorithms.table import EXPLICIT_CODE, FAMILIES, OTHER, alternatives, family_of, serving
from hpcdist.algorithms.uses import Use
from hpcdist.optim.policy import GROWTHS, NOISE_SCALE_POLICY
from hpcdist.sgd.reduction import methods

# The keys of `asynchrony.presets.PRESETS`, which synchronous runs do not import.
PRESETS = (
    "synchronous",
    "backup-workers",
    "server",
    "ssp",
    "staleness-aware",
    "local-sgd",
    "diloco",
    "streaming-diloco",
    "decoupled-diloco",
    "fedavg",
)
REMOVE_ONE = "remove one of the two"


class Feature(NamedTuple):
    """A setting that has another value than its default.

    Attributes:
        setting: The name of the `Config` field.
        values: Describes the values that count, if not all do.
        applies: Tells whether a configuration has such a value.
    """

    setting: str
    values: str = ""
    applies: Callable[[Any], bool] = lambda config: True

    def is_used_by(self, config: Any) -> bool:
        """Return whether the configuration `config` uses this feature."""
        return getattr(config, self.setting) != getattr(type(config), self.setting) and self.applies(config)


class Exclusion(NamedTuple):
    """A feature, the features that cannot be combined with it, and advice for the error message."""

    feature: Feature
    others: tuple[Feature, ...]
    advice: str | Callable[[Any], str] = REMOVE_ONE

    def advice_for(self, config: Any) -> str:
        """Return the advice for the configuration `config`."""
        return self.advice if isinstance(self.advice, str) else self.advice(config)


def _all(*settings: str) -> tuple[Feature, ...]:
    return tuple(map(Feature, settings))


def _only(setting: str, *values: str) -> Feature:
    return Feature(setting, ", ".join(values), lambda config: getattr(config, setting) in values)


def _needs(use: Use, *features: Feature) -> Exclusion:
    """Return the exclusion of `features` with the algorithms that object to `use`."""

    def objection(config: Any) -> str | None:
        return family_of(config.algorithm).objection(use)

    if OTHER.objection(use):
        values = f"other than {', '.join(serving(use))}"
    else:
        objectors = [family for family in (*FAMILIES.values(), EXPLICIT_CODE) if family.objection(use)]
        values = ", ".join(f"{family.name}..." if family is EXPLICIT_CODE else family.name for family in objectors)
    algorithms = Feature("algorithm", values, lambda config: bool(objection(config)))
    return Exclusion(algorithms, features, lambda config: f"{objection(config)}{alternatives(use)}")


def _lacks_feedback(config: Any) -> bool:
    from hpcdist.train.asynchrony.wire import has_error_feedback

    try:
        methods.check(config.codec)
    except ValueError:  # reported as an invalid value
        return False
    return not has_error_feedback(config.codec)


def _scales_gradients_by_layer(config: Any) -> bool:
    from hpcdist.train.asynchrony.presets import GRADIENTS

    try:
        return config.optimizer in ("lars", "lamb") and config.waits.sends == GRADIENTS
    except ValueError:  # invalid --rules are reported as such
        return False


_EXPERTS = _only("model", "moe")
_MODEL_PARALLEL = (*_all("pp", "ep"), _EXPERTS)
_NOISE_SCALE = _only("policy", NOISE_SCALE_POLICY)
_GROWING_BATCH = _only("policy", *GROWTHS, NOISE_SCALE_POLICY)
_BY_TIME = _all("checkpoint_budget", "checkpoint_mtbf")
_COLLECTIVE = (_only("checkpoint_layout", "collective"),)
_SYNCHRONOUS_ONLY = (
    *_all("pp", "ep", "dp", "split", "shadow", "path", "algorithm", "segment", "selection"),
    *_all("bucket_bytes", "profile", "checkpoint_budget", "checkpoint_mtbf", "partner_every", "drop_last"),
    Feature("skip_unreadable"),
    _GROWING_BATCH,
    Feature("codec", "without error feedback, dgc, powersgd, signsgd", _lacks_feedback),
    Feature("optimizer", "lars, lamb, if the preset sends gradients", _scales_gradients_by_layer),
)

EXCLUSIONS = (
    Exclusion(Feature("codec"), (*_all("split", "ep"), _EXPERTS)),
    Exclusion(Feature("shadow"), (*_all("split", "codec", "checkpoint_budget", "checkpoint_mtbf"), *_MODEL_PARALLEL)),
    _needs(Use.SHARDING, Feature("split")),
    _needs(Use.SHADOW_RANK, Feature("shadow")),
    _needs(Use.COMPRESSION, Feature("codec")),
    _needs(Use.SEGMENTS_AND_PATHS, *_all("segment", "path")),
    _needs(Use.MODEL_PARALLELISM, *_all("pp", "ep")),
    _needs(Use.EXPERTS, _EXPERTS),
    Exclusion(_NOISE_SCALE, _MODEL_PARALLEL, "choose another schedule"),
    Exclusion(Feature("preset", applies=lambda config: config.preset in PRESETS), _SYNCHRONOUS_ONLY),
    Exclusion(
        Feature("reproducible"),
        (*_all("codec", "preset", "shadow", "device", "algorithm", "selection"), *_MODEL_PARALLEL, _NOISE_SCALE),
        "the weights could then depend on the number of ranks",
    ),
    Exclusion(Feature("reproducible"), _all("accumulate"), "use --micro-batches, which counts those of all ranks"),
    Exclusion(Feature("steps"), (_GROWING_BATCH,), "give the length of such a run with --epochs"),
    Exclusion(Feature("codec"), _BY_TIME, "a save changes a codec's state, so give --checkpoint-every"),
    *(Exclusion(feature, _all("checkpoint_every")) for feature in _BY_TIME),
    Exclusion(Feature("checkpoint_only_at_end"), (Feature("checkpoint_every"), *_BY_TIME)),
    Exclusion(Feature("checkpoint_compression"), _COLLECTIVE, "use the shards or single layout"),
    Exclusion(Feature("checkpoint_rate"), _COLLECTIVE, "use the shards or single layout"),
)
