"""Results on several data paths of GPUs, in figures, summaries, selection tables and comparisons."""

from dataclasses import replace

from sweep_records import record

from hpcdist.algorithms.custom import EXPLICIT_MAIN, MAIN
from hpcdist.sweep import figure, report, scaling, styles, tune
from hpcdist.tools.analyze import compare

OWN = ("mine.py:variant", "explicit:mine.py:allreduce")
NAMES = (*MAIN, "tree", "direct", "circulant", "recursive_doubling", OWN[0])
ROUTES = {("aware", "peer"): 1 << 22, ("aware", None): 1 << 22, ("staged", None): 1 << 20}  # and their segments
HEAD = {"machine": {"devices": {"names": {"A GPU": 8}}}, "model": {}}


def results(**fields):
    """Return a sweep in which the ring is fastest on the default path, and the tree on the others."""
    rows = []
    for nbytes in (64, 1 << 20):
        common = {"memory": "cuda", "predicted_us": None, "command": "hpcdist sweep --algorithms ...", **fields}
        for (path, within), segment in ROUTES.items():
            for name in NAMES:
                us = 10.0 if name == ("ring" if within else "tree") else 50.0
                rows.append(record(name, nbytes, us=us, path=path, node_path=within, segment_nbytes=segment, **common))
        others = [("MPI_Allreduce", "staged"), ("MPI_Allreduce", "aware"), ("ncclAllReduce", "nccl")]
        for name, path in [*others, *((name, "aware") for name in (*EXPLICIT_MAIN, OWN[1]))]:
            through_host = name.startswith("MPI") or None
            rows.append(
                record(name, nbytes, us=5.0, path=path, segment_nbytes=None, through_host=through_host, **common)
            )
    return rows


def looks(drawn):
    """Return the colours of each label in all panels."""
    colours = {}
    for axes in drawn.axes:
        for line in axes.get_lines():
            colours.setdefault(line.get_label().split(" (")[0], set()).add(line.get_color())
    return colours


def test_each_named_algorithm_is_in_every_figure_with_one_colour_of_its_own():
    rows = results()
    figures = figure.busbw(rows), figure.ratios(figure.leading(rows)), scaling.draw(rows, HEAD)
    names = (*NAMES, *EXPLICIT_MAIN, OWN[1])
    colours = [set().union(*(looks(drawn)[name] for drawn in figures)) for name in names]
    assert {len(each) for each in colours} == {1}
    assert len(set().union(*colours)) == len(names)


def test_a_colour_does_not_depend_on_the_other_algorithms():
    alone = {name: styles.styles_of([name])[name]["color"] for name in (*styles.BUILT_IN, *EXPLICIT_MAIN)}
    assert alone.items() <= {name: each["color"] for name, each in styles.styles_of(alone).items()}.items()
    assert len(set(alone.values())) == len(alone)


def test_each_path_has_a_row_with_all_baselines_and_the_title_names_gpus_and_paths():
    drawn = figure.busbw(results(), ["A GPU"])
    assert drawn.get_suptitle().endswith(
        "GPUs: A GPU. Path of hpcdist's algorithms: peer within nodes and aware between them; aware; staged"
    )
    baselines = [
        {
            line.get_label(): (line.get_color(), line._unscaled_dash_pattern[1][0])
            for line in axes.get_lines()
            if line.get_label()[:4] in ("MPI_", "nccl")
        }
        for axes in drawn.axes[::2]
    ]
    hidden = "MPI_Allreduce, aware\n(the library copies through the host)"
    assert [[*each] for each in baselines] == [[hidden, "ncclAllReduce"]] * 2 + [
        ["MPI_Allreduce, staged", "ncclAllReduce"]
    ]
    assert len({look for each in baselines for look in each.values()}) == 3


def test_a_wrong_result_is_marked_in_the_legend():
    drawn = figure.busbw([record("ring", 8), record(OWN[1], 8, wrong=3)])
    assert f"{OWN[1]} (plain) (WRONG)" in [text.get_text() for text in drawn.legends[0].get_texts()]


def test_the_scaling_figure_shows_the_default_path_alone(tmp_path):
    assert scaling.write(results(), HEAD, tmp_path / "f.svg") == []
    assert "Path on several nodes: peer within nodes and aware between them<" in (tmp_path / "f.svg").read_text()


def test_a_table_follows_the_default_path_and_has_no_explicit_code():
    chosen = {rule.path: {bracket.algorithm for bracket in rule.choose} for rule in tune.rules(results())}
    assert chosen == {"aware": {"ring"}, "staged": {"tree"}}


def test_the_summary_has_both_baselines_on_every_path():
    engine, plain = "\n".join(report.fastest_summary(results())).split("in plain messages")
    assert (engine.count("time / NCCL"), plain.count("time / NCCL")) == (3, 1)
    assert engine.count("the library itself copies through the host") == 2
    assert "explicit:mine.py:allreduce =1.00" in plain


def test_a_sweep_of_an_earlier_release_compares_with_the_same_sweep_today():
    new = [row for row in results() if row.node_path or row.path == "nccl"]
    old = [replace(row, node_path=None, path="aware") for row in new]
    assert compare._pairs(old, new) == [*zip(old, new, strict=True)]
    assert compare._pairs(results(), results()) == [*zip(results(), results(), strict=True)]
