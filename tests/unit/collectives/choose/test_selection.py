"""How "auto" resolves: by a selection table, or by the cost model if no rule applies."""

import json

import pytest
from default_selection import no_environment

from hpcdist.algorithms import ALLREDUCE, allreduce
from hpcdist.collectives.choose import radix
from hpcdist.collectives.choose.auto import ENVIRONMENT, TABLE_ONLY, choose_by_cost_model, load_selection
from hpcdist.collectives.choose.preview import resolve
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.schedule import cost

__all__ = ["no_environment"]  # fixtures

MODEL = cost.Model(1e-6, 1e-10, 1e-11)
RULE = Rule(4, 2, "float32", (Bracket(1024, "tree", 0), Bracket(4096, "direct", 512), Bracket(None, "ring", 65536)))
TABLE = Selection((RULE,), MODEL, {"date": "2026-01-02"}, "a.json")


@pytest.fixture
def written(tmp_path):
    """The table in a file, and its path."""
    TABLE.write(tmp_path / "a.json")
    return tmp_path / "a.json"


@pytest.mark.parametrize(
    ("nbytes", "algorithm", "segment"),
    [
        (0, "tree", 0),
        (1024, "tree", 0),
        (1025, "direct", 512),
        (4096, "direct", 512),
        (1 << 40, "ring", 65536),
    ],
)
def test_the_first_bracket_that_covers_the_size_is_used(nbytes, algorithm, segment):
    choice = TABLE.choose(4, 2, "float32", nbytes)
    assert (choice.algorithm, choice.segment_nbytes) == (algorithm, segment)


def test_a_choice_includes_its_reason():
    assert TABLE.choose(4, 2, "float32", 9).why == (
        "a.json selects it for 4 ranks on 2 nodes and float32 buffers up to 1 KiB"
    )
    assert TABLE.choose(4, 2, "float32", 9999).why.endswith("float32 buffers above 4 KiB")


def test_a_dtype_of_the_same_width_is_used_and_named_in_the_reason():
    choice = TABLE.choose(4, 2, "int32", 9)
    assert choice.algorithm == "tree"
    assert "float32, of the same width as int32," in choice.why


def test_the_exact_dtype_takes_precedence_over_one_of_the_same_width():
    own = Rule(4, 2, "int32", (Bracket(None, "halving_doubling"),))
    assert Selection((RULE, own)).choose(4, 2, "int32", 9).algorithm == "halving_doubling"


def test_a_size_without_a_bracket_falls_back_to_a_dtype_of_the_same_width():
    own = Rule(4, 2, "int32", (Bracket(8, "halving_doubling"),))
    assert Selection((own, RULE)).choose(4, 2, "int32", 9).algorithm == "tree"


@pytest.mark.parametrize(("size", "nodes", "dtype"), [(9, 2, "float32"), (4, 1, "float32"), (4, 2, "float64")])
def test_a_case_without_a_rule_has_no_choice(size, nodes, dtype):
    assert TABLE.choose(size, nodes, dtype, 9) is None


def test_a_table_reads_as_it_was_written(written):
    table = Selection.load(written)
    assert (table.rules, table.model, table.provenance) == (TABLE.rules, TABLE.model, TABLE.provenance)
    assert table.path == str(written)


@pytest.mark.parametrize("given", ["argument", "path", "environment"])
def test_a_table_is_given_as_an_object_a_path_or_in_the_environment(given, written, monkeypatch):
    if given == "environment":
        monkeypatch.setenv(ENVIRONMENT, str(written))
    table = {"argument": TABLE, "path": written, "environment": None}[given]
    assert resolve(load_selection(table), 4, (0, 0, 1, 1), "float32", 9).algorithm == "tree"


def test_an_argument_overrides_the_environment(written, monkeypatch):
    monkeypatch.setenv(ENVIRONMENT, "/nowhere")
    assert resolve(load_selection(written), 4, (0, 0, 1, 1), "float32", 9).algorithm == "tree"


def test_without_a_rule_the_table_s_own_model_decides():
    choice = resolve(TABLE, 3, (0, 0, 0), "float32", 1 << 20)
    assert choice.algorithm == choose_by_cost_model(3, (0, 0, 0), 1 << 20, MODEL).algorithm
    assert choice.why.startswith("a.json has no rule for 3 ranks on 1 node and float32; lowest predicted time")


