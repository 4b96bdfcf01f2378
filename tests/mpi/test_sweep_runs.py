"""Whole sweeps on several ranks: reports, saved results, skipped cases, errors and signals."""

import csv
import json
import os
import signal
from dataclasses import asdict, replace
from importlib.util import find_spec

import pytest
from click.testing import CliRunner
from mpi4py import MPI
from support.sweep_cases import options
from support.sweep_ranks import WORLD, folder

from hpcdist.collectives.choose.table import Selection
from hpcdist.errors import AgreedError
from hpcdist.mpi.cvars import Control
from hpcdist.sweep import inputs, limits, record
from hpcdist.sweep.command import sweep
from hpcdist.sweep.reader import read_json
from hpcdist.sweep.record import LIBRARY
from hpcdist.sweep.result_files import ResultFiles
from hpcdist.sweep.run import Sweep
from hpcdist.util.sampling import digits
from hpcdist.util.stop_request import StopRequest

__all__ = ["folder"]  # fixtures

pytestmark = pytest.mark.mpi


@pytest.mark.skipif(find_spec("cupy") is not None, reason="there is a CuPy here, and maybe a GPU")
def test_device_sweep_is_rejected_without_cupy():
    result = CliRunner().invoke(sweep, ["--device", "cuda"])
    assert result.exit_code == 1
    assert ("Error: rank" in result.output and "CuPy" in result.output) == (WORLD.rank == 0)


def test_results_record_host_memory_and_path(folder):
    Sweep(WORLD, options(json=folder / "s.json", tune=folder / "t.json")).run()
    WORLD.Barrier()
    rows = json.loads((folder / "s.json").read_text())["results"]
    assert {(row["memory"], row["path"]) for row in rows} == {("host", "host")}
    assert {(rule.memory, rule.path) for rule in Selection.load(folder / "t.json").rules} == {("host", "host")}


def test_sweep_writes_json_csv_selection_table_and_figure(folder, capsys):
    names = {
        "json": folder / "s.json",
        "csv": folder / "s.csv",
        "tune": folder / "t.json",
        "figure": folder / "f",
    }
    assert Sweep(WORLD, options(explain=True, **names)).run() == 0
    text = capsys.readouterr().out
    WORLD.Barrier()
    rows = json.loads(names["json"].read_text())["results"]
    keys = {(row["algorithm"], row["nbytes"], row["placement"]) for row in rows}
    assert len(keys) == len(rows) == 4 * 3 * 2
    assert all(row["wrong"] == 0 and row["ranks"] == WORLD.size for row in rows)
    assert all((row["busbw"] > 0) == (WORLD.size > 1) for row in rows)
    with names["csv"].open() as file:
        assert [row["algorithm"] for row in csv.DictReader(file)] == [row["algorithm"] for row in rows]
    assert Selection.load(names["tune"]).choose(WORLD.size, rows[0]["nodes"], "float32", 8).algorithm in (
        *options().algorithms,
        "mpi",
    )
    assert (folder / "f.svg").exists() == (WORLD.size > 1)
    assert ("Out of bounds values : 0 OK" in text) == (WORLD.rank == 0)
    assert ("auto, 8 B float32 sum" in text) == (WORLD.rank == 0)
    if WORLD.rank == 0:
        verdict, _, files = text.partition("# Fastest hpcdist algorithm")[2].partition("#\n# Wrote ")
        assert {str(path) for path in folder.rglob("*.*")} == set(files.replace(",", "").replace("#", "").split())
        sizes, rules = verdict.split("# Algorithm: ")[0], verdict.split("# Selection table: ")[1]
        summary = [*sizes.splitlines(), *rules.splitlines()]
        assert (sizes.count(" ring "), sizes.count(" recursive_doubling ")) == (3, 3), "at each of three sizes"
        assert all("segments: " in line for line in rules.splitlines()[1:]), "only the rules follow"
        assert max(map(len, summary)) <= 100


@pytest.mark.parametrize("form", ["nccl", "wide"])
@pytest.mark.long
def test_repeated_sweep_reports_the_spread_between_runs(form, folder, capsys):
    Sweep(WORLD, options(repeat=3, max_bytes=8, format=form, json=folder / "s.json")).run()
    WORLD.Barrier()
    _, records = read_json(folder / "s.json")
    assert len(records) == 3 * 2
    assert {(each.runs, each.samples) for each in records} == {(3, 9)}
    assert all(each.run_us_min <= each.time_us_p50 <= each.run_us_max for each in records)
    if WORLD.rank == 0:
        ring = next(each for each in records if each.algorithm == "ring")
        assert f" {digits(ring.run_us_min)}-{digits(ring.run_us_max)} " in capsys.readouterr().out


