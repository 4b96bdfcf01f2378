"""Which unsaved variables stop a resume, and that the line in the message mends a job that has already stopped."""

import re
from textwrap import dedent, indent

import pytest
from mpi4py import MPI
from support.run_cases import finished, stopped
from support.train_folders import shared

from hpcdist import ArgumentError
from hpcdist.sgd.loop.losses import Losses

__all__ = ["shared"]

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
SCRIPT = """\
import json
import numpy as np
import hpcdist

class Meter:
    def __init__(self):
        self.total, self.count = 0.0, 0
    def update(self, value):
        self.total += value
        self.count += 1
    def mean(self):
        if not self.count:
            return 0.0
        return self.total / self.count

class Patience:
    def __init__(self):
        self.waited, self.is_over = 0, False
    def __call__(self, score):
        self.waited = 0 if score > 0.9 else self.waited + 1
        if self.waited > 2:
            self.is_over = True

def write_if(is_best, weights):
    if is_best:
        np.save(file, weights)

def train(run, w):
    hidden = np.zeros(2)
    for _ in run.enumerate(range(3)):
        hidden = hidden / 2 + 1
        w += hidden
        tick(run)

w = np.zeros(2)
{before}
run = hpcdist.Run(folder, w=w)
for epoch in run.epochs({epochs}):
{above}
    for i, _ in run.enumerate(range(3)):
        w += 1
{step}
        tick(run)
    score = [0.7, 0.95, 0.9, 0.8, 0.75, 0.6][epoch % 6]
{below}
run.finish()
{after}
"""
BLOCKING = {
    "best score": {"before": "x = 0", "below": "if score > x: x = score; np.save(file, w)"},
    "max and a helper": {"before": "x = 0", "below": "write_if(score > x, w); x = max(x, score)"},
    "history": {"before": "x = [0]", "below": "write_if(score > max(x), w); x.append(score)"},
    "best epoch": {"before": "x = 0", "below": "if epoch - x > 1: break\nif score > 0.85: x = epoch"},
    "patience": {"before": "x = Patience()", "below": "x(score)\nif x.is_over: break"},
    "after the loop": {"before": "x = w * 0", "step": "x = 0.9 * x + 0.1 * w", "after": "np.save(file, x)"},
    "first assigned": {
        "before": "x = 0",
        "below": "if score > x: x = score; best = w.copy()",
        "after": "np.save(file, best)",
    },
    "entry": {"before": "x = {'rate': 1.0}", "step": "x['rate'] *= 0.9; change = 2 * x['rate']; w += change"},
    "values": {"before": "x = 0.0", "step": "x += w[0]; run.values.total = x", "after": "w += run.values.total"},
    "set above": {"before": "x = 1.0", "above": "x *= 0.5", "step": "w += x"},
    "read above": {"before": "x = 0", "above": "rate = 1 / (1 + x)", "step": "x += 2; w += rate"},
    "sum of an epoch": {"above": "x = Meter()", "step": "x.update(w[0])", "below": "w -= x.mean()"},
    "late sum": {"above": "x = 0.0", "step": "x += w[0]", "below": "w -= x / 9", "epochs": 20},
    "shuffled": {
        "before": "x = np.arange(3); rng = np.random.default_rng(0)",
        "above": "rng.shuffle(x)",
        "step": "w *= 1 + x[i]",
    },
    "generator": {
        "before": "x = np.random.default_rng(0)",
        "above": "shift = x.random()",
        "step": "w += x.random() * shift",
    },
}
HARMLESS = {
    "list": {"before": "x = []", "step": "x.append(w[0])", "after": "np.save(other, x)"},
    "gathered list": {
        "before": "from mpi4py import MPI; x = []",
        "step": "x.append(w[0])",
        "after": "if logs := MPI.COMM_WORLD.gather(x): np.save(other, np.concatenate(logs))",
    },
    "printed sum": {"before": "x = 0.0", "step": "x += w[0]\nif x > 5: print(x); x = 0.5"},
    "meter": {"before": "x = Meter()", "step": "x.update(w[0])", "below": "print(f'{x.mean()}')"},
    "other entry": {"before": "x = {'rate': 0.5, 'sum': 0.0}", "step": "x['sum'] += w[0]; w += x['rate']"},
    "overwritten": {"before": "x = None", "step": "x = w[0]\nif x > 5: w += 1"},
    "buffer": {"before": "x = np.zeros(2)", "step": "np.multiply(w, 0.5, out=x); w += x"},
    "curves": {
        "before": "x = {'a': []}",
        "step": "x['a'].append(1.5)",
        "after": "for k in x:\n    print(json.dumps(x[k]))",
    },
}


