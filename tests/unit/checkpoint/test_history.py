"""Run history: which states saved outside the checkpoint directory are still valid."""

from hpcdist.checkpoint.history import history_of, is_stale, note_start
from hpcdist.checkpoint.writer import claim


def start(directory, step):
    fence = claim(directory)
    history_of(fence, anew=False)
    note_start(fence, step)
    return fence


def test_history_keeps_its_name_until_a_fresh_start(tmp_path):
    before, name = history_of(claim(tmp_path), anew=True)
    assert before == ""
    assert history_of(claim(tmp_path), anew=False) == (name, name)
    again, other = history_of(claim(tmp_path), anew=True)
    assert (again, other != name) == (name, True)


def test_state_stays_valid_when_later_runs_resume_from_it(tmp_path):
    first = start(tmp_path, 0)
    assert not is_stale(first, first.token, 180)
    second = start(tmp_path, 180)
    assert not is_stale(second, first.token, 180)
    assert not is_stale(second, second.token, 300)


def test_state_is_stale_after_a_later_run_resumes_from_an_earlier_step(tmp_path):
    first = start(tmp_path, 0)
    second = start(tmp_path, 100)  # it did not see the first run's state at step 180
    assert is_stale(second, first.token, 180)
    assert not is_stale(second, first.token, 100)
    third = start(tmp_path, 150)
    assert is_stale(third, second.token, 170)


def test_state_from_an_unknown_run_is_stale(tmp_path):
    assert is_stale(start(tmp_path, 0), "another", 10)
