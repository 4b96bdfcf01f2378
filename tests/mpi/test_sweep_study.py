"""Scaling studies, with each rank as a node: their outputs, and what remains after a stop or an error."""

import itertools
import json
import os
import signal
from contextlib import nullcontext

import pytest
from support.sweep_cases import options
from support.sweep_ranks import WORLD, folder

from hpcdist.collectives.choose.table import Selection
from hpcdist.errors import AgreedError
from hpcdist.schedule import cost
from hpcdist.sweep import figure, limits, memory, model, result_files, run, scaling
from hpcdist.sweep.measure import Bench
from hpcdist.sweep.run import Sweep
from hpcdist.sweep.shapes import node_counts
from hpcdist.sweep.shared_folder import job_label
from hpcdist.sweep.study import Study

__all__ = ["folder"]  # fixtures

pytestmark = pytest.mark.mpi(min_size=3)

COUNTS = range(2, WORLD.size + 1)


@pytest.fixture
def comm(monkeypatch):
    monkeypatch.setenv("HPCDIST_TOPOLOGY", "node=1")
    monkeypatch.setattr(model, "fit", lambda *_: cost.DEFAULT)
    comm = WORLD.Dup()
    yield comm
    comm.Free()


@pytest.fixture(autouse=True)
def drawn(monkeypatch):
    """Return the (nodes, bytes) of each version of the scaling figure, without drawing it."""
    versions = []
    monkeypatch.setattr(figure, "write", lambda *_: [])
    monkeypatch.setattr(scaling, "write", lambda rows, *_: versions.append({(r.nodes, r.nbytes) for r in rows}) or [])
    return versions


def measured(path):
    return {(row["nodes"], row["nbytes"]) for row in json.loads(path.read_text())["results"]}


def at_second_size(monkeypatch, ranks, action):
    def bench(comm, point, *arguments, **named):
        if (comm.size, point.nbytes) == (ranks, 32):
            action()
        return Bench(comm, point, *arguments, **named)

    monkeypatch.setattr(run, "Bench", bench)


def test_default_node_counts_end_at_the_allocation():
    assert node_counts(1, 2) == [1]
    assert node_counts(7, 2) == [2, 3, 4, 5, 6, 7]
    assert node_counts(40, 1) == [*range(1, 9), 12, 16, 24, 32, 40]


def test_a_study_merges_every_node_count_up_to_the_largest_size(comm, folder, drawn, capsys):
    assert Study(comm, options(study=folder, max_bytes=64, json=folder / "mine.json")).run() == 0
    wanted = {(nodes, nbytes) for nodes in COUNTS for nbytes in (8, 32, 64)}
    assert measured(folder / "sweep.json") == measured(folder / "mine.json") == wanted
    assert measured(folder / "2-nodes.json") == {(2, 8), (2, 32), (2, 64)}
    assert capsys.readouterr().out.endswith(f"HPCDIST_SELECTION={folder}/selection.json\n") == (WORLD.rank == 0)
    assert [rule["nodes"] for rule in json.loads((folder / "selection.json").read_text())["rules"]] == [*COUNTS]
    assert drawn[-1:] == ([wanted] if WORLD.rank == 0 else [])


def test_a_study_leaves_the_files_of_a_running_one_alone(comm, folder):
    Study(comm, options(study=folder, nodes=(2,), min_bytes=8, max_bytes=8)).run()
    with job_label(folder) if comm.rank == 0 else nullcontext():
        for nbytes in (16, 32):
            Study(comm, options(study=folder, nodes=(2,), min_bytes=nbytes, max_bytes=nbytes)).run()
    assert measured(folder / "2-nodes.json") == {(2, 8)}
    assert measured(folder / "2-job-2-nodes.json") == {(2, 32)}
    assert measured(folder / "sweep.json") == {(2, 8), (2, 16), (2, 32)}


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM])
def test_a_stopped_study_has_its_outputs_and_can_be_finished(comm, folder, drawn, number, monkeypatch, capsys):
    with monkeypatch.context() as patch:
        at_second_size(patch, 2, lambda: [os.kill(os.getpid(), each) for each in (signal.SIGUSR1, number)])
        assert Study(comm, options(study=folder, max_bytes=32)).run() == 128 + signal.SIGUSR1
    wanted = {(nodes, nbytes) for nodes in COUNTS for nbytes in (8, 32)}
    assert measured(folder / "sweep.json") == wanted - {(2, 32)}
    if WORLD.rank == 0:
        assert drawn[-1] == wanted - {(2, 32)}
        assert "same folder and --nodes 2\n" in capsys.readouterr().out
    assert Study(comm, options(study=folder, max_bytes=32, nodes=(2,))).run() == 0
    assert measured(folder / "sweep.json") == wanted
    assert not json.loads((folder / "sweep.json").read_text())["interrupted"]


