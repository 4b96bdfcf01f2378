"""The settings of a run: one frozen record, from which the flags, the TOML file and their checks are made."""

from __future__ import annotations

import difflib
import json
import math
import tomllib
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, fields
from functools import partial
from pathlib import Path
from typing import Any

from hpcdist.algorithms import ALLREDUCE, SCATTER_REDUCE, check
from hpcdist.asynchrony.presets import GRADIENTS, PRESETS, Rules, rules_of
from hpcdist.asynchrony.wire import makes_up
from hpcdist.checkpoint.layout import COMPRESSIONS, LAYOUTS
from hpcdist.device import paths
from hpcdist.device.host import CPU
from hpcdist.device.kinds import KINDS
from hpcdist.gradients import methods
from hpcdist.gradients.buckets import DEFAULT
from hpcdist.models import MODELS
from hpcdist.optim.choice import OPTIMIZERS
from hpcdist.optim.policy import GROWTHS, MEASURED, POLICIES, Policy
from hpcdist.optim.precision import TYPES
from hpcdist.parallel.pipeline.schedules import NAMES as SCHEDULES
from hpcdist.util.sizes import parse_bytes

AUTO = "auto"
MOE = "moe"  # the model whose ranks can share out experts
NAMES = (*MODELS, MOE)
PHASED = ("ring", "direct", "halving_doubling")  # algorithms of which a rank can own its part between the phases
SHARED_MEMORY = "/dev/shm"
FREQUENCIES = ("checkpoint_every", "checkpoint_budget", "checkpoint_mtbf")
SIZE = ("_bytes", "checkpoint_rate")  # ends of the names of settings that are written as 1MiB
# Settings whose flag has another name than their key in config files and checkpoints. The old flags still work.
RENAMED_FLAGS = {"split": "--shard-optimizer", "policy": "--lr-schedule"}
BACKGROUND, WAIT = "background", "wait"
PLACES = (
    "out",
    "checkpoint_dir",
    "partner_dir",
    "resume",
    "device",
    "path",
    "profile",
    "back_end",
    "spares",
    "replay",
)  # which may change from start to start


class ConfigError(ValueError):
    """A setting is unknown, or has a value that cannot be used."""


def setting(default: Any, text: str) -> Any:
    """A field with its default, whose type is the setting's type, and its line in the help."""
    return field(default=default, metadata={"help": text})