def test_case_predicted_to_be_too_slow_is_skipped_with_a_note(folder, monkeypatch, capsys):
    def foretold(records, nbytes):
        return 60.0 * (nbytes > 8 and {row.algorithm for row in records} == {"ring"})

    monkeypatch.setattr(limits, "extrapolate_seconds", foretold)
    Sweep(WORLD, options(repeat=2, max_bytes=32, json=folder / "s.json")).run()
    WORLD.Barrier()
    head, records = read_json(folder / "s.json")
    sizes = {name: {each.nbytes for each in records if each.algorithm == name} for name in ("ring", LIBRARY)}
    assert sizes == {"ring": {8}, LIBRARY: {8, 32}}
    (note,) = head["left_out"]
    assert note.startswith("ring is skipped at 32 B float32 sum: it needs at least 5 calls of about 60 s")
    assert capsys.readouterr().out.replace("\n#   ", " ").count(f"# note: {note}") == (WORLD.rank == 0)


def test_first_size_is_skipped_if_the_cost_model_predicts_it_too_slow(capsys):
    slow = Sweep(WORLD, options(min_bytes=128))
    slow.model = replace(slow.model, beta=1.0)
    assert slow.run() == 0
    assert not slow.report.results
    assert len(slow.report.left_out) == (3 if WORLD.size > 1 else 0)


def test_report_names_the_executor_and_the_python_overhead(folder, monkeypatch, capsys):
    monkeypatch.setenv("HPCDIST_COMPILED", "0")
    comm = WORLD.Dup()
    Sweep(comm, options(max_bytes=8, json=folder / "s.json")).run()
    comm.Free()
    WORLD.Barrier()
    document = json.loads((folder / "s.json").read_text())
    assert document["machine"]["executor"] == "python"
    ran = {(row["algorithm"], row["executor"]) for row in document["results"]}
    assert ran == {("ring", "python"), ("recursive_doubling", "python"), (LIBRARY, None)}
    if WORLD.rank == 0:
        text = capsys.readouterr().out
        assert "# executor: python" in text
        cost = "take several times as long in plain Python, and ordinary arrays cannot use shared memory"
        assert f"{cost}; unset HPCDIST_COMPILED" in text.replace("\n#   ", " ")


def test_sent_bytes_match_the_schedule(folder):
    Sweep(WORLD, options(algorithms=("ring",), json=folder / "s.json")).run()
    WORLD.Barrier()
    for row in json.loads((folder / "s.json").read_text())["results"]:
        ours = row["algorithm"] == "ring"
        least = 2 * (WORLD.size - 1) / WORLD.size * row["nbytes"]
        assert row["sent_bytes"] == (pytest.approx(least) if ours else None)
        assert (row["predicted_us"] is not None) == ours


def test_one_sweep_covers_segment_sizes_and_library_algorithms(folder, capsys):
    files = {"json": folder / "s.json", "tune": folder / "t.json"}
    asked = options(algorithms=("ring",), segment_bytes=(16, 64), library_algorithms=True, explain=True, **files)
    assert Sweep(WORLD, asked).run() == 0
    WORLD.Barrier()
    rows = json.loads(files["json"].read_text())["results"]
    ours = {(row["nbytes"], row["segment_nbytes"]) for row in rows if row["algorithm"] == "ring"}
    assert ours == {(8, 16), (32, 16), (32, 64), (128, 16), (128, 64)}, "one for all segments that cut nothing"
    assert {row["algorithm"] for row in rows} > {"ring", LIBRARY, "library:ring", "library:recursive_doubling"}
    assert all(row["wrong"] == 0 for row in rows)
    assert {bracket.algorithm for rule in Selection.load(files["tune"]).rules for bracket in rule.choose} <= {
        "ring",
        "mpi",
    }
    if WORLD.size > 1 and WORLD.rank == 0:
        assert "# ring/16B " in capsys.readouterr().out, "the model's table tells segments apart"


def test_library_control_variables_are_restored_after_a_sweep():
    name = "coll_tuned_priority" if "Open MPI" in MPI.Get_library_version() else "MPIR_CVAR_ALLREDUCE_INTRA_ALGORITHM"
    before = Control(name).value
    swept = Sweep(WORLD, options(algorithms=(), library=False, library_algorithms=True, max_bytes=8))
    assert swept.run() == 0
    assert Control(name).value == before
    assert not getattr(swept.library, "made", ()), "the communicators made for it are freed"


