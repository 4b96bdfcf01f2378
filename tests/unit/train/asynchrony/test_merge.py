"""Merge rules, each in isolation on synthetic updates: which updates are merged, and with what weights."""

import math

import pytest

from hpcdist.train.asynchrony.merge import LIVING, TEMPO, Arrival, MergeRules, MergeState
from hpcdist.train.asynchrony.presets import PRESETS, rules_of


def update(worker, *, number=1, samples=8, steps=2, version=5):
    return Arrival(worker, number, samples, steps, version)


def known(workers, *, living=4, version=5, times=(), **how):
    """Return a state in which `workers` have sent an update and all live workers started at time 0."""
    return MergeState([update(worker, **how) for worker in workers], dict.fromkeys(range(living), 0.0), version, times)


def merged(rules, about, now=0.0):
    """Return the merge weight of each worker."""
    found = rules.decide(about, now)
    assert isinstance(found, dict), f"waits until {found}"
    return {each.worker: weight for each, weight in found.items()}


def test_synchronous_merge_waits_for_all_workers():
    assert MergeRules().decide(known([0, 1, 2]), 1.0) == 60
    assert merged(MergeRules(), known([0, 3, 1, 2])) == dict.fromkeys(range(4), 0.25)


def test_merge_does_not_wait_for_failed_workers():
    assert merged(MergeRules(), MergeState([update(0), update(2)], {0: 0.0, 2: 0.0}, 5)) == {0: 0.5, 2: 0.5}


def test_update_from_a_failed_worker_is_merged_but_does_not_count_toward_quorum():
    about = MergeState([update(1), update(9)], {0: 0.0, 1: 0.0}, 5)
    assert MergeRules().decide(about, 1.0) == 60
    assert merged(MergeRules(), about, 60.0) == {1: 0.5, 9: 0.5}


def test_updates_without_samples_have_no_weight():
    assert merged(MergeRules(), known([0, 1], living=2, samples=0)) == {0: 0.0, 1: 0.0}


def test_nothing_is_merged_without_updates():
    assert MergeRules(quorum=0).decide(known([]), 1e9) == math.inf


@pytest.mark.parametrize(("quorum", "living", "wanted"), [(0, 4, 1), (0.5, 4, 2), (0.5, 5, 3), (0.66, 3, 2), (1, 1, 1)])
def test_quorum_is_a_fraction_of_the_live_workers(quorum, living, wanted):
    rules = MergeRules(quorum=quorum)
    counts = [
        count for count in range(1, living + 1) if isinstance(rules.decide(known(range(count), living=living), 0), dict)
    ]
    assert counts == [*range(wanted, living + 1)]


def test_deadline_after_quorum_is_the_median_time_plus_deviations():
    rules = MergeRules(quorum=0.5, deviations=3.0)
    times = [10.0, 12.0, 11.0, 11.0, 40.0]  # median 11; deviations 1 1 0 0 29, median 1
    assert rules.decide(known([0, 1], times=times), 13.9) == 14.0
    assert merged(rules, known([0, 1], times=times), 14.0) == {0: 0.5, 1: 0.5}
    assert rules.decide(known([0], times=times), 14.0) == 110.0  # no quorum: ten times the median time, at least 60 s


def test_grace_period_can_be_fixed():
    assert MergeRules(quorum=0.5, grace=2.0).decide(known([0, 1], times=[7.0, 9.0, 8.0]), 0) == 10.0


def test_update_beyond_the_staleness_limit_is_dropped():
    rules = MergeRules(quorum=0, staleness=1)
    old, fresh = update(0, version=3), update(1, version=4)
    assert merged(rules, MergeState([old, fresh], {0: 0.0, 1: 0.0}, 5)) == {1: 1.0}
    assert rules.decide(MergeState([old], {0: 0.0, 1: 0.0}, 5), 1e9) == math.inf


def test_weights_are_proportional_to_samples_or_samples_times_speed():
    about = MergeState([update(0, samples=30, steps=3), update(1, samples=10, steps=5)], {0: 0.0, 1: 0.0}, 5)
    assert merged(MergeRules(), about) == {0: 0.75, 1: 0.25}
    assert merged(MergeRules(by=TEMPO), about) == {0: 300 / 320, 1: 20 / 320}


def test_single_update_can_be_weighted_by_its_share_of_live_workers():
    assert merged(MergeRules(quorum=0, of=LIVING), known([2])) == {2: 0.25}
    assert merged(MergeRules(quorum=0), known([2])) == {2: 1.0}


def test_stale_updates_are_down_weighted():
    about = MergeState([update(0, version=2), update(1, version=5)], {0: 0.0, 1: 0.0}, 5)
    assert merged(MergeRules(quorum=0, fade=True), about) == {0: 0.5 / 3, 1: 0.5}


@pytest.mark.parametrize(("behind", "weight"), [(0, 1 / 4), (4, 1 / 4), (9, 1 / 9)])
def test_staleness_aware_weight_is_at_most_one_over_the_live_workers(behind, weight):
    about = MergeState([update(0, version=9 - behind)], dict.fromkeys(range(4), 0.0), 9)
    assert merged(rules_of("staleness-aware"), about) == {0: weight}


def test_worker_too_far_ahead_waits_for_the_slowest():
    rules = MergeRules(ahead=3)
    assert [rules.goes_on(clock, {0: 4, 1: clock}) for clock in (4, 7, 8)] == [True, True, False]
    assert MergeRules().goes_on(1000, {0: 0})


def test_preset_rules_round_trip_through_text():
    for name, rules in PRESETS.items():
        assert rules_of(name, str(rules).replace(", ", ",")) == rules
        assert not rules.problems()


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ("stepps=3", "unknown rule 'stepps'; did you mean steps?"),
        ("steps=many", "steps must be of type int, got 'many'"),
        ("steps=0", "steps must be at least 1"),
        ("quorum=1.5", "quorum must be at most 1"),
        ("quorum=nan", "quorum must be at least 0"),
        ("outer=adam", "outer must be one of sgd, momentum, nesterov"),
        ("fade=1", "fade must be true or false, got '1'"),
        ("sends=gradients", "steps must be 1 with sends=gradients, got 12"),
        ("fragments=13", "fragments must be at most 12"),
    ],
)
def test_invalid_rules_are_rejected(changes, said):
    with pytest.raises(ValueError, match=said.replace("?", r"\?")):
        rules_of("diloco", changes)


def test_unknown_preset_is_rejected():
    with pytest.raises(ValueError, match="unknown preset 'dilocco'; choose from synchronous, "):
        rules_of("dilocco")
