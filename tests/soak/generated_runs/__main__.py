"""Rank program: check generated runs.

Start it on 4 ranks, in tests/: python -m soak.generated_runs FIRST_SEED COUNT [DEVICE]

Each run trains, is stopped and resumed, evaluated on other ranks and exported, or else is refused at the start.
"""

import faulthandler
import gc
import io
import json
import os
import re
import shutil
import sys
import tempfile
import time
import traceback
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from rich.console import Console
from support.training import draw_nothing, losses, rows

from hpcdist import checkpoint
from hpcdist.cli.main import main as cli
from hpcdist.device.kinds import by_name
from hpcdist.errors import AgreedError
from hpcdist.mpi.collective_errors import on_root
from hpcdist.mpi.world import sleeping_barrier, world
from hpcdist.train import evaluate
from hpcdist.train import run as life_cycle
from hpcdist.train.settings.config import CODE_SETTINGS, Config, ConfigError
from soak.generated_runs import differences, reference
from soak.generated_runs.cases import FILE, MOST_RANKS, draw

WORLD = world()
HANG_SECONDS = {"cpu": 120, "cuda": 600}  # the emulation compiles each kernel at its first launch
CODE = """
from soak.generated_runs.scientific_tasks import ScientificTask
task = {task!r}
model, data, loss, collate, metric = task.model, task.data, task.criterion(), task.collate, task.metric
"""
# The refusals that a drawn case can deserve.
REFUSALS = (
    "never starts",
    "cannot train on fewer than 2 samples",
    "--drop-last leaves no batch",
    "--pp cannot cut",
    "layers with parameters are too few",
    "micro-batches",
    "--batch must be at least the number of workers",
    "clients",
    "it cannot apply a codec",
)


class Teams:
    """Runs work on the first ranks of the job while the others sleep."""

    def __init__(self):
        self.comms = {size: WORLD.Split(WORLD.rank < size, WORLD.rank) for size in range(1, MOST_RANKS + 1)}

    def run(self, ranks, work):
        found = None
        try:
            found = work(self.comms[ranks]) if WORLD.rank < ranks else None
        except (AgreedError, ConfigError) as error:
            found = AgreedError(str(error))
        sleeping_barrier(WORLD)
        found = WORLD.bcast(found)
        if isinstance(found, AgreedError):
            raise found
        return found

    def check(self, work):
        """Run assertions on rank 0, and fail on all ranks."""

        def traced():
            try:
                work()
            except Exception:
                raise AssertionError(traceback.format_exc(-2)) from None

        self.run(1, lambda comm: on_root(comm, traced))


class StopAfter:
    """Asks for a stop once the log has this many rows."""

    def __init__(self, out, steps):
        self.log, self.steps = Path(out, "log.csv"), steps

    @property
    def requested(self):
        return WORLD.rank == 0 and self.log.read_text().count("\n") > self.steps


def train(teams, ranks, out, settings, stop=None, console=None):
    settings = settings | {"out": out, "partner_dir": "."}
    return teams.run(ranks, lambda comm: life_cycle.train(comm, settings, console, stop=stop))


def final_state(out):
    found = checkpoint.newest(Path(out, "checkpoints"))[0]
    arrays = {name: each.tobytes() for name, each in checkpoint.read(found).items()}
    return arrays, found.metadata.get("extra_state")


def summary(out):
    return json.loads(Path(out, "summary.json").read_text())


def exported(case, config, folder):
    assert CliRunner().invoke(cli, ["checkpoint", "export", folder, "model.pt"]).exit_code == 0
    module, data = reference.build(case.task, config.seed + 1)
    module.load_state_dict(torch.load("model.pt"))
    return module, data


def tolerance(config):
    is_half = config.precision != "float32" and config.pp > 1  # only a pipeline evaluates in half precision
    return {"rel": 3e-2, "abs": 3e-2} if is_half else {"rel": 2e-4, "abs": 1e-5}


def check_export(case, config):
    """Plain PyTorch gets the logged test results from the export, and the best checkpoint is the best."""
    module, data = exported(case, config, "whole/checkpoints")
    loss, metric = reference.evaluate(case.task, module, data[-1], config.batch)
    found = summary("whole")
    assert found["test_loss"] == pytest.approx(loss, **tolerance(config))
    if config.metric.endswith(":metric"):
        assert found["test_metric"] == pytest.approx(float(metric), **tolerance(config))
    assert bool(found["best"]) == (len(data) == 3)
    if found["best"]:
        name, choose = ("metric", max) if config.metric.endswith(":metric") else ("loss", min)
        best = choose(row[f"validation_{name}"] for row in found["epochs"])
        assert found["best"]["value"] == best
        scores = reference.evaluate(case.task, exported(case, config, "whole/best")[0], data[1], config.batch)
        assert float(scores[name == "metric"]) == pytest.approx(best, **tolerance(config))


def check_training(case, config):
    log = rows(Path("whole"))
    module, expected, scores = reference.train(case, config, log)
    rel = 1e-5 if case.task.kind == "double" else 2e-4
    assert [row.loss for row in log] == pytest.approx(expected, rel=rel, abs=1e-6)
    assert [each.loss for row in log for each in row.scores.values()] == pytest.approx(scores, rel=rel, abs=1e-6)
    found = exported(case, config, "whole/checkpoints")[0].state_dict()
    torch.testing.assert_close(found, module.state_dict(), rtol=rel, atol=rel)


