"""Tests of the asynchronous-training benchmark report, using synthetic results."""

from collections import Counter

import pytest

from hpcdist.tools.bench.asynchrony.report import ALONE, KILLED, KIND, SLOW, AsynchronyResult, Part
from hpcdist.tools.bench.asynchrony.runs import Trial
from hpcdist.tools.bench.harness.saved import Report, read
from hpcdist.train.asynchrony.decisions import Decision
from hpcdist.train.asynchrony.log import staleness_histogram


def row(way="synchronous", case=ALONE, curve=((10.0, 0.5), (20.0, 0.9)), **more):
    usual = {"seed": 0, "workers": 8, "batch": 64, "epochs": 6, "samples": 100, "goodput": 0.9, "capacity": 1.0}
    usual |= {"place": "8 hosts", "nbytes": 1000, "merges": 12, "behind": [6, 2], "deaths": 0}
    return AsynchronyResult(way=way, case=case, curve=[*curve], **usual | more)


def test_slowdown_relative_to_the_undisturbed_run_is_scaled_by_remaining_capacity():
    slow = row("ssp", SLOW, ((30.0, 0.89), (40.0, 0.91)), capacity=0.75)
    rows = [row(), row("ssp", nbytes=10), slow, row("ssp", KILLED, deaths=3)]
    text = KIND.text(Report({"8 hosts": Part(rows=rows)}), {"staleness": "staleness.png"})
    assert "Target accuracy: 89.0 %." in text
    assert "| ssp | undisturbed | 1 | 90.00 % | +0.00 | 12 | 0.25 | 19.8 s | 1.00 | 90 % | 1/100 |" in text
    assert "at 1/4 speed | 1 | 91.00 % | +1.00 | 12 | 0.25 | 30 s | 1.14 | 90 % | 1.00 |" in text
    assert "| ssp | repeated host failures (3 killed) |" in text
    assert "](staleness.png)" in text


def test_accuracy_baseline_is_any_synchronous_run_with_the_same_seed_and_epochs():
    plain = [row(seed=seed, curve=[(1.0, each)], place="elsewhere") for seed, each in enumerate((0.8, 0.9))]
    ours = [row("diloco", seed=seed, curve=[(1.0, each)], nbytes=0) for seed, each in enumerate((0.79, 0.87))]
    text = KIND.text(Report({"": Part(rows=[*plain, row(epochs=40, place="longer"), *ours])}), {})
    assert "| diloco | undisturbed | 2 | 83.00 % | -2.00 (-8.31) | 12 | 0.25 |\n" in text


def test_report_round_trips_through_json(tmp_path):
    Report({"a": Part(rows=[row(), row("ssp")])}).write(tmp_path / "found.json")
    assert read(tmp_path / "found.json", Part).rows == [row(), row("ssp")]


def test_an_accuracy_that_is_never_reached_has_no_time():
    assert row(curve=[(5.0, 0.2)]).reached(0.3) is None


def test_figures_are_drawn(tmp_path):
    assert KIND.draw(tmp_path, Report({"a": Part(rows=[row(), row("ssp", SLOW)])}))[0].stat().st_size > 1000
    assert KIND.draw(tmp_path, Report({"a": Part()})) == []


def trial(**how):
    return Trial(
        {"preset": "server"}, **{"hosts": 5, "step": 0.1, "slow": False, "period": 10.0, "seconds": 53.0, **how}
    )


def test_spare_runs_on_the_host_of_the_rank_it_replaces():
    each = trial()
    assert each.places == [0, 0, 1, 2, 3, 4, 1, 2, 3, 1, 2, 3, 1]
    for deaths in range(each.spares):
        host = each.victim(deaths)
        assert each.places[each.working(host, deaths)] == host
    assert [each.working(1, deaths) for deaths in range(5)] == [2, 6, 6, 6, 9]


def test_capacity_accounts_for_slow_and_failed_hosts():
    assert trial(period=0.0).capacity(50.0, []) == pytest.approx(2500)
    assert trial(period=0.0, slow=True).capacity(50.0, []) == pytest.approx(2125)
    assert trial().capacity(50.0, [10.0, 45.0, 60.0]) == pytest.approx(2350)  # down for 10 s and for 5 s


def test_staleness_is_counted_from_the_version_an_update_started_at():
    log = [
        Decision({}, ((0, 0), (1, 0))),
        Decision({(0, 1): 1.0}, ((0, 1),)),
        Decision({(0, 2): 1.0}, ((0, 2),)),
        Decision({(1, 1): 0.5, (0, 3): 0.5}, ((0, 3), (1, 1))),
    ]
    assert staleness_histogram(log) == Counter({0: 3, 2: 1})


def test_all_reduce_is_a_baseline_without_a_server_and_the_target_can_be_fixed():
    assert Trial({"codec": "dgc"}, 3, 0.1, False, 0.0, 5.0).places == [0, 1, 2]
    rows = [row("all-reduce"), row("diloco", curve=[(4.0, 0.8)], nbytes=100)]
    text = KIND.text(Report({"": Part(rows=rows, config={"target": 0.7})}), {})
    assert "Target accuracy: 70.0 %." in text
    assert "| diloco | undisturbed | 1 | 80.00 % | -10.00 | 12 | 0.25 | 3.5 s | 1.00 | 90 % | 1/10 |" in text
