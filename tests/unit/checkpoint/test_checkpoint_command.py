"""`hpcdist checkpoint`: list, show, compare and convert on every layout, and the progress bar."""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from checkpoint_tool import _small_pieces, arrays, call, ended, failed, flip_row, good, own, save

from hpcdist.checkpoint import layout
from hpcdist.checkpoint.fence import LOCK, OWNER, Fence
from hpcdist.checkpoint.layout import MANIFEST, STATE, directory_name
from hpcdist.checkpoint.part import write_index
from hpcdist.checkpoint.reader import committed, inspect, read, read_manifest
from hpcdist.checkpoint.tool import convert as conversion
from hpcdist.checkpoint.writer import begin

__all__ = ["_small_pieces"]  # fixtures

# --- list -------------------------------------------------------------------------------------------------


def test_list_shows_intact_damaged_and_draft_checkpoints(tmp_path: Path) -> None:
    save(tmp_path, 20)
    os.truncate(save(tmp_path, 30) / STATE, 100)
    (save(tmp_path, 40) / MANIFEST).unlink()
    os.rename(save(tmp_path, 50), tmp_path / "step-00000050.damaged-abc")
    save(tmp_path, 100, writers=3)
    (tmp_path / "step-00000120.tmp-abc").mkdir()
    text = good("list", tmp_path)
    lines = {line.split()[0]: line for line in text.splitlines()}
    assert list(lines)[2:] == [
        *(directory_name(step) for step in (20, 30, 40, 100)),
        "step-00000050.damaged-abc",
        "step-00000120.tmp-abc",
    ]
    assert lines["step-00000020"].endswith("1  sizes ok")
    assert lines["step-00000100"].endswith("3  sizes ok")
    assert "damaged: state.h5 has 100 bytes" in lines["step-00000030"]
    assert "?  damaged: manifest.json is missing" in lines["step-00000040"]
    assert lines["step-00000050.damaged-abc"].endswith("set aside as damaged")
    assert lines["step-00000120.tmp-abc"].endswith("left over")


def test_list_json_includes_all_fields(tmp_path: Path) -> None:
    path = save(tmp_path, 20, writers=2)
    found = json.loads(good("list", tmp_path, "--json"))
    line = found["checkpoints"][0]
    assert (line["name"], line["step"], line["files"], line["damage"]) == (path.name, 20, 2, None)
    assert line["nbytes"] == sum(file.stat().st_size for file in path.iterdir())
    assert found["owner"]["token"] == read_manifest(path).token
    assert found["owner"]["running"] is False
    assert found["damaged"] == found["drafts"] == []


def test_list_distinguishes_active_from_leftover_drafts(tmp_path: Path) -> None:
    draft = begin(Fence(tmp_path), 7).name
    (tmp_path / "step-00000006.tmp-abc").mkdir()
    text = good("list", tmp_path)
    assert "alive on this host" in text
    assert f"  {draft}  draft: being written" in text
    assert "  step-00000006.tmp-abc  draft: left over" in text
    own(tmp_path, process=ended())
    text = good("list", tmp_path)
    assert text.startswith(f"{tmp_path}: not in use; it was last owned by process")
    assert f"  {draft}  draft: left over" in text


def test_list_of_an_empty_directory(tmp_path: Path) -> None:
    assert good("list", tmp_path).splitlines() == [f"{tmp_path}: no owner", "  no checkpoints"]


def test_a_runs_output_directory_is_answered_with_its_checkpoint_directory(tmp_path: Path) -> None:
    save(tmp_path / "checkpoints")
    hint = f"did you mean {tmp_path / 'checkpoints'}?"
    assert hint in call("list", tmp_path).stderr
    assert hint in failed("verify", tmp_path, code=2)


def test_list_on_a_single_checkpoint_is_a_usage_error(tmp_path: Path) -> None:
    assert "pass its parent directory" in failed("list", save(tmp_path), code=2)


# --- show and checkpoint selection ------------------------------------------------------------------------


def test_show_prints_facts_files_and_arrays(tmp_path: Path) -> None:
    save(tmp_path, 3)
    path = save(tmp_path, 20, writers=2)
    text = good("show", path)
    assert text.startswith("step 20, committed 2")
    assert re.search(r'configuration\.model +"mlp"\n', text)
    assert re.search(r"layers/0/weight +\[20, 3, 5\] +float64 <f8 +2\.344 KiB", text)
    assert re.search(r"optimizer/steps +\[\] +int64 <i8 +8 B +1 +shard-000[01]-of-0002.h5\n", text)
    assert "shard-0000-of-0002.h5 .. shard-0001-of-0002.h5" in text
    done = call("show", tmp_path)
    assert done.stdout == text
    assert done.stderr == f"{tmp_path}: the newest is step-00000020\n"