def test_a_second_study_keeps_what_it_does_not_measure_again(comm, folder, monkeypatch):
    for nbytes in (8, 32):
        assert Study(comm, options(study=folder, min_bytes=nbytes, max_bytes=nbytes, nodes=(2,))).run() == 0
    monkeypatch.setattr(limits, "problem", lambda *_: "it is too slow")
    assert Study(comm, options(study=folder, nodes=(2,))).run() == 1, "it has measured nothing"
    assert measured(folder / "sweep.json") == {(2, 8), (2, 32)}


@pytest.mark.parametrize("form", ["nccl", "wide"])
def test_a_stop_within_a_large_size_keeps_its_finished_batches(comm, folder, form, monkeypatch, capsys):
    monkeypatch.setattr(memory, "OPEN_SCRATCH", 1)
    asked = options(json=folder / "s.json", tune=folder / "t.json", format=form)
    sweep = Sweep(comm, asked, on_save=lambda _: os.kill(os.getpid(), signal.SIGUSR1))
    assert sweep.run() == 128 + signal.SIGUSR1
    assert [row["algorithm"] for row in json.loads((folder / "s.json").read_text())["results"]] == ["ring"]
    assert sum(not line.startswith("#") for line in capsys.readouterr().out.splitlines()) == (WORLD.rank == 0)


def test_a_kill_would_find_the_tables_and_figures_of_the_sizes_before(comm, folder, drawn, monkeypatch, capsys):
    seen = []
    monkeypatch.setattr(result_files, "REDRAW", 0)
    at_second_size(
        monkeypatch, 2, lambda: seen.append((capsys.readouterr().out, measured(folder / "sweep.json"), [*drawn]))
    )
    assert Study(comm, options(study=folder, max_bytes=32, nodes=(2,))).run() == 0
    if WORLD.rank == 0:
        ((text, saved, figures),) = seen
        assert all(line.startswith("#") for line in text.splitlines())
        assert "float32" not in text, "the files have the rows, so they are printed only once, at the end"
        assert saved == figures[-1] == {(2, 8)}


def test_an_error_reaches_the_idle_ranks_after_the_outputs_are_written(comm, folder, drawn, monkeypatch):
    def fail():
        raise AgreedError("out of memory")

    at_second_size(monkeypatch, 2, fail)
    with pytest.raises(AgreedError, match="on 2 nodes: out of memory"):
        Study(comm, options(study=folder, nodes=(2,))).run()
    assert json.loads((folder / "sweep.json").read_text())["interrupted"]
    assert drawn[-1:] == ([{(2, 8)}] if WORLD.rank == 0 else [])


def test_an_algorithm_that_needs_more_nodes_is_skipped_on_fewer(comm, folder, capsys):
    assert Study(comm, options(study=folder, algorithms=("ring", "sparing:2"), max_bytes=8, nodes=(2, 3))).run() == 0
    rows = json.loads((folder / "sweep.json").read_text())["results"]
    assert {row["nodes"] for row in rows if row["algorithm"] == "sparing:2"} == {3}
    text = capsys.readouterr().out.replace("\n#   ", " ")
    for words in ("sparing:2 is skipped on 2 nodes", "add recursive_doubling to --algorithms"):
        assert (words in text) == (WORLD.rank == 0)


