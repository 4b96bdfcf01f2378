"""The rank counts of a study, and when a comparison names a winner."""

import csv

import numpy as np
import pytest
from sweep_records import record

from hpcdist.sweep import merge, report
from hpcdist.sweep.record import Report, short_names, write_json
from hpcdist.sweep.shapes import as_options, shapes_of
from hpcdist.train.output.study_results import StudyPoint, StudyResults, Turn
from hpcdist.util.sampling import Spread


@pytest.mark.parametrize(
    ("nodes", "per_node", "named", "wanted"),
    [
        (1, 4, ((), ()), "--nodes 1 --ranks 3,2"),
        (2, 4, ((), ()), "--nodes 2,1 --ranks 6,5,3,2"),
        (3, 2, ((), ()), "--nodes 3,2,1 --ranks 5,3"),
        (4, 1, ((), ()), "--nodes 4,3,2"),
        (2, 64, ((), ()), "--nodes 2,1 --ranks 96,48,32,24"),
        (2, 4, ((2,), ()), "--nodes 2"),
        (2, 4, ((), (3, 4)), "--nodes 1 --ranks 3"),
    ],
)
def test_the_counts_of_a_study(nodes, per_node, named, wanted):
    assert as_options(shapes_of([rank // per_node for rank in range(nodes * per_node)], *named)) == wanted


def test_a_count_fills_one_node_first_if_the_ranks_are_placed_in_turn():
    topology = [0, 1] * 3
    assert [(shape.nodes, shape.members(topology)) for shape in shapes_of(topology, (), (2, 4))] == [
        (2, [0, 1, 2, 4]),
        (1, [0, 2]),
    ]


@pytest.mark.parametrize("samples", [3, 4, 5, 7, 9, 20])
@pytest.mark.parametrize("drift", [0, 0.3])
def test_equal_work_ties_and_twice_the_work_loses(samples, drift):
    generator = np.random.default_rng(samples)
    times = generator.lognormal(0, 0.05, (1000, 2, samples)) * (1 + drift * generator.random((1000, 1, samples)))
    pairs = [(Spread.central(one), Spread.central(other)) for one, other in times]
    assert sum(one.beats(other) or other.beats(one) for one, other in pairs) < 100
    assert all(Spread.central(one).beats(Spread.central(2 * other)) for one, other in times)


def summary(rows, named=()):
    return " ".join(" ".join(report.fastest_summary(rows, named)).split())


def test_the_summary_has_every_named_algorithm():
    rows = [record("ring"), record("tree", us=102), record("explicit:ring", us=300), record("direct", wrong=1)]
    text = summary(rows, ["ring", "tree", "explicit:ring", "direct", "shared"])
    assert "1 MiB tie " in text
    assert "ring =1.00, tree =1.02, direct WRONG, shared skipped" in text
    assert "1 MiB explicit:ring 64KiB 300 " in text


def test_a_large_lead_within_the_spread_is_undecided():
    rows = [record("ring", time_us_high=4000.0), record("tree", us=300), record("direct", us=3000)]
    text = summary([*rows, record("MPI_Allreduce", us=500)], ["ring", "tree", "direct"])
    assert "1 MiB undecided 64KiB 100 500 ~0.20 # ring ~1.00, tree ~3.00, direct x30.00" in text


@pytest.mark.parametrize(
    ("seconds", "verdicts", "line"),
    [
        ([[1, 1, 1], [1.04] * 3, [2, 2, 2]], ["tie", "tie", "slower"], "0, 1 tie"),
        ([[1, 1, 1], [1.06] * 3, [2, 2, 2]], ["fastest", "slower", "slower"], "0 is the fastest"),
        ([[1, 1, 40], [3, 3, 3], [30, 30, 30]], ["undecided", "undecided", "slower"], "undecided between 1, 0"),
        ([[1, 1, 1], [1, 1, 1], [0.5, 0.5, 9]], ["tie", "tie", "undecided"], "undecided between 0, 1, 2"),
    ],
)
def test_the_verdicts_of_a_training_study(tmp_path, seconds, verdicts, line):
    def point(ranks, number, times):
        return StudyPoint(ranks, 1, str(number), [Turn([step], [0], []) for step in times])

    points = [point(1, 0, [1, 1, 1]), *(point(2, number, times) for number, times in enumerate(seconds))]
    results = StudyResults(tmp_path, 10, "", points=points)
    results.save()
    rows = csv.DictReader((tmp_path / "training.csv").read_text().splitlines())
    assert [row["verdict"] for row in rows if row["ranks"] == "2"] == verdicts
    assert line in results.verdict(2)


def test_the_interval_of_a_mean_covers_it_in_nine_of_ten_cases():
    generator = np.random.default_rng(0)
    counts = [1, 2, 2, 1, 2, 1, 1, 2, 2]
    spreads = [Spread.of_totals(generator.gamma(np.multiply(counts, 25), 0.04), counts) for _ in range(1000)]
    assert 850 < sum(spread.low < 1 < spread.high for spread in spreads) < 950


def test_the_summary_says_what_its_baseline_is():
    rows = [record("ring"), record("MPI_Allreduce", us=300)]
    text = summary(rows)
    assert all(words in text for words in ("default algorithm", "mpi4py", "--library-algorithms"))
    assert "MPI's fastest" not in text
    text = summary([*rows, record("library:ring", us=101), record("library:tree", us=50, wrong=1)])
    assert "100 300 0.33 # MPI's fastest, library:ring 101 =0.99" in text
    assert "--library-algorithms" not in text


def test_on_gpus_the_summary_has_the_faster_path_of_mpi():
    cases = ("ring", "peer", 100), ("MPI_Allreduce", "aware", 400), ("MPI_Allreduce", "staged", 200)
    text = summary([record(name, us=us, memory="cuda", path=path) for name, path, us in cases])
    assert "100 400 0.25 # MPI's fastest, MPI_Allreduce, staged 200 0.50" in text


def test_the_summary_says_what_the_built_in_explicit_code_omits():
    assert "same-call check" in summary([record("explicit:ring")])
    assert "same-call check" not in summary([record("ring"), record("explicit:mine.py:f")])


def test_the_summary_names_no_winner_from_other_rounds():
    text = summary([record("ring"), record("tree", us=300, rounds="later")])
    assert "1 MiB ? " in text
    assert "ring x1.00, tree x3.00" in text


def test_merging_reports_what_it_replaces_and_mixes(tmp_path):
    paths = tmp_path / "a.json", tmp_path / "b.json"
    for day, rows in enumerate(([record("ring"), record("tree")], [record("ring", us=50)])):
        machine = {"ranks": 8, "mpi": f"MPI {day}"}
        model = {"alpha": 1e-6, "beta": 1e-9, "gamma": 1e-10}
        write_json(paths[day], Report(f"2026-01-0{day + 1}T00:00:00", [], machine, {}, model, results=rows))
    notes = []
    merge.collect(paths[:1], notes.append)
    assert notes == []
    merge.collect(paths, notes.append)
    for note, words in zip(notes, ("1 of the 2 results", "MPI 0; MPI 1", "from different sweeps"), strict=True):
        assert words in note


def test_a_label_keeps_its_folder_only_to_tell_files_apart():
    names = ["explicit:/long/way/mine.py:f", "a/b.py:f", "c/b.py:f", "ring/64KiB"]
    assert [*short_names(names).values()] == ["explicit:mine.py:f", *names[1:]]


@pytest.mark.parametrize(("count", "rank"), [(4, 0), (5, 1), (7, 1), (8, 2), (11, 3), (30, 11)])
def test_median_bounds_are_one_sided_95_percent_order_statistics(count, rank):
    found = Spread.bounded([float(value) for value in range(count, 0, -1)])
    assert (found.low, found.high) == ((rank, count + 1 - rank) if rank else (0, float("inf")))
    assert (found.median, found.count) == ((count + 1) / 2, count)