@pytest.mark.parametrize("nbytes", [8, 4096, 1 << 26])
@pytest.mark.parametrize("size", [1, 2, 7, 8])
def test_the_lowest_predicted_time_is_chosen(size, nbytes):
    radices = radix.candidates(size, size, nbytes)
    choice = choose_by_cost_model(size, None, nbytes, MODEL, radices=radices)
    flat = {*ALLREDUCE, *radices} - {"hierarchical"} - TABLE_ONLY
    prices = {name: cost.predict(allreduce(name, size), nbytes, MODEL) for name in flat}
    if nbytes == 1 << 26:  # they send the ring's bytes, with more contention
        del prices["circulant"], prices["direct"]
    assert prices[choice.algorithm] == min(prices.values())
    assert f"{choice.algorithm} {prices[choice.algorithm] * 1e6:.4g} us" in choice.why
    assert choice.why.count(" us") == 3


@pytest.mark.parametrize("topology", [None, (0, 0, 0, 0), (0, 1, 2, 3)])
def test_hierarchical_is_not_a_candidate_on_a_flat_topology(topology):
    assert "hierarchical" not in choose_by_cost_model(4, topology, 1 << 26, cost.DEFAULT).why


def test_hierarchical_is_a_candidate_if_nodes_have_several_ranks():
    slow_between_nodes = cost.Model(1e-3, 1e-6, 0.0, node_alpha=1e-9, node_beta=1e-12)
    assert choose_by_cost_model(8, (0, 1) * 4, 1 << 20, slow_between_nodes).algorithm == "hierarchical"


@pytest.mark.parametrize("size", [3, 4, 6, 8])
def test_ring_wins_near_ties_between_nodes(size):
    assert choose_by_cost_model(size, None, 1 << 25, cost.DEFAULT).algorithm == "ring"
    assert choose_by_cost_model(size, None, 1 << 12, cost.DEFAULT).algorithm != "ring"


def test_without_a_table_the_default_cost_model_decides():
    topology = (0, 0, 1, 1)
    assert choose_by_cost_model(4, topology, 64, cost.DEFAULT).why in resolve(None, 4, topology, "float32", 64).why


def edited(change):
    """The table's JSON with one thing changed."""
    document = {
        "hpcdist_selection": 1,
        "rules": [
            {
                "size": 4,
                "nodes": 2,
                "dtype": "float32",
                "choose": [
                    {"max_bytes": 8, "algorithm": "ring", "segment_nbytes": 0},
                    {"max_bytes": None, "algorithm": "ring"},
                ],
            }
        ],
        "model": {"alpha": 1e-6, "beta": 0, "gamma": 0},
    }
    change(document)
    return json.dumps(document)


@pytest.mark.parametrize(
    ("change", "place", "wanted"),
    [
        (lambda d: d.update(hpcdist_selection=0), "hpcdist_selection", "0"),
        (lambda d: d.update(hpcdist_selection=True), "hpcdist_selection", "Expected `int`, got `bool`; found True"),
        (lambda d: d.update(provenance=7), "provenance", "Expected `object | null`, got `int`; found 7"),
        (lambda d: d["rules"][0].update(choose=[]), "rules[0].choose", "Expected `array` of length >= 1; found []"),
        (lambda d: d.update(rules={}), "rules", "Expected `array`, got `object`; found {}"),
        (lambda d: d["rules"].append(3), "rules[1]", "Expected `object`, got `int`; found 3"),
        (lambda d: d["rules"][0].pop("size"), "rules[0]", "Object missing required field `size`"),
        (lambda d: d["rules"][0].update(nodes=True), "rules[0].nodes", "Expected `int`, got `bool`; found True"),
        (lambda d: d["rules"][0].update(dtype="half"), "rules[0].dtype", "one of float64, float32"),
        (lambda d: d["rules"][0].update(dtype=[]), "rules[0].dtype", "Expected `str`, got `array`; found []"),
        (lambda d: d["rules"][0]["choose"].reverse(), "rules[0].choose", "in ascending order"),
        (lambda d: d["rules"][0]["choose"][0].update(algorithm=[]), "choose[0].algorithm", "Expected `str`"),
        (lambda d: d["rules"][0]["choose"][1].update(max_bytes=-1), "choose[1].max_bytes", ">= 0; found -1"),
        (lambda d: d.update(model=[1]), "model", "Expected `object | null`, got `array`; found [1]"),
        (lambda d: d["rules"][0].update(memory=3), "rules[0].memory", "Expected `str`, got `int`; found 3"),
        (
            lambda d: d["rules"][0].update(path="auto"),
            "rules[0].path",
            "staged, aware, peer; found 'auto'",
        ),
    ],
)
def test_a_malformed_table_is_refused_with_file_place_and_what_was_expected(change, place, wanted, tmp_path):
    path = tmp_path / "bad.json"
    path.write_text(edited(change))
    with pytest.raises(ValueError, match=r"bad\.json: ") as raised:
        Selection.load(path)
    assert f"{place}: " in str(raised.value)
    assert wanted in str(raised.value)
    assert str(raised.value).endswith("; create a valid table with hpcdist sweep --tune")


