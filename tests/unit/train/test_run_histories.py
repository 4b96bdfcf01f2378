"""No seeded sequence of launches, stops, kills, edits, moves and copies loses a result or reports a false one."""

import random
import shutil
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

import h5py
import numpy as np
import pytest
from run_folders import files, killed_at_rename, launch, record, stopped_after, write_data, write_model
from support.training import rows, summary
from train_commands import folder

from hpcdist.checkpoint import inspect, newest, read
from hpcdist.train.saving.state import TrainerState
from hpcdist.train.step.trainer import Trainer

__all__ = ["folder"]  # fixtures

EVENTS = 30
FLAGS = {
    "--epochs": (1, 2, 3),
    "--learning-rate": (0.01, 0.02),
    "--seed": (0, 1),
    "--checkpoint-every": (0, 2),
}


@dataclass(frozen=True)
class Truth:
    """How some weights came about, as the test has seen it, and their test loss in that code."""

    gain: float
    settings: dict
    loss: float


def weights_of(checkpoint):
    return read(checkpoint)["parameters/slopes"].tobytes()


class History:
    """A user's working directory, with the test's own account of what was trained and reported in it."""

    def __init__(self, seed, monkeypatch):
        self.rng = random.Random(seed)
        self.flags = {"--out": "run", "--data": "d.h5", "--checkpoint-every": self.rng.choice([0, 2])}
        if seed % 3 == 0:
            self.flags["--checkpoint-dir"] = "saved"
        self.names = (f"name{number}" for number in range(EVENTS))
        self.outs = ["run"]
        self.model = "line.py"
        self.gain = 1.0
        self.truths = {}  # by weights
        self.reported = set()  # of (weights, loss)
        self.interrupted = set()  # the weights of launches that ended between their last step and its scores
        self.in_new_code = set()  # those of them that were then evaluated in edited code, with a warning
        write_model()
        write_data()
        self._watch_steps(monkeypatch)

    def _watch_steps(self, monkeypatch):
        step = Trainer.step

        def watched(trainer, stop):
            result = step(trainer, stop)
            slopes = TrainerState(trainer).state_dict()["parameters/slopes"]
            with h5py.File(self.flags["--data"], locking=False) as data:
                loss = np.mean((self.gain * data["test/x"][()] @ slopes - data["test/y"][()]) ** 2)
            settings = {"learning_rate": trainer.config.learning_rate, "seed": trainer.config.seed}
            self.truths[slopes.tobytes()] = Truth(self.gain, settings, loss)
            self.trained.append(slopes.tobytes())
            return result

        monkeypatch.setattr(Trainer, "step", watched)

    def launch(self):
        sources = sorted(map(str, Path().glob("*/checkpoints/step-????????"))) or ["auto"]
        resume = self.rng.choice([*["auto"] * 6, "never", self.rng.choice(sources)])
        flags = " ".join(f"{flag} {value}" for flag, value in self.flags.items())
        flags += f" --model {self.model}:Line --resume {resume}"
        ending = self.rng.choice([nullcontext, nullcontext, stopped_after, killed_at_rename])
        moment = self.rng.randrange(20) if ending is killed_at_rename else self.rng.randint(2, 7)
        before = files()
        self.trained = []
        with ending(moment):
            done = launch(flags)
        print(f"$ {flags}  ({ending.__name__} {moment})\n{done.output}")
        if done.exit_code in (1, 2):
            assert files() == before
            assert "--" in done.output.splitlines()[-1], "a refusal names a flag that leads on"
            if self.rng.random() < 0.5:
                self.start_elsewhere()
        elif done.exit_code == 85 or ending is killed_at_rename:
            self.interrupted.update(self.trained)
            if "old code's weights in the new code" in done.output:
                self.in_new_code |= self.interrupted
        else:
            self.interrupted.update(self.trained[:-1])
            self.check_report(done.output)

    def check_report(self, output):
        out = Path(self.flags["--out"])
        stated = summary(out)
        weights = weights_of(newest(Path(self.flags.get("--checkpoint-dir", out / "checkpoints")))[0])
        truth = self.truths[weights]
        assert truth.settings.items() <= stated["configuration"].items()
        if "old code's weights in the new code" in output:
            assert weights in self.interrupted
            self.in_new_code.add(weights)
        if weights not in self.in_new_code:
            assert stated["test_loss"] == pytest.approx(truth.loss, rel=1e-4)
            assert ("has changed since the run ended" in output) == (truth.gain != self.gain)
        assert f"test loss {stated['test_loss']:.4f}" in output.splitlines()[-1]
        assert (record(out)["outcome"], record(out)["step"]) == ("complete", stated["steps"])
        assert len({row.step for row in rows(out)}) == len(rows(out))
        self.reported.add((weights, stated["test_loss"]))

    def check_nothing_is_lost(self):
        saved = {weights_of(inspect(path)) for path in Path().rglob("step-????????")}
        texts = [path.read_text() for name in ("summary.json", "run.json", "log.csv") for path in Path().rglob(name)]
        for weights, loss in self.reported:
            assert weights in saved
            assert any(repr(loss) in text for text in texts)

    def start_elsewhere(self):
        self.flags["--out"] = next(self.names)
        self.outs.append(self.flags["--out"])

    def go_back(self):
        self.flags["--out"] = self.rng.choice(self.outs)

    def change_flag(self):
        flag = self.rng.choice([*FLAGS])
        self.flags[flag] = self.rng.choice(FLAGS[flag])

    def edit_code(self):
        self.gain = self.rng.choice([0.7, 1.0, 1.3])
        write_model(self.model, self.gain, comment=self.rng.random())

    def edit_data(self):
        write_data(self.flags["--data"], self.rng.randrange(2))

    def relocate_code(self):
        self.model = self.rng.choice([shutil.copy, shutil.move])(self.model, f"{next(self.names)}.py")

    def relocate_data(self):
        self.flags["--data"] = self.rng.choice([shutil.copy, shutil.move])(
            self.flags["--data"], f"{next(self.names)}.h5"
        )

    def relocate_run(self):
        old = self.flags["--out"]
        if Path(old).exists():
            self.start_elsewhere()
            self.rng.choice([shutil.copytree, shutil.move])(old, self.flags["--out"])

    def lose_file(self):
        """Delete the record or the summary, as a purge or an older job script does. The log keeps the scores."""
        Path(self.flags["--out"], self.rng.choice(["run.json", "summary.json"])).unlink(missing_ok=True)


