"""Who counts, and by how much: each rule by itself, on times and updates that are made up."""

import math

import pytest

from hpcdist.asynchrony.merge import LIVING, TEMPO, Arrival, MergeRules, MergeState
from hpcdist.asynchrony.presets import PRESETS, rules_of


def update(worker, *, number=1, samples=8, steps=2, version=5):
    return Arrival(worker, number, samples, steps, version)


def known(workers, *, living=4, version=5, times=(), **how):
    """Workers that have sent an update, of those that live, who all began at the time 0."""
    return MergeState([update(worker, **how) for worker in workers], dict.fromkeys(range(living), 0.0), version, times)


def merged(rules, about, now=0.0):
    """Worker -> weight."""
    found = rules.decide(about, now)
    assert isinstance(found, dict), f"waits until {found}"
    return {each.worker: weight for each, weight in found.items()}


def test_synchronous_steps_wait_for_all():
    assert MergeRules().decide(known([0, 1, 2]), 1.0) == 60
    assert merged(MergeRules(), known([0, 3, 1, 2])) == dict.fromkeys(range(4), 0.25)


def test_who_is_dead_is_not_awaited():
    assert merged(MergeRules(), MergeState([update(0), update(2)], {0: 0.0, 2: 0.0}, 5)) == {0: 0.5, 2: 0.5}


def test_an_update_of_one_who_died_since_counts_but_makes_no_quorum():
    about = MergeState([update(1), update(9)], {0: 0.0, 1: 0.0}, 5)
    assert MergeRules().decide(about, 1.0) == 60
    assert merged(MergeRules(), about, 60.0) == {1: 0.5, 9: 0.5}


def test_without_updates_nothing_is_merged_however_late_it_is():
    assert MergeRules(quorum=0).decide(known([]), 1e9) == math.inf


@pytest.mark.parametrize(("quorum", "living", "wanted"), [(0, 4, 1), (0.5, 4, 2), (0.5, 5, 3), (0.66, 3, 2), (1, 1, 1)])
def test_a_quorum_is_a_part_of_the_living(quorum, living, wanted):
    rules = MergeRules(quorum=quorum)
    counts = [
        count for count in range(1, living + 1) if isinstance(rules.decide(known(range(count), living=living), 0), dict)
    ]
    assert counts == [*range(wanted, living + 1)]


def test_once_there_is_a_quorum_the_others_have_the_usual_time_and_some_deviations():
    rules = MergeRules(quorum=0.5, deviations=3.0)
    times = [10.0, 12.0, 11.0, 11.0, 40.0]  # median 11; deviations 1 1 0 0 29, median 1
    assert rules.decide(known([0, 1], times=times), 13.9) == 14.0
    assert merged(rules, known([0, 1], times=times), 14.0) == {0: 0.5, 1: 0.5}
    assert rules.decide(known([0], times=times), 14.0) == 110.0  # no quorum: ten times the usual time, at least 60 s


def test_a_deadline_may_be_fixed():
    assert MergeRules(quorum=0.5, grace=2.0).decide(known([0, 1], times=[7.0, 9.0, 8.0]), 0) == 10.0


def test_an_update_that_is_too_old_does_not_count():
    rules = MergeRules(quorum=0, staleness=1)
    old, fresh = update(0, version=3), update(1, version=4)
    assert merged(rules, MergeState([old, fresh], {0: 0.0, 1: 0.0}, 5)) == {1: 1.0}
    assert rules.decide(MergeState([old], {0: 0.0, 1: 0.0}, 5), 1e9) == math.inf


def test_weights_are_as_samples_or_as_samples_times_speed():
    about = MergeState([update(0, samples=30, steps=3), update(1, samples=10, steps=5)], {0: 0.0, 1: 0.0}, 5)
    assert merged(MergeRules(), about) == {0: 0.75, 1: 0.25}
    assert merged(MergeRules(by=TEMPO), about) == {0: 300 / 320, 1: 20 / 320}


def test_who_is_alone_moves_as_much_as_its_part_of_the_living():
    assert merged(MergeRules(quorum=0, of=LIVING), known([2])) == {2: 0.25}
    assert merged(MergeRules(quorum=0), known([2])) == {2: 1.0}


def test_what_is_stale_counts_less():
    about = MergeState([update(0, version=2), update(1, version=5)], {0: 0.0, 1: 0.0}, 5)
    assert merged(MergeRules(quorum=0, fade=True), about) == {0: 0.5 / 3, 1: 0.5}


@pytest.mark.parametrize(("behind", "weight"), [(0, 1 / 4), (4, 1 / 4), (9, 1 / 9)])
def test_what_is_fresh_counts_no_more_than_one_of_all_who_live(behind, weight):
    about = MergeState([update(0, version=9 - behind)], dict.fromkeys(range(4), 0.0), 9)
    assert merged(rules_of("staleness-aware"), about) == {0: weight}


def test_who_is_too_far_ahead_waits_for_the_slowest():
    rules = MergeRules(ahead=3)
    assert [rules.goes_on(clock, {0: 4, 1: clock}) for clock in (4, 7, 8)] == [True, True, False]
    assert MergeRules().goes_on(1000, {0: 0})


def test_presets_say_all_their_rules_and_take_them_back():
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
def test_rules_that_cannot_be_are_refused_in_words(changes, said):
    with pytest.raises(ValueError, match=said.replace("?", r"\?")):
        rules_of("diloco", changes)


def test_presets_that_are_none_are_refused():
    with pytest.raises(ValueError, match="unknown preset 'dilocco'; choose from synchronous, "):
        rules_of("dilocco")
