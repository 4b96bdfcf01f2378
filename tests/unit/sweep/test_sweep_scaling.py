"""The panels of a scaling study's figure."""

import pytest
from sweep_records import record

from hpcdist.sweep import figure, scaling

MIB = 1 << 20
HEAD = {"machine": {"network": {"transport": "TCP", "rate": 125e6, "virtual": True}}, "model": {"beta": 1e-8}}
TIMES = {
    64: {"ring": 60, "halving_doubling": 30, "binary_blocks": 20, "tree": 10, "MPI_Allreduce": 15},
    MIB: {"ring": 1e4, "halving_doubling": 2e4, "binary_blocks": 1.5e4, "tree": 5e4, "MPI_Allreduce": 3e4},
}


def study(counts=(3, 4, 6), per_node=1, **fields):
    return [
        record(name, nbytes, us=us, nodes=nodes, ranks=nodes * per_node, **fields)
        for nodes in counts
        for nbytes, times in TIMES.items()
        for name, us in times.items()
    ]


def curves(axes):
    return {line.get_label(): ([*line.get_xdata()], [*line.get_ydata()]) for line in axes.lines}


def winners(axes):
    legend = axes.get_legend()
    names = {
        key.get_facecolor()[:3]: text.get_text() for key, text in zip(legend.get_patches(), legend.texts, strict=True)
    }
    return [
        (names[cell.get_facecolor()[:3]], text.get_text()) for cell, text in zip(axes.patches, axes.texts, strict=True)
    ]


def test_the_panels_show_curves_over_ranks_and_the_winners():
    bandwidth, latency, among_main, among_all = scaling.draw(study(), HEAD).axes
    assert curves(bandwidth)["ring"] == ([3, 4, 6], pytest.approx([2 * (1 - 1 / p) * MIB / 1e7 for p in (3, 4, 6)]))
    assert curves(bandwidth)["link rate, 1 Gbit/s per node"][1] == [0.125, 0.125]
    assert curves(latency)["MPI_Allreduce"][1] == pytest.approx([15] * 3)
    assert curves(latency)[scaling.BEST_OTHER][1] == pytest.approx([10] * 3)
    assert latency.get_xlabel() == "ranks, on as many virtual hosts"
    assert winners(among_main)[::2] == [("binary_blocks", "3.0"), ("halving_doubling", "2.0"), ("binary_blocks", "3.0")]
    assert winners(among_all) == [("tree", "1.5"), ("ring", "3.0")] * 3


def test_a_node_count_that_was_cut_short_does_not_lower_the_size_of_the_bandwidth():
    rows = [row for row in study() if (row.nodes, row.nbytes) != (3, MIB)]
    bandwidth = scaling.draw(rows, HEAD).axes[0]
    assert "1 MiB" in bandwidth.get_title("left")
    assert curves(bandwidth)["ring"][0] == [4, 6]


def test_other_ranks_per_node_get_their_own_panels_and_an_unknown_rate_is_labelled_as_measured():
    head = {"machine": {"ranks_per_node": [2, 2]}, "model": HEAD["model"]}
    panels = scaling.draw(study() + study(per_node=2), head).axes
    assert len(panels) == 8
    assert "measured between two ranks, 0.8 Gbit/s" in curves(panels[0])


def test_wrong_results_and_single_ranks_are_not_plotted(tmp_path):
    assert "was not written" in scaling.write(study((1,)) + study(wrong=1), HEAD, tmp_path / "f")[0]
    assert not [*tmp_path.iterdir()]


def test_the_rows_of_the_figure_by_size_share_their_scales():
    panels = figure.busbw(study((2, 6))).axes
    assert panels[0].get_ylim() == panels[2].get_ylim()
    assert panels[0].get_ylim()[1] > max(row.busbw for row in study((6,)))


def test_the_counts_within_a_node_share_the_axis_with_whole_nodes():
    rows = [*study((1,), 2), *study((1,), 3), *study((1, 2), 4)]
    bandwidth, *others = scaling.draw(rows, HEAD).axes
    assert (len(others), curves(bandwidth)["ring"][0]) == (3, [2, 3, 4, 8])


def test_a_loss_to_the_library_shows_as_its_ratio():
    rows = [record("ring", us=400), record("MPI_Allreduce", us=100)]
    assert winners(scaling.draw(rows, HEAD).axes[3]) == [("MPI_Allreduce", "0.25")]


@pytest.mark.parametrize(("us", "said", "hatch"), [(10.4, "tie", "//"), (293, "~29.3", "..")])
def test_a_lead_within_the_spread_is_a_tie_only_if_it_is_small(us, said, hatch):
    rows = [record("ring", us=10, time_us_high=400.0), record("halving_doubling", us=us)]
    cells = scaling.draw(rows, HEAD).axes[2]
    assert [text.get_text() for text in cells.texts] == [said]
    assert [stripe.get_hatch() for stripe in cells.patches] == [hatch] * 2


@pytest.mark.parametrize("ranks", [6, 8])
def test_the_legend_says_where_binary_blocks_is_halving_doubling(ranks):
    rows = [record(name, ranks=ranks) for name in ("halving_doubling", "binary_blocks")]
    legend = scaling.draw(rows, HEAD).axes[2].get_legend()
    assert any("power of two" in text.get_text() for text in legend.get_texts()) == (ranks == 8)


def test_results_of_other_rounds_are_compared_without_a_winner():
    rows = [record("ring", us=10), record("halving_doubling", us=30, rounds="later")]
    cells = scaling.draw(rows, HEAD).axes[2]
    assert ([text.get_text() for text in cells.texts], [*cells.patches]) == (["3.0?"], [])


def test_each_collective_has_a_file_and_other_dtypes_get_a_note(tmp_path):
    notes = scaling.write(
        study((3,)) + study((3,), collective="bcast") + study(dtype="int32"), HEAD, tmp_path / "f.pdf"
    )
    assert {path.name for path in tmp_path.iterdir()} == {"f.pdf", "f-bcast.pdf"}
    assert "leaves out the results for int32" in notes[0]