def test_show_prints_the_manifest_of_a_damaged_checkpoint(tmp_path: Path) -> None:
    path = save(tmp_path)
    (path / STATE).unlink()
    text = failed("show", path)
    assert "optimizer/steps" in text
    assert "Error: damaged checkpoint" in text
    assert "state.h5 is missing" in text


@pytest.mark.parametrize("verb", ["show", "verify"])
def test_directory_selects_the_newest_checkpoint_even_if_damaged(tmp_path: Path, verb: str) -> None:
    save(tmp_path, 1)
    (save(tmp_path, 2) / MANIFEST).unlink()
    text = failed(verb, tmp_path)
    assert "step-00000002: manifest.json is missing" in text
    good(verb, tmp_path / "step-00000001")


@pytest.mark.parametrize("verb", [["show"], ["verify"], ["verify", "--all"]])
def test_directory_without_checkpoints_is_a_usage_error(tmp_path: Path, verb: list[str]) -> None:
    assert "contains no checkpoints" in failed(*verb, tmp_path, code=2)
    assert "does not exist" in failed(*verb, tmp_path / "lost", code=2)


# --- compare ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("writers", [(1, 1), (1, 4), (3, 5), (40, 2)])
def test_equal_states_are_equal_in_all_layouts(tmp_path: Path, writers: tuple[int, int]) -> None:
    save(tmp_path / "a", 7, writers[0])
    save(tmp_path / "b", 7, writers[1], compression="gzip")
    done = good("compare", tmp_path / "a", tmp_path / "b")
    assert done == "equal bit for bit: step 7, 6 arrays, 5.242 KiB\n"


def test_compare_handles_different_piece_sizes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    one = save(tmp_path / "a", writers=3)
    monkeypatch.setattr(layout, "PIECE", 136)
    other = save(tmp_path / "b", writers=2)
    good("compare", one, other)
    values = arrays()
    values["parameters"][[299, 499]] = 0
    different = save(tmp_path / "c", writers=2, values=values)
    text = failed("compare", one, different)
    was = arrays()["parameters"][299]
    assert text == f"parameters: 2 of 500 elements differ, first at [299]: {was} and 0.0\n"


def test_every_difference_is_printed(tmp_path: Path) -> None:
    values = arrays()
    values["layers/0/weight"][3, 1, 2] = np.nan
    values["optimizer/velocity"][:, 1] = -1
    values["optimizer/steps"] = np.array(9)
    values["empty"] = np.empty((0, 4), np.int64)
    values["no columns"] = np.empty((5, 0), np.float64)
    values["new"] = values.pop("parameters")
    one, other = save(tmp_path / "a", 1), save(tmp_path / "b", 2, writers=3, values=values)
    lines = failed("compare", one, other).splitlines()
    assert lines[0] == "step: 1 and 2"
    assert lines[1] == "parameters: <f4[500] and missing"
    assert re.fullmatch(r"layers/0/weight: 1 of 300 elements differs, first at \[3, 1, 2\]: \S+ and nan", lines[2])
    assert lines[3] == "optimizer/steps: 1 of 1 element differs, first 1 and 9"
    assert lines[4].startswith("optimizer/velocity: 30 of 60 elements differ, first at [0, 1]: ")
    assert lines[5] == "empty: <i8[0, 3] and <i8[0, 4]"
    assert lines[6] == "no columns: <f4[5, 0] and <f8[5, 0]"
    assert lines[7:] == ["new: missing and <f4[500]"]


def test_compare_is_bitwise(tmp_path: Path) -> None:
    zero = save(tmp_path / "a", values={"x": np.array([0.0, np.nan])})
    minus = save(tmp_path / "b", values={"x": np.array([-0.0, np.nan])})
    good("compare", zero, zero)
    assert "1 of 2 elements differs, first at [0]: 0.0 and -0.0" in failed("compare", zero, minus)