def check_same_bits():
    assert repr(rows(Path("resumed"))) == repr(rows(Path("whole")))
    assert final_state("resumed") == final_state("whole")
    assert summary("resumed")["best"] == summary("whole")["best"]


def check_same_losses():
    assert losses(rows(Path("moved"))) == pytest.approx(losses(rows(Path("whole"))), rel=2e-4, abs=1e-6)


def check_resume(teams, case, config, steps):
    code = {name: each for name, each in case.settings.items() if name in CODE_SETTINGS or name in ("preset", "device")}
    first = train(teams, case.ranks, "resumed", case.settings, StopAfter("resumed", int(case.stop_at * (steps - 1))))
    teams.check(lambda: shutil.copytree("resumed", "moved"))
    assert train(teams, case.ranks, "resumed", code | {"resume": "auto"}).completed
    if config.preset:  # timing decides what an asynchronous run merges, so it is compared with its own replay
        train(teams, case.ranks, "replayed", code | {"replay": "resumed/decisions.jsonl"})
        teams.check(lambda: np.testing.assert_equal(summary("replayed")["digest"], summary("resumed")["digest"]))
        return
    teams.check(check_same_bits)
    is_portable = reference.exists(case, config) and not reference.depends_on_split(case.task)
    # A run of one step finishes before it can stop. Without an interval, another --pp then starts a new run.
    starts_anew = first.completed and config.pp > 1 and not config.checkpoint_every
    if is_portable and config.policy != "noise-scale" and not starts_anew:
        train(teams, case.other_ranks, "moved", code | {"resume": "auto", "pp": 1, "schedule": "1f1b"})
        teams.check(check_same_losses)


def check(teams, case):
    """Check one case in the working directory, and return how it ended."""
    config = Config(**case.settings)
    must_refuse = case.task.kind in differences.REFUSED_KINDS
    printed = io.StringIO()
    try:
        outcome = train(teams, case.ranks, "whole", case.settings, console=Console(file=printed, width=10_000))
    except AgreedError as error:
        if differences.names_parameter(case.task, str(error)):
            return "refused: a parameter would not be trained or tied"
        refusal = next((each for each in REFUSALS if each in str(error)), None)
        if must_refuse and differences.names_shapes(case.task, str(error)):
            refusal = "the targets do not fit the output"
        if refusal is None or "\n" in str(error) or Path("whole/log.csv").exists():
            raise
        return f"refused: {refusal}"
    assert outcome.completed
    if must_refuse:
        raise AgreedError("the run has trained on targets that do not fit the output")
    teams.check(lambda: differences.check_accepted(case, printed.getvalue(), outcome.steps))
    teams.check(lambda: check_export(case, config))
    code = {name: case.settings.get(name) for name in ("model", "loss", "collate")}
    _, said = teams.run(
        case.other_ranks, lambda comm: evaluate._evaluate(Path("whole"), config.data, comm, config.device, **code)
    )
    loss = float(re.search(r"test loss ([\d.]+)", said)[1])
    teams.check(lambda: np.testing.assert_allclose(loss, outcome.test_loss, tolerance(config)["rel"], 1e-4))
    if reference.exists(case, config):
        teams.check(lambda: check_training(case, config))
    check_resume(teams, case, config, outcome.steps)
    if not reference.exists(case, config):
        return "has no reference, and resumes exactly"
    return "agrees with PyTorch"


@contextmanager
def working_directory(case):
    folder = Path(WORLD.bcast(tempfile.mkdtemp() if WORLD.rank == 0 else None))
    os.chdir(folder)
    if WORLD.rank == 0:
        Path(FILE).write_text(CODE.format(task=case.task))
        if case.task.data_file:
            case.task.write(reference.build(case.task, 0)[1])
    sleeping_barrier(WORLD)
    yield
    os.chdir(folder.parent)
    WORLD.Barrier()
    if WORLD.rank == 0:
        shutil.rmtree(folder)


def main(first, count, device="cpu"):
    by_name(device)
    assert WORLD.size == MOST_RANKS
    draw_nothing(pytest.MonkeyPatch())
    gc.freeze()  # each collection would otherwise visit all of PyTorch
    teams, endings = Teams(), Counter()
    for seed in range(first, first + count):
        faulthandler.dump_traceback_later(HANG_SECONDS[device], exit=True)
        case, began = draw(seed, device), time.monotonic()
        if WORLD.rank == 0:
            print(f"seed {seed}, {case.task.kind}: ", end="", flush=True)
        with working_directory(case):
            try:
                ending, details = check(teams, case), ""
            except AgreedError as error:
                ending, details = "FAILED", f"\n{case}\n{error}"
        endings[ending] += 1
        if WORLD.rank == 0:
            print(f"{ending} ({time.monotonic() - began:.1f} s){details}", flush=True)
    if WORLD.rank == 0:
        print(json.dumps(endings, sort_keys=True))
    return bool(endings["FAILED"])


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:3]), *sys.argv[3:]))