@dataclass(frozen=True)
class Config:
    """All settings of a run, checked. What each means stands in its help text.

    Raises:
        ConfigError: naming every setting with a bad value.
    """

    data: str = setting(
        "digits",
        "Data set: digits, teacher, text; an HDF5 file (see hpcdist data); .npz or .csv, which is imported first.",
    )
    model: str = setting("mlp", f"Model: {', '.join(NAMES)}.")
    experts: int = setting(8, f"Of {MOE}, in each block.")
    top_k: int = setting(2, f"Of {MOE}, experts of a token.")
    dp: int = setting(0, "Copies of the model; 0 for as many as the ranks make.")
    pp: int = setting(1, "Stages of a pipeline, into which its layers are cut, each for a rank.")
    ep: int = setting(1, f"Ranks that share out the experts of {MOE}, each with samples of its own.")
    schedule: str = setting("1f1b", f"Of a pipeline: {', '.join(SCHEDULES)}.")
    epochs: int = setting(6, "Passes over the training set.")
    batch: int = setting(32, "Samples per step, over all ranks together.")
    seed: int = setting(0, "Seed of the first parameters and of the order of the samples.")
    optimizer: str = setting("momentum", f"Optimizer: {', '.join(OPTIMIZERS)}.")
    learning_rate: float = setting(0.0, "Peak learning rate; 0 for that of the optimizer.")
    reference_batch: int = setting(0, "Scale the learning rate with the batch, from one of so many samples; 0: do not.")
    policy: str = setting("cosine", f"Learning rate, and batch, after the warm-up: {', '.join(POLICIES)}.")
    largest_batch: int = setting(0, "Samples per step at most, where the policy grows the batch; 0 for 16 times BATCH.")
    warmup: int = setting(40, "Steps of linear warm-up.")
    momentum: float = setting(-1.0, "Of optimizers that have one, of Adam's kind the first beta; -1 for the usual.")
    weight_decay: float = setting(1e-4, "Weight decay, from which biases are exempt.")
    clip: float = setting(0.0, "Largest norm of the gradient, which is scaled down to it; 0 for any.")
    precision: str = setting("float32", f"Type to compute and send in: {', '.join(TYPES)}.")
    loss_scale: float = setting(0.0, "Of half types; 0 for one that adapts.")
    accumulate: int = setting(
        0, "Parts in which a rank computes its samples of a step, one after the other; 0 for 1, or 4 for each of PP."
    )
    bucket_bytes: int = setting(
        DEFAULT, "Gradients that travel together, beside the backward pass, such as 1MiB; 0 for all."
    )
    codec: str = setting(
        "", f"What makes gradients smaller on their way: {', '.join(methods.METHODS)}, such as topk:0.001."
    )
    split: bool = setting(False, "Share out the optimizer's state; gather parameters under the next forward pass.")
    preset: str = setting("", f"Who waits for whom, instead of all for all: {', '.join(PRESETS)}.")
    rules: str = setting("", "Rules of the preset to change, such as steps=50,quorum=0.5.")
    servers: int = setting(1, "With a preset, ranks that have the parameters, and let others learn.")
    replay: str = setting("", "File decisions.jsonl of a run with a preset, to be repeated bit for bit.")
    algorithm: str = setting(AUTO, f"All-reduce algorithm: {AUTO}, {', '.join(ALLREDUCE)}.")
    segment: str = setting(AUTO, f"Pipeline segment, such as 64KiB; 0 for none, {AUTO} to have it chosen.")
    selection: str = setting("", "Table, written by hpcdist sweep --tune, that auto is looked up in.")
    device: str = setting(CPU, f"Where to compute: {', '.join(KINDS)}.")
    path: str = setting(AUTO, f"How gradients on a device travel: {', '.join(paths.ASKABLE)}.")
    shadow: bool = setting(False, "Let the last rank take no samples, but write the checkpoints; others never wait.")
    spares: int = setting(0, "Ranks that wait to take the places of lost ones; see hpcdist run --survive.")
    threads: int = setting(0, "BLAS threads per rank; 0 for this rank's share of the cores.")
    out: str = setting("run", "Directory for results.")
    back_end: str = setting("", "Interface kept for ranks and checkpoints, such as ib0: data and logs must not use it.")
    profile: bool = setting(False, "Write where the time of the last steps went: a timeline, and a line at the end.")
    checkpoint_dir: str = setting("", "Directory for checkpoints; empty for OUT/checkpoints.")
    checkpoint_every: int = setting(0, "Steps between checkpoints; 0 for none, but when asked to stop.")
    checkpoint_budget: float = setting(0.0, "Instead: save as often as this share of the time allows, such as 0.01.")
    checkpoint_mtbf: float = setting(0.0, "Instead: save as is best if the run fails every so many hours.")
    checkpoint_layout: str = setting("shards", f"How checkpoints are written: {', '.join(LAYOUTS)}.")
    checkpoint_writers: int = setting(0, "Ranks that write shards; 0 for up to 4 on a node.")
    checkpoint_mode: str = setting(BACKGROUND, f"Whether training goes on meanwhile: {BACKGROUND}, or {WAIT}.")
    checkpoint_compression: str = setting("none", f"Of the arrays in a checkpoint: {', '.join(COMPRESSIONS)}.")
    checkpoint_rate: int = setting(0, "Bytes that each writer writes in a second at most; 0 for no limit.")
    partner_every: int = setting(0, "Steps between copies of the state in the memory of two nodes; 0 for none.")
    partner_dir: str = setting(SHARED_MEMORY, "Where they lie, in memory that each node has of its own.")
    keep: int = setting(3, "Checkpoints to keep.")
    resume: str = setting("never", "auto: from the newest good checkpoint if any; never; or a PATH of one.")

    def __post_init__(self) -> None:
        object.__setattr__(self, "path", paths.current_name(self.path))
        # no TOML file can hold bytes that are no characters, as a path may have
        bytes_in = [name for name, value in asdict(self).items() if not _reads(str.encode, str(value))]
        no_text = [(name, "text in UTF-8") for name in bytes_in]
        wrong = [f"{name} must be {what}, got {getattr(self, name)!r}" for name, what in _wrong(self) + no_text]
        if wrong:
            raise ConfigError("; ".join(wrong))

    @property
    def parts(self) -> int:
        """In which a rank computes its samples of a step: micro-batches."""
        return self.accumulate or (4 * self.pp if self.pp > 1 else 1)

    @property
    def meshed(self) -> bool:
        """Whether ranks have different parts of the model."""
        return self.pp * self.ep > 1

    @property
    def waits(self) -> Rules:
        """Who waits for whom, with a preset."""
        return rules_of(self.preset, self.rules)

    @property
    def checkpoints(self) -> Path:
        """Directory of the checkpoints."""
        return Path(self.checkpoint_dir) if self.checkpoint_dir else Path(self.out) / "checkpoints"

    @property
    def segment_nbytes(self) -> int | None:
        """Segment in bytes, None to have it chosen."""
        return None if self.segment == AUTO else parse_bytes(self.segment)

    def policy_for(self, samples: int) -> Policy:
        """Rate, batch and momentum over a run, for a training set of so many samples."""
        scale = self.batch / self.reference_batch if self.reference_batch else 1.0
        rate = scale * (self.learning_rate or OPTIMIZERS[self.optimizer].rate)
        most = self.largest_batch or 16 * self.batch
        return Policy(self.policy, rate, self.batch, self.epochs * samples, self.warmup, most)

    def momentum_of_optimizer(self) -> dict[str, Any]:
        """The momentum as the optimizer takes it; nothing for one without, or for the usual."""
        if self.momentum < 0 or self.optimizer == "sgd":
            return {}
        adaptive = self.optimizer in ("adam", "adamw", "lamb")
        return {"betas": (self.momentum, 0.999)} if adaptive else {"momentum": self.momentum}

    def lasting(self) -> dict[str, Any]:
        """The settings that a checkpoint takes along: all but places."""
        return {name: value for name, value in asdict(self).items() if name not in PLACES}

    @classmethod
    def after(cls, stored: dict[str, Any], settings: dict[str, Any]) -> Config:
        """The settings of a run that goes on: those that are given, then those of a checkpoint, then the defaults.

        Of how often to save there are several ways, of which one that is given replaces what was stored.
        """
        known = {item.name for item in fields(cls)}
        given_up = FREQUENCIES if any(name in settings for name in FREQUENCIES) else ()
        kept = {name: value for name, value in stored.items() if name in known and name not in given_up}
        return cls(**{**kept, **settings})

    def to_toml(self) -> str:
        """The effective configuration, to be given to `--config` again."""
        return "".join(f"{name} = {_toml(value)}\n" for name, value in asdict(self).items())


