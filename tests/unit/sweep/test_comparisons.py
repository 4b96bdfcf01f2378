"""The rank counts of a study, and when a comparison names a winner."""

import csv

import numpy as np
import pytest
from sweep_records import record

from hpcdist.sweep import merge, report
from hpcdist.sweep.record import Report, short_names, write_json
from hpcdist.sweep.shapes import as_options, shapes_of
from hpcdist.train.output.study_results import Point, StudyResults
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
    assert "ring =1.00, tree =1.02, explicit:ring x3.00, direct WRONG, shared skipped" in text


def test_a_noisy_leader_does_not_tie_with_what_another_algorithm_beats():
    rows = [record("ring", time_us_high=4000.0), record("tree", us=300), record("direct", us=3000)]
    assert "ring =1.00, tree =3.00, direct x30.00" in summary(rows, ["ring", "tree", "direct"])


def test_a_training_study_calls_an_algorithm_slower_if_any_other_beats_it(tmp_path):
    seconds = {"ring": [1, 1, 40], "tree": [3, 3, 3], "direct": [30, 30, 30]}
    points = [Point(1, 1, "ring", [1, 1, 1]), *(Point(2, 1, name, times) for name, times in seconds.items())]
    StudyResults(tmp_path, 10, "", points=points).save()
    rows = csv.DictReader((tmp_path / "training.csv").read_text().splitlines())
    assert [row["verdict"] for row in rows if row["ranks"] == "2"] == ["tie", "tie", "slower"]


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
