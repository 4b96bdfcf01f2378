"""Raft's safety properties, checked by transcripts and seeded fuzzing; injected bugs must be detected."""

from pathlib import Path

import pytest
from support.raft_network import fuzz
from support.raft_properties import Broken
from support.raft_transcript import play

from hpcdist.faults.raft import core
from hpcdist.faults.raft.log import Log

CONVERSATIONS = sorted(Path(__file__).with_name("raft_transcripts").glob("*.txt"))
FIGURE_8 = Path(__file__).with_name("raft_transcripts") / "figure_8.txt"


@pytest.mark.parametrize("path", CONVERSATIONS, ids=lambda path: path.stem)
def test_transcript_matches_the_recording(path):
    written, now = play(path)
    assert now == written, "if it should be so now, let HPCDIST_REWRITE=1 write it down"


@pytest.mark.sampled
@pytest.mark.parametrize(
    "first", [0, 50, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(100, 300, 50))]
)
def test_five_safety_properties_hold_under_random_failures(first):
    for seed in range(first, first + 50):
        fuzz(seed)


def yes(*_):
    return True


def overwriting(log, *entries):
    return log._replace(entries=log.entries[:-1] + entries)


def counting_all_terms(server):
    last = sorted([server.log.last, *server.match.values()])[-(len(server.group.members) // 2 + 1)]
    return max(last, server.commit)


@pytest.mark.parametrize(
    ("where", "rule", "fault", "broken"),
    [
        (core, "may_vote", yes, "election safety"),
        (core, "up_to_date", yes, "leader completeness"),
        (core, "fits", yes, "log matching"),
        (core, "fits", yes, "state machine safety"),
        (Log, "appended", overwriting, "leader append-only"),
    ],
)
def test_fuzzer_detects_a_disabled_rule(monkeypatch, where, rule, fault, broken):
    monkeypatch.setattr(where, rule, fault)

    def is_seen(seed):
        try:
            fuzz(seed)
        except Broken as found:
            return str(found).startswith(broken)
        return False

    assert any(map(is_seen, range(200)))


def test_committing_old_term_entries_by_counting_replicas_is_detected(monkeypatch):
    monkeypatch.setattr(core, "committed", counting_all_terms)
    with pytest.raises(Broken, match="leader completeness: entry 2 of term 1, committed in 3"):
        play(FIGURE_8)


def test_step_does_not_mutate_its_input_state():
    before = core.State(0, core.Group((0,)))
    after, messages = core.step(before, core.Campaign())
    assert (before.term, before.log.last, messages) == (0, 0, [])
    assert (after.role, after.commit) == (core.Role.LEADER, 1)  # a single server is a majority
