"""The files, curves and axes of a sweep's plots."""

from dataclasses import replace
from pathlib import Path

import pytest
from sweep_records import record

from hpcdist.sweep import figure
from hpcdist.sweep.record import figure_paths
from hpcdist.util import charts

SIZES = [8 << i for i in range(20)]
NAMES = ("ring", "tree", "MPI_Allreduce")


def records(names=NAMES, **fields):
    return [
        record(name, nbytes, us=5.0 + number + nbytes / 5e3, **fields)
        for number, name in enumerate(names)
        for nbytes in SIZES
    ]


@pytest.mark.parametrize(
    ("given", "made"),
    [
        ("f.png", ["f.png"]),
        ("f.svg", ["f.svg"]),
        ("f", ["f.png", "f.svg"]),
        ("f.v2", ["f.v2.png", "f.v2.svg"]),
    ],
)
def test_a_name_without_suffix_means_both_files(given, made):
    assert figure_paths(Path(given)) == [Path(name) for name in made]


def test_both_files_are_written(tmp_path):
    assert figure.write(records(), tmp_path / "busbw", tmp_path / "ratios") == []
    for name, label in (("busbw", "bus bandwidth"), ("ratios", "time of MPI_Allreduce / hpcdist")):
        assert (tmp_path / f"{name}.png").read_bytes().startswith(b"\x89PNG")
        assert label in (tmp_path / f"{name}.svg").read_text()


def test_a_plot_without_data_is_skipped_with_a_note(tmp_path):
    notes = figure.write(records(("ring", "tree"), ranks=1, busbw=0.0), tmp_path / "busbw", tmp_path / "ratios")
    assert [note.partition(" because ")[2] for note in notes] == [
        "the bus bandwidth of a single rank is 0",
        "it needs results of both hpcdist and the MPI library",
    ]
    assert not [*tmp_path.iterdir()]


def test_ratios_show_the_winning_algorithms_with_their_run_to_run_range():
    us = {"MPI_Allreduce": (10.0, 40.0), "ring": (20.0, 10.0), "tree": (5.0, 80.0), "direct": (30.0, 90.0)}
    rows = [
        record(name, nbytes, us=time) for name, times in us.items() for nbytes, time in zip((8, 64), times, strict=True)
    ]
    rows[2] = replace(rows[2], runs=3, run_us_min=16.0, run_us_max=40.0)
    (axes,) = figure.ratios(figure.leading([*rows, record("circulant", 8, us=1.0, wrong=1)])).axes
    lines = {line.get_label(): line for line in axes.get_lines() if not line.get_label().startswith("_")}
    assert {name: [*line.get_ydata()] for name, line in lines.items()} == {
        "ring": pytest.approx([0.5, 4.0]),
        "tree": pytest.approx([2.0, 0.5]),
    }
    band = axes.collections[0].get_paths()[0].vertices
    at_8 = band[band[:, 0] == 8][:, 1]
    assert (at_8.min(), at_8.max()) == pytest.approx((0.25, 0.625))
    assert axes.get_ylabel() == "time of MPI_Allreduce / hpcdist"


def test_the_same_numbers_make_the_same_svg(tmp_path):
    for name in ("a.svg", "b.svg"):
        figure.write(records(), tmp_path / name, None)
    assert (tmp_path / "a.svg").read_text() == (tmp_path / "b.svg").read_text()


def test_one_line_per_algorithm_and_the_library_dashed_in_black():
    _, axes = figure.busbw(records()).axes
    lines = {line.get_label(): line for line in axes.get_lines()}
    assert set(lines) == {*NAMES, "predicted"}
    assert (lines["MPI_Allreduce"].get_color(), lines["MPI_Allreduce"].get_linestyle()) == ("black", "--")
    assert len({lines[name].get_color() for name in NAMES}) == 3
    assert list(lines["ring"].get_xdata()) == SIZES


def test_each_segment_size_has_its_own_curve():
    rows = [*records(("ring", "tree")), *records(("ring",), segment_nbytes=1 << 20)]
    _, axes = figure.busbw(rows).axes
    labels = {line.get_label() for line in axes.get_lines()}
    assert labels == {"ring/64KiB", "ring/1MiB", "tree", "predicted"}