def test_a_folder_with_results_of_another_library_is_refused_before_measuring(comm, folder, monkeypatch):
    assert Study(comm, options(study=folder, max_bytes=8, nodes=(2,))).run() == 0
    monkeypatch.setattr("hpcdist.sweep.study.library_name", lambda: "Other MPI 1.0")
    with pytest.raises(AgreedError, match=r"would merge with those of Other MPI 1\.0; give --study.* a new folder"):
        Study(comm, options(study=folder, max_bytes=8, nodes=(3,))).run()
    assert not (folder / "3-nodes.json").exists()
    assert measured(folder / "sweep.json") == {(2, 8)}


def test_bad_node_counts_and_foreign_files_are_refused_before_measuring(comm, folder):
    with pytest.raises(AgreedError, match=f"--nodes must be at most the job's {WORLD.size} nodes, got 99"):
        Study(comm, options(study=folder, nodes=(2, 99))).run()
    if WORLD.rank == 0:
        (folder / "9-nodes.json").write_text("{}")
    with pytest.raises(AgreedError, match=r"9-nodes\.json: .* move that file away"):
        Study(comm, options(study=folder)).run()


def test_counts_within_a_node_have_files_of_their_own_and_make_no_rules(folder, monkeypatch):
    monkeypatch.setattr(model, "fit", lambda *_: cost.DEFAULT)
    assert Study(WORLD, options(study=folder, max_bytes=8, ranks=(2, WORLD.size))).run() == 0
    for name, counts in (("1-nodes", {WORLD.size}), ("2-ranks", {2}), ("sweep", {2, WORLD.size})):
        assert {row["ranks"] for row in json.loads((folder / f"{name}.json").read_text())["results"]} == counts
    assert [rule.size for rule in Selection.load(folder / "selection.json").rules] == [WORLD.size]


@pytest.mark.parametrize("scratch", [1, memory.OPEN_SCRATCH], ids=["in batches", "together"])
def test_a_machine_that_slows_down_does_not_make_the_slowest_algorithm_win(comm, folder, monkeypatch, scratch):
    loads = itertools.count(1e-5, 1e-6)
    monkeypatch.setattr(memory, "OPEN_SCRATCH", scratch)
    monkeypatch.setattr(
        Bench, "sample", lambda _, case, *__, **___: next(loads) * (1.5 if case.algorithm == "ring" else 1)
    )
    asked = options(algorithms=("ring", "tree"), library=False, max_bytes=8, samples=9, tune=folder / "t.json")
    assert Sweep(comm, asked).run() == 0
    assert [bracket.algorithm for bracket in Selection.load(folder / "t.json").rules[0].choose] == ["tree"]


def test_a_study_ends_with_the_speed_ups_over_its_baseline(comm, folder, capsys):
    asked = options(study=folder, max_bytes=8, baseline="ring", labels=(("recursive_doubling", "RD"),))
    assert Study(comm, asked).run() == 0
    if WORLD.rank == 0:
        rows = [line.strip("| ").split("|") for line in (folder / "speedup.md").read_text().splitlines()[2:]]
        assert "RD" in map(str.strip, rows[0])
        assert [int(row[0]) for row in rows[2:]] == [*COUNTS]
        assert (folder / "speedup.pdf").read_bytes().startswith(b"%PDF")
        assert "# Speed-up over ring" in capsys.readouterr().out.rpartition("Collective test concluded")[2]


def test_a_baseline_that_is_not_measured_is_refused_before_measuring(comm, folder):
    with pytest.raises(AgreedError, match=r"--baseline must name one of .*ring; got 'tree'"):
        Study(comm, options(study=folder, baseline="tree")).run()
    assert not [*folder.glob("*.json")]


def test_a_study_keeps_the_files_of_a_plain_sweep_but_not_its_own(comm, folder):
    small = {"min_bytes": 8, "max_bytes": 8}
    Sweep(comm, options(json=folder / "sweep.json", csv=folder / "sweep.csv", **small)).run()
    comm.Barrier()
    plain = {name: (folder / name).read_bytes() for name in ("sweep.json", "sweep.csv")}
    for _ in range(2):
        assert Study(comm, options(study=folder, nodes=(2,), **small)).run() == 0
    kept = [(path.name, path.read_bytes()) for path in folder.glob("previous-*/*")]
    assert sorted(kept) == sorted(plain.items())
