"""Plain messages are ranked apart from the engine, and slow motion and skipped rank counts are drawn as they are."""

import csv
import os
from xml.dom import minidom

import pytest
from sweep_records import record

from hpcdist.sweep import figure, merge, report, scaling
from hpcdist.sweep.reader import read_json
from hpcdist.sweep.record import Report, write_csv, write_json
from hpcdist.train.output.study_results import StudyPoint, StudyResults, Turn
from hpcdist.util import charts

PLAIN = "explicit:a/mine.py:f"
COMPILED = "compiled:a/mine.py:f"
TIMES = {"ring": 150, COMPILED: 100, "call:ring": 160, "tree": 170, PLAIN: 200, "explicit:ring": 400}
HEAD = {"machine": {"network": {"transport": "TCP", "rate": 1e10, "virtual": True}}, "model": {}}
MACHINE = {"versions": {"hpcdist": "1"}, "mpi": "MPI", "mpi_is_tuned": False, "network": {"virtual": True}}
SLOW = {"link_latency_us": 40.0, "slowdown": 50.0}


def sweep(**fields):
    return [record(name, us=us, **fields) for name, us in (TIMES | {"MPI_Allreduce": 800}).items()]


def summary(rows, named=()):
    return " ".join(word for line in report.fastest_summary(rows, named) for word in line.split() if word != "#")


def lines_of(axes, colour_of):
    colour = next(line.get_color() for line in axes.lines if line.get_label().startswith(colour_of))
    return [[*line.get_xdata()] for line in axes.lines if line.get_color() == colour]


def training(folder, times):
    points = [
        StudyPoint(
            ranks, ranks, name, [Turn([seconds], [0], [])] * 3 if seconds else [], skipped="" if seconds else "no"
        )
        for ranks, of_count in times.items()
        for name, seconds in of_count.items()
    ]
    return StudyResults(folder, 10, "", points=points, header={"machine": MACHINE | SLOW})


def test_the_summary_ranks_each_kind_by_itself_and_both_against_mpi():
    engine, plain = summary(sweep(), [*TIMES, "explicit:binary_blocks"]).split("in plain messages")
    assert "on the engine" in engine
    assert f"{COMPILED} 64KiB 100 800 0.12 ring x1.50, call:ring x1.60, tree x1.70" in engine
    assert "explicit:" not in engine
    assert f"{PLAIN} 64KiB 200 800 0.25 explicit:ring x2.00, explicit:binary_blocks skipped" in plain
    assert plain.count("eager limit") == 1
    assert f"on the engine: {COMPILED}, compiled:ring" in plain


@pytest.mark.parametrize("names", [["ring", COMPILED], [PLAIN, "explicit:ring"]])
def test_one_kind_needs_no_explanation(names):
    text = summary([record(name) for name in (*names, "MPI_Allreduce")])
    assert "eager" not in text
    assert ("in plain messages" in text) == (PLAIN in names)


def test_the_figures_mark_the_kinds_and_have_a_winner_in_each():
    drawn = figure.busbw(sweep())
    assert [[*line.get_ydata()] for line in drawn.axes[1].lines if line.get_label() == figure.FASTEST] == [
        pytest.approx([100, 200])
    ]
    over_ranks = scaling.draw(sweep(), HEAD)
    for axes in (drawn.axes[0], figure.ratios(sweep()).axes[0], over_ranks.axes[0]):
        assert {"ring (engine)", "explicit:mine.py:f (plain)"} <= {line.get_label() for line in axes.lines}
    assert [[text.get_text() for text in axes.texts] for axes in over_ranks.axes[2:]] == [
        ["1.6"],
        ["8.0"],
        ["2.0"],
        ["4.0"],
    ]