def places_of(settings: dict[str, Any]) -> Config:
    """Just the places of a run; its other settings may have to be checked with those of a checkpoint."""
    return Config(**{name: value for name, value in settings.items() if name in PLACES})


def _wrong(config: Config) -> list[tuple[str, str]]:
    """Names of the settings with bad values, and what they must be."""
    apart = config.meshed or config.model == MOE
    dense = not (config.split or apart)
    unknown = _trouble(methods.check, config.codec) if config.codec else ""
    against = _against_preset(config) if config.preset in PRESETS else ""
    unruly = _trouble(partial(rules_of, config.preset), config.rules) if config.preset in PRESETS else ""
    unusable = "" if config.algorithm == AUTO else _trouble(check, config.algorithm)
    if config.shadow and config.algorithm not in (AUTO, *SCATTER_REDUCE):
        unusable = f"--shadow wants one of {', '.join(SCATTER_REDUCE)}"
    checks: dict[str, tuple[Callable[[Any], bool], str]] = {
        "model": (lambda value: value in MODELS or value == MOE, f"one of {', '.join(NAMES)}"),
        "experts": _at_least(1),
        "top_k": (lambda value: 1 <= value <= config.experts, f"from 1 to {config.experts}, all experts"),
        "dp": _at_least(0),
        "pp": _at_least(1),
        "ep": (lambda value: value == 1 or (value > 1 and config.model == MOE), f"at least 1, and 1 without {MOE}"),
        "schedule": (lambda value: value.partition(":")[0] in SCHEDULES, f"one of {', '.join(SCHEDULES)}"),
        "epochs": _at_least(1),
        "batch": _at_least(1),
        "seed": _at_least(0),
        "optimizer": (OPTIMIZERS.__contains__, f"one of {', '.join(OPTIMIZERS)}"),
        "learning_rate": (lambda value: 0 <= value < math.inf, "a positive number, or 0 for that of the optimizer"),
        "reference_batch": _at_least(0),
        "largest_batch": (
            lambda value: value == 0 or value >= config.batch,
            f"0, or at least the batch, {config.batch}",
        ),
        "clip": (lambda value: 0 <= value < math.inf, "at least 0"),
        "precision": (
            lambda value: value in TYPES and (value != "bfloat16" or config.device == CPU),
            f"one of {', '.join(TYPES)}, and not bfloat16 on a device",
        ),
        "loss_scale": (
            lambda value: 0 <= value < math.inf and (value == 0 or config.precision != "float32"),
            "at least 0, and 0 where the precision is float32",
        ),
        "accumulate": _at_least(0),
        "bucket_bytes": _at_least(0),
        "codec": (
            lambda value: not value or (not unknown and dense and config.device == CPU),
            unknown or f"left out with --split, devices, {MOE}, --pp or --ep",
        ),
        "split": (
            lambda value: not value or (config.algorithm in (AUTO, *PHASED) and not apart),
            f"off with {MOE}, --pp or --ep" if apart else f"off, or the algorithm one of {AUTO}, {', '.join(PHASED)}",
        ),
        "preset": (
            lambda value: not value or (value in PRESETS and not against),
            f"left out with {against}" if against else f"one of {', '.join(PRESETS)}",
        ),
        "rules": (
            lambda value: not value or (bool(config.preset) and not unruly),
            f"such as steps=50 ({unruly})" if unruly else "left out without --preset",
        ),
        "servers": _at_least(1),
        "policy": (
            lambda value: value in POLICIES and not (value == MEASURED and apart),
            f"one of {', '.join(POLICIES)}" + f", and not {MEASURED} with {MOE}, --pp or --ep" * apart,
        ),
        "warmup": _at_least(0),
        "momentum": (lambda value: 0 <= value < 1 or value == -1, "at least 0 and below 1, or -1"),
        "weight_decay": (lambda value: 0 <= value < math.inf, "at least 0"),
        "algorithm": (
            lambda value: not unusable,
            f"one of {AUTO}, {', '.join(ALLREDUCE)}, or FILE.py:FUNCTION of yours ({unusable})",
        ),
        "segment": (lambda value: value == AUTO or _reads(parse_bytes, value), f"{AUTO} or a size such as 64KiB"),
        "device": (
            lambda value: value in KINDS and not (value != CPU and apart),
            f"{CPU} with {MOE}, --pp or --ep" if apart else f"one of {', '.join(KINDS)}",
        ),
        "path": (
            lambda value: value in paths.ASKABLE and (value == AUTO or config.device != CPU),
            f"one of {', '.join(paths.ASKABLE)}, and {AUTO} where the device is {CPU}",
        ),
        "shadow": (
            lambda value: (
                not value or (dense and not (config.codec or config.checkpoint_budget or config.checkpoint_mtbf))
            ),
            f"off with --split, --codec, {MOE}, --pp, --ep, --checkpoint-budget and --checkpoint-mtbf",
        ),
        "spares": _at_least(0),
        "threads": _at_least(0),
        "out": (bool, "a path"),
        "checkpoint_every": _at_least(0),
        "checkpoint_budget": (
            lambda value: 0 <= value < 1 and not (value and config.checkpoint_every),
            "at least 0 and below 1, and 0 if checkpoint_every is given",
        ),
        "checkpoint_mtbf": (
            lambda value: 0 <= value < math.inf and not (value and config.checkpoint_every),
            "at least 0, and 0 if checkpoint_every is given",
        ),
        "checkpoint_layout": (LAYOUTS.__contains__, f"one of {', '.join(LAYOUTS)}"),
        "checkpoint_writers": _at_least(0),
        "checkpoint_mode": ((BACKGROUND, WAIT).__contains__, f"{BACKGROUND} or {WAIT}"),
        "checkpoint_compression": (
            lambda value: value in COMPRESSIONS and (value == "none" or config.checkpoint_layout != "collective"),
            f"one of {', '.join(COMPRESSIONS)}, and none with the collective layout",
        ),
        "checkpoint_rate": (
            lambda value: value >= 0 and not (value and config.checkpoint_layout == "collective"),
            "at least 0, and 0 with the collective layout",
        ),
        "partner_every": _at_least(0),
        "partner_dir": (bool, "a path"),
        "keep": (lambda value: value >= 1, "at least 1, as the newest checkpoint is never removed"),
        "resume": (bool, "auto, never or a path"),
    }
    return [(name, what) for name, (good, what) in checks.items() if not good(getattr(config, name))]


