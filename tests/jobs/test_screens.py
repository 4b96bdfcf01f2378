"""What a terminal and a log show of the README's commands, of a profile and of a stop."""

import re
from pathlib import Path

import pytest
from support.pages import ROOT, commands, missing, prepare
from support.screens import in_a_file, in_a_terminal

pytestmark = [pytest.mark.long, pytest.mark.limit(600)]

STORED = Path(__file__).with_name("screens.md")
README = ROOT / "README.md"
EACH_PLACE = pytest.mark.parametrize("place", [in_a_terminal, in_a_file], ids=["terminal", "file"])
# The speed and the cores of the machine decide whether these lines appear.
OCCASIONAL = re.compile(
    r"\[\d+/\d+\] .* so far(, about .* to go)?"
    r"|hpcdist: .*, \d+ s so far(; the stop waits for that, .*)?"
    r"|hpcdist run: waiting for the ranks to stop; .*"
    r"|note: (the ranks share cores|.* is a straggler).*"
    r"|Matplotlib is building the font cache.*"
    r"|\[\S+\] PMIX ERROR: .*"  # mpirun may notice that a rank has left with the code of a stop
    r"|\[warn\] Epoll MOD.*"  # and so may its event library
)
SLOW_MODEL = """
import os, time
import numpy as np

class Model:
    parameters = {"w": np.zeros(3)}
    calls = 0

    def loss_and_gradients(self, weights, x, y):
        self.calls += 1
        if self.calls == 20 and os.environ.get("RANK") == "0":
            os.write(1, b"the model is training\\n")
        time.sleep(0.05)
        return 1.0, {"w": np.ones(3)}
"""


def compare(command, lines):
    screen = "\n".join(line for line in lines if not OCCASIONAL.fullmatch(line))
    assert not re.search(r"[\x00-\x09\x0b-\x1f]", screen), repr(screen)
    lacking = missing(command.prints, screen, compare_numbers=False) if command.prints else screen or None
    assert lacking is None, f"{STORED.name}:{command.line}: $ {command.text}\nexpected: {lacking}\nscreen:\n{screen}"


def test_each_command_of_the_readme_has_a_screen():
    assert [each.text for each in commands(STORED, "readme")] == [each.text for each in commands(README)]


@EACH_PLACE
@pytest.mark.parametrize("block", ["readme", "profile"])
def test_commands_show_their_stored_screens(place, block, tmp_path):
    prepare(README, tmp_path)
    for command in commands(STORED, block):
        code, lines = place(command.text, tmp_path)
        assert code == 0, lines
        compare(command, lines)


@EACH_PLACE
def test_a_stop_says_what_it_saves(place, tmp_path):
    (command,) = commands(STORED, "stop")
    (tmp_path / "slow.py").write_text(SLOW_MODEL)
    code, lines = place(command.text, tmp_path, stop_at="the model is training")
    assert code == 85, lines
    compare(command, lines)


def test_a_terminal_behind_a_launcher_sees_the_steps_of_a_long_epoch(tmp_path):
    (tmp_path / "slow.py").write_text(SLOW_MODEL)
    command = "hpcdist run -n 2 -- hpcdist train --data digits --model slow.py:Model --epochs 1000 --eval-every 100000"
    code, lines = in_a_terminal(command, tmp_path, stop_at="training, after step")
    assert code == 85, lines
    progress = r"hpcdist: training, after step \d+ of 45000: loss 1.0000, \S+ left, \d+ s so far"
    assert any(re.fullmatch(progress, line) for line in lines), lines


@pytest.mark.parametrize("launcher", ["", "hpcdist run -n 2 --"])
def test_ctrl_c_saves_although_it_has_ended_the_reader_of_the_output(launcher, tmp_path):
    (tmp_path / "slow.py").write_text(SLOW_MODEL)
    train = "hpcdist train --data digits --model slow.py:Model --epochs 1000 --out run"
    in_a_terminal(f"trap : INT; {launcher} {train} 2>&1 | tee log", tmp_path, stop_at="epoch   1")
    assert (tmp_path / "run" / "stopped.json").exists()
    assert list((tmp_path / "run" / "checkpoints").glob("step-*/manifest.json"))
