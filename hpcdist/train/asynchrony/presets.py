"""Named synchronization presets for `hpcdist train --preset`. Each preset is only a set of `Rules` values.

Each source is followed by hpcdist's differences from its paper or its code, which are model-labelled. Where neither is
named, the entry only describes hpcdist.

- server (Dean et al., 2012; paper): divides each gradient and the weight decay by the number of workers. No Adagrad.
- ssp (Ho et al., 2013; code): workers get new parameters after every step, and keep no cache. Divides as server does.
- staleness-aware (Zhang et al., 2016; paper): divides by the staleness or the number of workers, whichever is larger,
  so its effective learning rate is lower.
- backup-workers (Chen et al., 2016): a third of the workers are backups.
- local-sgd (Lin et al., 2020; code): averages on a server, and has no synchronous first phase.
- diloco (Douillard et al., 2023; paper): takes 12 steps with momentum. For the paper's settings, give `--optimizer
  adamw --rules inner=1,rate=0.7,momentum=0.9,steps=500`.
- streaming-diloco (Douillard et al., 2025; paper): the outer rate is 0.9, not 0.4, and `mix` is 0. Fragments are
  contiguous, and there are no 4-bit floats.
- decoupled-diloco (Douillard et al., 2026): merges one fragment, by a weighted mean, and less often than diloco.
- fedavg (McMahan et al., 2017; paper): a client takes 5 steps with momentum, not epochs of plain SGD. Clients are
  weighted by their sizes.

With every preset, `--precision` applies only to the forward and backward passes. Buffers, such as BatchNorm statistics,
are averaged and replace those of the workers; integer and bfloat16 buffers take the first worker's values. With
`--device cuda`, a worker's weights and optimizer stay on its GPU, every update and reply passes through the host, and
rank 0 evaluates on its GPU.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterator
from dataclasses import asdict, dataclass, fields, replace
from typing import Annotated, Any

from msgspec import Meta

from hpcdist.train.asynchrony.merge import LIVING, TEMPO, MergeRules, OptionalLimit
from hpcdist.util.ranges import Natural, NonNegative, Positive, one_of, violations

GRADIENTS, CHANGES = "gradients", "changes"
OUTER = ("sgd", "momentum", "nesterov")


@dataclass(frozen=True)
class Rules(MergeRules):
    """All settings of a synchronization scheme: the merge rules inherited from `MergeRules`, plus the following.

    Attributes:
        sends: What workers send: "gradients", which the servers' optimizer applies, or "changes", the parameter deltas
            after local steps.
        steps: Local steps between two updates of a partition.
        inner: Learning rate of local steps, as a multiple of the run's learning rate.
        outer: Server optimizer that applies merged deltas: "sgd", "momentum" or "nesterov".
        rate: Learning rate of the outer optimizer.
        momentum: Momentum of the outer optimizer.
        fragments: Number of parameter fragments, which are synchronized at staggered steps.
        overlap: Local steps that a worker takes after sending an update before it waits for the reply. -1 never waits.
        mix: Fraction of its local parameters that a worker keeps when it applies a new version.
        clients: Number of federated clients, each with its own share of the data. 0 gives all workers all data.
        round: Number of clients sampled per round. Each is simulated by one worker, with at least one worker per rank.
        skew: Dirichlet concentration of the clients' class distributions. Smaller values make clients less alike.
    """

    sends: Annotated[str, one_of((GRADIENTS, CHANGES))] = GRADIENTS
    steps: Positive = 1
    inner: NonNegative = 1.0
    outer: Annotated[str, one_of(OUTER)] = "sgd"
    rate: NonNegative = 1.0
    momentum: Annotated[float, Meta(ge=0, le=0.999999)] = 0.0
    fragments: Positive = 1
    overlap: OptionalLimit = 0
    mix: Annotated[float, Meta(ge=0, le=0.999999)] = 0.0
    clients: Natural = 0
    round: Natural = 0
    skew: Annotated[float, Meta(ge=0.001)] = 0.3

    def __str__(self) -> str:
        inactive = _inactive_rules(self)
        return ", ".join(f"{name}={_text(value)}" for name, value in asdict(self).items() if name not in inactive)

    @property
    def divides_gradients(self) -> bool:
        """Whether a merge may have only a share of a gradient."""
        return self.sends == GRADIENTS and (self.of == LIVING or self.fade)

    def problems(self) -> list[str]:
        """Return an error message for each invalid setting, or an empty list if all are valid."""
        invalid = list(violations(self))
        bounds = {"overlap": self.steps, "fragments": self.steps, "round": self.clients}
        invalid += [(name, f"at most {bound}") for name, bound in bounds.items() if getattr(self, name) > bound]
        if self.sends == GRADIENTS and self.steps > 1:
            invalid.append(("steps", f"1 with sends={GRADIENTS}"))
        return [f"{name} must be {rule}, got {getattr(self, name)!r}" for name, rule in invalid]


# A. Douillard et al., "DiLoCo", 2023, use outer momentum 0.9 for hundreds of merges; 0.8 also suits shorter runs.
# It amplifies steps fivefold, so `inner` is reduced: at the full rate workers drift apart and lose 4 accuracy points.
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


def rules_of(preset: str, changes: str = "", codec: str = "") -> Rules:
    """Return the synchronization settings of a named asynchronous-training preset, with optional overrides.

    Args:
        preset: Name of a preset in `PRESETS`.
        changes: Comma-separated overrides, such as "steps=50,quorum=0.5".
        codec: The run's codec. topk delays a change by many merges, so the outer momentum is then 0 by default.

    Raises:
        ValueError: The preset or a rule name is unknown, or a value is invalid.
    """
    if preset not in PRESETS:
        raise ValueError(f"unknown preset {preset!r}; choose from {', '.join(PRESETS)}")
    given = _parse_overrides(changes)
    if codec.partition(":")[0] == "topk":
        given.setdefault("momentum", 0.0)
    rules = replace(PRESETS[preset], **given)
    if problems := rules.problems():
        raise ValueError("; ".join(problems))
    return rules


def rule_objections(preset: str, changes: str, codec: str, worker_ranks: int) -> Iterator[str]:
    """Yield a message for each of the overrides `changes` that has no effect, or another than it names."""
    rules = rules_of(preset, changes, codec)
    given = _parse_overrides(changes)
    reasons = _inactive_rules(rules)
    if rules.overlap < 0:
        reasons["mix"] = "with overlap=-1"
    if rules.quorum == 1:
        reasons |= dict.fromkeys(("grace", "deviations"), "with quorum=1")
    if rules.clients and 0 < rules.round < worker_ranks and "round" in given:
        yield f"the rule round={rules.round} needs at most that many worker ranks, got {worker_ranks}; use fewer ranks"
    changed = [name for name, value in given.items() if value != getattr(PRESETS[preset], name)]
    for name in changed:
        if name in reasons:
            yield f"the rule {name}={_text(given[name])} has no effect {reasons[name]}; remove it from --rules"
    inherits_momentum = rules.sends == CHANGES and "outer" in changed and "momentum" not in given
    if inherits_momentum and (rules.outer == "sgd") == (rules.momentum > 0):
        wanted = 0 if rules.momentum else DILOCO.momentum
        yield f"the rule outer={rules.outer} would have momentum={rules.momentum:g}; add the rule momentum={wanted}"


def _parse_overrides(changes: str) -> dict[str, Any]:
    return dict(_parse_override(each) for each in changes.split(",") if each)


def _parse_override(text: str) -> tuple[str, Any]:
    """Parse one "name=value" override into the rule's name and a value of the rule's type."""
    name, _, value = (each.strip() for each in text.partition("="))
    types: dict[str, type] = {item.name: type(item.default) for item in fields(Rules)}
    if name not in types:
        near = difflib.get_close_matches(name, types, n=1)
        hint = f"did you mean {near[0]}?" if near else f"choose from {', '.join(types)}"
        raise ValueError(f"unknown rule {name!r}; {hint}")
    if types[name] is bool:
        if value not in ("true", "false"):
            raise ValueError(f"{name} must be true or false, got {value!r}")
        return name, value == "true"
    try:
        return name, types[name](value)
    except ValueError:
        raise ValueError(f"{name} must be of type {types[name].__name__}, got {value!r}") from None


def _text(value: Any) -> str:
    """Format a rule's value in the syntax that `--rules` accepts."""
    return f"{value:g}" if isinstance(value, float) else str(value).lower()


def _inactive_rules(rules: Rules) -> dict[str, str]:
    """Return the settings that belong to a feature that is not used, each with the reason."""
    reasons = {} if rules.clients else dict.fromkeys(("clients", "round", "skew"), "without clients")
    if rules.sends == GRADIENTS:
        reasons |= dict.fromkeys(("inner", "outer", "rate", "momentum", "mix"), f"with sends={GRADIENTS}")
    return reasons