def test_a_table_of_a_newer_format_is_refused(tmp_path):
    (tmp_path / "new.json").write_text(edited(lambda d: d.update(hpcdist_selection=9)))
    with pytest.raises(ValueError, match=r"new\.json has format 9, from a newer hpcdist"):
        Selection.load(tmp_path / "new.json")


def test_an_unknown_algorithm_is_refused_with_the_valid_names(tmp_path):
    (tmp_path / "bad.json").write_text(edited(lambda d: d["rules"][0]["choose"][1].update(algorithm="rign")))
    with pytest.raises(ValueError, match=r"bad\.json: rules\[0\].choose\[1\].algorithm: .*'rign'; choose from auto"):
        Selection.load(tmp_path / "bad.json")


def test_a_malformed_model_is_refused_with_the_file(tmp_path):
    (tmp_path / "bad.json").write_text(edited(lambda d: d["model"].update(alpha=-1)))
    with pytest.raises(ValueError, match=r"bad\.json: model: .*alpha must be a number of seconds >= 0, not -1"):
        Selection.load(tmp_path / "bad.json")


def test_invalid_json_is_refused(tmp_path):
    (tmp_path / "bad.json").write_text("{")
    with pytest.raises(
        ValueError, match=r"bad\.json: not valid JSON: .*; create a valid table with hpcdist sweep --tune"
    ):
        Selection.load(tmp_path / "bad.json")


@pytest.mark.parametrize("text", [b"[" * 100_000, b'{"rules": ' * 100_000, b"\xff{}"])
def test_deeply_nested_or_binary_content_is_refused(tmp_path, text):
    (tmp_path / "bad.json").write_bytes(text)
    with pytest.raises(ValueError, match=r"bad\.json[:,] "):
        Selection.load(tmp_path / "bad.json")


@pytest.mark.parametrize("table", [5, 0, b"a.json", ["a.json"]])
def test_a_selection_of_the_wrong_type_is_refused(table):
    with pytest.raises(TypeError, match="selection must be a Selection, a file path or None"):
        load_selection(table)


def test_a_missing_table_is_an_error():
    with pytest.raises(FileNotFoundError):
        load_selection("/nowhere/table.json")


DEVICE_RULES = (
    Rule(4, 2, "float32", (Bracket(None, "direct"),), "cuda", "staged"),
    Rule(4, 2, "float32", (Bracket(None, "shared"),), "cuda", "peer"),
)


@pytest.mark.parametrize("rules", [(RULE, *DEVICE_RULES), (*DEVICE_RULES, RULE)], ids=["host first", "host last"])
@pytest.mark.parametrize(
    ("where", "algorithm"),
    [((), "tree"), (("host", "host"), "tree"), (("cuda", "staged"), "direct"), (("cuda", "peer"), "shared")],
)
def test_host_buffers_and_each_path_of_device_buffers_have_rules_of_their_own(rules, where, algorithm):
    assert Selection(rules).choose(4, 2, "float32", 9, *where).algorithm == algorithm
    assert resolve(Selection(rules), 4, (0, 0, 1, 1), "float32", 9, *where).algorithm == algorithm


def test_device_rules_and_host_rules_do_not_apply_to_each_other():
    assert Selection(DEVICE_RULES).choose(4, 2, "float32", 9) is None
    assert TABLE.choose(4, 2, "float32", 9, "cuda", "staged") is None
    assert Selection(DEVICE_RULES).choose(4, 2, "float32", 9, "cuda", "aware") is None
    assert Selection(DEVICE_RULES).choose(4, 2, "int32", 9, "cuda", "peer").algorithm == "shared"


def test_the_reason_names_the_memory_and_the_data_path():
    assert Selection(DEVICE_RULES, path="a.json").choose(4, 2, "float32", 9, "cuda", "staged").why == (
        "a.json selects it for 4 ranks on 2 nodes and float32 buffers of any size in cuda memory, path staged"
    )
    missing = resolve(TABLE, 4, (0, 0, 1, 1), "float32", 8, "cuda", "peer").why
    assert missing.startswith("a.json has no rule for 4 ranks on 2 nodes and float32 in cuda memory, path peer; lowest")


def test_memory_and_path_are_written_and_read(tmp_path):
    Selection((RULE, *DEVICE_RULES)).write(tmp_path / "a.json")
    assert Selection.load(tmp_path / "a.json").rules == (RULE, *DEVICE_RULES)


def test_a_rule_without_memory_fields_applies_to_host_buffers(tmp_path):
    (tmp_path / "a.json").write_text(edited(lambda document: None))
    (rule,) = Selection.load(tmp_path / "a.json").rules
    assert (rule.memory, rule.path) == ("host", "host")