def test_a_training_study_judges_each_kind_by_itself(tmp_path):
    times = {"ring": 1, "mpi": 8, PLAIN: 2, f"{PLAIN}#2": 4}
    results = training(tmp_path, {1: dict.fromkeys(times, 1), 2: times})
    results.save()
    rows = [*csv.DictReader((tmp_path / "training.csv").read_text().splitlines())][4:]
    assert [(row["kind"], float(row["over_fastest"]), row["verdict"], row["slowdown"]) for row in rows] == [
        ("engine", 1, "fastest", "50.0"),
        ("library", 8, "slower", "50.0"),
        ("plain", 1, "fastest", "50.0"),
        ("plain", 2, "slower", "50.0"),
    ]
    assert "on the engine, ring is the fastest" in results.verdict(2)
    assert f"in plain messages, {PLAIN} is the fastest" in results.verdict(2)
    assert sum(line.endswith(f"on the engine: {COMPILED}") for line in results.summary()) == 1


def test_a_lone_function_in_a_training_study_is_not_slower_than_a_plan(tmp_path):
    text = "\n".join(training(tmp_path, {1: {"ring": 1, PLAIN: 1}, 2: {"ring": 1, PLAIN: 2}}).summary())
    assert "no rival (plain)" in text
    assert "slower" not in text


def test_no_curve_crosses_a_skipped_rank_count(tmp_path, monkeypatch):
    counts = {"ring": (2, 4, 6, 8), PLAIN: (2, 4, 8)}
    rows = [record(name, ranks=ranks, nodes=ranks) for name in counts for ranks in counts[name]]
    panels = scaling.draw(rows, HEAD).axes[:2]
    monkeypatch.setattr(charts, "save", lambda drawn, *_, **__: panels.append(drawn.axes[0]))
    training(tmp_path, {ranks: {"ring": 1, PLAIN: int(ranks != 6)} for ranks in (1, 2, 4, 6, 8)}).draw()
    assert [lines_of(axes, "explicit") for axes in panels] == [[[2, 4], [8]], [[2, 4], [8]], [[1, 2, 4], [8]]]


def test_figures_of_slow_motion_are_at_the_nominal_rate_and_tables_as_measured():
    rows = [record(us=10_000, **SLOW)]
    assert "64KiB 10000 " in summary(rows)
    assert "latency of 40 us and a slowdown of 50" in summary(rows)
    over_sizes = figure.busbw(rows)
    over_ranks = scaling.draw(rows, HEAD)
    for drawn, titled in ((over_sizes, over_sizes), (over_ranks, over_ranks.subfigs[0])):
        values = [axes.lines[0].get_ydata()[0] for axes in drawn.axes[:2]]
        assert values == pytest.approx([record(us=200).busbw, 200])
        assert "slowdown of 50" in titled.get_suptitle()


def test_bandwidths_far_below_the_link_do_not_lie_flat():
    assert [scaling.draw([record(us=us)], HEAD).axes[0].get_yscale() for us in (200, 10_000)] == ["linear", "log"]


def test_files_keep_the_slowdown_and_merging_warns_of_another(tmp_path):
    paths = tmp_path / "a.json", tmp_path / "b.json"
    model = {"alpha": 1e-6, "beta": 1e-9, "gamma": 1e-10}
    for path, row in zip(paths, (record(**SLOW), record(nbytes=8)), strict=True):
        write_json(path, Report("2026-01-01T00:00:00", [], {"ranks": 8}, {}, model, results=[row]))
    assert read_json(paths[0])[1] == [record(**SLOW)]
    notes = []
    merge.collect(paths, notes.append)
    assert notes == ["warning: the sweeps have different slowdowns: 1; 50"]


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("file", [os.fsdecode(b"\xfc.py"), "a\a.py"])
def test_odd_file_names_can_be_written(tmp_path, file):
    name = f"explicit:{file}:f"
    rows = [record(), record(name, command=f"hpcdist sweep --algorithms {name}")]
    write_csv(tmp_path / "f.csv", rows)
    assert (tmp_path / "f.csv").read_text().count(name.replace("\udcfc", "\\udcfc")) == 2
    scaling.write(rows, HEAD, tmp_path / "f.svg")
    minidom.parse(str(tmp_path / "f.svg"))
