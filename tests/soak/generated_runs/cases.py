"""Draw a run from a seed: a task, a number of ranks, and settings that the table of combinations accepts."""

import random
from dataclasses import dataclass, replace

from hpcdist.optim.choice import ADAPTIVE, OPTIMIZERS
from hpcdist.optim.policy import POLICIES
from hpcdist.parallel.pipeline.schedules import NAMES as SCHEDULES
from hpcdist.sgd.reduction.methods import METHODS
from hpcdist.train.asynchrony.presets import PRESETS
from hpcdist.train.settings.config import Config, ConfigError
from soak.generated_runs.differences import NAMED
from soak.generated_runs.scientific_tasks import (
    ARRAY_FORMS,
    FORCE_KINDS,
    FORMS,
    SCIENTIFIC_TRAITS,
    SCRIPTABLE_TRAITS,
    ScientificTask,
)
from soak.generated_runs.tasks import TOKEN_KINDS, TRAITS, VECTOR_KINDS

MOST_RANKS = 4
FILE = "task.py"
KINDS = sorted((*VECTOR_KINDS, *TOKEN_KINDS, *FORMS))  # consecutive seeds cycle through them


@dataclass(frozen=True)
class Case:
    task: ScientificTask
    ranks: int
    other_ranks: int  # for evaluating and resuming
    stop_at: float  # fraction of the run
    settings: dict


def _task(rng, kind):
    sizes = [rng.choice([3, 9, 17, 24, 31, 40]), rng.choice([1, 2, 7, 33, 130])]
    sizes[1:1] = [rng.choice([1, 5, 19])] * (rng.random() < 0.25)
    traits = tuple(each for each in TRAITS if rng.random() < 0.2)
    traits += tuple(trait for trait in SCIENTIFIC_TRAITS if rng.random() < (0.03 if trait in NAMED else 0.15))
    if kind == "scripted":
        traits = tuple(trait for trait in traits if trait in SCRIPTABLE_TRAITS)
    fits_file = kind in ARRAY_FORMS and len(sizes) == 2 and "thread_pool" not in traits
    data_file = rng.choice(["", "data.h5", "data.npz"]) if fits_file else ""
    return ScientificTask(kind, traits, tuple(sizes), data_file)


def draw(seed, device="cpu"):
    rng = random.Random(seed)
    task = _task(rng, KINDS[seed % len(KINDS)])
    ranks = rng.randint(1, MOST_RANKS)
    Config(**task.settings(FILE))  # if these alone are refused, the loop would never end
    while True:
        settings = task.settings(FILE) | _settings(rng, ranks)
        if "thread_pool" in task.traits:
            settings["data_workers"] = rng.randint(1, 2)
        if task.kind in FORCE_KINDS and rng.random() < 0.5:
            settings["metric"] = f"{FILE}:metric"
        if settings.get("metric") == "loss" and len(task.sizes) < 3:
            del settings["metric"]
        if task.kind == "double" and settings.keys() & {"codec", "preset"}:
            settings["cast"] = True
        if device != "cpu":
            settings |= {"device": device} | ({"algorithm": "nccl"} if settings.get("algorithm") == "mpi" else {})
        try:
            Config(**settings)
        except ConfigError:
            continue
        if settings.get("preset"):  # it refuses extra state that changes
            task = replace(task, traits=tuple(each for each in task.traits if each != "extra_state"))
        return Case(task, ranks, rng.randint(1, MOST_RANKS), rng.random(), settings)


def _settings(rng, ranks):
    optimizer = rng.choice(list(OPTIMIZERS))
    found = {
        "optimizer": optimizer,
        "learning_rate": 0.01 if optimizer in ADAPTIVE else 0.05,
        "epochs": rng.randint(1, 3),
        "batch": rng.choice([2, 3, 5, 8, 16]),
        "seed": rng.randrange(100),
        "warmup": rng.choice([0, 3]),
        "weight_decay": rng.choice([0.0, 0.05]),
    }
    if optimizer in ADAPTIVE:  # a tiny epsilon would turn the rounding errors of zero gradients into full steps
        found["epsilon"] = rng.choice([1e-3, 1e-2])
    sometimes = {
        "policy": (0.5, POLICIES),
        "momentum": (0.3, [0.5]),
        "beta2": (0.3, [0.9]),
        "clip": (0.3, [0.3]),
        "accumulate": (0.3, [2, 3, 4]),
        "drop_last": (0.2, [True]),
        "split": (0.25, [True]),
        "shadow": (0.08, [True]),
        "pp": (0.4, [each for each in range(2, ranks + 1) if ranks % each == 0] or [1]),
        "bucket_bytes": (0.3, [0, 256]),
        "algorithm": (0.3, ["ring", "direct", "halving_doubling", "mpi", "binary_blocks", "tree"]),
        "precision": (0.1, ["bfloat16", "float16"]),
        "codec": (0.15, list(METHODS)),
        "preset": (0.4 * (ranks > 1), list(PRESETS)),
        "metric": (0.25, ["loss", f"{FILE}:metric"]),
        "checkpoint_every": (0.3, [1, 3]),
        "checkpoint_layout": (0.1, ["single"]),
        "partner_every": (0.05, [2]),
    }
    found |= {name: rng.choice(values) for name, (chance, values) in sometimes.items() if rng.random() < chance}
    if found.get("pp", 1) > 1 and rng.random() < 0.6:
        found["schedule"] = rng.choice([each for each in SCHEDULES if each != "dualpipe"])
    return found