def test_the_prediction_is_dotted_in_the_colour_of_its_algorithm_and_the_library_has_none():
    _, axes = figure.busbw([*records(("tree",)), *records(("library:ring",), predicted_us=None)]).axes
    lines = {line.get_label(): line for line in axes.get_lines()}
    assert set(lines) == {"tree", "library:ring", "predicted"}
    dotted = lines["predicted"]
    assert (dotted.get_linestyle(), dotted.get_color()) == (":", lines["tree"].get_color())
    assert dotted.get_ydata()[0] == 90


def test_among_many_curves_the_winners_the_three_algorithms_and_the_library_stand_out():
    names = ("shared", "tree", "direct", "circulant", "one_shot", *figure.MAIN, "MPI_Allreduce")
    rows = [*records(names)[1:], record("shared", 8, us=99.0)]
    drawn = figure.busbw(rows)
    legend = [text.get_text() for text in drawn.legends[0].get_texts()]
    assert legend == [*figure.MAIN, "shared", "tree", "MPI_Allreduce", figure.OTHERS, figure.FASTEST]
    colours = [line.get_color() for line in drawn.axes[0].get_lines()]
    assert (len(set(colours)), colours.count(figure.BACKGROUND["color"])) == (7, 3)


def test_linear_bandwidth_is_beside_logarithmic_latency_with_sizes_in_binary_units():
    axes, latency = figure.busbw(records()).axes
    assert (axes.get_xscale(), axes.get_yscale(), axes.get_ylim()[0]) == ("log", "linear", 0)
    assert (latency.get_xscale(), latency.get_yscale()) == ("log", "log")
    assert axes.get_xticklabels()[-1].get_text() == "4 MiB"


def test_each_dtype_has_a_panel_and_the_legend_lists_each_name_once():
    mixed = [*records(("ring",), dtype="bfloat16"), *records(), *records(dtype="int32")]
    drawn = figure.busbw(mixed)
    assert len(drawn.axes) == 6
    assert sorted(text.get_text() for text in drawn.legends[0].get_texts()) == sorted([*NAMES, "predicted"])


def test_only_one_placement_is_drawn(tmp_path, monkeypatch):
    drawn = []
    real = figure.busbw
    monkeypatch.setattr(figure, "busbw", lambda rows, *more: drawn.extend(rows) or real(rows, *more))
    figure.write([*records(), *records(placement="out_of_place")], tmp_path / "f.svg", None)
    assert {row.placement for row in drawn} == {"in_place"}


def test_each_path_of_device_buffers_has_its_panel():
    rows = [*records(), *(row for path in ("staged", "peer") for row in records(memory="cuda", path=path))]
    titles = [axes.get_title(loc="left") for axes in figure.busbw(rows).axes[::2]]
    assert titles == [f"float32, sum{path}" for path in ("", "\npath staged", "\npath peer")]


def test_rank_and_node_counts_are_shown_once():
    drawn = figure.busbw(records())
    said = [drawn.get_suptitle(), *(axes.get_title(loc="left") for axes in drawn.axes[::2])]
    assert said == [f"All-reduce on 8 ranks, 2 nodes, in place (Open MPI v5.0.0)\n{figure.BANDS}", "float32, sum"]
    several = figure.busbw([*records(), *records(ranks=1, nodes=1)])
    assert [axes.get_title(loc="left") for axes in several.axes[::2]] == [
        "8 ranks, 2 nodes, float32, sum",
        "1 rank, 1 node, float32, sum",
    ]
    assert "rank" not in several.get_suptitle()


@pytest.mark.parametrize(
    ("sizes", "ticks"),
    [
        ([1000, 3000, 5000], ["512 B", "1 KiB", "2 KiB", "4 KiB", "8 KiB"]),
        ([8 << 2 * i for i in range(10)], ["32 B", "512 B", "8 KiB", "128 KiB", "2 MiB"]),
        ([64], ["64 B"]),
    ],
)
def test_size_ticks_are_at_powers_of_two(sizes, ticks):
    _, axes = figure.busbw([record("ring", nbytes) for nbytes in sizes]).axes
    assert [label.get_text() for label in axes.get_xticklabels()] == ticks


def test_curves_are_distinct_in_greyscale():
    looks = [charts.style(number) for number in range(8)]
    assert len({(str(look["linestyle"]), look["marker"]) for look in looks}) == 8
    assert len({str(charts.style(number)) for number in range(24)}) == 24
