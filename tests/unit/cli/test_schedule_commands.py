"""Tests of `show`, `verify` and `predict`: usage errors, and which cost model they use."""

import json

import pytest
from click.testing import CliRunner
from default_selection import no_environment

from hpcdist.cli.main import main
from hpcdist.collectives.choose.auto import ENVIRONMENT
from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.schedule import cost

__all__ = ["no_environment"]  # fixtures


def invoke(*arguments):
    return CliRunner().invoke(main, arguments)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["verify", "-n", "5-3"], "the smaller one first"),
        (["verify", "-n", "0"], "from 1 to 131072"),
        (["verify", "-n", "\u00b2"], "must be a list of rank counts"),
        (["verify", "-n", "\u0664"], "must be a list of rank counts"),
        (["verify", "-n", "4,"], "must be a list of rank counts"),
        (["verify", "ring", "-n", "1000000000"], "from 1 to 131072"),
        (["verify", "direct", "-n", "20000"], "direct on 20000 ranks has 8.0e+08 transfers"),
        (["show", "ring", "-n", "4", "--figure", "ring"], "must end in .png, .svg or .pdf"),
        (["show", "ring", "-n", "4", "--figure", "ring.jpg"], "must end in .png, .svg or .pdf"),
        (["show", "ring", "-n", "2", "--topology", "0,1", "--ranks-per-node", "1"], "give one of them"),
        (["predict", "-n", "2", "--topology", __file__], "hpcdist simulate reads topology files"),
        (["predict", "-n", "2", "--topology", "0,1", "--ranks-per-node", "1"], "give one of them"),
    ],
)
def test_usage_errors_exit_with_2_and_say_why(arguments, message):
    result = invoke(*arguments)
    assert result.exit_code == 2
    assert message in " ".join(result.output.replace("\u2502", "").split())


def test_a_list_of_rank_counts_is_verified():
    assert "ring: verified for 4 sizes (2,4-6)" in invoke("verify", "ring", "-n", "2,4-6").output


@pytest.mark.sampled
@pytest.mark.parametrize(("suffix", "start"), [(".png", b"\x89PNG"), (".svg", b"<?xml"), (".pdf", b"%PDF")])
def test_a_figure_is_written_and_missing_directories_are_created(suffix, start, tmp_path):
    path = tmp_path / "new" / f"ring{suffix}"
    result = invoke("show", "ring", "-n", "3", "--figure", str(path))
    assert f"drawn to {path}" in result.output
    assert path.read_bytes().startswith(start)


def test_hierarchical_is_predicted_only_with_a_topology():
    flat = invoke("predict", "-n", "4").output
    assert all(head in flat for head in ("sent [x nbytes]", "time [us]", "busbw [GB/s]"))
    assert "hierarchical: skipped: it needs --ranks-per-node or --topology" in flat
    assert flat.count("hierarchical") == 1
    for option in (["--ranks-per-node", "2"], ["--topology", "0,0,1,1"]):
        assert "skipped" not in invoke("predict", "-n", "4", *option).output


@pytest.fixture
def table(tmp_path, monkeypatch):
    """A table in HPCDIST_SELECTION, with an alpha of 7 us, that selects tree for 5 ranks on 5 nodes."""
    path = tmp_path / "t.json"
    rule = Rule(5, 5, "float32", (Bracket(None, "tree"),))
    Selection((rule,), cost.Model(7e-6, 0.0, 0.0)).write(path)
    monkeypatch.setenv(ENVIRONMENT, str(path))
    return path


def test_explain_uses_the_cost_model_of_the_table(table):
    output = invoke("predict", "-n", "5", "--explain").output
    assert output.startswith("alpha 7 us")
    assert f"using the cost model of {table}" in output
    assert "auto: tree, because" in output


def test_explain_mentions_shared_memory_only_if_no_rule_applies(table):
    Selection((Rule(4, 1, "float32", (Bracket(None, "tree"),)),)).write(table)
    assert "auto: tree," in invoke("predict", "-n", "4", "--ranks-per-node", "4", "--explain").output
    assert "auto: shared:" in invoke("predict", "-n", "4", "--ranks-per-node", "2", "--explain").output


def test_explain_names_the_algorithm_between_nodes_without_a_table():
    output = invoke("predict", "-n", "4", "--ranks-per-node", "2", "--nbytes", "16MiB", "--explain").output
    assert "auto: shared:halving_doubling, because" in output


def test_a_bandwidth_in_place_of_a_time_per_byte_gets_a_warning():
    assert "per second, give 8e-11" in invoke("predict", "-n", "4", "--node-beta", "12.5e9").stderr
    assert invoke("predict", "-n", "4", "--node-beta", "8e-11").stderr == ""


@pytest.mark.parametrize("price", ["0", "2e-6"])
def test_explicit_parameters_override_the_table(table, price):
    output = invoke("predict", "-n", "5", "--explain", "--alpha", price).output
    assert output.startswith(f"alpha {float(price) * 1e6:.3g} us")
    assert "ignored, because cost parameters were given" in output
    assert "cost model of" not in output


def test_overriding_a_parameter_resets_the_related_fitted_parameters(tmp_path):
    """They were fitted to a different network."""
    model = tmp_path / "sweep.json"
    fitted = {
        "alpha": 8e-6,
        "lone_alpha": 2e-6,
        "gap": 1e-6,
        "beta": 1e-9,
        "pair_beta": 2e-9,
        "burst": 4096,
        "burst_beta": 5e-10,
    }
    model.write_text(json.dumps({"model": fitted}))

    def words(*options):
        said = invoke("predict", "-n", "5", "--model", str(model), *options).output
        return " ".join(said.partition(", gamma")[0].split())

    assert words() == (
        "alpha 8 us, lone alpha 2 us, gap 1 us, beta 1e+03 ps/B, pair beta 2e+03 ps/B, burst 4 KiB at 500 ps/B"
    )
    assert words("--alpha", "3e-6").startswith("alpha 3 us, lone alpha 3 us, beta 1e+03 ps/B, pair beta")
    assert words("--beta", "3e-9") == ("alpha 8 us, lone alpha 2 us, gap 1 us, beta 3e+03 ps/B, pair beta 3e+03 ps/B")


@pytest.mark.parametrize(("nodes", "careful"), [([4], True), ([2, 2], False)])
def test_a_single_node_model_used_for_a_network_gives_a_warning(tmp_path, nodes, careful):
    model = tmp_path / "sweep.json"
    model.write_text(json.dumps({"model": cost.DEFAULT.as_dict(), "machine": {"ranks_per_node": nodes}}))
    told = "measured on one node"
    assert (told in invoke("predict", "-n", "8", "--model", str(model)).output) == careful
    assert told not in invoke("predict", "-n", "8", "--ranks-per-node", "8", "--model", str(model)).output


def test_without_an_explanation_the_table_is_not_read(table):
    table.write_text("{")
    assert invoke("predict", "-n", "5").exit_code == 0
    broken = invoke("predict", "-n", "5", "--explain")
    assert broken.exit_code == 1
    assert "not valid JSON" in broken.output


def test_the_name_of_a_file_is_not_read_as_markup_or_as_a_formula(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "x[").mkdir()
    (tmp_path / "x[/b][v2]$\\a{$.py").write_text("from hpcdist.algorithms import ring\n")
    name = "x[/b][v2]$\\a{$.py:ring"
    assert name in invoke("predict", "-n", "2", name).output
    assert invoke("show", name, "-n", "2", "--figure", "a.svg").exit_code == 0
