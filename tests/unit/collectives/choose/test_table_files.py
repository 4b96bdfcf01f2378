"""Selection tables as users edit them, and tables that name a Python file."""

import gzip
import json
import pickle

import pytest
from click.testing import CliRunner

from hpcdist import algorithms
from hpcdist.algorithms import custom
from hpcdist.cli.main import main
from hpcdist.collectives.choose.auto import ENVIRONMENT, load_selection
from hpcdist.collectives.choose.preview import resolve
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.errors import ArgumentError


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(custom, "_given", set())
    monkeypatch.delenv(custom.ALLOW_CODE, raising=False)


def table_text(algorithm="tree", bracket=(), rule=(), top=()):
    choose = [{"max_bytes": 64, "algorithm": "ring"}, {"max_bytes": None, "algorithm": algorithm, **dict(bracket)}]
    rules = [{"size": 2, "nodes": 2, "dtype": "float32", "choose": choose, **dict(rule)}]
    return json.dumps({"hpcdist_selection": 1, "rules": rules, **dict(top)}, indent=1)


@pytest.fixture
def marker(tmp_path):
    """Write t.json, which selects mine.py:f above 64 bytes. Return the file that mine.py creates if it is executed."""
    (tmp_path / "mine.py").write_text("open('marker', 'w').close()\nfrom hpcdist.algorithms import ring as f\n")
    (tmp_path / "t.json").write_text(table_text("mine.py:f"))
    return tmp_path / "marker"


def chosen(table, nbytes):
    return resolve(table, 2, (0, 1), "float32", nbytes).algorithm


@pytest.mark.parametrize("name", ["mine.py:f", "mine.py:f@1f3a", "./mine.py:f"])
def test_a_table_does_not_run_the_file_that_it_names(marker, tmp_path, name):
    (tmp_path / "t.json").write_text(table_text(name))
    table = load_selection("t.json")
    assert chosen(table, 64) == "ring"
    with pytest.raises(ArgumentError, match=f"t.json selects .* HPCDIST_ALLOW_CODE={name} "):
        chosen(table, 65)
    assert not marker.exists()


def test_predict_does_not_run_the_file_that_a_table_names(marker):
    result = CliRunner().invoke(main, ["predict", "-n", "2", "--explain"], env={ENVIRONMENT: "t.json"})
    assert result.exit_code
    assert "HPCDIST_ALLOW_CODE=mine.py:f" in result.output
    assert not marker.exists()


@pytest.mark.parametrize("give", [algorithms.allow, algorithms.check, lambda name: algorithms.settled(name, 2, None)])
def test_a_name_that_the_user_gave_is_used(marker, give):
    earlier = Selection.load("t.json")
    give("mine.py:f")
    assert chosen(load_selection("t.json"), 65) == chosen(load_selection(earlier), 65) == "mine.py:f"


def test_allowing_one_function_does_not_allow_another(marker):
    algorithms.allow("mine.py:g")
    assert Selection.load("t.json").blocked == {"mine.py:f"}
    assert not marker.exists()


@pytest.mark.parametrize("on_rank_0", [True, False])
def test_the_permission_of_rank_0_is_sent_with_the_table(marker, monkeypatch, on_rank_0):
    listed = {True: "other.py:g, mine.py:f", False: ""}
    monkeypatch.setenv(custom.ALLOW_CODE, listed[on_rank_0])
    sent = pickle.dumps(load_selection("t.json"))
    monkeypatch.setenv(custom.ALLOW_CODE, listed[not on_rank_0])
    assert bool(pickle.loads(sent).blocked) != on_rank_0


def test_a_table_built_in_the_program_needs_no_permission():
    table = Selection((Rule(2, 2, "float32", (Bracket(None, "mine.py:f"),)),))
    assert chosen(load_selection(table), 8) == "mine.py:f"


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"bracket": {"segment_bytes": 8}}, r"choose\[1\]: unknown key 'segment_bytes'; did you mean segment_nbytes\?"),
        ({"rule": {"Memory": "cuda"}}, r"rules\[0\]: unknown key 'Memory'; did you mean memory\?"),
        ({"rule": {"memory": "Host"}}, "memory: expected host, or a device kind"),
        ({"top": {"modle": {}}}, r"unknown key 'modle'; did you mean model\?"),
        ({"top": {"model": {"alfa": 1}}}, r"model: unknown key 'alfa'; did you mean alpha\?"),
        ({"top": {"model": {"alpha": None}}}, "model: alpha: Expected `float`"),
        ({"algorithm": "two_shot:999999999"}, "at most 262144 pieces"),
    ],
)
def test_a_bad_key_or_value_is_named(tmp_path, change, message):
    (tmp_path / "t.json").write_text(table_text(**change))
    with pytest.raises(ValueError, match=f"^t.json: .*{message}"):
        Selection.load("t.json")


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_table_saved_on_windows_is_read(tmp_path, encoding, pack):
    (tmp_path / "t.json").write_bytes(pack(table_text().replace("\n", "\r\n").encode(encoding)))
    assert chosen(Selection.load("t.json"), 65) == "tree"


def test_deep_nesting_is_refused(tmp_path):
    (tmp_path / "t.json").write_text("[" * 10**6 + "]" * 10**6)
    with pytest.raises(ValueError, match=r"t\.json: the JSON is nested too deeply"):
        Selection.load("t.json")
