"""The ways to train together by name: each is a record of settings, and nothing else."""

from __future__ import annotations

import difflib
from dataclasses import asdict, dataclass, fields, replace
from typing import Any

from hpcdist.asynchrony.merge import LIVING, PRESENT, SAMPLES, TEMPO, Merge

GRADIENTS, CHANGES = "gradients", "changes"
OUTER = ("sgd", "momentum", "nesterov")


@dataclass(frozen=True)
class Rules(Merge):
    """Who waits for whom, and what they send each other; the first settings are those of `Merge`.

    Attributes:
        sends: `gradients`, along which servers step; or `changes` of the parameters after steps of the worker's own.
        steps: Of a worker, between two updates of a part.
        inner: Learning rate of these steps, as a part of the run's.
        outer: Optimizer that steps along merged changes.
        rate: Its learning rate.
        momentum: What it keeps of its velocity.
        fragments: In which the parameters travel, one after the other.
        overlap: Steps that a worker takes before it wants the answer to its update; -1: it never waits for one.
        mix: What stays of a worker's own parameters when it takes up a new version.
        clients: Owners of the data, each with a part of its own; 0 for all data on all workers.
        round: Clients that all workers together play at a time.
        skew: Dirichlet parameter of the classes that clients have: the smaller, the less alike they are.
    """

    sends: str = GRADIENTS
    steps: int = 1
    inner: float = 1.0
    outer: str = "sgd"
    rate: float = 1.0
    momentum: float = 0.0
    fragments: int = 1
    overlap: int = 0
    mix: float = 0.0
    clients: int = 0
    round: int = 0
    skew: float = 0.3

    def __str__(self) -> str:
        return ", ".join(f"{name}={_text(value)}" for name, value in _said(self))

    def problems(self) -> list[str]:
        """What cannot be, in words."""
        least: dict[str, float] = {"grace": 0, "deviations": 0, "patience": 0.001, "staleness": -1, "ahead": -1}
        least |= {"quorum": 0, "steps": 1, "rate": 0, "momentum": 0, "fragments": 1, "overlap": -1, "mix": 0}
        least |= {"clients": 0, "round": 0, "skew": 0.001, "inner": 0}
        most = {"quorum": 1, "momentum": 0.999999, "mix": 0.999999, "overlap": self.steps, "fragments": self.steps}
        most["round"] = self.clients
        chosen = {"sends": (GRADIENTS, CHANGES), "by": (SAMPLES, TEMPO), "of": (PRESENT, LIVING), "outer": OUTER}
        found = [f"{name} must be at least {low:g}" for name, low in least.items() if not getattr(self, name) >= low]
        found += [f"{name} must be at most {high:g}" for name, high in most.items() if not getattr(self, name) <= high]
        found += [
            f"{name} must be one of {', '.join(some)}"
            for name, some in chosen.items()
            if getattr(self, name) not in some
        ]
        if self.sends == GRADIENTS and self.steps > 1:
            found.append(f"steps must be 1 where sends is {GRADIENTS}")
        return found


# A. Douillard et al., "DiLoCo", 2023, have a momentum of 0.9 for hundreds of merges; 0.8 suits shorter runs, too. It
# makes steps five times as long, so workers take short ones: at the full rate they drift apart, which cost 4 points.
DILOCO = Rules(sends=CHANGES, steps=12, inner=0.3, outer="nesterov", rate=0.9, momentum=0.8)
PRESETS = {
    "synchronous": Rules(),
    "backup-workers": Rules(quorum=0.66, staleness=0),
    "server": Rules(quorum=0.0, of=LIVING),
    "ssp": Rules(quorum=0.0, of=LIVING, ahead=3),
    "staleness-aware": Rules(quorum=0.0, of=LIVING, fade=True),
    "local-sgd": Rules(sends=CHANGES, steps=4),
    "diloco": DILOCO,
    "streaming-diloco": replace(DILOCO, fragments=4, overlap=1),
    "decoupled-diloco": replace(DILOCO, quorum=0.5, deviations=3.0, by=TEMPO, of=LIVING, overlap=-1),
    "fedavg": Rules(sends=CHANGES, steps=5, clients=16, round=8),
}


def rules_of(preset: str, changes: str = "") -> Rules:
    """The settings of a preset, some of them changed.

    Args:
        preset: One of `PRESETS`.
        changes: Such as "steps=50,quorum=0.5".

    Raises:
        ValueError: there is no such preset or setting, or it cannot have that value.
    """
    if preset not in PRESETS:
        raise ValueError(f"there is no preset {preset!r}; choose from {', '.join(PRESETS)}")
    given = dict(_change(each) for each in changes.split(",") if each)
    rules = replace(PRESETS[preset], **given)
    if problems := rules.problems():
        raise ValueError("; ".join(problems))
    return rules


def _change(text: str) -> tuple[str, Any]:
    """A name, and its value as the type of that setting."""
    name, _, value = (each.strip() for each in text.partition("="))
    types: dict[str, type] = {item.name: type(item.default) for item in fields(Rules)}
    if name not in types:
        near = difflib.get_close_matches(name, types, n=1)
        raise ValueError(f"there is no rule {name!r}; {f'did you mean {near[0]}?' if near else ', '.join(types)}")
    if types[name] is bool:
        if value not in ("true", "false"):
            raise ValueError(f"{name} must be true or false, not {value!r}")
        return name, value == "true"
    try:
        return name, types[name](value)
    except ValueError:
        raise ValueError(f"{name} must be of type {types[name].__name__}, not {value!r}") from None


def _text(value: Any) -> str:
    """A value as `_change` reads it."""
    return f"{value:g}" if isinstance(value, float) else str(value).lower()


def _said(rules: Rules) -> list[tuple[str, Any]]:
    """The settings that have an effect."""
    without = {name for name in ("clients", "round", "skew") if not rules.clients}
    without |= {"inner", "outer", "rate", "momentum", "mix"} if rules.sends == GRADIENTS else set()
    return [(name, value) for name, value in asdict(rules).items() if name not in without]