def test_unwritable_output_file_raises_on_all_ranks_before_measuring(folder):
    if WORLD.rank == 0:
        (folder / "taken").write_text("a file, no folder")
    WORLD.Barrier()
    with pytest.raises(AgreedError, match=r"rank 0: .*taken/s.json cannot be written"):
        Sweep(WORLD, options(json=folder / "taken" / "s.json")).run()


def test_size_beyond_available_memory_is_rejected_before_measuring():
    with pytest.raises(AgreedError, match=rf"--max-bytes 128 TiB needs up to .* TiB .* {WORLD.size} rank"):
        Sweep(WORLD, options(max_bytes=128 << 40)).run()


def test_bfloat16_sweep_skips_the_mpi_library(capsys, folder):
    Sweep(WORLD, options(dtype=("bfloat16",), json=folder / "s.json")).run()
    WORLD.Barrier()
    rows = json.loads((folder / "s.json").read_text())["results"]
    assert {row["algorithm"] for row in rows} == set(options().algorithms)
    if WORLD.rank == 0:
        assert "MPI_Allreduce is skipped" in capsys.readouterr().out


def test_wrong_element_fails_the_sweep(monkeypatch, capsys):
    real = inputs.expected
    monkeypatch.setattr(inputs, "expected", lambda *args: real(*args) + 1)
    assert Sweep(WORLD, options(max_bytes=8)).run() == 1
    if WORLD.rank == 0:
        shown = capsys.readouterr()
        assert "FAILED" in shown.out
        assert "ring, 8 B float32 sum, in_place:" in shown.err
        assert f"{2 * WORLD.size} wrong elements, the first on rank 0: result[0] is" in shown.err


def test_disabled_validation_records_no_error_count(folder):
    assert Sweep(WORLD, options(check=False, json=folder / "s.json")).run() == 0
    WORLD.Barrier()
    assert {row["wrong"] for row in json.loads((folder / "s.json").read_text())["results"]} == {None}


def test_signal_to_one_rank_stops_all_and_keeps_partial_results(folder, monkeypatch):
    real = ResultFiles.save

    def save_and_be_interrupted(files):
        real(files)
        if WORLD.rank == WORLD.size - 1 and not files.report.interrupted:
            os.kill(os.getpid(), signal.SIGINT)

    monkeypatch.setattr(ResultFiles, "save", save_and_be_interrupted)
    assert Sweep(WORLD, options(json=folder / "s.json")).run() == 130
    WORLD.Barrier()
    document = json.loads((folder / "s.json").read_text())
    assert document["interrupted"] is True
    assert {row["nbytes"] for row in document["results"]} == {8}


def test_interruption_is_recorded_before_the_ranks_agree_to_stop(folder, monkeypatch):
    real, said = Sweep._point, []

    def be_interrupted(sweep, *arguments):
        if WORLD.rank == 0 and not said and sweep.report.results:
            os.kill(os.getpid(), signal.SIGTERM)
            said.append(json.loads((folder / "s.json").read_text())["interrupted"])
        return real(sweep, *arguments)

    monkeypatch.setattr(Sweep, "_point", be_interrupted)
    assert Sweep(WORLD, options(json=folder / "s.json")).run() == 128 + signal.SIGTERM
    assert said == ([True] if WORLD.rank == 0 else [])


def test_signal_during_a_file_write_is_recorded_in_the_file(folder, monkeypatch):
    signals = iter([signal.SIGTERM])

    def be_interrupted(path, report):
        text = json.dumps(asdict(report))
        for number in signals:
            os.kill(os.getpid(), number)
        path.write_text(text)

    sweep = Sweep(WORLD, options(json=folder / f"{WORLD.rank}.json"))
    monkeypatch.setattr(record, "write_json", be_interrupted)
    with StopRequest(sweep.files.mark_interrupted):
        sweep.files._write_json(sweep.options.json)
    assert json.loads(sweep.options.json.read_text())["interrupted"] is True


def test_second_ctrl_c_raises_keyboard_interrupt():
    with StopRequest() as stop:
        os.kill(os.getpid(), signal.SIGINT)
        with pytest.raises(KeyboardInterrupt):
            os.kill(os.getpid(), signal.SIGINT)
    assert stop.exit_code == 130
