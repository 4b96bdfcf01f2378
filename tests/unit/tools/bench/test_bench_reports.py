"""Reports of the all-reduce benchmarks: files, tables, figures and missing results."""

import json

import pytest
from allreduce_rows import CLUSTER, lines_with, of, report, row, timed
from sweep_records import record as swept

from hpcdist.collectives.choose.table import Bracket, Rule, Selection
from hpcdist.tools.bench.allreduce import (
    figure,
    table,
    tuning,
)
from hpcdist.tools.bench.allreduce.peer_report import KIND
from hpcdist.tools.bench.allreduce.record import AllreducePart, Report, part_of
from hpcdist.tools.bench.allreduce.task import (
    AUTO,
    LIBRARY,
    Link,
    Task,
)
from hpcdist.tools.bench.harness.draft import Draft
from hpcdist.tools.bench.harness.peers import GLOO, MPICH, MPIS, OPEN_MPI
from hpcdist.tools.bench.harness.saved import read

# --- files ---


def test_report_round_trips_through_json(tmp_path):
    made = report()
    made.write(tmp_path / "bench.json")
    assert read(tmp_path / "bench.json", AllreducePart) == made
    assert json.loads((tmp_path / "bench.json").read_text())["version"] == 2


def test_empty_report_round_trips_through_json(tmp_path):
    Report({}).write(tmp_path / "bench.json")
    assert read(tmp_path / "bench.json", AllreducePart) == Report({})


@pytest.mark.parametrize("text", ["", "[]", '{"version": 1}', '{"version": 2, "parts": {"node": {"rows": [{}]}}}'])
def test_invalid_report_file_is_rejected(tmp_path, text):
    (tmp_path / "bench.json").write_text(text)
    with pytest.raises(ValueError, match=r"bench\.json: "):
        read(tmp_path / "bench.json", AllreducePart)


def test_rerunning_a_part_replaces_its_previous_results(tmp_path):
    made = report()
    made.write(tmp_path / "bench.json")
    draft = Draft(KIND, tmp_path)
    draft.start("node")
    assert {each.part for each in draft.report.rows} == {"algorithms", "halves", "network"}
    draft.start(part_of("network", CLUSTER, 6))
    draft.start(part_of("network", CLUSTER, 5))
    assert {each.part for each in draft.report.rows} == {"algorithms", "halves"}
    names = ["node", "algorithms", "halves", *(f"network, {CLUSTER}, {ranks} ranks" for ranks in (5, 6))]
    assert list(draft.report.parts) == names
    assert not any(part.judgement for part in draft.report.parts.values())


def test_task_round_trips_through_json(tmp_path):
    for link in (None, Link(10**9, 1 << 18)):
        task = Task((8, 64), (AUTO, LIBRARY), "out", 0.5, 1, 5, 1, 0, 3, link)
        task.write(tmp_path / "task.json")
        assert Task.read(tmp_path / "task.json") == task


# --- tables and figures ---


def test_text_has_all_parts_and_marks_missed_targets_in_bold():
    text = table.text(report(), {"node-2": "node-2.png"})
    assert "![2 ranks, one machine](node-2.png)" in text
    assert "- hpcdist / best: at most 1.05 at 3 of 3 sizes (faster at 3, a tie at 0), from 0.90 to 0.90." in text
    assert "| 0.90 (0.90-0.90, n=3) |" in text
    for peer in MPIS:
        assert f"## Time of each algorithm relative to {peer}" in text
    (judged,) = lines_with("| 200mbit, 5 ranks |", text)
    assert judged == "| 200mbit, 5 ranks | **20.0%** | 90% | 4 KiB: 1.20 |"
    assert lines_with("| all 10 sizes |", text) == ["| all 10 sizes |  | **90%** |  |"]
    assert "1.50 (1.50-1.50, n=3)" in text
    assert "## Missing" not in text
    assert "were correct in every element." in text


def test_a_ratio_above_a_tie_is_bold():
    rows = [timed(OPEN_MPI, 0, library=10.0, auto=10.6, registered=10.4)]
    text = table.text(of(rows))
    assert "**1.06 (1.06-1.06, n=1)**" in text
    assert "| 1.04 (1.04-1.04, n=1)" in text
    assert "hpcdist / best: at most 1.05 at 0 of 1 sizes (faster at 0, a tie at 0)" in text
    assert "registered / best: at most 1.05 at 1 of 1 sizes (faster at 0, a tie at 1)" in text


@pytest.mark.parametrize(("us", "told"), [(9.4, "faster at 1, a tie at 0"), (9.6, "faster at 0, a tie at 1")])
def test_speedup_within_5_percent_is_a_tie(us, told):
    assert f"- hpcdist / best: at most 1.05 at 1 of 1 sizes ({told})" in table.text(
        of([timed(OPEN_MPI, 0, library=10.0, auto=us)])
    )


def test_size_without_a_ratio_counts_toward_the_total():
    rows = [timed(OPEN_MPI, 0, library=10.0, auto=5.0), row(OPEN_MPI, 64, us={AUTO: 5.0})]
    text = table.text(of(rows))
    assert "at most 1.05 at 1 of 2 sizes (faster at 1, a tie at 0, no ratio at 1), from 0.50 to 0.50." in text
    assert lines_with("| 64 B | - |", text)


def test_incorrect_hpcdist_result_is_shown_instead_of_its_ratio():
    rows = [timed(peer, i, library=10.0, auto=5.0) for peer in (OPEN_MPI, MPICH) for i in range(3)]
    rows[1] = row(OPEN_MPI, round=1, us=rows[1].us, wrong={AUTO: 1})
    text = table.text(of(rows))
    assert "- hpcdist / best: at most 1.05 at 0 of 1 sizes (faster at 0, a tie at 0, WRONG at 1)." in text
    assert lines_with("| 8 B | **WRONG** |", text)
    assert "| 8 B | **WRONG** | ring/4MiB | 0.50 (0.50-0.50, n=3) | ring/4MiB | 10 | 10 |" in text


