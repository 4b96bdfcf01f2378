"""The speed-ups over a baseline that the user names, as tables and figures."""

from pathlib import Path

import pytest
from support.commands import cli_output
from sweep_records import record

from hpcdist.cli.main import main
from hpcdist.sweep import figure, speedups
from hpcdist.sweep.record import Report, write_json

MINE = "compiled:papers/bine.py:allreduce"
HOSTILE = r"a|b_$x$ & 5% \input{f} <i>"


def timed(algorithm, us, ranks=4, nbytes=1024, **fields):
    return record(algorithm, nbytes, us=us, ranks=ranks, time_us_low=0.8 * us, time_us_high=1.25 * us, **fields)


ROWS = [
    timed("ring", 100, 8),
    timed(MINE, 400, 8),
    timed("ring", 100),
    timed(MINE, 50),
    timed(MINE, 70, segment_nbytes=512),
    timed(MINE, 10, placement="out_of_place"),
    timed("tree", 200, rounds="another sweep"),
    timed("circulant", 1, wrong=3),
    timed("circulant", 1, 8),
    timed(MINE, 50, nbytes=4096),
]


@pytest.fixture(autouse=True)
def swept(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [row for row in ROWS if row.algorithm != "circulant"]
    machine = {"ranks": 8, "oversubscribed": True}
    model = {"alpha": 1e-6, "beta": 1e-9, "gamma": 1e-10}
    write_json(Path("s.json"), Report("2026-01-02T12:00:00+00:00", [], machine, {}, model, results=rows))


def merge(*arguments, code=0):
    return cli_output(main, "merge", "s.json", *arguments, code=code)


def test_a_table_has_the_best_correct_results_in_place_where_the_baseline_has_run():
    (table,) = speedups.tables(speedups.comparable(ROWS, "ring"), "ring")
    assert table.rows == [
        ["ranks", "nodes", "size", "compiled:bine.py:allreduce", "tree"],
        ["4", "2", "1 KiB", "2.00 (1.28-3.12)", "0.50 (0.32-0.78)?"],
        ["8", "2", "1 KiB", "0.25 (0.16-0.39)", "-"],
    ]
    assert "?: not known to be timed in the same rounds" in table.caption


def test_the_figure_has_the_same_speed_ups():
    panels = figure.ratios(speedups.comparable(ROWS, "ring"), over="ring").axes
    curves = [[line.get_ydata()[0] for line in axes.get_legend_handles_labels()[0]] for axes in panels]
    assert curves == [[2, 0.5], [0.25]]
    assert panels[0].get_ylabel() == "speed-up over ring"


def test_plain_code_is_marked_and_each_dtype_has_a_table():
    rows = [timed(name, 9, dtype=dtype) for name in ("ring", "explicit:ring") for dtype in ("float32", "float64")]
    first, second = speedups.tables(speedups.comparable(rows, "ring"), "ring")
    assert first.rows[0][-1] == "explicit:ring (plain)"
    assert first.caption.startswith("Speed-up over ring (engine): all-reduce, float32")
    assert "only the engine runs in C" in first.caption
    assert "float64" in second.caption


def test_a_label_stays_text_in_every_output():
    files = [word for suffix in speedups.SUFFIXES for word in ("--speedup", f"out{suffix}")]
    screen = merge("--baseline", "ring", "--label", f"{MINE}={HOSTILE}", "--figure", "busbw.svg", *files)
    assert HOSTILE in screen
    assert r"| a\|b\_\$x\$ \& 5% \\input{f} \<i\> |" in Path("out.md").read_text()
    latex = r"& a\textbar{}b\_\$x\$ \& 5\% \textbackslash{}input\{f\} \textless{}i\textgreater{} &"
    assert latex in Path("out.tex").read_text()
    for name in ("out.svg", "busbw.svg"):
        assert r"a|b_$x$ &amp; 5% \input{f} &lt;i&gt;" in Path(name).read_text()
        assert "bine.py" not in Path(name).read_text()
    assert all(speedups.SHARED_CORES in Path(f"out.{suffix}").read_text() for suffix in ("md", "tex", "svg"))
    assert Path("out.pdf").read_bytes().startswith(b"%PDF")


def test_a_baseline_that_has_become_wrong_takes_its_files_along():
    speedups.write(ROWS[:2], "ring", [Path("out.md")], ())
    (note,) = speedups.write([*ROWS[:2], timed("ring", 1, wrong=1)], "ring", [Path("out.md")], ())
    assert "there is no speed-up" in note
    assert not Path("out.md").exists()


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("--baseline mpi", f"--baseline must name one of the algorithms {MINE}, ring, tree; got 'mpi'"),
        ("--label rign=R", "--label must name one of"),
        ("--label tree=ring", "its own text; got 'ring' for two"),
        ("--speedup out.md", "--speedup needs --baseline"),
        ("--baseline ring --speedup out.txt", ".md, .tex"),
    ],
)
def test_a_mistake_is_refused(line, problem):
    assert problem in merge(*line.split(), code=1)