def script(epochs=6, **pieces):
    depths = {"before": 0, "above": 4, "step": 8, "below": 4, "after": 0}
    return SCRIPT.format(epochs=epochs, **{key: indent(pieces.get(key, "pass"), " " * depths[key]) for key in depths})


def program(source, place):
    """Return a function that runs `source` as a new script, and returns its weights and the model that it wrote."""
    path = place / f"{len([*place.glob('*.py')])}.py"
    path.write_text(source)

    def train(folder, tick):
        file = place / f"{folder.name}.npy"
        variables = {"__name__": "__main__", "folder": folder, "tick": tick, "file": file, "other": place / "log.npy"}
        exec(compile(source, path, "exec"), variables)
        return variables["w"].tolist(), file.exists() and file.read_bytes()

    return train


def pasted(source, message):
    lines = source.splitlines()
    for number, line in sorted(re.findall(r"above line (\d+) of .*:\n +(.*)", message), key=lambda each: -int(each[0])):
        loop = lines[int(number) - 1]
        lines.insert(int(number) - 1, loop.removesuffix(dedent(loop)) + line)
    return "\n".join(lines)


def stored_files(folder):
    COMM.Barrier()
    return {path: path.read_bytes() for path in folder.glob("step-*/*")}


def assert_mended(source, shared, tmp_path, caplog, steps):
    train = program(source, tmp_path)
    expected = finished(train, shared / "whole")
    caplog.clear()
    stopped(train, shared / "stopped", steps[0], COMM)
    warnings = COMM.bcast(caplog.text)
    before = stored_files(shared / "stopped")
    with pytest.raises(ArgumentError, match="the checkpoint is intact") as refusal:
        finished(train, shared / "stopped")
    assert stored_files(shared / "stopped") == before
    assert pasted(source, str(refusal.value)) == pasted(source, "\n".join(set(warnings.split("hpcdist: warning"))))
    mended = program(pasted(source, str(refusal.value)), tmp_path)
    caplog.clear()
    for step in steps[1:]:
        stopped(mended, shared / "stopped", step, COMM)
    assert finished(mended, shared / "stopped") == expected
    assert "will be refused" not in COMM.bcast(caplog.text)


@pytest.mark.parametrize("name", BLOCKING)
def test_the_line_in_the_refusal_makes_the_stopped_job_exact(shared, tmp_path, caplog, name):
    steps = [55, 56] if name == "late sum" else [10, 11, 12]
    assert_mended(script(**BLOCKING[name]), shared, tmp_path, caplog, steps)


def test_a_variable_of_the_function_with_the_inner_loop_is_mended(shared, tmp_path, caplog):
    source = script().partition("    for i, _ in")[0] + "    train(run, w)\n"
    assert_mended(source, shared, tmp_path, caplog, [4, 5, 7])


@pytest.mark.parametrize("name", HARMLESS)
def test_a_variable_that_changes_no_result_does_not_stop_a_resume(shared, tmp_path, caplog, name):
    train = program(script(**HARMLESS[name]), tmp_path)
    stopped(train, shared / "stopped", 8, COMM)
    assert "will not stop a resume" in COMM.bcast(caplog.text)
    assert finished(train, shared / "stopped") == finished(train, shared / "whole")


def test_a_variable_may_move_into_the_values_or_be_listed_as_harmless(shared, tmp_path):
    source = script(**BLOCKING["best score"])
    expected = finished(program(source, tmp_path), shared / "whole")
    for name in ("moved", "listed"):
        stopped(program(source, tmp_path), shared / name, 10, COMM)
    moved = source.replace("w=w)", "w=w, values={'x': 0})").replace("> x: x =", "> run.values.x: run.values.x =")
    assert finished(program(moved, tmp_path), shared / "moved") == expected
    listed = source.replace("w=w)", "w=w, harmless=['x'])")
    assert finished(program(listed, tmp_path), shared / "listed")[0] == expected[0]


@pytest.mark.parametrize("first", [0, 1])
def test_after_one_of_two_lines_a_refusal_asks_only_for_the_other(shared, tmp_path, first):
    source = script(**BLOCKING["generator"])
    stopped(program(source, tmp_path), shared / "stopped", 10, COMM)
    for expected in (2, 1):
        with pytest.raises(ArgumentError, match="To let a resume reset x instead") as refusal:
            finished(program(source, tmp_path), shared / "stopped")
        lines = re.findall(r"above line .*\n.*", str(refusal.value))
        assert len(lines) == expected
        source = pasted(source, lines[first % expected])
    train = program(source, tmp_path)
    assert finished(train, shared / "stopped") == finished(train, shared / "whole")