CHANGES = [
    *[History.change_flag, History.edit_code] * 3,
    History.edit_data,
    History.relocate_code,
    History.relocate_data,
    History.relocate_run,
    History.start_elsewhere,
    History.go_back,
    History.lose_file,
]


@pytest.mark.parametrize(
    "seed",
    [
        0,
        *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 6)),
        *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(6, 300)),
    ],
)
def test_random_history(seed, monkeypatch):
    history = History(seed, monkeypatch)
    for _ in range(EVENTS):
        event = History.launch if history.rng.random() < 0.55 else history.rng.choice(CHANGES)
        print(event.__name__)
        event(history)
        if event is History.launch:
            history.check_nothing_is_lost()
    assert history.truths


def test_run_that_is_moved_aside_stays_whole_after_a_kill_at_any_rename():
    write_model()
    write_data()
    launch("--out first")
    whole = {name: content for name, content in files("first").items() if not name.endswith(("OWNER", "LOCK"))}
    for number in range(7):
        shutil.copytree("first", f"run{number}")
        with killed_at_rename(number) as targets:
            launch(f"--out run{number} --seed 1")
        assert launch(f"--out run{number} --seed 1").exit_code == 0
        assert files(f"run{number}/previous-1") == whole
    assert not any("previous" in str(target) for target in targets[number:])
