"""Damaged sweep files give one line, and the text in a sweep file stays text."""

import csv
import json
import subprocess

import pytest
from click.testing import CliRunner
from sweep_records import pair

from hpcdist.cli.main import main
from hpcdist.sweep.export.command import FORMATS
from hpcdist.sweep.record import Report, write_json

READERS = (["merge", "s.json"], ["compare", "s.json", "s.json"], ["export", "s.json", "--format", "ucc", "-o", "out"])


@pytest.fixture
def write_sweep(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def write(algorithm="ring"):
        records = pair(algorithm, us=(5.0, 5.0), ranks=2, nodes=2)
        report = Report("2026-01-02T12:00:00+00:00", ["hpcdist"], {"ranks": 2}, {}, {"alpha": 1e-6}, results=records)
        write_json(tmp_path / "s.json", report)
        return tmp_path / "s.json"

    return write


def invoke(*arguments):
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda d: d.pop("machine"), "missing required field `machine`"),
        (lambda d: d.pop("results"), "no key 'results'"),
        (lambda d: d.update(machine={}), "machine: Object missing required field `ranks`"),
        (lambda d: d.update(start_time="noon"), "start_time: expected an ISO 8601 time"),
        (lambda d: d.update(interupted=True), "did you mean interrupted?"),
        (lambda d: d.update(model={"alpha": "x"}), "model: alpha: Expected `float`"),
        (lambda d: d["results"][0].update(memroy="cuda"), "did you mean memory?"),
        (lambda d: d["results"][1].update(time_us_p50=0), "results[1].time_us_p50: expected a number"),
        (lambda d: d["results"][1].update(busbw=float("nan")), "results[1].busbw: expected a number"),
        (lambda d: d["results"][0].update(collective="all_reduce"), "did you mean allreduce?"),
    ],
)
def test_a_damaged_sweep_gives_one_line(write_sweep, change, message):
    path = write_sweep()
    document = json.loads(path.read_text())
    change(document)
    path.write_text(json.dumps(document))
    for command in READERS:
        result = invoke(*command)
        (line,) = result.output.splitlines()
        assert result.exit_code == 1
        assert line.startswith("Error: s.json: ")
        assert message in line


def test_a_merged_file_needs_an_owner_for_each_result(write_sweep):
    path = write_sweep()
    invoke("merge", "s.json", "--json", "s.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"owners": [0, 7]}))
    assert "owners: expected an index" in invoke("merge", "s.json").output


@pytest.mark.parametrize("command", [*READERS, ["predict", "-n", "2", "--model", "s.json"]])
@pytest.mark.parametrize("text", ["[" * 50000 + "]" * 50000, '{"version": 1, "mod', "[]"], ids=["deep", "cut", "list"])
def test_broken_json_gives_one_line(write_sweep, command, text):
    write_sweep().write_text(text)
    (line,) = invoke(*command).output.splitlines()
    assert line.startswith("Error: s.json: ")


def test_a_sweep_in_utf_16_is_read(write_sweep):
    path = write_sweep()
    expected = invoke("merge", "s.json").output
    path.write_text(path.read_text(), encoding="utf-16")
    assert invoke("merge", "s.json").output == expected
    assert invoke("predict", "-n", "2", "--model", "s.json").output.startswith("alpha 1 us")


def test_a_sweep_does_not_run_the_file_that_it_names(write_sweep, tmp_path):
    (tmp_path / "mine.py").write_text("open('marker', 'w').close()\n")
    write_sweep("mine.py:f")
    assert invoke("merge", "s.json", "--tune", "t.json").exit_code == 0
    for command in (*READERS, ["predict", "-n", "2", "--model", "t.json"]):
        invoke(*command)
    assert not (tmp_path / "marker").exists()


def test_a_name_stays_text_in_the_terminal_the_csv_file_and_the_figure(write_sweep, tmp_path):
    write_sweep("=a$\\b{$\x1b[2J")
    assert "=a$\\b{$\\x1b[2J" in invoke("merge", "s.json", "--csv", "s.csv", "--figure", "s.svg").output
    assert ">=a$\\b{$\\x1b[2J<" in (tmp_path / "s.svg").read_text()
    row = next(csv.DictReader((tmp_path / "s.csv").read_text().splitlines()))
    assert (row["algorithm"], row["time_us_p50"]) == ("'=a$\\b{$\x1b[2J", "5.0")


@pytest.mark.parametrize("name", FORMATS)
def test_the_shell_lines_of_export_keep_the_path(tmp_path, name):
    path = tmp_path / "my 'rules' $HOME; x"
    path.write_text(f"RULES={path}")
    script = "\n".join([*FORMATS[name].use(path), "env"])
    shell = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True)
    assert f"={path}\n" in shell.stdout