def test_a_later_variable_does_not_repeat_the_line_to_paste(shared, tmp_path, caplog):
    source = script(before="x = 0; log = []", step="x += 2; w += x", below="log.append(score)")
    finished(program(source.replace("w=w)", "w=w, save_every=1)"), tmp_path), shared / "whole")
    warnings = COMM.bcast(caplog.text)
    assert warnings.count("will be refused") == warnings.count("resets them: log. They will not stop") == 1


def test_a_checkpoint_without_verdicts_warns_of_what_starts_anew(shared, tmp_path, caplog, monkeypatch):
    source = script(**BLOCKING["best score"])
    record = Losses.record
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(Losses, "record", lambda *arguments: record(*arguments) and {})
        earlier_release.setattr("hpcdist.sgd.loop.variables.Variables.kept_values", lambda *_: {})
        stopped(program(source, tmp_path), shared / "stopped", 10, COMM)
    finished(program(source.replace("w=w)", "w=w); x = run.restored('x', x)"), tmp_path), shared / "stopped")
    warnings = COMM.bcast(caplog.text)
    assert warnings.count("so they start anew: x") == warnings.count("had changed x, but its checkpoint lacks it") == 1


def test_a_counter_that_the_script_restores_itself_stops_nothing(shared, tmp_path):
    source = script(step="x += 1; w += x").replace("w=w)", "w=w); x = run.step")
    train = program(source, tmp_path)
    stopped(train, shared / "stopped", 8, COMM)
    assert finished(train, shared / "stopped") == finished(train, shared / "whole")


def test_a_finished_run_is_refused_only_for_what_the_code_after_it_needs(shared, tmp_path):
    train = program(script(**BLOCKING["best score"]), tmp_path)
    assert finished(train, shared / "best") == finished(train, shared / "best")
    train = program(script(**BLOCKING["after the loop"]), tmp_path)
    finished(train, shared / "average")
    with pytest.raises(ArgumentError, match="x would be reset"):
        finished(train, shared / "average")


COMPUTED = {
    "copy": {"above": "x = w.copy()", "step": "w += 0.1 * x"},
    "number": {"above": "y = w.sum(); x = float(y)", "below": "w -= 0.1 * x"},
    "own function": {"before": "def mean(): return w.mean()", "above": "x = mean()", "step": "w += 0.1 * x"},
    "position": {"above": "x = run.step", "step": "w += run.step - x"},
    "late": {"above": "x = {'w': w.copy()}", "step": "w -= 0.1 * x['w']", "epochs": 20},
}


def assert_pasted_lines_mend(source, shared, tmp_path, step):
    expected = finished(program(source, tmp_path), shared / "whole")
    stopped(program(source, tmp_path), shared / "stopped", step, COMM)
    with pytest.raises(ArgumentError, match="has computed x again") as refusal:
        finished(program(source, tmp_path), shared / "stopped")
    mended = program(pasted(source, str(refusal.value)), tmp_path)
    for later in (1, 2, 4):
        stopped(mended, shared / "stopped", step + later, COMM)
    assert finished(mended, shared / "stopped") == expected


@pytest.mark.parametrize("name", COMPUTED)
def test_a_value_that_the_top_of_an_epoch_computes_from_the_parts_is_mended(shared, tmp_path, name):
    assert_pasted_lines_mend(script(**COMPUTED[name]), shared, tmp_path, 55 if name == "late" else 4)


def test_a_computed_value_is_mended_above_the_call_of_the_inner_loop(shared, tmp_path):
    source = script(above="x = w.copy()").partition("    for i, _ in")[0] + "    train(run, w, x)\n"
    source = source.replace("train(run, w):", "train(run, w, anchor):").replace("hidden = hidden / 2 + 1", "pass")
    assert_pasted_lines_mend(source.replace("w += hidden", "w += 1 + anchor"), shared, tmp_path, 4)


def test_a_value_that_is_overwritten_in_place_needs_the_line_above_the_inner_loop(shared, tmp_path):
    source = script(before="x = np.zeros(2)", above="np.copyto(x, w)", step="w += 0.1 * x")
    assert_pasted_lines_mend(source.replace("w=w)", "w=w); x = run.restored('x', x)"), shared, tmp_path, 4)


