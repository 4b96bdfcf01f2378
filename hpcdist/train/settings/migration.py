"""The migration of stored settings: those of a config.toml, a checkpoint or a decision log of any release."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from hpcdist.device.paths import PEER
from hpcdist.optim.policy import ONE_CYCLE
from hpcdist.sgd.reduction.methods import family_of
from hpcdist.train.settings.config import AUTO, NONE, Config

# With these, a run had the methods of 0.6.0 or of 0.9.0. So had a run that lacks them, unless it is marked as newer.
OLD_ARITHMETIC, OLD_METHODS = "legacy_arithmetic", "legacy_methods"
RETIRED = (OLD_ARITHMETIC, OLD_METHODS, "reading_rules")
# For a run that was stored before a setting existed, the value that describes how that run behaved.
BEFORE_INTRODUCTION = {"preprocess": NONE, "cast": True, "widen_frozen": True}
IN_EVERY_FILE = {"momentum", "segment", "selection", "partner_dir", "keep", "resume"}  # that a release has written


def current_keys(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a file without the retired ones, and with today's names for their values."""
    settings = {name: value for name, value in stored.items() if name not in RETIRED}
    if settings.get("path") == "direct":
        settings["path"] = PEER
    return settings


def ignored_settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return today's values for those settings of an unmarked run that its release has ignored."""
    settings: dict[str, Any] = {}
    momentum = stored.get("momentum", -1)
    was_ignored = stored.get("policy") == ONE_CYCLE or (stored.get("optimizer") == "sgd" and momentum != 0)
    if was_ignored and isinstance(momentum, int | float) and momentum >= 0:
        settings["momentum"] = Config.momentum
    if str(stored.get("codec")).startswith("onebit:"):
        settings["codec"] = "onebit"
    return settings


def current_file(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a config file, with the meaning that they had if 0.11.0 or earlier has written it."""
    return current_keys(document) | _ignored_in_file(document)


def _ignored_in_file(document: Mapping[str, Any]) -> dict[str, Any]:
    is_old = document.keys() >= IN_EVERY_FILE and "encoding" not in document  # the first setting after 0.11.0
    return ignored_settings(document) if is_old else {}


def completed(stored: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored run's settings with a value for each of `defaults`."""
    return {**defaults, **BEFORE_INTRODUCTION, **current_keys(stored)}


def ignored_keys(document: Mapping[str, Any], enabled: Collection[str], file: object) -> list[str]:
    """Return a warning for each key of a config file that asks for methods that no longer exist.

    `enabled` names the settings that are true in `document`, in any table and spelling.
    """
    warnings = [
        f"warning: {name} in {file} is ignored; the run uses the present methods"
        for name in (OLD_ARITHMETIC, OLD_METHODS)
        if name in enabled
    ]
    if "momentum" in _ignored_in_file(document):
        warnings.append(f"warning: momentum in {file} is ignored, as by the release that wrote it; --momentum applies")
    return warnings


def has_old_codec(stored: Mapping[str, Any], *families: str) -> bool:
    """Return whether an unmarked synchronous run used one of these codecs as 0.9.0 had it."""
    is_old = stored.get(OLD_METHODS, True) and not stored.get("preset")
    return bool(is_old) and family_of(stored.get("codec", "")) in families


def rounded_at_each_hop(stored: Mapping[str, Any], ranks: int) -> bool:
    """Return whether "auto" chose the all-reduce of an unmarked run without regard to its stochastic codec."""
    return has_old_codec(stored, "qsgd", "terngrad") and stored["algorithm"] == AUTO and ranks > 2


def corrections(stored: Mapping[str, Any], ranks: int) -> list[str]:
    """Return a warning for each way in which today's methods differ from those of an unmarked run."""
    changes = _preset_changes(stored) if stored.get("preset") else _synchronous_changes(stored, ranks)
    notes = [f"warning: unlike in the release that stored this run, {change}" for change in changes]
    if "momentum" in ignored_settings(stored):
        notes.append(f"this run has ignored its --momentum {stored['momentum']:g}, which applies only if given again")
    return notes


def _synchronous_changes(stored: Mapping[str, Any], ranks: int) -> Iterator[str]:
    if stored.get(OLD_ARITHMETIC, True):
        if family_of(stored.get("codec", "")) == "dgc":
            yield "dgc applies the whole weight decay, and takes shorter LARS steps"
        if stored.get("pp", 1) > 1:
            yield "frozen layers count when the stages are cut, and dropout masks may differ"
    if family_of(stored.get("codec", "")) == "dgc" and stored.get("optimizer") == "nesterov":
        yield "dgc applies Nesterov's momentum"
    if has_old_codec(stored, "onebit"):
        yield "onebit sends one bit per value; the codec that this run has used is called levels"
    if has_old_codec(stored, "powersgd"):
        yield "powersgd compresses convolutions by their output axis, with new directions"
    if rounded_at_each_hop(stored, ranks):
        yield f"{stored['codec']} rounds only twice in an all-reduce"


def _preset_changes(stored: Mapping[str, Any]) -> Iterator[str]:
    from hpcdist.train.asynchrony.presets import rules_of

    rules = rules_of(stored["preset"], stored.get("rules", ""))
    if rules != rules_of(stored["preset"], stored.get("rules", ""), stored.get("codec", "")):
        yield f"topk has no outer momentum, with which it can diverge; --rules momentum={rules.momentum:g} keeps it"
    if stored.get(OLD_ARITHMETIC, True):
        yield "the workers' buffers are merged, and a resumed run continues its order of samples"
    elif not stored.get(OLD_METHODS, True):
        return
    if rules.divides_gradients and stored["optimizer"] != "adamw" and stored.get("weight_decay", Config.weight_decay):
        yield "each merge applies only its share of the weight decay"
    if rules.clients:
        yield "clients count by their size, and each has its own momentum"
    if family_of(stored.get("codec", "")) == "onebit":
        yield "onebit sends one bit per value instead of 2.1"