def _against_preset(config: Config) -> str:
    """Settings that have no meaning where ranks do not step together, by their flags."""
    usual = {item.name: item.default for item in fields(Config)}
    others = ["pp", "ep", "dp", "split", "shadow", "accumulate", "clip", "precision", "device", "path"]
    others += ["algorithm", "segment", "selection", "bucket_bytes", "profile"]
    others += ["checkpoint_budget", "checkpoint_mtbf", "partner_every"]
    found = [flag(name) for name in others if getattr(config, name) != usual[name]]
    if config.policy in (*GROWTHS, MEASURED):
        found.append(f"{flag('policy')} {config.policy}")
    if config.codec and not _trouble(methods.check, config.codec) and not makes_up(config.codec):
        found.append(f"{flag('codec')} {config.codec}")
    if config.optimizer in ("lars", "lamb") and config.waits.sends == GRADIENTS:
        found.append(f"{flag('optimizer')} {config.optimizer}")
    return ", ".join(found)


def _at_least(least: int) -> tuple[Callable[[Any], bool], str]:
    return lambda value: value >= least, f"at least {least}"


def _reads(read: Callable[[str], object], text: str) -> bool:
    """Whether a text can be read."""
    return not _trouble(read, text)


def _trouble(read: Callable[[str], object], text: str) -> str:
    """Why a text cannot be read; nothing if it can."""
    try:
        read(text)
    except ValueError as error:
        return str(error) or "it cannot be read"
    return ""


