"""Each rule in resume_rules.toml holds."""

import builtins
import io
import os
import re
import shutil
import tomllib
from contextlib import nullcontext
from pathlib import Path

import pytest
from run_folders import files, killed_after, launch, record, stopped_after, write_data, write_model
from support.training import summary
from train_commands import folder

from hpcdist.train.resuming import begin
from hpcdist.train.resuming.decide import decide

__all__ = ["folder"]  # fixtures

RULES = tomllib.loads(Path(__file__).with_name("resume_rules.toml").read_text())
CASES = [pytest.param(rule, case, id=case) for rules in RULES.values() for rule in rules for case in rule["cases"]]
ENDINGS = {"finish": nullcontext, "stop": stopped_after, "kill": killed_after}
EVENTS = {
    "mv": shutil.move,
    "rm": lambda path: shutil.rmtree(path) if os.path.isdir(path) else os.unlink(path),
    "edit": lambda file: write_model(file, gain=2.0),
    "widen": lambda file: write_model(file, more=", more=np.zeros(3)"),
    "copy": write_model,
    "comment": lambda file: write_model(file, comment="as submitted"),
    "data": lambda file: write_data(file, seed=1),
}


@pytest.fixture(autouse=True)
def decision_without_the_disk(monkeypatch):
    def guarded(situation):
        before = repr(situation)
        with pytest.MonkeyPatch.context() as patch:
            for name in ("stat", "lstat", "open", "listdir", "scandir", "rename", "getcwd"):
                patch.delattr(os, name)
            patch.delattr(io, "open")
            patch.delattr(builtins, "open")
            decision = decide(situation)
        assert repr(situation) == before
        return decision

    monkeypatch.setattr(begin, "decide", guarded)


def play(events):
    """Let the events happen, and return the first summary that `run` had."""
    first = None
    for verb, *words in map(str.split, events):
        if verb in EVENTS:
            EVENTS[verb](*words)
            continue
        with ENDINGS[verb](4):
            done = launch(" ".join(words))
        assert done.exit_code == (85 if verb == "stop" else 0), done.output
        if first is None and verb == "finish" and Path("run/summary.json").exists():
            first = summary()
    return first


@pytest.mark.parametrize(("rule", "case"), CASES)
def test_rule(rule, case):
    write_model()
    write_data()
    *events, flags = case.split(";")
    first = play(events)
    before = files()
    done = launch(flags)
    assert rule.get("says", "") in done.output
    if rule["action"] == "refuse":
        assert done.exit_code == 1, done.output
        assert files() == before
        return

    assert done.exit_code == 0, done.output
    assert ("has changed since" in done.output) == ("edit" in case and rule["action"] != "start")
    out = re.findall(r"--out (\S+)", f"--out run {flags}")[-1]
    assert record(out)["outcome"] == "complete"
    assert record(out)["launches"][-1]["action"] == rule["action"]
    now = summary(out)
    assert {0: "start", now["steps"]: "report"}.get(now["resumed_from"], "continue") == rule["action"]
    moved = {f"run/{name}": content for name, content in files("run/previous-1").items()}
    kept = {name: content for name, content in before.items() if re.match("run/(?!.*(OWNER|LOCK))", name)}
    assert moved == (kept if rule.get("moves") else {})
    if rule["action"] == "report":
        assert now["test_loss"] == first["test_loss"]
        assert now["configuration"]["learning_rate"] == first["configuration"]["learning_rate"]
        assert "other.py" not in now["configuration"]["model"] + Path(out, "config.toml").read_text()


def test_a_diverged_run_makes_way_for_other_settings():
    write_model()
    write_data()
    diverging = "--resume never --checkpoint-every 1 --learning-rate 1e9"
    assert "diverged" in launch(diverging).output
    assert "went further" in launch(diverging).output
    saved = {path.name for path in Path("run/checkpoints").glob("step-*")}
    assert launch("--resume never --learning-rate 0.01").exit_code == 0
    assert {*os.listdir("run/previous-1/checkpoints")} == saved != set()
    assert summary()["resumed_from"] == 0