@pytest.mark.parametrize(
    ("above", "step", "stop"),
    [
        ("x = w.copy()", "print(w - x)", 4),
        ("x = w.copy()", "w += 0.1 * x", 6),
        ("x = np.ones_like(w)", "w += x", 4),
        ("x = [w]", "w += 0.1 * x[0]", 4),
        ("run.values.x = w.copy()", "w += 0.1 * run.values.x", 4),
    ],
)
def test_a_computed_value_that_is_the_same_or_only_logged_stops_nothing(shared, tmp_path, above, step, stop):
    train = program(script(above=above, step=step), tmp_path)
    stopped(train, shared / "stopped", stop, COMM)
    assert finished(train, shared / "stopped") == finished(train, shared / "whole")


def test_a_setting_at_the_top_of_an_epoch_may_be_edited(shared, tmp_path):
    stopped(program(script(above="x = 1 + w.ndim", step="w += x"), tmp_path), shared, 4, COMM)
    assert finished(program(script(above="x = w.ndim", step="w += x"), tmp_path), shared)[0] == [40, 40]


def counting(header, **pieces):
    source = script(before="from itertools import count, islice; n = 2", **pieces)
    return source.replace("i, _ in run.enumerate(range(3))", header.replace("RUN", "run.enumerate(range(3))"))


@pytest.mark.parametrize(
    ("header", "pieces", "line"),
    [
        ("i, _ in islice(RUN, n)", {}, "if i == 1: break"),
        ("i, _ in batches", {"above": "batches = iter(islice(run.enumerate(range(3)), 0, n))"}, "if i == 1: break"),
        ("k, (i, _) in zip(range(2), RUN)", {}, "if i == 1: break"),
        ("k, _ in enumerate(RUN)", {"step": "if k % 2: w *= 2"}, "for k, batch in run.enumerate(..., start=0)"),
        ("k, _ in enumerate(RUN, start=1)", {"below": "w /= k"}, "for k, batch in run.enumerate(..., start=1)"),
        ("_, k in zip(RUN, count(5))", {"step": "w += k"}, "for k, batch in run.enumerate(..., start=5)"),
    ],
)
def test_an_own_count_that_would_start_again_is_refused_and_mended(shared, tmp_path, header, pieces, line):
    train = program(counting(header, **pieces), tmp_path)
    stopped(train, shared / "stopped", 1, COMM)
    with pytest.raises(ArgumentError, match=f"would start again in mid-epoch.*`{re.escape(line)}`"):
        finished(train, shared / "stopped")
    if line.startswith("if"):
        mended = script(step=line)
    else:
        mended = counting(line.removeprefix("for ").replace("...", "range(3)"), **pieces)
    assert finished(program(mended, tmp_path), shared / "stopped") == finished(train, shared / "whole")


@pytest.mark.parametrize(
    ("header", "step", "stop"),
    [
        ("k, _ in enumerate(RUN)", "if k % 2 == 0: print(k, w)", 4),
        ("k, _ in enumerate(RUN)", "w += k", 3),
        ("k, _ in enumerate(RUN, run.step)", "w += k", 4),
        ("i, _ in islice(RUN, 2 * (epoch + 1) - run.step)", "w += i", 3),
        ("i, _ in islice(RUN, None)", "w += i", 4),
        ("i, _ in islice(RUN, 3)", "w += i", 4),
        ("i, (k, _) in run.enumerate([*enumerate(islice(range(9), 3))])", "w += k", 4),
    ],
)
def test_an_own_count_that_changes_no_result_stops_nothing(shared, tmp_path, header, step, stop):
    train = program(counting(header, step=step), tmp_path)
    stopped(train, shared / "stopped", stop, COMM)
    assert finished(train, shared / "stopped") == finished(train, shared / "whole")


@pytest.mark.parametrize(
    "after",
    [
        "np.save(other, x)",
        "other.write_text(json.dumps(x))",
        "import csv\nwith other.open('w') as f: csv.writer(f).writerows(enumerate(x))",
        "with other.open('w') as f:\n    for y in x: f.write(f'{y} ')",
        "with other.open('w') as f: json.dump({'x': x}, f)",
    ],
)
def test_a_finished_run_does_not_overwrite_its_history_with_an_empty_one(shared, tmp_path, after):
    source = script(before="x = []", below="x.append(float(w[0]))", after=after)
    finished(program(source, tmp_path), shared)
    history = (tmp_path / "log.npy").read_bytes()
    with pytest.raises(ArgumentError, match="x would be reset") as refusal:
        finished(program(source, tmp_path), shared)
    finished(program(pasted(source, str(refusal.value)), tmp_path), shared)
    assert (tmp_path / "log.npy").read_bytes() == history