@pytest.mark.parametrize(
    ("tuned", "said"),
    [
        ({OPEN_MPI, MPICH}, "; `auto` used pre-tuned selection tables."),
        ({OPEN_MPI}, "; `auto` used pre-tuned selection tables, but the default cost model on 2 ranks of MPICH."),
        ((), "; `auto` used the default cost model."),
    ],
)
def test_text_states_whether_auto_used_selection_tables(tuned, said):
    rows = [row(peer, round=i, tuned=peer in tuned) for peer in (OPEN_MPI, MPICH) for i in range(2)]
    made = Report({"node": AllreducePart(["hpcdist"], "then", rows=[*rows, timed(GLOO, 0, library=1.0)])})
    assert f"node: then{said}" in table.text(made)


def test_untuned_parts_do_not_mention_selection_tables():
    made = report()
    assert table.TABLES_OF_THE_NETWORK in table.text(made)
    text = table.text(report(["algorithms", "halves"]))
    assert lines_with("- algorithms: 2026-01-01, 1 min, 2 cores of a processor", text)
    assert lines_with("- halves: 2026-01-01, 1 min, 2 cores of a processor; `auto` used the default cost model.", text)
    assert table.TABLES_OF_THE_NETWORK not in table.text(of([row(part="network", place=CLUSTER)]))


def test_efficiency_is_relative_to_the_link_limit():
    nbytes = 1 << 24
    seconds = 2 * 4 / 5 * nbytes * 8 / 200e6
    us = {LIBRARY: 2e6 * seconds, AUTO: 1e6 * seconds}
    text = table.text(of([row(OPEN_MPI, nbytes, 0, "network", "200mbit", 5, us=us)]))
    (line,) = lines_with("| 16 MiB |", text)
    assert "| 100% (100%-100%, n=1) | - | 50% (50%-50%, n=1) |" in line


def test_refill_is_shown_as_a_fraction_of_link_traffic():
    refill = {AUTO: 4096.0, LIBRARY: 65536.0}
    rows = [row(OPEN_MPI, nbytes, 0, "network", "1gbit", 2, refill=refill) for nbytes in (8, 1 << 18)]
    small, large = (lines_with(f"| {size} |", table.text(of(rows)))[0] for size in ("8 B", "256 KiB"))
    assert small.endswith("| >100% | >100% | 1 |")
    assert large.endswith("| 2% | 25% | 1 |")


def test_text_lists_missing_and_incorrect_results():
    made = report(["node"])
    made.parts["node"].missing.append("Gloo: there is none")
    made.parts["node"].rows.append(row(wrong={AUTO: 3}))
    text = table.text(made)
    assert "- node: Gloo: there is none" in text
    assert "- node: here, 2 ranks, Open MPI, auto, 8 B, round 1: 3 incorrect elements" in text
    assert "**WRONG**" in text
    assert "were correct in every element." not in text


def test_missing_ratios_are_shown_as_dashes():
    text = table.text(of([timed(GLOO, 0, library=3.0)]))
    assert "| 8 B | - | - | Gloo |" in text


def test_figures_are_drawn_for_all_groups_even_with_sparse_data(tmp_path):
    files = figure.write(tmp_path, report())
    assert {file.name for file in files} == {"node-2.png", "network-200mbit-5.png"}
    assert all(file.stat().st_size > 10_000 for file in files)
    assert figure.write(tmp_path, of([timed(GLOO, 0, library=3.0)]))
    assert figure.write(tmp_path, of([row(wrong={AUTO: 1, LIBRARY: 1})]))


# --- selection tables for auto ---


def chosen_from(tmp_path, algorithm):
    Selection((Rule(7, 1, "float32", (Bracket(None, algorithm, 65536),)),)).write(tmp_path / "table.json")
    return tmp_path / "table.json"


def sweep(times):
    """Return sweep records from {size: (ring microseconds, tree microseconds)}."""
    return [
        swept(algorithm=name, nbytes=nbytes, segment_nbytes=65536, ranks=7, nodes=1, us=us, predicted_us=100.0)
        for nbytes, each in times.items()
        for name, us in zip(("ring", "tree"), each, strict=True)
    ]


def test_table_choice_is_accurate_within_5_percent_of_the_best(tmp_path):
    records = sweep({8: (100, 200), 64: (104, 100), 512: (110, 100), 4096: (120, 100)})
    met = []

    def meet(duel):
        met.append(duel)
        return sweep({duel.nbytes: {512: (103, 100), 4096: (108, 100)}[duel.nbytes]})

    judgement = tuning.judge("200mbit", 7, chosen_from(tmp_path, "ring"), records)
    assert judgement.near is None
    judgement = tuning.validate_table(judgement, tmp_path / "table.json", records, meet)
    cases = (("ring", 65536), ("tree", 65536))
    assert met == [tuning.Duel(512, cases), tuning.Duel(4096, cases)]  # only where the choice appears slower
    assert judgement.near == 0.75
    assert judgement.worse == {"4096": pytest.approx(1.08)}


def test_duel_flags_list_each_algorithm_and_segment_size_once():
    flags = tuning.Duel(512, (("ring", 65536), ("ring", None))).flags()
    assert flags[flags.index("--algorithms") + 1 :] == ["ring", "--segment-bytes", "65536,0"]


def test_cost_model_error_is_relative_to_the_measured_time():
    assert tuning.error(sweep({8: (200, 50), 64: (100, 400)})) == pytest.approx((0.5 + 0.75) / 2)
