"""Jobs that use one folder at the same time get different labels."""

import errno

import pytest

from hpcdist.sweep import shared_folder
from hpcdist.sweep.shared_folder import job_label


@pytest.fixture(params=[True, False], ids=["locks", "no locks"])
def has_locks(request, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    if not request.param:
        monkeypatch.setattr(shared_folder, "acquired", refuse)
    return request.param


@pytest.mark.usefixtures("has_locks")
def test_a_label_is_free_again_when_its_job_ends(tmp_path):
    with job_label(tmp_path) as first:
        with job_label(tmp_path) as second, job_label(tmp_path) as third:
            assert (first, second, third) == ("", "job-2", "job-3")
        with job_label(tmp_path) as fourth:
            assert fourth == "job-2"
    assert not [*tmp_path.iterdir()]


def test_a_killed_job_counts_as_ended_only_if_a_lock_shows_that(tmp_path, has_locks):
    (tmp_path / ".job-1.lock").touch()
    with job_label(tmp_path) as label:
        assert label == ("" if has_locks else "job-2")
