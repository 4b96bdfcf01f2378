"""`hpcdist compare`: differences between two sweeps that exceed the noise."""

from dataclasses import replace

import pytest
from click.testing import CliRunner
from sweep_records import pair
from test_sweep_merge import swept

from hpcdist.cli.main import main
from hpcdist.sweep.record import Record
from hpcdist.tools.analyze.compare import text, verdict


def compare(*arguments):
    return CliRunner().invoke(main, ["compare", *map(str, arguments)])


def scattered(us, least):
    (record, _) = pair(us=(us, us))
    return replace(record, time_us_min=least)


@pytest.mark.parametrize(
    ("before", "after", "said"),
    [
        ((10, 10), (10.4, 10.4), "even"),
        ((10, 10), (10.6, 10.6), "slower"),
        ((10, 10), (9.4, 9.4), "faster"),
        ((10, 8), (12.4, 12.4), "undecided"),  # the samples before scatter by a quarter
        ((10, 10), (12.4, 9.5), "undecided"),  # and those after by more
        ((10, 8), (12.6, 12.6), "slower"),
        ((10, 8), (7.9, 7.9), "faster"),
    ],
)
def test_a_case_is_slower_if_the_medians_differ_by_more_than_the_noise(before, after, said):
    assert verdict(scattered(*before), scattered(*after)) == said


def test_repeated_runs_use_the_run_to_run_spread_as_noise():
    steady, shaky = (Record.of_runs([scattered(us, 1) for us in runs]) for runs in ((10, 10, 10.1), (8, 10, 12.4)))
    assert verdict(steady, scattered(11, 11)) == "slower", "whatever the samples of a run do"
    assert verdict(shaky, scattered(12.3, 12.3)) == "undecided"
    assert verdict(shaky, scattered(12.6, 12.6)) == "slower"


def test_differences_are_listed_with_a_summary_per_algorithm():
    before = [*pair("ring", 8, (10, 10)), *pair("tree", 8, (10, 10))]
    after = [*pair("ring", 8, (20, 10)), *pair("tree", 8, (5, 5))]
    lines = [*text(list(zip(before, after, strict=True)))]
    assert [line.split()[0] for line in lines[1:4]] == ["ring,", "tree,", "tree,"]
    assert "2.00  slower: 8 ranks, float32, sum, out_of_place" in lines[1]
    assert lines[4] == "ring: after / before = 1.414 (geometric mean of 2 cases): 0 faster, 1 even, 1 slower"
    assert lines[5] == "tree: after / before = 0.500 (geometric mean of 2 cases): 2 faster, 0 even, 0 slower"


def test_collectives_are_compared_separately():
    both = [*pair("ring"), *pair("ring", collective="allgather")]
    assert [line.partition(":")[0] for line in text([*zip(both, both, strict=True)])][1:] == ["ring", "allgather ring"]


def test_the_exit_code_says_whether_any_is_slower(tmp_path):
    for name, us in (("a", 10.0), ("b", 20.0)):
        swept(tmp_path / f"{name}.json", 4, us)
    assert compare(tmp_path / "a.json", tmp_path / "b.json").exit_code == 1
    assert compare(tmp_path / "b.json", tmp_path / "a.json").exit_code == 0
    assert "2 even" in compare(tmp_path / "a.json", tmp_path / "a.json").output


def test_wrong_results_fail_the_comparison_unless_they_were_mended(tmp_path):
    right, wrong = tmp_path / "right.json", tmp_path / "wrong.json"
    swept(right, 4, 10.0)
    swept(wrong, 4, 10.0, wrong=3)
    assert (compare(right, wrong).exit_code, compare(wrong, right).exit_code) == (1, 0)


def test_unmatched_cases_are_counted_and_no_common_case_is_an_error(tmp_path):
    a, b, c = (tmp_path / f"{name}.json" for name in "abc")
    swept(a, 4, 10.0)
    swept(b, 2, 10.0)
    done = compare(a, b)
    assert done.exit_code == 1
    assert "have no case in common" in done.output
    CliRunner().invoke(main, ["merge", str(a), str(b), "--json", str(c)])
    assert "2 cases appear in only one of the two sweeps" in compare(a, c).output


def test_new_noise_does_not_excuse_a_much_longer_time():
    assert verdict(scattered(10, 10), scattered(30, 10)) == "slower"
    assert verdict(scattered(10, 10), Record.of_runs([scattered(us, us) for us in (10, 10, 30)])) == "slower"
    assert verdict(scattered(30, 10), scattered(40, 10)) == "undecided"