@pytest.mark.sampled
@pytest.mark.parametrize("dtype", ["?", "i1", "<u2", ">f4", "<f8", "c8", "c16", "f2"])
def test_elements_of_every_size_are_compared(tmp_path: Path, dtype: str) -> None:
    values = np.zeros((40, 7), dtype)
    one = save(tmp_path / "a", values={"x": values})
    values[[11, 39], [2, 6]] = 1
    other = save(tmp_path / "b", values={"x": values}, writers=3)
    assert "x: 2 of 280 elements differ, first at [11, 2]: " in failed("compare", one, other)
    good("compare", other, other)


def test_metadata_differences_fail_only_with_the_facts_flag(tmp_path: Path) -> None:
    facts = {"configuration": {"lr": 0.2, "model": "mlp"}, "new": None}
    one, other = save(tmp_path / "a"), save(tmp_path / "b", facts=facts)
    told = [
        "fact configuration.lr: 0.1 and 0.2",
        'fact list: [1, 2.5, "three"] and missing',
        "fact new: missing and null",
    ]
    assert good("compare", one, other).splitlines()[:-1] == told
    assert failed("compare", "--facts", one, other).splitlines() == told
    good("compare", "--facts", one, one)


@pytest.mark.parametrize("damaged", [0, 1])
@pytest.mark.parametrize("name", ["parameters", "only"])
def test_compare_fails_if_either_checkpoint_is_damaged(tmp_path: Path, damaged: int, name: str) -> None:
    values = arrays() | {"only": np.arange(300.0)}
    paths = [save(tmp_path / side, values=values, writers=2) for side in "ab"]
    if name == "only":  # an array that the other checkpoint lacks
        paths[1 - damaged] = save(tmp_path / "without")
    flip_row(paths[damaged], name, 250)
    text = failed("compare", *paths)
    assert f"Error: damaged checkpoint {paths[damaged]}" in text
    assert re.search(rf"checksum mismatch in .* of {name},", text)


def test_compare_with_one_argument_is_a_usage_error(tmp_path: Path) -> None:
    failed("compare", save(tmp_path), code=2)


# --- convert ----------------------------------------------------------------------------------------------


@pytest.mark.sampled
@pytest.mark.parametrize("writers", [1, 3, 7])
@pytest.mark.parametrize("options", [[], ["--writers", "4"], ["--layout", "single"], ["--compression", "gzip"]])
def test_convert_preserves_the_contents(tmp_path: Path, writers: int, options: list[str]) -> None:
    save(tmp_path / "a", 12, writers)
    source = tmp_path / "a" / "step-00000012"
    text = good("convert", source, tmp_path / "deep" / "er", *options)
    path = tmp_path / "deep" / "er" / "step-00000012"
    assert text.startswith(f"{path}: written")
    good("compare", "--facts", source, path)
    good("verify", path)
    found = read(inspect(path))
    assert {n: (v.shape, v.dtype, v.tobytes()) for n, v in found.items()} == {
        n: (v.shape, v.dtype, v.tobytes()) for n, v in arrays(12).items()
    }
    assert len(list(path.glob("shard-*"))) == (4 if "4" in options else 0)
    assert sorted(file.name for file in path.parent.iterdir()) == [LOCK, OWNER, "step-00000012"]
    assert inspect(path).manifest.token == json.loads((path.parent / OWNER).read_text())["token"]


def test_large_states_get_several_writers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "PIECE", 1 << 20)
    source = save(tmp_path / "a", values={"x": np.zeros(9 << 20, np.uint8)})
    good("convert", source, tmp_path / "b")
    assert len(list((tmp_path / "b" / "step-00000001").glob("shard-*"))) == 2


def test_compressed_files_are_smaller(tmp_path: Path) -> None:
    source = save(tmp_path / "a", values={"x": np.zeros(10000)})
    good("convert", source, tmp_path / "b", "--compression", "gzip")
    assert (tmp_path / "b" / source.name / STATE).stat().st_size < 8000


def test_convert_never_overwrites_a_checkpoint(tmp_path: Path) -> None:
    source, other = save(tmp_path / "a"), save(tmp_path / "b", values={"x": np.arange(3)})
    token = (tmp_path / "b" / OWNER).read_text()
    assert "never overwritten" in failed("convert", source, tmp_path / "b")
    assert "never overwritten" in failed("convert", source, tmp_path / "a")
    assert list(read(inspect(other))) == ["x"]
    assert (tmp_path / "b" / OWNER).read_text() == token  # the failed conversion did not fence out the owner