def _toml(value: str | int | float) -> str:
    """One value as TOML writes it; its strings are JSON's, but for surrogate pairs and a bare DEL."""
    if isinstance(value, bool):
        return str(value).lower()
    if not isinstance(value, str):
        return repr(value)
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def load(path: Path, raw: bytes) -> dict[str, Any]:
    """Settings from `raw`, which was read from the TOML file `path`.

    Raises:
        ConfigError: as `parse`, naming the file.
    """
    try:
        return parse(raw.decode("utf-8"))
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path}: not a TOML file: {error}") from error
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from error


def parse(text: str) -> dict[str, Any]:
    """Settings from the text of a TOML file, `checkpoint-every = 20` or `checkpoint_every = 20`.

    Settings may stand in tables of any name; `name` in one means the setting that is called as the table.

    Raises:
        ConfigError: no TOML, an unknown setting, or a value of the wrong type.
    """
    try:
        table = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"not a TOML file: {error}") from error
    plain = [(name, value) for name, value in table.items() if not isinstance(value, dict)]
    for name, inner in table.items():
        if isinstance(inner, dict):
            plain += [(name if key == "name" else key, value) for key, value in inner.items()]
    keys = {option.removeprefix("--"): name for name, option in RENAMED_FLAGS.items()}
    given = {keys.get(name.replace("_", "-"), name.replace("-", "_")): value for name, value in plain}
    if len(given) < len(plain):
        raise ConfigError("a setting is given twice")
    types = {item.name: type(item.default) for item in fields(Config)}
    return {name: _typed(name, value, types) for name, value in given.items()}


def _typed(name: str, value: Any, types: dict[str, type]) -> Any:
    """`value`, if it is of the setting's type; an int will do for a float."""
    if name not in types:
        near = difflib.get_close_matches(name, types, n=1)
        raise ConfigError(f"unknown setting {name}" + (f"; did you mean {near[0]}?" if near else ""))
    if types[name] is float and type(value) is int:
        return float(value)
    if name.endswith(SIZE) and type(value) is str and _reads(parse_bytes, value):
        return parse_bytes(value)
    if type(value) is not types[name]:
        raise ConfigError(f"{name} must be of type {types[name].__name__}, got {value!r}")
    return value


def flag(name: str) -> str:
    """The flag of a setting."""
    return RENAMED_FLAGS.get(name, f"--{name.replace('_', '-')}")