def test_convert_behind_a_later_checkpoint_leaves_the_owner_in_place(tmp_path: Path) -> None:
    source = save(tmp_path / "a", step=1)
    save(tmp_path / "b", step=2)
    token = (tmp_path / "b" / OWNER).read_text()
    assert "which is later than 1" in failed("convert", source, tmp_path / "b", "--force")
    assert (tmp_path / "b" / OWNER).read_text() == token


def test_a_damaged_checkpoint_is_not_converted(tmp_path: Path) -> None:
    source = save(tmp_path / "a", writers=2)
    flip_row(source, "layers/0/weight", 11)
    assert "checksum mismatch" in failed("convert", source, tmp_path / "b", "--writers", 2)
    assert sorted(file.name for file in (tmp_path / "b").iterdir()) == [LOCK, OWNER]


def test_conversion_that_fails_read_back_is_not_committed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def forgetful(folder: Path, entries: Mapping[str, layout.ArrayEntry]) -> int:
        return write_index(folder, {name: entry for name, entry in entries.items() if name != "parameters"})

    source = save(tmp_path / "a")
    monkeypatch.setattr(conversion, "write_index", forgetful)
    text = failed("convert", source, tmp_path / "b", "--writers", 2)
    assert "does not read back as it was written: parameters cannot be read through state.h5" in text
    assert sorted(file.name for file in (tmp_path / "b").iterdir()) == [LOCK, OWNER]


def test_single_layout_with_several_writers_is_a_usage_error(tmp_path: Path) -> None:
    text = failed("convert", save(tmp_path), tmp_path / "b", "--layout", "single", "--writers", 2, code=2)
    assert "--layout single writes one file" in text


def test_convert_into_a_directory_in_use_needs_force(tmp_path: Path) -> None:
    source = save(tmp_path / "a")
    fence = Fence(tmp_path / "b")
    assert "is in use by" in failed("convert", source, tmp_path / "b")
    with fence.held():
        assert committed(tmp_path / "b") == []
    good("convert", source, tmp_path / "b", "--force")


# --- the command itself -----------------------------------------------------------------------------------


def test_command_works_without_mpi(tmp_path: Path) -> None:
    path = save(tmp_path / "a", writers=2)
    program = """
import sys
sys.modules["mpi4py"] = None
from hpcdist.cli.main import main
main(["checkpoint", *sys.argv[1:]])
"""
    for arguments in (["list", path.parent], ["verify", path], ["convert", path, tmp_path / "b"]):
        subprocess.run([sys.executable, "-c", program, *arguments], check=True, capture_output=True)
    assert read(inspect(tmp_path / "b" / path.name))


@pytest.mark.long
@pytest.mark.parametrize("verb", ["verify", pytest.param("compare", marks=pytest.mark.long)])
def test_progress_bar_appears_only_on_a_terminal_and_does_not_garble_output(tmp_path: Path, verb: str) -> None:
    path, other = save(tmp_path / "a", 1), save(tmp_path / "b", 2)
    if verb == "verify":
        flip_row(path, "parameters", 0)
    program = "import sys; from hpcdist.cli.main import main; main(sys.argv[1:])"
    arguments = [sys.executable, "-c", program, "checkpoint", verb, path, *[other] * (verb == "compare")]
    silent = subprocess.run(arguments, capture_output=True, text=True, check=False)
    assert silent.stderr == ""
    piped, screen = on_terminal(arguments, stdout=subprocess.PIPE)
    assert piped == silent.stdout
    assert "━" in screen
    _, screen = on_terminal(arguments)
    for line in silent.stdout.splitlines():
        before, found, _ = screen.partition(line)
        assert found
        assert before.rpartition("\x1b[2K")[2].strip("\r\n") == ""  # the bar was erased, or the text starts a new line


def on_terminal(arguments: Sequence[str | Path], **options: Any) -> tuple[str, str]:
    """Run a command on a pseudo-terminal; return its piped stdout, if any, and the terminal output."""
    master, slave = os.openpty()
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": "300"}
    child = subprocess.Popen(arguments, env=environment, text=True, **{"stdout": slave, "stderr": slave, **options})
    os.close(slave)
    screen = b""
    with contextlib.suppress(OSError):  # reading a pty fails once all writers have closed it
        while raw := os.read(master, 1 << 16):
            screen += raw
    os.close(master)
    piped = child.communicate()[0] or ""
    assert child.returncode == 1
    return piped, screen.decode()
